"""The options and the help of `hamailctl cancel`, `failover`, `scheduled` and `switchover`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import (
    DurationMs,
    TimestampMs,
    group_argument,
    timeout_option,
    with_cluster_change_options,
    with_preflight_options,
)

if TYPE_CHECKING:
    from hamail.cli.app import App
    from hamail.cli.order_options import OrderOptions


FAILOVER_TIMEOUT_MS = 300_000  # The default wait for a failover. It is long because fence devices are slow.
to_option = click.option("--to", metavar="NODE", help="Node to move it to. Default: the best one.")


@click.command(
    epilog=format_examples(
        "hamailctl switchover mail",
        'hamailctl switchover mail --to n2 --reason "kernel update of n1" --yes',
        'hamailctl switchover mail --at "2026-11-24 03:00"',
        "hamailctl switchover mail --dry-run",
    )
)
@group_argument
@to_option
@click.option(
    "--at",
    "at_ms",
    type=TimestampMs(future=True),
    help='Move at this time: 03:00, "tomorrow 03:00", "2026-11-24 03:00 UTC".',
)
@click.option("--in", "in_ms", type=DurationMs(), help="Move after this long, such as 2h.")
@with_preflight_options()
def switchover(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Stop GROUP cleanly and start it on another node. If it fails to serve clients there, it moves back.

    With --at or --in the cluster moves it later. It repeats the checks at that time, and does nothing if they fail.
    """
    from hamail.cli.commands import moves as work

    work.switchover(app, options, **given)


@click.command(epilog=format_examples("hamailctl failover mail", 'hamailctl failover mail --to n2 --reason "n1 hangs"'))
@group_argument
@to_option
@with_preflight_options(FAILOVER_TIMEOUT_MS)
def failover(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Start GROUP elsewhere when the active node cannot stop it cleanly.

    GROUP only starts after proof that the active node has stopped: it is fenced, or its lease has certainly expired. If
    the active node is healthy, use switchover.
    """
    from hamail.cli.commands import moves as work

    work.failover(app, options, **given)


@click.command(epilog=format_examples("hamailctl scheduled", "hamailctl scheduled --json"))
@json_command
def scheduled(app: App) -> None:
    """List the scheduled moves. Each is checked again when it is due, and dropped if the checks fail."""
    from hamail.cli.commands import moves as work

    work.scheduled(app)


@click.command(epilog=format_examples("hamailctl cancel 1742", "hamailctl scheduled", "hamailctl history"))
@click.argument("number", type=click.IntRange(1, 2**53))
@with_cluster_change_options(timeout_option())
def cancel(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Cancel the scheduled move NUMBER, or turn back the move NUMBER that is under way.

    A failover cannot be turned back, because the previously active node is being fenced.
    """
    from hamail.cli.commands import moves as work

    work.cancel(app, options, **given)
