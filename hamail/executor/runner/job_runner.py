"""Runs agents through the agent server, limits their time and output, and kills processes that they leave behind.

This module also detects an agent server that does not answer, and revives it before a start or a stop fails.

The agent server is the separate root process that forks the agents. In this module, a job is one run of a program.
"""

import asyncio
import contextlib
import fcntl
import itertools
import logging
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from hamail.executor.agent_server import fork_server, server_command, why_peer_untrusted
from hamail.executor.runner import agent_server_protocol
from hamail.executor.runner.overtime import granting_overtime
from hamail.executor.runner.process_sets import ProcessSet, describe_process
from hamail.ocf.codes import Code
from hamail.system.libc import pidfd_send_signal
from hamail.system.patience import OVERTIME_VARIABLE, stretched_s
from hamail.system.processes import is_blocked
from hamail.system.trusted_files import Untrusted, trusted_executable

TICK_S = 1.0
# After this many unanswered ticks (of TICK_S), the agent server gets SIGCONT. It is reported at REPORT_AT and killed at
# KILL_AT. Ticks are counted instead of elapsed time, so that a pause of the whole machine is not mistaken for a hang.
CONTINUE_AT = 2
REPORT_AT = 4
KILL_AT = 6
# The number of unanswered ticks after which an agent server with running actions is killed. It is higher than the limit
# for an idle server (KILL_AT), because the actions die too, but below the actions' usual time limits.
KILL_BUSY_AT = 15
SERVER_UNRESPONSIVE = (
    "hamail-agents does not answer, so nothing can be started or stopped; check: systemctl status hamail-agents"
)

log = logging.getLogger("hamail.executor.processes")


class AgentServerWatch:
    """Pings the agent server, and sends it SIGCONT and later SIGKILL if it does not answer."""

    def __init__(self, ping: Callable[[], None], busy: Callable[[], bool]) -> None:
        """`ping` sends the agent server a test request. `busy` returns whether that server is running an action."""
        # The agent server's pid, or 0 until its first answer, so that a server that starts slowly gets no signal.
        self.pid = 0
        self.killed = False  # True if we have sent SIGKILL to the current agent server.
        self.on_change: Callable[[], None] = lambda: None  # This is called whenever `is_unresponsive` changes.
        self._ping = ping
        self._busy = busy
        self._ticks = -1  # The number of unanswered ticks. An answer sets it to -1, so the next tick sends no ping.
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_unresponsive(self) -> bool:
        return self._ticks >= REPORT_AT

    def start(self) -> None:
        self.stop()
        self._timer = asyncio.get_running_loop().call_later(stretched_s(TICK_S), self._tick)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def record_answer(self, pid: int) -> None:
        """Record that the server has answered. `pid` is 0 if the answer does not contain the server's pid."""
        was_silent = self.is_unresponsive
        self._ticks = -1
        self.pid = pid or self.pid
        if was_silent:
            self.on_change()

    def server_ended(self) -> None:
        self.pid = 0
        self.killed = False

    def _tick(self) -> None:
        self.start()
        self._ticks += 1
        if self._ticks == REPORT_AT:
            log.error(SERVER_UNRESPONSIVE)
            self.on_change()
        if self.pid and self._ticks >= (KILL_BUSY_AT if self._busy() else KILL_AT):
            self.killed = True
            self._signal(signal.SIGKILL)
        elif self.pid and self._ticks >= CONTINUE_AT:
            self._signal(signal.SIGCONT)
        if self._ticks:
            self._ping()

    def _signal(self, number: signal.Signals) -> None:
        """Send a signal to the agent server.

        The stored pid cannot belong to another process yet, because the server's exit would have closed the connection,
        which clears the pid.
        """
        log.warning(
            "the agent server has not answered for %d s: sending %s", self._ticks * stretched_s(TICK_S), number.name
        )
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)


