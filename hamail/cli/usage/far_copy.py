"""The options and the help of `hamailctl far add`, `far merge` and `far remove`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import dry_run_option, group_option, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(
    short_help="Keep a copy on a distant server.", epilog=format_examples("hamailctl far add far.example.org")
)
@click.argument("server")
@click.option("--public-address", metavar="ADDRESS", multiple=True, help="For hamail:dns.  [default: that of SERVER]")
@group_option
@dry_run_option
@yes_option
@json_command
def add(app: App, /, **given: Any) -> None:
    """Keep a far copy of the mailboxes on SERVER, which needs only this server's release of Debian and SSH.

    A bare SERVER gets hamail, the mail packages, the system users and the settings from here. It is not a node.

    Run it as root on the active node. It logs in there once, with your own SSH access as root. Mail is not interrupted.
    Repeat it after the far server was reinstalled or emptied.
    """
    from hamail.cli.commands import far_copy as work

    work.add(app, **given)


@click.command(short_help="Bring mail home from a far copy.", epilog=format_examples("hamailctl far merge"))
@group_option
@click.option("--give-up-unmerged", is_flag=True, help="Finish without the far mail of users who cannot be merged.")
@dry_run_option
@yes_option
@json_command
def merge(app: App, /, **given: Any) -> None:
    """Merge the mail of the far server with that here, move the names home, and make that server a copy again.

    Run it as root on the active node, when the main site is back after a takeover. It goes on if you lose the terminal.
    Repeat it to see its progress, or to finish it after a failure.

    Only mail that a user has deleted is deleted here, and the far copy's history keeps it. A user whose mail cannot
    be merged is named and left for a later merge, and the exit code is then 1.
    """
    from hamail.cli.commands import far_copy as work

    work.merge(app, **given)


@click.command(short_help="End a far copy.", epilog=format_examples("hamailctl far remove"))
@group_option
@dry_run_option
@yes_option
@json_command
def remove(app: App, /, **given: Any) -> None:
    """End the far copy. Run it as root on the active node. The mail on the far server is not deleted.

    It also opens the mail ports here if a far server that has taken over is permanently lost.

    On the far server itself, it only removes the cluster's access. After a takeover, that server then goes on serving.
    """
    from hamail.cli.commands import far_copy as work

    work.remove(app, **given)
