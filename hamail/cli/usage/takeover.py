"""The options and the help of `hamailctl takeover`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(epilog=format_examples("hamailctl takeover", "hamailctl takeover --end"))
@click.argument("groups", metavar="[GROUP]...", nargs=-1)
@click.option("--end", is_flag=True, help="Hand control back to the cluster, once it has a majority again.")
@click.option(
    "--i-know-it-is-off", "off", metavar="NODE", multiple=True, help="Confirm that this mail server is switched off."
)
@click.option("--force", is_flag=True, help="Promote copies even if they report that they lack writes.")
@click.option("--dry-run", is_flag=True, help="Show the plan and the state of this server's data, and change nothing.")
@yes_option
@json_command
def takeover(app: App, /, **given: Any) -> None:
    """Start all groups, or each GROUP, on this server although it has no majority. The other mail server must be OFF.

    Until you run this command with --end, nothing is restarted or moved automatically. After a reboot, run it again.
    """
    from hamail.cli.commands import takeover as work

    work.takeover(app, **given)
