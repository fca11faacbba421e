"""Counts the processor time of this process and of all its descendants, such as the nodes of a lab.

`os.times` misses a descendant that was detached or killed together with its parent. A counter of the kernel does not.
"""

import ctypes
import os
import platform
import struct

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}  # the number of the system call
TYPE_SOFTWARE = 1
TASK_CLOCK = 1
INHERIT = 1 << 1
EXCLUDE_KERNEL = 1 << 5  # An ordinary user must set this flag. The task clock still counts the time in the kernel.
CLOSE_ON_EXEC = 8
ATTRIBUTES_BYTES = 64
THIS_PROCESS = 0
ANY_PROCESSOR = -1
NO_GROUP = -1


class ProcessorClock:
    """Stays at zero where the kernel refuses the counter."""

    def __init__(self) -> None:
        self._descriptor = -1
        if number := PERF_EVENT_OPEN.get(platform.machine()):
            attributes = struct.pack(
                "IIQ24xQ16x", TYPE_SOFTWARE, ATTRIBUTES_BYTES, TASK_CLOCK, INHERIT | EXCLUDE_KERNEL
            )
            call = ctypes.CDLL(None).syscall
            self._descriptor = call(number, attributes, THIS_PROCESS, ANY_PROCESSOR, NO_GROUP, CLOSE_ON_EXEC)

    def seconds(self) -> float:
        if self._descriptor < 0:
            return 0.0
        (nanoseconds,) = struct.unpack("Q", _read(self._descriptor, 8))
        return nanoseconds / 1e9


_read = os.read  # A test may have replaced the function when its report is made.
