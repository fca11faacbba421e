"""The options and the help of `hamailctl audit`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.option_values import AUDIT_FILE
from hamail.cli.usage.base import format_examples, json_command, pass_app
from hamail.cli.usage.options import output_option

if TYPE_CHECKING:
    from hamail.cli.app import App


DEFAULT_ENTRY_COUNT = 50

file_option = click.option(
    "--file", type=click.Path(path_type=Path), default=AUDIT_FILE, show_default=True, help="The trail."
)


@click.group(
    epilog=format_examples("hamailctl audit show", "hamailctl audit verify", "hamailctl audit export -o audit.jsonl")
)
def audit() -> None:
    """The audit trail of this node lists every command with its user, reason and result, and every decision applied
    here.

    Each entry contains the digest of the previous one, and the cluster records the length of the trail.
    """


@audit.command(epilog=format_examples("hamailctl audit show", "hamailctl audit show --last 200 --json"))
@click.option(
    "--last",
    type=click.IntRange(1, 100_000),
    default=DEFAULT_ENTRY_COUNT,
    show_default=True,
    help="Number of entries to show.",
)
@file_option
@json_command
def show(app: App, /, **given: Any) -> None:
    """Show the newest entries, oldest first."""
    from hamail.cli.commands import audit as work

    work.show(app, **given)


@audit.command(
    epilog=format_examples("hamailctl audit export > audit.jsonl", "hamailctl audit export -o /root/audit.jsonl")
)
@output_option
@file_option
@pass_app
def export(app: App, /, **given: Any) -> None:
    """Write the whole trail as JSON lines. `verify --file` can check it on another machine."""
    from hamail.cli.commands import audit as work

    work.export(app, **given)


@audit.command(
    epilog=format_examples("hamailctl audit verify", "hamailctl audit verify --file /mnt/backup/audit.jsonl")
)
@click.option("--node", help="The node that the trail comes from.  [default: this node]")
@file_option
@json_command
def verify(app: App, /, **given: Any) -> None:
    """Check the trail for edits, deletions and a missing end. Exit code 1 if there are any."""
    from hamail.cli.commands import audit as work

    work.verify(app, **given)
