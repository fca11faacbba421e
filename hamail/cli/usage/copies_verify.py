"""The options and the help of `hamailctl copies verify`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import dry_run_option, no_wait_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(
    short_help="Compare the disks that DRBD mirrors.", epilog=format_examples("hamailctl copies verify mail")
)
@click.argument("group", default="")
@click.option("--if-active", is_flag=True, help="Skip groups that are not active on this node. For a schedule.")
@no_wait_option
@dry_run_option
@json_command
def verify(app: App, /, **given: Any) -> None:
    """Compare the DRBD disks of GROUP, or of all groups, block by block. Run it as root on the active node.

    Mail keeps running, and can still move. Up to 1 MiB of differences is normal after heavy use, and is repaired
    automatically. With more, the spare cannot take over until you seed its copy, and the exit status is 1.
    To verify every month, run on both servers: systemctl enable --now hamail-verify.timer
    """
    from hamail.cli.commands import copies_verify as work

    work.verify(app, **given)
