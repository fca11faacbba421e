"""Runs several commands on another machine with the administrator's own login. ssh asks once for a password."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from hamail.admin.ssh import commands
from hamail.admin.ssh.wire import harmless
from hamail.system import programs
from hamail.system.errors import SetupError

CLOSE_S = 10  # The time limit for closing the SSH connection.
SSH_FAILED = 255  # The exit code of ssh itself.
LINES_MAX = 12  # The most lines of errors that are shown.


@dataclass(frozen=True)
class OwnLogin:
    """Root's login on `server`. With `options`, further calls of ssh share its connection."""

    server: str
    options: tuple[str, ...] = ()

    def run_script(self, script: str, *arguments: str, purpose: str, stdin: bytes = b"") -> str:
        """Run a shell script there, and return its output. Raises HamailError, which names the `purpose`."""
        command = commands.with_own_login(self.server, ["sh", "-c", script, "sh", *arguments], self.options)
        done = programs.run(command, None, stdin=stdin)
        errors = tuple(map(harmless, done.stderr.splitlines()[-LINES_MAX:]))
        if done.code == SSH_FAILED:
            raise SetupError(f"root's SSH login on {self.server} has failed", reasons=errors[-1:])
        if done.code:
            raise SetupError(f"{self.server} cannot {purpose}", reasons=errors)
        return done.stdout


@contextmanager
def shared_connection(server: str) -> Iterator[OwnLogin]:
    """Yield a login whose first command opens a connection, which stays open during the `with` block."""
    with tempfile.TemporaryDirectory(prefix="hamail-") as folder:
        path = f"-oControlPath={folder}/control"
        try:
            yield OwnLogin(server, (path, "-oControlMaster=auto", "-oControlPersist=300"))
        finally:
            with suppress(programs.ProgramError):
                programs.run(["ssh", path, "-Oexit", "--", server], CLOSE_S)
