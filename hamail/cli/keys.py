"""The key that ends a live screen."""

import os
import select
import sys
import termios
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress


@contextmanager
def quit_key() -> Iterator[Callable[[], bool]]:
    """Yields a function that returns, without waiting, whether q has been pressed."""
    terminal = sys.stdin.fileno() if sys.stdin.isatty() else None
    if terminal is None or _in_background(terminal):
        yield lambda: False
        return
    before = termios.tcgetattr(terminal)
    tty.setcbreak(terminal)
    try:
        yield lambda: bool(select.select([terminal], [], [], 0)[0]) and _ends(terminal)
    finally:
        with suppress(termios.error):  # the terminal has gone
            termios.tcsetattr(terminal, termios.TCSAFLUSH, before)


def _in_background(terminal: int) -> bool:
    """Changing the terminal would stop this process then, as under `timeout`."""
    try:
        return os.tcgetpgrp(terminal) != os.getpgrp()
    except OSError:  # it is not the controlling terminal, so no job control applies
        return False


def _ends(terminal: int) -> bool:
    try:
        typed = os.read(terminal, 1024)
    except OSError:
        return True
    return not typed or b"q" in typed.lower()
