"""`hamailctl backup` makes, lists and tests backups."""

import click

from hamail.admin.backup import run
from hamail.cli.app import App, LazyCommands, format_examples, json_command
from hamail.cli.backup_options import group_and_repository_options, open_repository, working_on_store

SUBCOMMANDS = {"setup": "hamail.cli.commands.backup_setup:setup", "done": "hamail.cli.commands.monitoring:done"}


@click.group(commands=LazyCommands(SUBCOMMANDS), epilog=format_examples("hamailctl backup run"))
def backup() -> None:
    """Set up, make, list and test backups."""


@backup.command("run", short_help="Make a backup now.", epilog=format_examples("hamailctl backup run"))
@group_and_repository_options
@json_command
def run_now(app: App, group: str, resource: str) -> None:
    """Make a backup now. Run it as root on the active node."""
    with working_on_store(app, "backup run", group) as (store, progress), store.locked(progress):
        app.print_json(run.back_up(store, open_repository(resource, progress), [], progress))
