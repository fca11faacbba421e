"""Runs a procedure in a process that does not depend on the terminal, and shows its progress.

The worker only appends to a log, so a terminal that hangs or is gone cannot hold it up. The command that has started it
prints the log and passes answers back through a pipe. A repeated command prints the same log.
"""

import json
import os
import signal
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, Generic, Literal, NoReturn, cast, get_type_hints

import msgspec
from msgspec import Struct

from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode, exit_code_of
from hamail.admin.procedure.model import Console, Procedure, Result, Step
from hamail.core.model.reason import Reason
from hamail.services.job import units
from hamail.system import locks
from hamail.system.errors import HamailError

POLL_S = 0.05
PROGRESS_EVERY_S = 1.0  # The log is kept in memory, so the progress within one step is written only this often.
# If nobody has seen a worker's result, a repeated command shows it for this long. After that, it starts new work.
UNSEEN_RESULT_S = 3600.0


class Entry(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of the log. The first one names the work. After its result or its failure, only "seen" follows."""

    kind: Literal["work", "say", "warn", "progress", "confirm", "ask", "step", "result", "failure", "seen"]
    text: str = ""  # The message, the question, the step's name, the command line or the error.
    style: str = ""
    choices: str = ""  # For "work": the procedure's `choices`.
    no_return: bool = False  # For "step": True if the work must be finished from here on.
    result: Any = None
    code: ExitCode = ExitCode.FAILED  # This and the following fields describe a "failure".
    hint: str = ""
    reasons: tuple[str, ...] = ()
    causes: tuple[Reason, ...] = ()


class WorkerConsole:
    """The console of a procedure that runs in the worker."""

    def __init__(self, log: int, answers: IO[bytes]) -> None:
        self._log = log
        self._answers = answers
        self._step = ""
        self._next_progress_s = 0.0

    def write(self, entry: Entry) -> None:
        with suppress(OSError):  # A full /run must not end the work.
            os.write(self._log, _encode(entry))

    def say(self, text: str, style: str = "") -> None:
        self.write(Entry(kind="say", text=text, style=style))

    def warn(self, text: str) -> None:
        self.write(Entry(kind="warn", text=text))

    def progress(self, text: str) -> None:
        if text in ("", self._step) or time.monotonic() >= self._next_progress_s:
            self._next_progress_s = time.monotonic() + PROGRESS_EVERY_S
            self.write(Entry(kind="progress", text=text))

    def confirm(self, question: str) -> bool | None:
        return cast("bool | None", self._answer_to(Entry(kind="confirm", text=question)))

    def ask(self, question: str) -> str:
        return str(self._answer_to(Entry(kind="ask", text=question)) or "")

    def _answer_to(self, question: Entry) -> object:
        os.write(self._log, _encode(question))
        return msgspec.json.decode(self._answers.readline() or b"null")

    def before_step(self, step: Step) -> None:
        self._step = step.name
        if step.no_return:
            # This is a handler and not SIG_IGN, which the programs that the steps start would inherit.
            signal.signal(signal.SIGINT, lambda *_: None)
        self.write(Entry(kind="step", text=step.name, no_return=step.no_return))


def run(log: Path, procedure: Procedure[Result], work: Callable[[WorkerConsole], Result], lock: ExitStack) -> Result:
    """Fork a worker, leave the lock to it, and follow its log."""
    heading = Entry(kind="work", text=procedure.command, choices=procedure.choices)
    log_descriptor = lock.enter_context(locks.published(log, _encode(heading)))
    reader, writer = os.pipe()
    with log.open("rb") as stream:
        pid = os.fork()
        if pid == 0:
            os.close(writer)
            _work_alone(work, WorkerConsole(log_descriptor, os.fdopen(reader, "rb")))
        os.close(reader)
        lock.close()
        with os.fdopen(writer, "wb", buffering=0) as answers:
            return Follower(stream, procedure, pid, answers).wait()


def is_at_work(log: Path, procedure: Procedure[Any]) -> bool:
    """True if a worker has begun the steps of the work that this procedure asks for."""
    return locks.is_locked(log) and any(entry.kind == "step" for entry in _entries_of_same_work(log, procedure))


def has_unseen_result(log: Path, procedure: Procedure[Any]) -> bool:
    """True if that work has succeeded a short while ago, and no command was left to report it."""
    if not log.exists() or time.time() - log.stat().st_mtime > UNSEEN_RESULT_S:
        return False
    entries = _entries_of_same_work(log, procedure)
    return bool(entries) and entries[-1].kind == "result"


def _entries_of_same_work(log: Path, procedure: Procedure[Any]) -> list[Entry]:
    with log.open("rb") as stream:
        heading, *entries = _read_entries(stream)
    is_same_work = heading.text == procedure.command and procedure.choices in ("", heading.choices)
    return entries if is_same_work else []


def follow(log: Path, procedure: Procedure[Result]) -> Result:
    """Follow a worker that an earlier command has started."""
    with log.open("rb") as stream:
        return Follower(stream, procedure, None, None).wait()


def _work_alone(work: Callable[[WorkerConsole], object], console: WorkerConsole) -> NoReturn:
    """Do the work in the forked worker, write its result or failure to the log, and exit."""
    try:
        _leave_terminal(console)
        console.write(Entry(kind="result", result=work(console)))
    except HamailError as error:
        reasons = getattr(error, "reasons", ())
        causes = getattr(error, "causes", ())
        code = exit_code_of(error)
        console.write(
            Entry(kind="failure", code=code, text=error.reason, hint=error.hint, reasons=reasons, causes=causes)
        )
    except KeyboardInterrupt:
        console.write(Entry(kind="failure", text="it was interrupted before it had changed anything"))
    except BaseException:  # noqa: BLE001 - A bug must reach the administrator, and the worker has no other output.
        details = (traceback.format_exc(),)
        console.write(Entry(kind="failure", text="internal error", hint="See: hamailctl status", reasons=details))
    finally:
        os._exit(0)


def _leave_terminal(console: Console) -> None:
    os.setsid()
    signal.signal(signal.SIGHUP, lambda *_: None)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    null = os.open(os.devnull, os.O_RDWR)
    for standard_descriptor in (0, 1, 2):
        os.dup2(null, standard_descriptor)
    try:
        units.leave_login_session()
    except (HamailError, OSError) as error:
        console.warn(f"Stay logged in, because the end of this login session may end the work: {error}")


class Follower(Generic[Result]):
    """Prints a worker's log until its end. Only the command that has started the worker has its `pid` and `answers`."""

    def __init__(
        self, stream: IO[bytes], procedure: Procedure[Result], pid: int | None, answers: IO[bytes] | None
    ) -> None:
        self._stream = stream
        self._procedure = procedure
        self._pid = pid
        self._answers = answers
        self._has_begun = False
        self._is_past_return = False
        self._is_interrupted = False

    def wait(self) -> Result:
        # A hang-up ends only this process. Ctrl-C is passed on, for as long as the worker can still turn back.
        with ExitStack() as handlers:
            hang_up = signal.getsignal(signal.SIGHUP)
            if hang_up != signal.SIG_IGN:
                signal.signal(signal.SIGHUP, signal.SIG_DFL)
                handlers.callback(signal.signal, signal.SIGHUP, hang_up)
            while True:
                try:
                    last = self._print_until_end()
                    break
                except KeyboardInterrupt:
                    self._pass_on_interrupt()
        if self._pid:
            os.waitpid(self._pid, 0)
        # The log's name may belong to the next command by now.
        with suppress(OSError), open(f"/proc/self/fd/{self._stream.fileno()}", "ab") as log:
            log.write(_encode(Entry(kind="seen")))
        self._procedure.console.progress("")
        if last.kind == "failure":
            raise CommandFailed(last.code, last.text, last.hint, last.reasons, last.causes)
        result_type = get_type_hints(type(self._procedure).result)["return"]
        return cast("Result", msgspec.convert(last.result, result_type))

    def _pass_on_interrupt(self) -> None:
        if self._pid is None or self._is_past_return or self._is_interrupted:
            raise self._goes_on() from None
        self._is_interrupted = True
        os.kill(self._pid, signal.SIGINT)

    def _goes_on(self) -> CommandFailed:
        self._procedure.console.progress("")
        reason = f"{self._procedure.title} goes on in the background"
        return CommandFailed(ExitCode.UNKNOWN, reason, f"To follow it: {self._procedure.command}")

    def _print_until_end(self) -> Entry:
        while True:
            is_alive = locks.is_descriptor_locked(self._stream.fileno())
            entries = list(_read_entries(self._stream))
            for entry in entries:
                if entry.kind in ("result", "failure"):
                    return entry
                self._print(entry)
            if not is_alive:
                return self._killed()
            if self._is_interrupted and self._is_past_return:
                raise self._goes_on()
            time.sleep(POLL_S)

    def _killed(self) -> Entry:
        name = self._procedure.title
        if not self._has_begun:
            return Entry(kind="failure", text=f"{name} was killed before it had changed anything")
        reasons = ("its process was killed, as happens when its group stops on this node",)
        hint = f"To finish it: {self._procedure.command}. hamailctl status shows on which node"
        return Entry(kind="failure", text=f"{name} is unfinished", reasons=reasons, hint=hint)

    def _print(self, entry: Entry) -> None:
        console = self._procedure.console
        match entry.kind:
            case "say":
                console.say(entry.text, entry.style)
            case "warn":
                console.warn(entry.text)
            case "progress":
                console.progress(entry.text)
            case "step":
                self._has_begun = True
                self._is_past_return = self._is_past_return or entry.no_return
            case "confirm" if self._answers:
                self._answer(console.confirm(entry.text))
            case "ask" if self._answers:
                self._answer(console.ask(entry.text))

    def _answer(self, answer: object) -> None:
        assert self._answers is not None
        with suppress(BrokenPipeError):
            self._answers.write(msgspec.json.encode(answer) + b"\n")


def _encode(entry: Entry) -> bytes:
    try:
        return msgspec.json.encode(entry) + b"\n"
    except UnicodeEncodeError:  # A file's name may be any bytes.
        return json.dumps(msgspec.to_builtins(entry), ensure_ascii=False).encode(errors="replace") + b"\n"


def _read_entries(stream: IO[bytes]) -> Iterator[Entry]:
    """Yield the complete lines that are new. A line that is still being written is left for the next call."""
    while line := stream.readline():
        if not line.endswith(b"\n"):
            stream.seek(-len(line), os.SEEK_CUR)
            return
        with suppress(msgspec.DecodeError):  # A full /run may have cut a line short.
            yield msgspec.json.decode(line, type=Entry)
