"""The options and the help of `hamailctl sync`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import app_for_command, format_examples, json_command, json_option, pass_app
from hamail.cli.usage.options import dry_run_option, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


EXAMPLES = ("hamailctl sync --dry-run --diff", "hamailctl sync", "hamailctl sync --from-here --only /etc/aliases")
MACHINE_EXAMPLES = (
    "hamailctl sync machine --dry-run",
    "hamailctl sync machine",
    "hamailctl sync machine --dismiss package:htop --dismiss /opt/monitoring",
)


@click.group(invoke_without_command=True, epilog=format_examples(*EXAMPLES))
@click.option("--dry-run", is_flag=True, help="Only show what differs.")
@click.option("--diff", is_flag=True, help="Show the changed lines too, unless they may hold secrets.")
@click.option("--only", metavar="PATH", multiple=True, type=click.Path(), help="Only this file or folder. Repeatable.")
@click.option("--from-here", is_flag=True, help="Copy from this node, even if it is not the active one.")
@click.option("--force", is_flag=True, help="Also overwrite changes of the other side, and copy during an outage.")
@click.option("--timer", is_flag=True, help="Run as automatic sync does. For hamail-sync.timer.")
@yes_option
@json_option
@click.pass_context
def sync(context: click.Context, /, **given: Any) -> None:
    """Copy the settings, accounts, lookup tables and certificates of the mail services from the active node.

    Run it as root on any mail server, after `hamailctl sync enable`. The files must pass hamail's test on both sides
    before they take effect, and the replaced files are kept. The exit code is 1 if a file could not be copied.
    """
    if context.invoked_subcommand is not None:
        if given["dry_run"]:
            raise click.UsageError(f"write --dry-run after {context.invoked_subcommand}")
        return
    from hamail.cli.commands import sync as work

    work.sync(app_for_command(context), **given)


@sync.command(short_help="Make the spare a twin of the active node.", epilog=format_examples(*MACHINE_EXAMPLES))
@click.option("--copy", metavar="NAME", multiple=True, help="Copy only this, even if it is newer there. Repeatable.")
@click.option("--dismiss", metavar="NAME", multiple=True, help="Accept this difference permanently. Repeatable.")
@click.option("--from-here", is_flag=True, help="Copy the items of --copy from this spare to the active node.")
@click.option("--group", metavar="NAME", default="", help="The group.  [default: the only one with storage]")
@dry_run_option
@yes_option
@json_command
def machine(app: App, /, **given: Any) -> None:
    """Give the spare the packages, users, units, programs, other settings and jobs of the active node.

    Run it as root on any mail server. It lists the differences and asks. Removals are copied too, and what a spare has
    changed while it was active goes the other way. Copied jobs are changed on both servers, so that they run only where
    the mail is. Replaced files are kept. The exit code is 1 if a difference remains, unless you have named some.
    """
    if given["from_here"] and (given["dismiss"] or not given["copy"]):
        raise click.UsageError("--from-here needs --copy, and does not go with --dismiss")
    from hamail.cli.commands import sync as work

    work.machine(app, **given)


@sync.command(short_help="Set up sync with another server.", epilog=format_examples("hamailctl sync enable 10.0.0.12"))
@click.argument("server", default="")
@click.option("--manual", is_flag=True, help="Do not sync automatically after each change.")
@dry_run_option
@pass_app
def enable(app: App, /, **given: Any) -> None:
    """Set up sync between this mail server and SERVER, in both directions.

    SERVER is the other server's address. This command logs in there once, with your own SSH access as root. Without
    SERVER, it prints a command that you can paste there instead. Repeat it for a server that is new or was
    reinstalled, or that has a new certificate after a revocation.
    """
    from hamail.cli.commands import sync as work

    work.enable(app, **given)


@sync.command(short_help="End sync on this node.", epilog=format_examples("hamailctl sync disable"))
@dry_run_option
@pass_app
def disable(app: App, /, **given: Any) -> None:
    """Stop syncing on this node, delete its key, and no longer trust the keys of the other servers."""
    from hamail.cli.commands import sync as work

    work.disable(app, **given)