OUTPUT_BYTES_MAX = 64 << 10
# The limit on a job's standard input. This much fits into a pipe, so writing it never blocks.
INPUT_BYTES_MAX = 32 << 10
ENVIRONMENT_BYTES_MAX = 64 << 10
GRACE_MS = 500  # The time between SIGTERM and SIGKILL for an action that has timed out.
KILL_WAIT_MS = 1_000  # A process that is still blocked this long after SIGKILL counts as stuck in the kernel.
MONITOR_NICE_VALUE = -5  # hamaild, the executor and its agents have -15, and the mail services have 0.
CROWD_NICE_VALUE = 0  # The nice value of a job that yields to a crowd of other jobs.
CROWD_JOBS = 8  # Programs that run beside this many others would take most of the processor from hamail's daemons.
SERVER_STARTS_MAX = 5  # A forked agent server that dies is started again this many times.
CONNECT_TIMEOUT_S = 1.0
_READ_BYTES = 64 << 10
_SEND_RETRY_S = 0.005
_SETTLE_S = 0.005  # The pause between two rounds of SIGKILL for a process set.
# Matches a line "hamail-progress: <text>", and captures the text.
_PROGRESS = re.compile(rb"^hamail-progress: ([ -~]{0,300}).*\n?", re.MULTILINE)


class Order:
    """The way to the input of a job that was started without it (see `armed`). The runner attaches its streams."""

    def __init__(self) -> None:
        self.streams: _Streams | None = None

    def give(self, stdin: bytes, timeout_ms: int) -> bool:
        """Pass on the input, and begin a new time limit. Return False if the program can no longer get it."""
        return self.streams is not None and len(stdin) <= INPUT_BYTES_MAX and self.streams.feed(stdin, timeout_ms)


@dataclass(frozen=True, kw_only=True)
class Job:
    """A program to run, with its arguments and limits.

    Processes that the program leaves behind are normally killed. With `keep_children` they stay alive if the program
    succeeds, as is needed to start a service.
    """

    path: Path
    arguments: tuple[str, ...]
    environment: dict[str, str]
    processes: ProcessSet
    timeout_ms: int
    stdin: bytes = b""
    order: Order | None = None  # If it is set, the input stays open after `stdin`, until the rest comes that way.
    keep_children: bool = False
    stdout_bytes_max: int = OUTPUT_BYTES_MAX
    grace_ms: int = GRACE_MS
    niceness: int = 0  # This is added to the agent server's nice value.
    yields_in_crowd: bool = False  # True if the program loses its priority when it starts beside many others.
    # True if the time in which the program waits for a processor does not count against its time limit.
    overtime: bool = False
    # An optional callback for the program's progress reports. If it is set, each report restarts the job's time limit.
    progress: Callable[[str], None] | None = None


@dataclass(frozen=True, kw_only=True)
class JobResult:
    """The result of running a program.

    If the program did not exit normally, `exit_code` is None and `why` has the reason.
    """

    exit_code: int | None
    why: str = ""
    timed_out: bool = False
    starved: bool = False  # True if the program has timed out after waiting for a processor for much of its time.
    stdout: str = ""
    stderr: str = ""
    took_ms: int = 0
    left_behind: tuple[str, ...] = ()  # Processes that remained after the program had ended, and were killed.
    stuck: tuple[str, ...] = ()  # Processes that are blocked in the kernel, and so have survived SIGKILL.


@dataclass
class _OutputBuffer:
    """A buffer that keeps only the first or the last `limit` bytes of a stream, and discards the rest."""

    limit: int
    keep_last: bool
    kept: bytearray = field(default_factory=bytearray)
    dropped: int = 0

    def add(self, data: bytes) -> None:
        if self.keep_last:
            self.kept += data
            excess = len(self.kept) - self.limit
            if excess > 0:
                del self.kept[:excess]
                self.dropped += excess
        else:
            room = self.limit - len(self.kept)
            self.kept += data[:room]
            self.dropped += max(0, len(data) - room)

    def text(self) -> str:
        return self.kept.decode("utf-8", errors="backslashreplace")


@dataclass
class _RunningJob:
    """The runner's record of a job, from its request until the agent server reports its end."""

    exited: asyncio.Future[int]
    streams: "_Streams"
    request: bytes = b""
    pid: int = 0
    pidfd: int = -1
    sent: bool = False  # True once the request was sent to the agent server, which will then report the program's exit.
    abandoned: bool = False  # True if nobody waits for the result any more.


class AgentServerLost(Exception):
    """The agent server has failed, so it is unknown whether the program ran."""


