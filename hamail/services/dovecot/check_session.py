"""Runs doveadm or imap on a real mailbox for a health check, and never kills it while it may hold a lock.

Dovecot creates a lock file and then writes its pid into it. A kill in between, which is likely on a disk that stalls,
leaves an empty lock that shuts the user out for two minutes. So the program is run by a background process that
outlives the check, and that counts as a part of the service for the executor. Only one runs at a time.
"""

import os
import re
import select
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hamail.ocf import saved_state
from hamail.ocf.notes import Note
from hamail.system.patience import stretched_s
from hamail.system.processes import Process, boottime_s, find, wait_gone
from hamail.system.programs import CLEAN_ENVIRONMENT, Result

EARLIER_S = 2.0  # How long a check waits for the end of the previous session.
STUCK_S = 300.0  # After this time a session gets SIGTERM, on which Dovecot ends once it has released its locks.
OUTPUT_BYTES = 16 << 10
CANNOT_RUN = 127  # The exit code that is reported if the program cannot be started.
_REPLY = re.compile(rb"(?m)^a \w+ .*\n")  # The tagged IMAP reply to the request, such as "a OK done".

_PROGRAM = Note(tuple[int, int, str, float])  # Its pid and start ticks, the mailbox, and when the session began.


class NoSession(TimeoutError):
    """The mailbox was not tried, usually because an earlier session has not ended."""


class Unfinished(NamedTuple):
    """A session that is running, or that something else has killed."""

    process: Process
    folder: str  # The user's mailbox.
    began_s: float


class CheckSession(NamedTuple):
    """Runs one program at a time in a background process, which is recorded in the note called `note`."""

    note: str
    join_file: str = ""  # The file by which a process joins the service's cgroup, if the executor has named one.

    def run(self, command: Sequence[str], request: str, folder: str, seconds: float) -> Result:
        """Run doveadm, or imap with one request, and return all its output. Raises TimeoutError or NoSession."""
        # `wait_gone` returns the processes that are still alive after the wait.
        if wait_gone(self.processes(), stretched_s(EARLIER_S)):
            raise NoSession
        reading, writing = os.pipe()
        work = partial(self._run_to_end, command, request, folder, writing)
        try:
            try:
                saved_state.start_background(self.note, work, keep=[writing])
            finally:
                os.close(writing)
            readable, _, _ = select.select([reading], [], [], stretched_s(seconds))
            if not readable:
                raise TimeoutError
            # The background process writes the exit code in one line, followed by the program's output.
            code, _, output = os.read(reading, 2 * OUTPUT_BYTES).partition(b"\n")
        finally:
            os.close(reading)
        if not code:  # The background process has failed, which shows no fault of Dovecot.
            raise NoSession
        return Result(command[0], int(code), output)

    def processes(self) -> list[Process]:
        unfinished = self.unfinished()
        candidates = [saved_state.find_background(self.note), unfinished.process if unfinished else None]
        return [process for process in candidates if process and process.alive()]

    def unfinished(self) -> Unfinished | None:
        if noted := _PROGRAM.read(self._program_note):
            pid, start_ticks, folder, began_s = noted
            return Unfinished(Process(pid, start_ticks), folder, began_s)
        return None

    def forget(self) -> None:
        """Delete the record of the session's program, once that has ended."""
        saved_state.delete_note(self._program_note)

    @property
    def _program_note(self) -> str:
        return f"{self.note}.program"

    def _run_to_end(self, command: Sequence[str], request: str, folder: str, answer: int) -> None:
        """Run the program to its end, even if nobody waits for the answer any longer."""
        if self.join_file:
            with suppress(OSError):  # The mailbox is checked even if the cgroup cannot be joined.
                Path(self.join_file).write_text("0")  # To the cgroup, 0 means the process that writes.
        pipe = subprocess.PIPE
        try:
            child = subprocess.Popen(
                command, bufsize=0, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, env=CLEAN_ENVIRONMENT
            )
        except (FileNotFoundError, PermissionError) as error:
            os.write(answer, f"{CANNOT_RUN}\n{command[0]}: {error.strerror}".encode())
            return
        with child:
            if process := find(child.pid):
                _PROGRAM.write(self._program_note, (process.pid, process.start_ticks, folder, boottime_s()))
            output = _follow(child, request)
        self.forget()
        os.write(answer, b"%d\n%s" % (child.returncode, output))


def _follow(child: "subprocess.Popen[bytes]", request: str) -> bytes:
    """Send the IMAP request, if there is one, and return the end of the program's output. imap needs pipes.

    imap is killed once it has replied, when it holds no lock, because a logout would expunge mail (see autoexpunge).
    """
    assert child.stdin and child.stdout
    if request:
        with suppress(BrokenPipeError):
            child.stdin.write(f"a {request}\r\n".encode())
    output = b""
    end_s = boottime_s() + STUCK_S
    is_ending = False  # True after SIGTERM. The output is then read until the program exits.
    while is_ending or not (request and _REPLY.search(output)):
        # `select` finds nothing to read only if the program is still silent when STUCK_S has run out.
        if not is_ending and not select.select([child.stdout], [], [], max(0, end_s - boottime_s()))[0]:
            child.send_signal(signal.SIGTERM)
            is_ending = True
        chunk = os.read(child.stdout.fileno(), OUTPUT_BYTES)
        if not chunk:
            return output
        output = (output + chunk)[-OUTPUT_BYTES:]
    child.kill()
    return output
