"""The options and the help of `hamailctl backup done`, `metrics`, `notify` and `readings`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import LazyCommands, format_examples, json_command, pass_app
from hamail.cli.usage.options import with_cluster_change_options

if TYPE_CHECKING:
    from hamail.cli.app import App
    from hamail.cli.order_options import OrderOptions


@click.group(
    commands=LazyCommands({"add": "hamail.cli.usage.notify_add:add"}),
    epilog=format_examples("hamailctl notify add", "hamailctl notify test", "hamailctl notify status"),
)
def notify() -> None:
    """hamail reports failovers and alerts by mail, to a webhook or through a program.

    `notify add` sets up a channel on all nodes. To change or remove one, use `hamailctl config edit`.
    """


@notify.command(
    short_help="Send a test message from every node.",
    epilog=format_examples("hamailctl notify test", "hamailctl notify test chat --node n3"),
)
@click.argument("channel", default="")
@click.option("--node", metavar="NAME", default="", help="Send from this node only.  [default: from every node]")
@json_command
def test(app: App, /, **given: Any) -> None:
    """Send a test message through CHANNEL, or through all channels.

    Any node may be the only one left, so each of them sends one. Run it as root on any node. The exit code is 0 if all
    messages were accepted, 1 if one failed, and 3 if there is no such channel.
    """
    from hamail.cli.commands import monitoring as work

    work.test(app, **given)


@notify.command(
    "status",
    short_help="Show whether each channel works from each node.",
    epilog=format_examples("hamailctl notify status"),
)
@json_command
def show(app: App) -> None:
    """Show the last result of each channel on each node, and how many notifications are waiting. Sends nothing."""
    from hamail.cli.commands import monitoring as work

    work.show(app)


@click.command(epilog=format_examples("hamailctl readings", "hamailctl readings --json"))
@json_command
def readings(app: App) -> None:
    """Show what hamail measures on all nodes, with the limits for a warning and for a critical alert.

    The names are the keys of [thresholds] in cluster.toml.
    """
    from hamail.cli.commands import monitoring as work

    work.readings(app)


@click.command(
    epilog=format_examples("hamailctl metrics | grep hamail_alert", "hamailctl metrics --file /run/hamail.prom")
)
@click.option("--file", type=click.Path(path_type=Path), help="Write to this file, replacing it atomically.")
@pass_app
def metrics(app: App, /, **given: Any) -> None:
    """Print the state of the cluster as this node sees it, in the text format of Prometheus.

    hamaild has no metrics port. hamail-metrics.timer writes a file for the textfile collector of the node exporter:
    systemctl enable --now hamail-metrics.timer. If hamaild does not answer, the file contains only hamail_up 0.
    """
    from hamail.cli.commands import monitoring as work

    work.metrics(app, **given)


@click.command(
    short_help="Report that a backup has succeeded.",
    epilog=format_examples("hamailctl backup done", 'hamailctl backup done --reason "nightly, to the NAS"'),
)
@with_cluster_change_options(
    click.option("--from-spare", is_flag=True, help="This node has fetched the mail from the active node.")
)
def done(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Report that a backup by your own tools has just succeeded. Put this at the end of your backup script.

    From then on, the alert backup-overdue is raised when the last report is older than backup_age in [thresholds],
    by default two days. Run it on the active node. A backup on any other node may hold no mail, so its report raises
    the alert backup-doubtful, unless you add --from-spare.
    """
    from hamail.cli.commands import monitoring as work

    work.done(app, options, **given)
