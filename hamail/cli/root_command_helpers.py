"""Provide the root check, signal handling and error handling for commands that change the local machine."""

import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from hamail.admin.procedure.context import require_root
from hamail.cli.app import App, ExitCode
from hamail.config.problem import ConfigError
from hamail.system.errors import HamailError, SetupError
from hamail.system.programs import ProgramError

# The errors that any step can raise while a command changes this machine.
STEP_ERRORS = (SetupError, ProgramError, OSError)


@contextmanager
def running_as_root(app: App, command: str) -> Iterator[None]:
    """Exit unless the user is root and hamail is completely installed.

    If a step in the block fails, exit with the code for a refused command.
    """
    require_root(command)
    with umask_and_interrupt_signals((signal.SIGHUP, signal.SIGTERM)):
        try:
            yield
        except STEP_ERRORS as error:
            app.abort_with_error(as_setup_error(error))


@contextmanager
def umask_and_interrupt_signals(signals: Iterable[signal.Signals]) -> Iterator[None]:
    """During the block, set the umask to 022 and make `signals` raise KeyboardInterrupt.

    A hangup then rolls back the block's changes, just as Ctrl-C does.
    """
    not_ignored = [number for number in signals if signal.getsignal(number) != signal.SIG_IGN]
    old_handlers = {number: signal.signal(number, signal.default_int_handler) for number in not_ignored}
    mask = os.umask(0o022)
    try:
        yield
    finally:
        os.umask(mask)
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


@contextmanager
def abort_on_bad_config(
    app: App, error: str = "the configuration cannot be used", hint: str = "", code: ExitCode = ExitCode.REFUSED
) -> Iterator[None]:
    """End the command with the list of problems if the block reads a configuration that is not valid."""
    try:
        yield
    except ConfigError as wrong:
        app.abort(code, error, [str(problem) for problem in wrong.problems], hint=hint)


def as_setup_error(error: HamailError | OSError) -> SetupError:
    if isinstance(error, OSError):
        return SetupError(f"{error.filename}: {error.strerror}" if error.filename else str(error))
    return error if isinstance(error, SetupError) else SetupError(error.reason, error.hint)
