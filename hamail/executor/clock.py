"""The executor's clocks: CLOCK_BOOTTIME for deadlines, and the wall clock for times that are shown to people."""

import asyncio
import ctypes
import os
import struct
import time
from collections.abc import Callable

from hamail.system.libc import libc

NS_PER_MS = 1_000_000
NS_PER_S = 1_000_000_000

_TFD_NONBLOCK = os.O_NONBLOCK  # The flags of timerfd_create(2) and timerfd_settime(2).
_TFD_CLOEXEC = os.O_CLOEXEC
_TFD_TIMER_ABSTIME = 1


def boottime_ns() -> int:
    """Return the nanoseconds since boot, including any time for which the machine was suspended."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def wall_ms() -> int:
    """Return the Unix time in milliseconds. It is for display only, and must not be used for decisions."""
    return time.time_ns() // NS_PER_MS


class BootTimer:
    """A timer that calls a function once, at an absolute CLOCK_BOOTTIME time.

    asyncio uses CLOCK_MONOTONIC, which stops while the machine is suspended, so its timers could miss a deadline by the
    length of a suspend. A timerfd on CLOCK_BOOTTIME has no such problem, and costs nothing while idle.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        self._loop = loop
        self._callback = callback
        self._fd = libc.timerfd_create(time.CLOCK_BOOTTIME, _TFD_NONBLOCK | _TFD_CLOEXEC)
        if self._fd < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create(CLOCK_BOOTTIME)")
        loop.add_reader(self._fd, self._expired)

    def set(self, at_ns: int | None) -> None:
        """Set the timer to fire at `at_ns`, or at once if that time has passed. None disarms the timer."""
        # `value` is a struct itimerspec: the interval (none), and then the time, each in seconds and nanoseconds.
        if at_ns is None:
            value = b"\0" * 32
        else:
            # The kernel takes a time of zero as "disarm", so the time must be at least 1 ns.
            seconds, nanoseconds = divmod(max(at_ns, 1), NS_PER_S)
            value = struct.pack("=qqqq", 0, 0, seconds, nanoseconds)
        if libc.timerfd_settime(self._fd, _TFD_TIMER_ABSTIME, value, None) != 0:
            raise OSError(ctypes.get_errno(), "timerfd_settime")

    def close(self) -> None:
        if self._fd >= 0:
            self._loop.remove_reader(self._fd)
            os.close(self._fd)
            self._fd = -1

    def _expired(self) -> None:
        try:
            os.read(self._fd, 8)
        except BlockingIOError:
            return  # Do nothing, because the timer was set to a new time after it had woken the event loop.
        self._callback()
