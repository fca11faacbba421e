"""Run procedures (commands that change a server in several steps) with the terminal as their console.

The commands that use this module only parse their arguments and print a result.
"""

import math
import re
import time
from collections.abc import Callable
from typing import Any, TypeVar

import click

from hamail.admin.procedure import runner
from hamail.admin.procedure.context import context_of_this_machine
from hamail.admin.procedure.model import Context, Procedure, Result
from hamail.cli.app import App, ask_node_name
from hamail.cli.views import layout
from hamail.core.wording.render import format_two_units

QUIET_S = 300  # Without a terminal, a step that goes on is reported only this often.
NOTHING_DONE = "Nothing was done (--dry-run)."

SomeProcedure = TypeVar("SomeProcedure", bound=Procedure[Any])


class Terminal:
    """Prints a procedure's messages and progress, and asks its questions, when hamailctl runs it."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._began_s = time.monotonic()
        self._printed_at_s: dict[str, float] = {}

    def say(self, text: str, style: str = "") -> None:
        self._app.print(text, style)

    def warn(self, text: str) -> None:
        self._app.warn([text])

    def progress(self, text: str) -> None:
        """On a terminal, keep the current step in the last line; "" clears it. Elsewhere, print each step once."""
        if self._app.json:
            return
        try:
            if layout.can_redraw():
                self._redraw(text)
            else:
                self._print_step(text)
        except OSError:
            self._app.handle_broken_pipe()

    def _redraw(self, text: str) -> None:
        elapsed_s = int(time.monotonic() - self._began_s)
        line = f"{text} ({format_two_units(elapsed_s * 1000)})" if text and elapsed_s else text
        if line or self._app.progress_shown:
            click.echo(layout.ERASE_LINE + line[: layout.terminal_size()[0] - 1], nl=False, color=True)
        self._app.progress_shown = bool(line)

    def _print_step(self, text: str) -> None:
        """Print the progress text to standard error, unless the same step was printed in the last QUIET_S seconds.

        A step's name is its text up to the first colon or digit.
        """
        step = re.split(r"[:\d]", text)[0]  # For "Copying: 40%", this is "Copying".
        now_s = time.monotonic()
        if text and now_s - self._printed_at_s.get(step, -math.inf) > QUIET_S:
            self._printed_at_s[step] = now_s
            click.echo(text, err=True)

    def confirm(self, question: str) -> bool | None:
        self.progress("")
        return self._app.ask_yes_or_no(question)

    def ask(self, question: str) -> str:
        self.progress("")
        return ask_node_name(question)


def run_procedure(
    app: App, make: Callable[[Context], Procedure[Result]], *, yes: bool, needs_installation: bool = True
) -> Result:
    """Run a procedure as root on this machine, and return its result. An error ends the command.

    `make` builds the procedure from a Context, which gives it the machine, the cluster and the terminal.
    """
    app.is_mutating = True
    terminal = Terminal(app)
    try:
        context = context_of_this_machine(app.client, terminal, needs_installation=needs_installation)
        return runner.run(make, context, yes=yes)
    finally:
        terminal.progress("")


def show_plan(app: App, make: Callable[[Context], SomeProcedure], *, needs_installation: bool = True) -> SomeProcedure:
    """Print a procedure's plan for --dry-run. Return the checked procedure, from which a command can build its JSON."""
    terminal = Terminal(app)
    procedure = make(context_of_this_machine(app.client, terminal, needs_installation=needs_installation))
    try:
        runner.dry_run(procedure)
    finally:
        terminal.progress("")
    app.print(NOTHING_DONE, "green")
    return procedure
