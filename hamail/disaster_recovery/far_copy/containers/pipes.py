"""Lets a program in a container talk to a command of the machine, such as ssh, through two named pipes.

So the container needs no ssh, and never sees the far server's key.
"""

import os
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path

from hamail.services.docker import inside
from hamail.system.programs import Result

FOLDER = Path("/run/hamail-far-pipes")
END_S = 5.0  # How long the command may take to end after the program.
_INSIDE = 'cat "$0/in" & exec cat >"$0/out"'
_OUTSIDE = 'exec "$@" <"$0/out" >"$0/in"'
_shown = ExitStack()


@cache
def show_to_containers() -> None:
    """Call this before the program's command is built. It lasts for as long as this process runs."""
    FOLDER.mkdir(0o700, exist_ok=True)
    _shown.enter_context(inside.showing(FOLDER))


def run_through(command: list[str], run: Callable[[list[str]], Result]) -> Result:
    """Call `run` with the words that stand in for the command. The result has the errors of both."""
    with tempfile.TemporaryDirectory(dir=FOLDER) as folder, tempfile.TemporaryFile(dir=FOLDER) as errors:
        for name in ("in", "out"):
            os.mkfifo(f"{folder}/{name}", 0o600)
        outside = ["sh", "-c", _OUTSIDE, folder, *command]
        with subprocess.Popen(outside, stdin=subprocess.DEVNULL, stderr=errors, cwd="/") as child:
            try:
                done = run(["sh", "-c", _INSIDE, folder])
                with suppress(subprocess.TimeoutExpired):
                    child.wait(END_S)
            finally:
                child.kill()
        errors.seek(0)
        stderr = errors.read().decode(errors="replace") + done.stderr
    return done._replace(code=done.code or max(0, child.returncode), stderr=stderr)
