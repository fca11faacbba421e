"""The options and the help of `hamailctl events`, `history` and `why`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.option_values import SEVERITIES
from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import TimestampMs, default_to_only_group

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(
    epilog=format_examples(
        "hamailctl events -n 20 -f",
        "hamailctl events --since 2h --severity warning",
        "hamailctl events --group mail --json | jq .sentence",
    )
)
@click.option("--follow", "-f", is_flag=True, help="Keep printing new events until Ctrl-C.")
@click.option("--group", metavar="GROUP", help="Only events of this group.")
@click.option("--node", metavar="NODE", help="Only events of this node.")
@click.option(
    "--severity",
    type=click.Choice(SEVERITIES),
    default="info",
    show_default=True,
    help="Only events of at least this severity.",
)
@click.option(
    "--since", type=TimestampMs(future=False), help="Start time: 2h, 30min, 'yesterday 22:00', '2026-11-18 11:00 UTC'."
)
@click.option("--lines", "-n", "last", metavar="N", type=click.IntRange(0), help="Only the newest N, as with tail.")
@json_command
def events(app: App, /, **given: Any) -> None:
    """Show events, oldest first, each with its number for `why`. With --json: one object per line."""
    from hamail.cli.commands import history as work

    work.events(app, **given)


@click.command(epilog=format_examples("hamailctl history", "hamailctl history 1742", "hamailctl history --json"))
@click.argument("move", metavar="[ID]", type=int, required=False)
@json_command
def history(app: App, /, **given: Any) -> None:
    """List all moves of groups. With an ID, show one move, how long each step took, and the outage."""
    from hamail.cli.commands import history as work

    work.history(app, **given)


@click.command(epilog=format_examples("hamailctl why mail", "hamailctl why 1742"))
@click.argument("what", metavar="[GROUP|ID]", required=False, callback=default_to_only_group)
@json_command
def why(app: App, /, **given: Any) -> None:
    """Explain why GROUP runs where it does. With a number, explain that event or move.

    Shows the trigger, the facts, the rule and the rejected alternatives. It comes from the log, so every node can
    answer.
    """
    from hamail.cli.commands import history as work

    work.why(app, **given)
