"""What the declarations of all commands need: examples, subcommands in other modules, and the App."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from hamail.cli.app import App

EXAMPLE_HEADING = "Example:"
EXAMPLES_HEADING = "Examples:"
WANTS_JSON = "hamail.json"  # The key in the `meta` of click's context under which --json is noted.

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


class LazyCommands(UserDict[str, Any]):
    """Maps command names to commands. Each value is stored as a string "MODULE:NAME", and imported on lookup."""

    def __getitem__(self, name: str) -> Any:
        entry = self.data[name]
        if not isinstance(entry, str):
            return entry
        module, attribute = entry.split(":")
        return getattr(import_module(module), attribute)


def format_examples(*lines: str) -> str:
    """Return example command lines for a help text. The backspace keeps click from wrapping them."""
    heading = EXAMPLES_HEADING if len(lines) > 1 else EXAMPLE_HEADING
    return "\b\n" + "\n".join([heading, *(f"  {line}" for line in lines)])


def stack_decorators(*decorators: Decorator) -> Decorator:
    """Combine decorators into a single decorator. The first is the outermost, as in a stack of `@` lines."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate


def current_app(context: click.Context) -> App:
    """Return the App of this run. It is made on first use, and until then the root's `obj` is the command line."""
    from hamail.cli.app import App

    root = context.find_root()
    app = root.obj if isinstance(root.obj, App) else App(root.params["socket"], root.obj)
    root.obj = app
    if context.meta.get(WANTS_JSON):
        app.json = True
    return app


def app_for_command(context: click.Context) -> App:
    """Return the App for a command that is about to run. Exit if that command does not apply to this server."""
    from hamail.cli.single_server import refuse_pair_command

    app = current_app(context)
    refuse_pair_command(app, context)
    return app


def pass_app(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command the App as its first argument."""

    @wraps(command)
    def call(**given: Any) -> Any:
        return command(app_for_command(click.get_current_context()), **given)

    return call


def _enable_json_output(context: click.Context, _: click.Parameter, value: bool) -> None:
    if value:
        context.meta[WANTS_JSON] = True


json_option = click.option(
    "--json", is_flag=True, expose_value=False, callback=_enable_json_output, is_eager=True, help="For programs."
)
json_command = stack_decorators(json_option, pass_app)
