"""The C library, for the system calls that Python lacks. After a failure, `ctypes.get_errno` returns the cause.

Python has the three functions below only if it was built against a recent C library, which portable builds are not.
"""

import ctypes
import os

libc = ctypes.CDLL(None, use_errno=True)

MFD_CLOEXEC = 1
# These numbers are the same on amd64 and arm64. The C library has functions for them only from version 2.36.
SYS_PIDFD_SEND_SIGNAL = 424
SYS_PIDFD_OPEN = 434


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory. A child inherits it only if it is passed on purpose."""
    return checked(libc.memfd_create(name.encode(), MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to this process, even after its number has been given to another one."""
    return checked(libc.syscall(SYS_PIDFD_OPEN, pid, 0))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    checked(libc.syscall(SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0))


def checked(result: int) -> int:
    """Return the result of a call, or raise OSError if it has failed."""
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
