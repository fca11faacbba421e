"""The C library, for the system calls that Python lacks. After a failure, `ctypes.get_errno` returns the cause."""

import ctypes

libc = ctypes.CDLL(None, use_errno=True)
