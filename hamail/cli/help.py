"""hamailctl help."""

import click

from hamail.cli.app import examples


def _commands(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    command: object = ctx.find_root().command
    for word in ctx.params.get("words") or ():
        command = getattr(command, "commands", {}).get(word)
    return [name for name in getattr(command, "commands", ()) if name.startswith(incomplete)]


@click.command("help", short_help="Show the help of a command.", epilog=examples("hamailctl help config edit"))
@click.argument("words", metavar="[COMMAND]...", nargs=-1, shell_complete=_commands)
@click.pass_context
def show_help(ctx: click.Context, words: tuple[str, ...]) -> None:
    """The same as `hamailctl COMMAND --help`."""
    ctx = ctx.find_root()
    for word in words:
        command = ctx.command.get_command(ctx, word) if isinstance(ctx.command, click.Group) else None
        if command is None:
            ctx.fail(f"No such command '{word}'.")
        ctx = click.Context(command, info_name=word, parent=ctx)
    click.echo(ctx.get_help())
