"""The options and the help of `hamailctl clear`, `restart`, `start` and `stop`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples
from hamail.cli.usage.options import group_argument, with_cluster_change_options, with_preflight_options

if TYPE_CHECKING:
    from hamail.cli.app import App
    from hamail.cli.order_options import OrderOptions


RESTART_TIMEOUT_MS = 180_000


@click.command(epilog=format_examples('hamailctl stop mail --reason "file system check"', "hamailctl start mail"))
@click.argument("group")
@with_preflight_options()
def stop(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Stop GROUP, and keep it stopped until `hamailctl start`, even after reboots and failures.

    Exit code 0 means that the stop is verified: its services have ended and its storage is mounted nowhere. If GROUP is
    stopped already, nothing changes.
    """
    from hamail.cli.commands import group_control as work

    work.stop(app, options, **given)


@click.command(epilog=format_examples("hamailctl start mail", "hamailctl start mail --to n2"))
@group_argument
@click.option("--to", metavar="NODE", help="Node to start it on. Default: where it last ran, if possible.")
@with_preflight_options()
def start(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Start GROUP after `hamailctl stop`. If it is running already, nothing changes.

    Anything that you have mounted or started by hand for GROUP is stopped first, on all its nodes.
    """
    from hamail.cli.commands import group_control as work

    work.start(app, options, **given)


@click.command(
    epilog=format_examples("hamailctl restart mail postfix", 'hamailctl restart mail --reason "new certificates"')
)
@group_argument
@click.argument("resource", required=False, default="")
@with_preflight_options(RESTART_TIMEOUT_MS)
def restart(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Restart RESOURCE of GROUP where it runs, with everything that depends on it. Without RESOURCE: all of them.

    This does not count as a failure. If something does not start again, GROUP moves as after any failure.
    """
    from hamail.cli.commands import group_control as work

    work.restart(app, options, **given)


@click.command(epilog=format_examples("hamailctl clear mail"))
@group_argument
@with_cluster_change_options()
def clear(app: App, options: OrderOptions, /, **given: Any) -> None:
    """Reset the failures and limits of GROUP and the failed fences of its active node, and try again.

    This is what pcs calls cleanup. Bans are kept: lift one with `unban`.
    """
    from hamail.cli.commands import group_control as work

    work.clear(app, options, **given)
