"""Virtual time for async tests that run real processes and threads. Import `virtual_clock` to use it.

The clock stands still while anything that the test has started is working or waiting for a processor. Work therefore
takes no time, however busy the machine is: a time limit expires only for what really waits, and after any
`asyncio.sleep` everything that could happen has happened. When all is idle, the clock jumps to the next timer.

Child processes keep the real clock. While one of them might wake by itself, time passes no faster than real time.
A process that is meant to hang should be `sleep 1000`, which is known not to wake.
"""

import asyncio
import contextlib
import ctypes
import errno
import inspect
import math
import os
import selectors
import signal
import threading
import time
from collections.abc import Callable, Iterator
from time import clock_gettime_ns as real_ns
from time import monotonic as real_s

import pytest

from hamail.executor.clock import NS_PER_S, BootTimer

STEP_S = 0.01
HUNG_S = 300  # of real time: ends a test that would never end
PR_SET_CHILD_SUBREAPER = 36
real_select = selectors.DefaultSelector.select
passive: set[int] = set()  # processes that act only when they are asked to


def read(task: int, name: str) -> bytes:
    with open(f"/proc/{task}/task/{task}/{name}", "rb", buffering=0) as file:
        return file.read()


def threads(pid: int) -> set[int]:
    return set(map(int, os.listdir(f"/proc/{pid}/task")))


def children(task: int) -> set[int]:
    return set(map(int, read(task, "children").split()))


class Clock:
    def __init__(self) -> None:
        self._pid = os.getpid()
        self._earlier = threads(self._pid) | children(self._pid)
        self._began_s, self._began_ns = real_s(), real_ns(time.CLOCK_BOOTTIME)
        self._give_up_s = self._began_s + HUNG_S
        self._passed_ns = 0
        self._seen: dict[int, bytes] | None = None

    def skip(self, seconds: float) -> None:
        """Let time pass while nothing runs, as on a suspended machine."""
        self._passed_ns += math.ceil(seconds * NS_PER_S)

    def monotonic(self) -> float:
        return self._began_s + self._passed_ns / NS_PER_S if os.getpid() == self._pid else real_s()

    def gettime_ns(self, which: int) -> int:
        ours = which == time.CLOCK_BOOTTIME and os.getpid() == self._pid
        return self._began_ns + self._passed_ns if ours else real_ns(which)

    def select(self, selector: selectors.BaseSelector, timeout: float | None = None) -> list:
        """The event loop's wait. It may return early: the loop then asks again."""
        if threading.get_native_id() != self._pid:
            return real_select(selector, timeout)
        if real_s() > self._give_up_s:
            self._give_up_s += HUNG_S
            pytest.fail(f"the test has not ended after {HUNG_S} s")
        if (ready := real_select(selector, 0)) or timeout == 0:
            return ready
        before = self._seen
        try:
            self._seen, may_wake = self._sleepers()
        except (FileNotFoundError, ProcessLookupError):  # one has just ended
            return []
        except OSError as error:  # some tests use up all file descriptors, and then nothing can be run
            self._seen, may_wake = {}, error.errno != errno.EMFILE
        if self._seen is None or timeout is None:
            return real_select(selector, STEP_S)
        if self._seen != before:  # one may have woken another behind our back: two scans must agree
            return []
        step_s = min(timeout, STEP_S) if may_wake else timeout
        if not (ready := real_select(selector, step_s if may_wake else 0)):
            self.skip(step_s)
        return ready

    def _sleepers(self) -> tuple[dict[int, bytes] | None, bool]:
        """How much each task has run (None if one is running now), and whether one might wake by itself."""
        own = threads(self._pid)
        todo, seen, may_wake = (own | children(self._pid)) - self._earlier, {}, False
        while todo:
            task = todo.pop()
            state = read(task, "stat").rpartition(b") ")[2][:1]
            # "syscall" also knows a task that lost the processor just as it was going to sleep
            if state in b"RD" or (state == b"S" and read(task, "syscall").startswith(b"running")):
                return None, True
            seen[task] = read(task, "schedstat")
            if state != b"Z":
                todo |= (children(task) | threads(task)) - own - seen.keys()
                may_wake |= task not in own | passive and read(task, "cmdline") != b"sleep\x001000\0"
        return seen, may_wake

    def end_children(self) -> None:
        while left := children(self._pid) - self._earlier:
            for pid in left:
                with contextlib.suppress(ProcessLookupError, ChildProcessError):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)


class VirtualBootTimer(BootTimer):
    """The kernel does not know virtual time, so its timer is set off when that time has come."""

    _due: asyncio.TimerHandle | None = None

    def set(self, at_ns: int | None) -> None:
        super().set(None)
        if self._due:
            self._due.cancel()
        if at_ns is not None:
            left_ns = at_ns - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
            self._due = self._loop.call_later((left_ns + 1000) / NS_PER_S, super().set, 0)  # rounding: never early

    def close(self) -> None:
        if self._due:
            self._due.cancel()
        super().close()


@pytest.fixture(autouse=True)
def virtual_clock(request: pytest.FixtureRequest) -> Iterator[Clock | None]:
    if not inspect.iscoroutinefunction(request.function):
        yield None
        return
    made, libc = Clock(), ctypes.CDLL(None)
    passive.clear()
    assert libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0  # daemons stay in sight, as our children
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "monotonic", made.monotonic)
        patch.setattr(time, "clock_gettime_ns", made.gettime_ns)
        patch.setattr(selectors.DefaultSelector, "select", lambda it, timeout=None: made.select(it, timeout))
        patch.setattr("hamail.executor.executor.BootTimer", VirtualBootTimer)
        yield made
    made.end_children()
    libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


async def until(condition: Callable[[], object], seconds: float = 3.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(STEP_S)
