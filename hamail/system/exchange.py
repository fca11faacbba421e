"""Exchanges the names of two files or folders in one step, for which Python has no function."""

import ctypes
import errno
import os
from pathlib import Path

from hamail.system.libc import libc

_AT_FDCWD = -100  # This descriptor stands for the working directory.
_RENAME_EXCHANGE = 2  # The flag of renameat2(2).


def exchange_atomically(first: Path, second: Path, folder: int = _AT_FDCWD) -> bool:
    """Swap the two paths, or return False if the file system does not support that. Raises OSError.

    Relative paths start at the open `folder`.
    """
    if libc.renameat2(folder, bytes(first), folder, bytes(second), _RENAME_EXCHANGE) == 0:
        return True
    code = ctypes.get_errno()
    if code not in (errno.EINVAL, errno.ENOSYS):
        raise OSError(code, os.strerror(code), str(first))
    return False