class JobRunner:
    """Runs programs through the agent server.

    If the agent server dies, the runner starts a new server, or connects to the new server that systemd starts.
    """

    def __init__(
        self, server: socket.socket, server_pid: int, agent_dirs: tuple[Path, ...], address: Path | None = None
    ) -> None:
        self._server = server
        self._server_pid = server_pid
        self._address = address
        self._replacement: subprocess.Popen[bytes] | None = None
        self._agent_dirs = agent_dirs
        self._ids = itertools.count(1)
        self._running: dict[int, _RunningJob] = {}
        self._starts_left = SERVER_STARTS_MAX
        self.watch = AgentServerWatch(self._ping, lambda: any(running.pid for running in self._running.values()))

    @classmethod
    def fork(cls, agent_dirs: tuple[Path, ...]) -> "JobRunner":
        """Fork an agent server. The caller must call `attach` once the event loop runs."""
        server, pid = fork_server(agent_dirs)
        return cls(server, pid, agent_dirs)

    @classmethod
    def connect(cls, address: Path) -> "JobRunner":
        """Connect to the agent server at this socket, which systemd starts on demand. Raises OSError."""
        return cls(_connect(address), 0, (), address)

    def attach(self) -> None:
        self._server.setblocking(False)
        asyncio.get_running_loop().add_reader(self._server.fileno(), self._receive)
        self.watch.start()

    def close(self) -> None:
        """Close the connection, which ends the agent server and every action that still runs."""
        self.watch.stop()
        if self._server.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._server.fileno())
            self._server.close()

    async def run(self, job: Job) -> JobResult:
        """Run a job until it ends or times out. If the task is cancelled, kill the job and do not wait for it."""
        try:
            trusted_executable(job.path)
        except Untrusted as error:
            return JobResult(exit_code=None, why=f"not run: {error}")
        environment_bytes = sum(len(name.encode()) + len(value.encode()) for name, value in job.environment.items())
        if environment_bytes > ENVIRONMENT_BYTES_MAX:
            return JobResult(exit_code=None, why=f"not run: its parameters are over {ENVIRONMENT_BYTES_MAX} bytes")
        if len(job.stdin) > INPUT_BYTES_MAX:
            return JobResult(exit_code=None, why=f"not run: its input is over {INPUT_BYTES_MAX} bytes")
        started = time.monotonic()
        try:
            pipes = _Streams(job)
        except OSError as error:
            return JobResult(exit_code=None, why=f"not run: no pipes for it ({error.strerror or error})")
        with pipes as streams:
            finished = await self._supervise(job, streams)
            streams.drain()
            return JobResult(
                exit_code=finished.exit_code,
                why=finished.why,
                timed_out=finished.timed_out,
                starved=finished.starved,
                stdout=streams.stdout.text(),
                stderr=streams.stderr.text(),
                took_ms=round((time.monotonic() - started) * 1000),
                left_behind=finished.left_behind,
                stuck=finished.stuck,
            )

    async def _supervise(self, job: Job, streams: "_Streams") -> JobResult:
        loop = asyncio.get_running_loop()
        running = _RunningJob(exited=loop.create_future(), streams=streams)
        id_ = next(self._ids)
        self._running[id_] = running
        code: int | None = None
        why = ""
        timed_out = False
        starved = False
        overtime = None
        try:
            async with asyncio.timeout(job.timeout_ms / 1000) as limit:
                await self._spawn(id_, job, streams)
                granting = granting_overtime(limit, lambda: running.pid) if job.overtime else contextlib.nullcontext()
                with streams.extend_timeout_on_progress(limit), granting as overtime:
                    code = await asyncio.shield(running.exited)
        except TimeoutError:
            timed_out = True
            starved = overtime is not None and overtime.shows_starvation(job.timeout_ms / 1000)
            why = f"timed out after {streams.timeout_ms} ms"
            await self._terminate(job, running)
        except AgentServerLost as error:
            why = str(error)
        except asyncio.CancelledError:
            running.abandoned = True
            _kill(running)
            job.processes.signal(signal.SIGKILL)
            raise
        finally:
            if running.exited.done() or not running.sent:
                self._forget_job(id_, running)
            else:
                # Mark the job as abandoned, because its process is stuck or the job was cancelled. The job stays in
                # `_running` until the agent server reports that the process has exited.
                running.abandoned = True
        if code is not None and code < 0:
            why = f"killed by signal {-code} ({_signal_name(-code)})"
            code = None
        left, stuck = await self._kill_leftovers(job, keep=job.keep_children and code in (Code.SUCCESS, Code.DEGRADED))
        return JobResult(exit_code=code, why=why, timed_out=timed_out, starved=starved, left_behind=left, stuck=stuck)

    async def _spawn(self, id_: int, job: Job, streams: "_Streams") -> None:
        environment = job.environment | job.processes.environment()
        if job.overtime:
            environment[OVERTIME_VARIABLE] = "1"
        request = agent_server_protocol.Spawn(
            id=id_,
            path=str(job.path),
            arguments=job.arguments,
            environment=environment,
            join_files=job.processes.join_files(),
            niceness=self._niceness(job),
        )
        body = self._running[id_].request = agent_server_protocol.encode(request)
        while True:
            try:
                socket.send_fds(self._server, [body], streams.child_ends())
                break
            except (BlockingIOError, BrokenPipeError):  # The agent server is busy, or is exiting and will be replaced.
                await asyncio.sleep(_SEND_RETRY_S)  # Retry until the job's time limit cancels this loop.
            except OSError as error:
                self._reconnect()  # This job has failed, but the next job needs a working agent server.
                raise AgentServerLost(f"not run: the agent server does not answer ({error})") from error
        self._running[id_].sent = True

    def _niceness(self, job: Job) -> int:
        if job.yields_in_crowd and len(self._running) > CROWD_JOBS:
            return max(job.niceness, _niceness_for(CROWD_NICE_VALUE))
        return job.niceness

    def _ping(self) -> None:
        self._reconnect(quietly=True)
        with contextlib.suppress(OSError):  # A ping that cannot be sent counts as unanswered.
            self._server.send(agent_server_protocol.encode(agent_server_protocol.PING))

    async def _terminate(self, job: Job, running: _RunningJob) -> None:
        """Send SIGTERM and, after a grace period, SIGKILL. Return when the process has exited or is stuck."""
        _kill(running, signal.SIGTERM)
        job.processes.signal(signal.SIGTERM)
        await asyncio.wait((running.exited,), timeout=job.grace_ms / 1000)
        if not running.exited.done():
            running.abandoned = True
            _kill(running)
            job.processes.signal(signal.SIGKILL)
            await asyncio.wait((running.exited,), timeout=stretched_s(KILL_WAIT_MS / 1000))

    async def _kill_leftovers(self, job: Job, *, keep: bool) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Kill the processes that the job has left behind. Return (those found, those that could not be killed)."""
        if keep:
            return (), ()
        pids = list_pids(job.processes)
        if pids == []:
            return (), ()
        leftovers = tuple(describe_process(pid) for pid in pids or ())
        stuck = await kill_process_set(job.processes)
        return leftovers, stuck

    def _receive(self) -> None:
        """Receive and handle one message from the agent server."""
        try:
            body, descriptors, _flags, _address = socket.recv_fds(
                self._server, agent_server_protocol.MESSAGE_BYTES_MAX, 1
            )
        except BlockingIOError:
            return
        except OSError as error:
            self._server_died(str(error))
            return
        if not body:
            self._server_died("it has ended")
            return
        reply = agent_server_protocol.decode_reply(body)
        self.watch.record_answer(0 if isinstance(reply, agent_server_protocol.Exited) else reply.server_pid)
        running = self._running.get(reply.id)
        if isinstance(reply, agent_server_protocol.Spawned):
            if running is None:
                for descriptor in descriptors:
                    os.close(descriptor)
                return
            running.streams.close_child_ends()
            # Store the process's pid and pidfd. The pidfd is missing if the executor had no free descriptor. The
            # process can then still be killed as a member of the job's process set.
            running.pid = reply.pid
            running.pidfd = descriptors[0] if descriptors else -1
            if running.abandoned:
                _kill(running)
        elif running is not None:
            if isinstance(reply, agent_server_protocol.Exited):
                _set_exit_code(running, reply.exit_code)
            else:
                _fail_with_server_lost(running, f"not run: {reply.why}")
            if running.abandoned:
                self._forget_job(reply.id, running)

    def _forget_job(self, id_: int, running: _RunningJob) -> None:
        self._running.pop(id_, None)
        if running.pidfd >= 0:
            os.close(running.pidfd)
            running.pidfd = -1

    def _server_died(self, why: str) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._server.fileno())
        self._server.close()
        hung = self.watch.killed
        self.watch.server_ended()
        try:
            if self._address is None:
                self._restart_server(why)
            else:
                log.warning("the agent server has ended (%s)", why)
                self._reconnect()
        finally:
            for id_, running in list(self._running.items()):
                if not running.sent or (hung and self._resend_to_new_server(running)):
                    continue  # Keep this job, because its request goes to the new agent server.
                del self._running[id_]
                _fail_with_server_lost(running, f"the agent server has died ({why}): outcome unknown")
                if running.abandoned:
                    # Close the job's pidfd here, because the caller that would close it has stopped waiting.
                    self._forget_job(id_, running)

    def _resend_to_new_server(self, running: _RunningJob) -> bool:
        """Resend a job that a hung agent server never started to the new server. Return True if the job was sent."""
        if running.pid or running.abandoned or running.exited.done():
            return False
        try:
            socket.send_fds(self._server, [running.request], running.streams.child_ends())
        except OSError:
            return False
        return True

    def _reconnect(self, *, quietly: bool = False) -> None:
        """Reconnect to the socket, so that systemd starts a new agent server.

        After a failure, the next job tries again.
        """
        if self._address is None or self._server.fileno() >= 0:
            return
        try:
            self._server = _connect(self._address)
        except OSError as error:
            log.log(
                logging.DEBUG if quietly else logging.CRITICAL,
                "there is no agent server at %s: %s",
                self._address,
                error,
            )
        else:
            self.attach()

    def _restart_server(self, why: str) -> None:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self._server_pid, os.WNOHANG)
        if self._starts_left == 0:
            log.critical("the agent server has died %d times and is not started again", SERVER_STARTS_MAX)
            return
        self._starts_left -= 1
        log.error("the agent server has died (%s): starting another one", why)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # Start the new agent server as a fresh interpreter, because a fork would inherit this process's event loop.
        with contextlib.closing(theirs):
            argv = server_command(theirs.fileno(), self._agent_dirs)
            try:
                self._replacement = subprocess.Popen(argv, pass_fds=(theirs.fileno(),), stdin=subprocess.DEVNULL)
            except OSError:
                ours.close()
                raise
        self._server = ours
        self._server_pid = self._replacement.pid
        self.attach()


def _connect(address: Path) -> socket.socket:
    """Connect to the agent server. Raises OSError if that fails, or if the listening process is not root's."""
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        server.settimeout(stretched_s(CONNECT_TIMEOUT_S))
        server.connect(str(address))
        if refused := why_peer_untrusted(server):
            raise PermissionError(refused)
    except OSError:
        server.close()
        raise
    return server


