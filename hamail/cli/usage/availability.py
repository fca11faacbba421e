"""The options and the help of `hamailctl availability`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(
    epilog=format_examples(
        "hamailctl availability probe.jsonl",
        "hamailctl availability site-a.jsonl site-b.jsonl --objective 99.95% --json",
    )
)
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
@click.option(
    "--objective", help="The target, such as 99.999%.  [default: objectives.availability of the configuration]"
)
@json_command
def availability(app: App, /, **given: Any) -> None:
    """Count outages in the records of `hamailctl probe --json FILE`.

    Only time with a running probe counts. Where hamaild runs, outages during switchovers are shown as planned; the
    budget counts both, and also the times in which hamail found that users were shut out.
    """
    from hamail.cli.commands import availability as work

    work.availability(app, **given)
