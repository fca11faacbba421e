"""The options and the help of `hamailctl fence`."""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import wait_options, with_cluster_change_options, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App
    from hamail.cli.order_options import OrderOptions


FENCE_TIMEOUT_MS = 180_000


class _FenceCommandGroup(click.Group):
    """This click group treats a word that is not a subcommand as a node, so that `fence NODE` works."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = ["node", *args]
        return super().parse_args(ctx, args)

    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        formatter.write_usage(ctx.command_path, "[off|on|confirm|trust|status|test] NODE [OPTIONS]")


@click.group(
    cls=_FenceCommandGroup,
    epilog=format_examples(
        'hamailctl fence off n2 --reason "does not stop"', "hamailctl fence confirm n2", "hamailctl fence status"
    ),
)
def fence() -> None:
    """Switch a node off, or confirm that it is off.

    `fence off NODE`, or just `fence NODE`, cuts its power; then its groups start elsewhere. If no device can do that,
    switch NODE off yourself and run `fence confirm NODE`. `fence on NODE` switches it on again. If a device reported
    NODE as off while it was running, correct the device and run `fence trust NODE`.
    """


@fence.command("node", hidden=True, epilog=format_examples('hamailctl fence n2 --reason "does not stop"'))
@click.argument("node")
@with_cluster_change_options(yes_option, wait_options(FENCE_TIMEOUT_MS))
def fence_node(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Cut the power of NODE with its fence devices. Its groups then start elsewhere."""
    from hamail.cli.commands import fence as work

    work.fence_node(app, options, **given)


# `fence off NODE` is the same command as the hidden one behind `fence NODE`, under a visible name.
fence_off = copy(fence_node)
fence_off.name = "off"
fence_off.hidden = False
fence_off.epilog = format_examples("hamailctl fence off n2")
fence.add_command(fence_off)


@fence.command("status", epilog=format_examples("hamailctl fence status"))
@click.argument("node", required=False)
@json_command
def fence_status(app: App, /, **given: Any) -> None:
    """Show the result of each device's last check."""
    from hamail.cli.commands import fence as work

    work.fence_status(app, **given)


@fence.command("test", epilog=format_examples("hamailctl fence test n2"))
@click.argument("node", required=False)
@json_command
def fence_test(app: App, /, **given: Any) -> None:
    """Test the devices now, without cutting any power.

    Like `doctor --only fence`, it tests those of the other nodes too, and exits with 1 if there is a failure.
    """
    from hamail.cli.commands import fence as work

    work.fence_test(app, **given)


@fence.command(
    "confirm",
    short_help="Confirm that a node is off.",
    epilog=format_examples(
        "hamailctl fence confirm n2", "hamailctl fence confirm n2 --i-know-it-is-off n2 --reason unplugged"
    ),
)
@click.argument("node")
@click.option(
    "--i-know-it-is-off", "typed", metavar="NODE", help="Repeat the node's name here instead of typing it when asked."
)
@with_cluster_change_options()
def fence_confirm(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Confirm that NODE is off. If it is not, two nodes write to the same mailboxes, and mail is destroyed."""
    from hamail.cli.commands import fence as work

    work.fence_confirm(app, options, **given)


@fence.command(
    "on", short_help="Switch a node on.", epilog=format_examples('hamailctl fence on n2 --reason "memory replaced"')
)
@click.argument("node")
@with_cluster_change_options(wait_options(FENCE_TIMEOUT_MS))
def fence_on(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Switch NODE on with its fence devices. It rejoins the cluster as a spare."""
    from hamail.cli.commands import fence as work

    work.fence_on(app, options, **given)


@fence.command(
    "trust",
    short_help="Rely on a fence device again after you have corrected it.",
    epilog=format_examples('hamailctl fence trust n2 --reason "second power supply is configured now"'),
)
@click.argument("node")
@with_cluster_change_options()
def fence_trust(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Rely on the fence devices of NODE again, after you have made sure that they really cut its power.

    If they do not, two nodes may write to the same mailboxes and destroy mail.
    """
    from hamail.cli.commands import fence as work

    work.fence_trust(app, options, **given)