def monitor_niceness() -> int:
    """Return the `Job.niceness` of a recurring monitor.

    Several monitors run at once. With the priority of a start or a stop, they could take so much of a small machine's
    processor time that the lease is not renewed.
    """
    return _niceness_for(MONITOR_NICE_VALUE)


def _niceness_for(nice_value: int) -> int:
    return max(0, nice_value - os.getpriority(os.PRIO_PROCESS, 0))


def list_pids(processes: ProcessSet) -> list[int] | None:
    """Return the pids in a process set, or None if they cannot be listed. None does not mean that the set is empty."""
    try:
        return processes.pids()
    except OSError as error:
        log.warning("processes of %s cannot be listed: %s", processes.name, error)
        return None


async def kill_process_set(processes: ProcessSet, wait_ms: int = KILL_WAIT_MS) -> tuple[str, ...]:
    """Send SIGKILL to a set until it is empty. Return the processes that are still stuck in it after `wait_ms`.

    A process that only needs a processor in order to exit is not stuck, so an empty result does not prove an empty set.
    """
    until = time.monotonic() + stretched_s(wait_ms / 1000)
    while True:
        processes.signal(signal.SIGKILL)
        remaining_pids = list_pids(processes)
        if remaining_pids == []:
            return ()
        if time.monotonic() >= until:
            if remaining_pids is None:
                return ("unknown: they cannot be listed",)
            return tuple(describe_process(pid) for pid in remaining_pids if is_blocked(pid))
        await asyncio.sleep(_SETTLE_S)


