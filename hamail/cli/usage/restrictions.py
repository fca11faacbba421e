"""The options and the help of `hamailctl ban`, `maintenance`, `quarantine`, `standby`, `unban` and `unstandby`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.option_values import MAINTENANCE_TIMEOUT_MS
from hamail.cli.usage.base import format_examples
from hamail.cli.usage.options import (
    DurationMs,
    preflight_only_option,
    timeout_option,
    wait_options,
    with_cluster_change_options,
    yes_option,
)

if TYPE_CHECKING:
    from hamail.cli.app import App
    from hamail.cli.order_options import OrderOptions


for_option = click.option(
    "--for",
    "for_ms",
    type=DurationMs(above_zero=True),
    default=0,
    help="End automatically after this long (at most 30d).",
)


@click.command(
    epilog=format_examples(
        'hamailctl maintenance on --for 2h --reason "switch firmware"',
        "hamailctl maintenance on --group mail --for 30m",
        "hamailctl maintenance on --node n2",
        "hamailctl maintenance off",
        "hamailctl maintenance status",
    )
)
@click.argument("state", type=click.Choice(["on", "off", "status"]))
@click.option("--group", metavar="GROUP", default="", help="Only this group: it is monitored, but not touched.")
@click.option("--node", metavar="NODE", default="", help="Only this node: it gets no group and is not fenced.")
@for_option
@click.option("--dry-run", is_flag=True, help="With off: only show what would happen.")
@with_cluster_change_options(yes_option, timeout_option(MAINTENANCE_TIMEOUT_MS))
def maintenance(app: App, options: OrderOptions, /, **given: Any) -> None:
    """While maintenance is on, hamail starts, stops, fences and moves nothing, whatever happens.

    Maintenance of the whole cluster also suspends the dead-man's switches. With --group or --node they stay armed: a
    node that loses the majority still stops its groups. `status` shows what is in maintenance.
    """
    from hamail.cli.commands import restrictions as work

    work.maintenance(app, options, **given)


@click.command(
    epilog=format_examples('hamailctl standby n1 --for 2h --reason "disk swap"', "hamailctl standby n1 --no-wait")
)
@click.argument("node")
@for_option
@with_cluster_change_options(
    preflight_only_option,
    click.option("--force", is_flag=True, help="Even if a group has nowhere to go. It is then stopped!"),
    yes_option,
    wait_options(),
)
def standby(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Move all groups off NODE. It takes no group until you run `unstandby` or the time of --for is up."""
    from hamail.cli.commands import restrictions as work

    work.standby(app, options, **given)


@click.command(epilog=format_examples("hamailctl unstandby n1"))
@click.argument("node")
@with_cluster_change_options()
def unstandby(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Let NODE take over again. Only groups with `failback` move back automatically."""
    from hamail.cli.commands import restrictions as work

    work.unstandby(app, options, **given)


@click.command(
    epilog=format_examples('hamailctl ban mail n1 --for 2h --reason "its disk is slow"', "hamailctl unban mail n1")
)
@click.argument("group")
@click.argument("node")
@click.option(
    "--for", "for_ms", type=DurationMs(above_zero=True), default=0, help="How long, at most 30d. A ban always ends."
)
@preflight_only_option
@click.option("--force", is_flag=True, help="Even if no other node may run the group. It is then stopped!")
@with_cluster_change_options(yes_option, wait_options())
def ban(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Keep GROUP away from NODE for a while.

    If NODE runs it, it is switched over to another node, and does not move back.
    """
    from hamail.cli.commands import restrictions as work

    work.ban(app, options, **given)


@click.command(epilog=format_examples("hamailctl unban mail n1"))
@click.argument("group")
@click.argument("node")
@with_cluster_change_options()
def unban(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Let NODE run GROUP again. It moves back automatically only with `failback`."""
    from hamail.cli.commands import restrictions as work

    work.unban(app, options, **given)


@click.command(epilog=format_examples("hamailctl quarantine", 'hamailctl quarantine --clear n2 --reason "new cable"'))
@click.option("--clear", "node", metavar="NODE", default="", help="Take NODE out of quarantine.")
@with_cluster_change_options()
def quarantine(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Show which nodes are in quarantine, or take a node out of it.

    A node that is lost and comes back too often (`quarantine` in cluster.toml, "3 in 10m" by default) is in quarantine
    for an hour: nothing moves to it, unless a group is down and no other node can run it. A node whose fence has
    failed is in quarantine for a minute, because that fence may still switch it off.
    """
    from hamail.cli.commands import restrictions as work

    work.quarantine(app, options, **given)
