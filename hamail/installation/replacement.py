"""Replaces a set of files and folders: all of them, or none.

Each new item is prepared under a hidden name beside its place, and then trades names with the old one. Running
processes therefore never see a missing or half-written file, and trading the names again undoes the change.
"""

import contextlib
import ctypes
import errno
import os
import shutil
import signal
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
INTERRUPTIONS = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)


def ignore_interruptions() -> None:
    """From now on, finishing is safer than stopping. Child processes inherit this, and the caller restores it."""
    for number in INTERRUPTIONS:
        signal.signal(number, signal.SIG_IGN)


def spare(path: Path) -> Path:
    """Where the new item is prepared, and where the old one stays until the replacement is final."""
    return path.with_name(f".{path.name}.hamail-spare")


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()


def remove_if_empty(folders: Iterable[Path]) -> None:
    for folder in sorted(folders, reverse=True):
        with contextlib.suppress(OSError):
            folder.rmdir()


@contextlib.contextmanager
def swapped(paths: Sequence[Path]) -> Iterator[None]:
    """Puts the spares in place, in this order, and undoes that if the block fails. A path without a spare goes away."""
    with contextlib.ExitStack() as undo:
        for path in paths:
            _swap(path, spare(path))
            undo.callback(_swap, path, spare(path))
        yield
        undo.pop_all()


def _swap(one: Path, other: Path) -> None:
    if not os.path.lexists(one):
        if os.path.lexists(other):
            other.rename(one)
    elif not os.path.lexists(other):
        one.rename(other)
    elif not _exchanged(one, other):
        third = spare(other)
        remove(third)
        one.rename(third)
        other.rename(one)
        third.rename(other)


def _exchanged(one: Path, other: Path) -> bool:
    """Trades two names in one step. False if the file system cannot do that."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(_AT_FDCWD, bytes(one), _AT_FDCWD, bytes(other), _RENAME_EXCHANGE) == 0:
        return True
    if (code := ctypes.get_errno()) not in (errno.EINVAL, errno.ENOSYS):
        raise OSError(code, os.strerror(code), str(one))
    return False
