"""The options and the help of `hamailctl dissolve`, `node erase`, `node reset` and `system-mail`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import dry_run_option, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(
    epilog=format_examples(
        "hamailctl dissolve --keep n1",
        "hamailctl dissolve --keep n1 --gone n2",
        "hamailctl dissolve   # a single server",
    )
)
@click.option("--keep", metavar="NODE", default="", help="The server of a pair that stays. Mail must be running on it.")
@click.option("--gone", metavar="NODE", multiple=True, help="Confirm that hamail will never run on this node again.")
@dry_run_option
@yes_option
@json_command
def dissolve(app: App, /, **given: Any) -> None:
    """Run this on each node: first on the spare server, then on the server that stays, then on the witness.

    Mail keeps running. The server that stays keeps the disk and the floating address, and starts mail at boot.
    If the command is interrupted, run it again.

    On a single server, it leaves the server as it was before hamailctl init --single.
    """
    from hamail.cli.commands import local_machine as work

    work.dissolve(app, **given)


@click.command(epilog=format_examples("hamailctl node erase", "hamailctl node erase --force"))
@click.option("--force", is_flag=True, help="Even if this machine does not know that it was removed or replaced.")
@click.option("--before-init", is_flag=True, help="After dissolve: also undo how this server starts mail at boot.")
@dry_run_option
@yes_option
@json_command
def erase(app: App, /, **given: Any) -> None:
    """Delete this machine's configuration, keys and fence passwords, after it has left the cluster.

    It stops and disables hamail here. Mail and databases stay on the disks. The machine can then join as a new one.
    """
    from hamail.cli.commands import local_machine as work

    work.erase(app, **given)


@click.command(
    epilog=format_examples("hamailctl node reset", "hamailctl node reset --adopt", "hamailctl node reset --new-cluster")
)
@click.option("--adopt", is_flag=True, help="After two nodes were reset or restored: go on with the log that is left.")
@click.option("--new-cluster", is_flag=True, help="After a takeover: begin a new cluster, because the others are lost.")
@dry_run_option
@yes_option
@json_command
def reset(app: App, /, **given: Any) -> None:
    """Give this node an empty state file, because its own is damaged or was restored from a backup.

    The node votes again once it has caught up with the others. The former state file is kept beside the new one.
    """
    from hamail.cli.commands import local_machine as work

    work.reset(app, **given)


@click.group("system-mail", epilog=format_examples("hamailctl system-mail enable"))
def system_mail() -> None:
    """Postfix's queue is on the active node, so sendmail fails on the spare, and cron and smartd reach nobody.

    These commands change only the node they run on. Run them on both mail servers.
    """


@system_mail.command(
    short_help="Pass this node's mail on to the active node.",
    epilog=format_examples(
        "hamailctl system-mail enable", "hamailctl system-mail enable --relay relay.example.org:2525"
    ),
)
@click.option(
    "--relay", metavar="HOST[:PORT]", help="Where to send it.  [default: the floating address, or the mail servers]"
)
@dry_run_option
@json_command
def enable(app: App, /, **given: Any) -> None:
    """Set up a small local Postfix instance, which sendmail uses whenever the shared queue is not on this node."""
    from hamail.cli.commands import local_machine as work

    work.enable(app, **given)


@system_mail.command(short_help="Undo `enable`.", epilog=format_examples("hamailctl system-mail disable"))
@dry_run_option
@json_command
def disable(app: App, /, **given: Any) -> None:
    """Remove the local instance and put Postfix's own sendmail back. Fails while mail is waiting in its queue."""
    from hamail.cli.commands import local_machine as work

    work.disable(app, **given)
