"""The options and the help of `hamailctl is-active`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(
    "is-active",
    short_help="Test whether mail is on this node.",
    epilog=format_examples("hamailctl is-active mail && doveadm purge -A"),
)
@click.argument("group", required=False)
@json_command
def is_active(app: App, /, **given: Any) -> None:
    """Test whether GROUP is active on this node, with its storage mounted, and not in maintenance or a restore.

    Put this before a cron job's command, or into a unit's ExecCondition=. It prints nothing, and exits with 0 for yes
    and 6 for no. If it cannot find out, it prints why and exits with 5. Users other than root must be in the group
    hamail.
    """
    from hamail.cli.commands import is_active as work

    work.is_active(app, **given)
