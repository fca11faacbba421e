"""The options and the help of `hamailctl help`, `timing` and `version`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import DurationMs

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command(epilog=format_examples("hamailctl timing", "hamailctl timing --detection 300ms"))
@click.option("--detection", type=DurationMs(), help="Compute the table for this value instead of the applied one.")
@click.option("--watchdog", type=DurationMs(), help="Timeout of the watchdogs, with --detection.  [default: 5s]")
@click.option("--copies", is_flag=True, help='Compute the table for requires = "copies", which has a shorter lease.')
@json_command
def timing(app: App, /, **given: Any) -> None:
    """Show all durations that are derived from `detection`."""
    from hamail.cli.commands import timing_version_help as work

    work.timing(app, **given)


@click.command(epilog=format_examples("hamailctl version"))
@json_command
def version(app: App) -> None:
    """Show the versions of hamailctl and of the hamaild on this node."""
    from hamail.cli.commands import timing_version_help as work

    work.version(app)


def _complete_command_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    command: object = ctx.find_root().command
    for word in ctx.params.get("words") or ():
        command = getattr(command, "commands", {}).get(word)
    return [name for name in getattr(command, "commands", ()) if name.startswith(incomplete)]


@click.command("help", epilog=format_examples("hamailctl help --all", "hamailctl help config edit"))
@click.argument("words", metavar="[COMMAND]...", nargs=-1, shell_complete=_complete_command_names)
@click.option("--all", "-a", "show_all", is_flag=True, help="List all commands, not only the everyday ones.")
@click.pass_context
def show_help(ctx: click.Context, words: tuple[str, ...], show_all: bool) -> None:
    """The same as `hamailctl COMMAND --help`."""
    ctx = ctx.find_root()
    ctx.meta["all_commands"] = show_all
    for word in words:
        if not isinstance(ctx.command, click.Group):
            break  # The remaining words are arguments, as in `maintenance status`.
        name, command, _ = ctx.command.resolve_command(ctx, [word])
        assert command is not None
        ctx = click.Context(command, info_name=name, parent=ctx)
    click.echo(ctx.get_help())
