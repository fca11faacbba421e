"""The options and the help of `hamailctl plan`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command

if TYPE_CHECKING:
    from hamail.cli.app import App


HYPOTHESES_HELP = """\b
Values for --if:
  node-down=NODE                  it loses its power
  node-cut-off=NODE               it keeps running, but is unreachable
  site-down=SITE                  its nodes and their fence devices lose power
  link-down=NODE-NODE             the two cannot reach each other
  resource-failed=GROUP/RES[@N]   it keeps failing: where it runs, on N, or
                                  everywhere (@*)
  stop-fails=GROUP[@N]            it cannot be stopped: where it runs, or on N
  fence-fails=DEVICE              the fence device cuts nothing
  switchover=GROUP@NODE           you run that command
  standby=NODE                    you run that command
"""


@click.command(
    epilog=HYPOTHESES_HELP
    + "\n\n"
    + format_examples(
        "hamailctl plan",
        "hamailctl plan --if node-down=n1",
        "hamailctl plan --if node-down=n1 --if fence-fails=pdu",
        "hamailctl plan --save-state before.json",
        "hamailctl plan --state before.json --if link-down=n1-n2",
    )
)
@click.option("--if", "suppose", multiple=True, metavar="THIS", help="Assume that this happens; may be repeated.")
@click.option("--state", "file", type=click.Path(path_type=Path), help="Start from a saved state.")
@click.option("--save-state", "save", type=click.Path(path_type=Path), help="Save the state, for later plans.")
@click.option("--facts", is_flag=True, help="Show the facts of each step, too.")
@json_command
def plan(app: App, /, **given: Any) -> None:
    """Show what hamail would do, step by step, with reasons for every node. Nothing is changed.

    Without --if, show what it is about to do now. Exit code 0 if mail would still be served, 6 if not.
    """
    from hamail.cli.commands import plan as work

    work.plan(app, **given)
