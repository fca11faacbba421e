"""The options and the help of `hamailctl backup`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import LazyCommands, format_examples, json_command
from hamail.cli.usage.options import dry_run_option, group_and_repository_options, group_option

if TYPE_CHECKING:
    from hamail.cli.app import App


# The subcommands that live in other modules, as "MODULE:NAME". Each is imported only when it is used.
SUBCOMMANDS = {
    "setup": "hamail.cli.usage.backup_setup:setup",
    "repair": "hamail.cli.usage.backup_repair:repair",
    "restic": "hamail.cli.usage.backup_repair:restic",
    "done": "hamail.cli.usage.monitoring:done",
}


@click.group(commands=LazyCommands(SUBCOMMANDS), epilog=format_examples("hamailctl backup run"))
def backup() -> None:
    """Set up, make, list, test and repair backups."""


@backup.command(
    "run",
    short_help="Make a backup now.",
    epilog=format_examples("hamailctl backup run", 'hamailctl backup run --keep "before the upgrade"'),
)
@click.option("--keep", "name", metavar="NAME", help="Give the backup a name. A named backup never expires.")
@click.option(
    "--scheduled", is_flag=True, help="Also test and remove old backups if that is due, as the schedule does."
)
@group_and_repository_options
@dry_run_option
@json_command
def run_now(app: App, /, **given: Any) -> None:
    """Make a backup now. Run it as root on the active node. It fails unless every part and all mail were saved."""
    from hamail.cli.commands import backup as work

    work.run_now(app, **given)


@backup.command(
    "test", short_help="Prove that a backup can be restored.", epilog=format_examples("hamailctl backup test")
)
@group_and_repository_options
@dry_run_option
@json_command
def test_now(app: App, /, **given: Any) -> None:
    """Make a backup, and read some users' mail from it through Dovecot. Run it as root on the active node.

    The test also reads a thirtieth of the repository. It changes no mailbox.
    """
    from hamail.cli.commands import backup as work

    work.test_now(app, **given)


@backup.command("list", short_help="Show the backups.", epilog=format_examples("hamailctl backup list"))
@group_and_repository_options
@json_command
def list_backups(app: App, /, **given: Any) -> None:
    """Show the backups in a repository, oldest first. Run it as root on a mail server."""
    from hamail.cli.commands import backup as work

    work.list_backups(app, **given)


@backup.command(
    "snapshot",
    short_help="Take a snapshot for another backup tool.",
    context_settings={"allow_interspersed_args": False},
    epilog=format_examples(
        "hamailctl backup snapshot",
        "hamailctl backup snapshot -- rsync -a --delete /srv/mail/.hamail-backup/ nas:mail/",
    ),
)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@group_option
@json_command
def snapshot(app: App, /, **given: Any) -> None:
    """Take a consistent snapshot of the mail and the databases, and print its folders. It needs no repository.

    With a COMMAND, run that while the snapshot stays unchanged, and end with its exit code. The command is killed if
    the group stops. It is not run on the spare, or if a part of the snapshot has failed.
    """
    from hamail.cli.commands import backup as work

    work.snapshot(app, **given)
