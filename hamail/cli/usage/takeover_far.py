"""The options and the help of `hamailctl far takeover`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import PastTimeMs, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(
    short_help="Start mail on the far server.",
    epilog=format_examples(
        "hamailctl far takeover --dry-run", "hamailctl far takeover", 'hamailctl far takeover --at "2 hours ago"'
    ),
)
@click.option("--at", "at_ms", type=PastTimeMs(end=True), help="Serve the mailboxes as they were at this time.")
@click.option("--at-once", is_flag=True, help="Do not wait for a main site that is alive to hand over.")
@click.option("--force", is_flag=True, help="Go on even if this server's test fails.")
@click.option("--dry-run", is_flag=True, help="Show the plan and what this server may lack, and change nothing.")
@yes_option
@json_command
def takeover(app: App, /, **given: Any) -> None:
    """Start mail on the far copy, and point the names at it. Run it as root on the far server.

    If the main site is alive, it first closes its mail ports and hands over all mail, as maintenance needs. If it is
    lost, its newest mail is missing until it is back, and you have run `hamailctl far merge` there.

    Mail that a known accident has cost is served anyway. For any other accident, choose a time before it with --at.
    """
    from hamail.cli.commands import takeover_far as work

    work.takeover(app, **given)
