"""Whether hamailctl would understand a command line that a text shows."""

import re
import shlex

import click

from hamail.cli.main import cli

PLACEHOLDER = re.compile(r"[A-Z][A-Z_…]+")


def wrong_hamailctl(line: str) -> str:
    """Why the command line would not be understood; empty when it would."""
    words = shlex.split(line.partition(" | ")[0].partition(" > ")[0].partition(" && ")[0], comments=True)[1:]
    command: click.Command = cli
    try:
        while True:
            context = click.Context(command, info_name="hamailctl", **command.context_settings)
            _, rest, _ = command.make_parser(context).parse_args(list(words))
            if not isinstance(command, click.Group) or not rest or PLACEHOLDER.fullmatch(rest[0]) or rest[0] == "…":
                return ""
            hidden = next((name for name, c in command.commands.items() if c.hidden), None)
            if rest[0] not in command.commands and hidden is not None:
                rest = [hidden, *rest]  # `fence NODE`
            _, found, words = command.resolve_command(context, rest)
            assert found is not None
            command = found
    except click.UsageError as error:
        return error.format_message()


def all_commands(command=cli, before=""):
    """Yield the words that name each command and subcommand, with that command."""
    for name, subcommand in getattr(command, "commands", {}).items():
        yield f"{before}{name}", subcommand
        yield from all_commands(subcommand, f"{before}{name} ")
