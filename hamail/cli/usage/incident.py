"""The options and the help of `hamailctl incident`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command, pass_app
from hamail.cli.usage.options import output_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.group(
    epilog=format_examples(
        'hamailctl incident open "mail is slow"',
        'hamailctl incident note "restarted the switch"',
        "hamailctl incident close",
        "hamailctl incident export -o incident.md",
    )
)
def incident() -> None:
    """An incident has a title, notes, and a timeline: the cluster's events, starting five minutes before it was opened.

    Every node can show it. The cluster keeps the newest twenty; export those that you need for longer.
    """


@incident.command("open", epilog=format_examples('hamailctl incident open "mail is slow since the update"'))
@click.argument("title")
@json_command
def open_(app: App, /, **given: Any) -> None:
    """Open an incident."""
    from hamail.cli.commands import incident as work

    work.open_(app, **given)


@incident.command(epilog=format_examples('hamailctl incident note "called the data centre"'))
@click.argument("text")
@click.option("--incident", "number", type=int, help="The incident.  [default: the open one]")
@json_command
def note(app: App, /, **given: Any) -> None:
    """Add a line to the open incident."""
    from hamail.cli.commands import incident as work

    work.note(app, **given)


@incident.command(
    epilog=format_examples("hamailctl incident close", 'hamailctl incident close --text "a broken cable"')
)
@click.argument("number", metavar="[ID]", type=int, required=False)
@click.option("--text", default="", help="A closing note, such as the cause.")
@json_command
def close(app: App, /, **given: Any) -> None:
    """Close the open incident."""
    from hamail.cli.commands import incident as work

    work.close(app, **given)


@incident.command("list", epilog=format_examples("hamailctl incident list"))
@json_command
def list_(app: App) -> None:
    """List the incidents that the cluster still keeps."""
    from hamail.cli.commands import incident as work

    work.list_(app)


@incident.command(epilog=format_examples("hamailctl incident show", "hamailctl incident show 1742"))
@click.argument("number", metavar="[ID]", type=int, required=False)
@json_command
def show(app: App, /, **given: Any) -> None:
    """Show an incident with its timeline. Without an ID, show the newest."""
    from hamail.cli.commands import incident as work

    work.show(app, **given)


@incident.command(
    epilog=format_examples("hamailctl incident export -o incident.md", "hamailctl incident export --format json")
)
@click.argument("number", metavar="[ID]", type=int, required=False)
@click.option("--format", "form", type=click.Choice(["md", "json"]), default="md", show_default=True)
@output_option
@pass_app
def export(app: App, /, **given: Any) -> None:
    """Write an incident to a file. The cluster only keeps the newest ones."""
    from hamail.cli.commands import incident as work

    work.export(app, **given)
