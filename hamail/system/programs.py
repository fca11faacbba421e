"""Runs another program and waits for it to exit.

The executor must not block, so it runs agents with its own job runner instead.
"""

import errno
import math
import os
import select
import stat
import subprocess
import time
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

from hamail.system.errors import HamailError
from hamail.system.libc import memfd_create, pidfd_open
from hamail.system.patience import Overtime, may_grant_overtime, stretched_s

SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# Programs whose output is parsed get this environment, so that the caller's language and PATH do not matter.
CLEAN_ENVIRONMENT = {"PATH": SYSTEM_PATH, "LC_ALL": "C", "HOME": "/root"}
TIMEOUT_S = 4.0  # The time limit of `output`.
TIMED_OUT = "did not end within"  # The words by which `timeouts_in` recognises the message of TimedOut.
FILE_BYTES_MAX = 1 << 20  # How much of a file `read_head` reads.
OUTPUT_BYTES_MAX = 128 << 20  # Output is kept in memory, so a program that prints without end must be stopped.
SIZE_CHECK_S = 0.1
BEFORE_PROGRAM = "--program"  # A launcher's own arguments end with this. Messages name the program that follows.


class ProgramError(HamailError):
    """A program could not be run, or has failed. The message names the program and the cause."""


class NotInstalled(ProgramError):
    """The program is not on the PATH."""


class TimedOut(ProgramError):
    """The program was ended at its time limit, so its outcome is unknown."""


class Result(NamedTuple):
    """A program's exit code and output. `data` is its standard output."""

    program: str
    code: int  # The exit code, which is negative if a signal ended the program.
    data: bytes = b""
    stderr: str = ""

    @property
    def stdout(self) -> str:
        return self.data.decode(errors="replace")

    @property
    def output(self) -> str:
        """Return standard output followed by standard error, for people to read."""
        return "\n".join(text for text in (self.stdout.strip(), self.stderr.strip()) if text)

    @property
    def last_line(self) -> str:
        """Return the last line of the output, which usually explains a failure."""
        return self.output.rpartition("\n")[2] or "no output"

    def check(self, codes: Container[int] = (0,)) -> "Result":
        """Raise ProgramError unless the program ended with one of `codes`."""
        if self.code not in codes:
            error = self.stderr.strip().rpartition("\n")[2][:200]
            raise ProgramError(f"{self.program} ended with {self.code}: {error or 'no output'}")
        return self


def run(
    argv: Sequence[str | Path],
    timeout_s: float | None,
    *,
    stdin: bytes = b"",
    env: Mapping[str, str] | None = None,
    holds_locks: bool = False,
    **options: Any,
) -> Result:
    """Run a program to its end, whatever its exit code. Raises NotInstalled, TimedOut or ProgramError.

    Without `env` the program inherits this process's environment. `options` go to subprocess.Popen. The time in
    which the program waits for a processor does not count against `timeout_s`.

    Set `holds_locks` for a program that opens users' mailboxes, because a kill would leave their locks behind. At its
    time limit such a program only gets SIGTERM, and this function waits for its end.

    The program's standard input and output are files in memory. Pipes are avoided, because a daemon that the program
    leaves behind would hold them open and keep the caller waiting. Files on disk are avoided, because the program could
    not write its output if the disk were full.
    """
    name = str(argv[argv.index(BEFORE_PROGRAM) + 1 if BEFORE_PROGRAM in argv[:-1] else 0])
    timeout_s = None if timeout_s is None else stretched_s(timeout_s)
    try:
        with _memory_file(stdin) as given, _memory_file() as stdout, _memory_file() as stderr:
            with subprocess.Popen(argv, stdin=given, stdout=stdout, stderr=stderr, env=env, **options) as child:
                try:
                    code = _wait(child, timeout_s, (stdout, stderr))
                except BaseException as error:
                    # An OSError means that the program has printed too much, so it is killed in any case.
                    if holds_locks and not isinstance(error, OSError):
                        child.terminate()
                    else:
                        child.kill()
                    raise
            return Result(name, code, _content(stdout), _content(stderr).decode(errors="replace"))
    except subprocess.TimeoutExpired:
        raise TimedOut(f"{name} {TIMED_OUT} {round(timeout_s or 0, 1):g} s") from None
    except FileNotFoundError:
        raise NotInstalled(f"{name} is not installed") from None
    except OSError as error:
        raise ProgramError(f"{name}: {error.strerror}") from error


def output(program: str, *arguments: str, codes: Container[int] = (0,)) -> str:
    """Return the standard output of a quick, read-only program. Raises ProgramError for a code not in `codes`."""
    return run([program, *arguments], TIMEOUT_S).check(codes).stdout


def timeouts_in(document: object) -> list[str]:
    """Return the messages about programs that have timed out, from anywhere in a nest of dictionaries and lists."""
    if isinstance(document, dict):
        return timeouts_in(list(document.values()))
    if isinstance(document, list | tuple):
        return [message for part in document for message in timeouts_in(part)]
    return [document] if isinstance(document, str) and TIMED_OUT in document else []


def is_installed(program: str) -> bool:
    # shutil is imported late, because it loads the compression libraries, which would cost the daemons memory.
    import shutil

    return shutil.which(program) is not None


def read_head(path: Path) -> str:
    """Return the beginning of a text file, or "" if it cannot be read. A pipe in its place never blocks."""
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            is_plain = stat.S_ISREG(os.fstat(file.fileno()).st_mode)
            return file.read(FILE_BYTES_MAX).decode(errors="replace") if is_plain else ""
    except OSError:
        return ""


def _wait(child: "subprocess.Popen[bytes]", timeout_s: float | None, outputs: Sequence[IO[bytes]]) -> int:
    """Return the exit code as soon as the child has exited. Raises subprocess.TimeoutExpired or OSError.

    With a time limit, Popen.wait looks only every 50 ms. Each program of a failover would add that to the outage.
    """
    end_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
    try:
        pidfd = pidfd_open(child.pid)
    except OSError:  # No descriptor is free, or the kernel is too old.
        return child.wait(timeout_s)
    overtime = Overtime()
    gets_overtime = timeout_s is not None and may_grant_overtime()
    try:
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)
        while not poll.poll(max(0.0, min(SIZE_CHECK_S, end_s + overtime.seconds - time.monotonic())) * 1000):
            now_s = time.monotonic()  # Read the clock first, so that the overtime covers every delay up to this time.
            if gets_overtime:
                overtime.measure(child.pid)
            if now_s >= end_s + overtime.seconds:
                return child.wait(0)
            if sum(os.fstat(file.fileno()).st_size for file in outputs) > OUTPUT_BYTES_MAX:
                raise OSError(errno.EFBIG, f"it printed more than {OUTPUT_BYTES_MAX >> 20} MiB, and was stopped")
    finally:
        os.close(pidfd)
    return child.wait()


def _memory_file(content: bytes = b"") -> IO[bytes]:
    file = os.fdopen(memfd_create("hamail"), "w+b")
    file.write(content)
    file.seek(0)
    return file


def _content(file: IO[bytes]) -> bytes:
    file.seek(0)
    return file.read()