class _Streams:
    """The standard input, output and error of a job, and the output that has been read so far."""

    def __init__(self, job: Job) -> None:
        self.stdout = _OutputBuffer(job.stdout_bytes_max, keep_last=False)
        self.stderr = _OutputBuffer(OUTPUT_BYTES_MAX, keep_last=True)
        self._readers: dict[int, _OutputBuffer] = {}
        self._child: list[int] = []
        self._job = job
        self.timeout_ms = job.timeout_ms
        self._input: list[int] = []  # The write end of the standard input, until the input is written.
        self._limit: asyncio.Timeout | None = None
        self._reported = b""
        try:
            self._open(job)
        except OSError:
            self.__exit__()
            raise

    def _open(self, job: Job) -> None:
        """Create the pipes and start reading from them. Raises OSError."""
        if job.stdin or job.order:
            read_end, write_end = os.pipe2(os.O_CLOEXEC)
            self._child.append(read_end)
            self._input.append(write_end)
            os.write(write_end, job.stdin)
            if job.order:
                job.order.streams = self
            else:
                self._close_input()
        else:
            self._child.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
        loop = asyncio.get_running_loop()
        for capture in (self.stdout, self.stderr):
            read_end, write_end = os.pipe2(os.O_CLOEXEC)
            self._child.append(write_end)
            self._readers[read_end] = capture
            fcntl.fcntl(read_end, fcntl.F_SETFL, os.O_NONBLOCK)
            loop.add_reader(read_end, self._read, read_end)

    def __enter__(self) -> "_Streams":
        return self

    def __exit__(self, *_exc: object) -> None:
        # Close the output pipes. A daemon that still writes to them gets EPIPE, as under other cluster managers.
        for descriptor in list(self._readers):
            self._close_reader(descriptor)
        self.close_child_ends()
        self._close_input()

    def feed(self, stdin: bytes, timeout_ms: int) -> bool:
        if self._child or self._limit is None or self._limit.expired():  # It has not started yet, or is being ended.
            return False
        try:
            os.write(self._input[0], stdin)
        except BrokenPipeError:
            return False
        self._close_input()
        self.timeout_ms = timeout_ms
        self._limit.reschedule(asyncio.get_running_loop().time() + timeout_ms / 1000)
        return True

    def _close_input(self) -> None:
        while self._input:
            os.close(self._input.pop())

    def child_ends(self) -> list[int]:
        return self._child

    def close_child_ends(self) -> None:
        while self._child:
            os.close(self._child.pop())

    def drain(self) -> None:
        """Read the output that is waiting in the pipes, but no more than one pipe buffer from each."""
        for descriptor in list(self._readers):
            self._read(descriptor)

    def _read(self, descriptor: int) -> None:
        capture = self._readers[descriptor]
        try:
            data = os.read(descriptor, _READ_BYTES)
        except BlockingIOError:
            return
        if data:
            capture.add(self._extract_progress(data) if capture is self.stdout else data)
        else:
            self._close_reader(descriptor)

    @contextlib.contextmanager
    def extend_timeout_on_progress(self, limit: asyncio.Timeout) -> Iterator[None]:
        self._limit = limit
        try:
            yield
        finally:
            self._limit = None

    def _extract_progress(self, data: bytes) -> bytes:
        """Handle progress reports and remove them from the data, so that they do not crowd out the other output."""
        # Look for a progress report with a substring test first, as the regex is too slow for a flood of output.
        if self._job.progress is None or b"hamail-progress" not in data or not (reports := _PROGRESS.findall(data)):
            return data
        if self._limit is not None and not self._limit.expired():
            self._limit.reschedule(asyncio.get_running_loop().time() + self._job.timeout_ms / 1000)
            if reports[-1] != self._reported:
                self._reported = reports[-1]
                self._job.progress(self._reported.decode())
        return _PROGRESS.sub(b"", data)

    def _close_reader(self, descriptor: int) -> None:
        del self._readers[descriptor]
        asyncio.get_running_loop().remove_reader(descriptor)
        os.close(descriptor)


def _set_exit_code(running: _RunningJob, code: int) -> None:
    if not running.exited.done():
        running.exited.set_result(code)


def _fail_with_server_lost(running: _RunningJob, why: str) -> None:
    if not running.exited.done():
        running.exited.set_exception(AgentServerLost(why))
        # Retrieve the exception, so that asyncio does not log it if nobody awaits the future.
        running.exited.exception()


def _kill(running: _RunningJob, number: int = signal.SIGKILL) -> None:
    """Send a signal to the job's main process and to its process group.

    The process group is signalled only while the main process still exists, because its id could otherwise be reused.
    """
    if running.pidfd < 0 or running.exited.done():
        return
    with contextlib.suppress(ProcessLookupError):
        # Signal 0 raises if the process was reaped, which keeps the later `killpg` from hitting a reused pid.
        pidfd_send_signal(running.pidfd, 0)
        os.killpg(running.pid, number)
    with contextlib.suppress(ProcessLookupError):
        pidfd_send_signal(running.pidfd, number)


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return "unknown"
