"""The options and the help of `hamailctl status`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(
    epilog=format_examples(
        "hamailctl status", "hamailctl status -v", "hamailctl status --watch", "hamailctl status --json | jq .alerts"
    )
)
@click.argument("groups", metavar="[GROUP]...", nargs=-1)
@click.option(
    "--verbose",
    "-v",
    is_flag=True,
    help="Also show resources, fence devices, policy and the effect of single failures.",
)
@click.option("--watch", "-w", is_flag=True, help="Keep the display up to date until q or Ctrl-C.")
@click.option("--strict", is_flag=True, help="Exit with 1 for warnings, too.")
@click.option("--nagios", "as_plugin", is_flag=True, help="Print one line for Nagios or Icinga, and exit with 0 to 3.")
@click.option("--save", type=click.Path(path_type=Path), help="Save the state, for hamailctl plan --state.")
@click.option("--html", metavar="FILE", type=click.Path(path_type=Path), help="Write it as a web page; - for stdout.")
@json_command
def status(app: App, /, **given: Any) -> None:
    """Show where each group runs and which node could take over, then each problem.

    An alert shows what users cannot do or what is at risk, why, what hamail will do, and the next step.
    !! marks what is critical, ! a warning, and - a note, such as a standby that somebody has set. With GROUP,
    other groups and their alerts are left out.

    Exit code 1 while a critical alert is pending, for example because mail is not served; with --strict, also
    while there is a warning. Otherwise 0. With --nagios: 0 OK, 1 warning or planned work, 2 critical, 3 unknown.
    """
    from hamail.cli.commands import status as work

    work.status(app, **given)
