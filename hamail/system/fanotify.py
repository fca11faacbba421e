"""Has the kernel list the paths that change in a whole file system, for which Python has no function.

This needs root, but no watch for each folder, as inotify would. It keeps no file of that file system open, so it does
not hinder an unmount. A writer never waits for it: if the kernel's queue is full, further events are dropped.
"""

import ctypes
import errno
import os
import struct
import weakref
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from hamail.system.libc import libc
from hamail.system.open_files import open_descriptor

# These are the constants of fanotify_init(2) and fanotify_mark(2), without their prefix FAN_.
_CLOEXEC = 0x1
_NONBLOCK = 0x2
_REPORT_DFID_NAME = 0xC00
_MARK_ADD = 0x1
_MARK_FILESYSTEM = 0x100
_MODIFY = 0x2
_ATTRIB = 0x4
_MOVE = 0xC0
_CREATE = 0x100
_DELETE = 0x200
_Q_OVERFLOW = 0x4000
_ONDIR = 0x4000_0000
_CHANGES = _MODIFY | _ATTRIB | _MOVE | _CREATE | _DELETE | _ONDIR
_AT_FDCWD = -100

# An event begins with its length, the length of this header, and its mask.
_HEADER = struct.Struct("=IxxHQ8x")
# A record follows, with its type, a file system's ID, the handle of a folder, and a name in that folder.
_RECORD = struct.Struct("=B3x8x")
_FOLDER_AND_NAME = 2  # The type of that record.
_HANDLE = struct.Struct("=I4x")  # A handle begins with the number of bytes that follow this header.

READ_BYTES = 256 << 10
READS_MAX = 32  # A file system whose events take more reads is too busy to be followed.


class EventsLost(OSError):
    """Some changes are not known, so anything in the file system may have changed."""


def _checked(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


class FileSystemEvents:
    """The changes in the file system that is mounted at `point`, from now on. Raises OSError if the kernel refuses."""

    def __init__(self, point: str) -> None:
        self._point = point
        self._queue = _checked(libc.fanotify_init(_CLOEXEC | _NONBLOCK | _REPORT_DFID_NAME, os.O_RDONLY))
        weakref.finalize(self, os.close, self._queue)
        mask = ctypes.c_uint64(_CHANGES)
        _checked(libc.fanotify_mark(self._queue, _MARK_ADD | _MARK_FILESYSTEM, mask, _AT_FDCWD, os.fsencode(point)))

    def is_attached(self) -> bool:
        """False once the file system has been unmounted, even if it is mounted again."""
        return b"fanotify sdev:" in Path(f"/proc/self/fdinfo/{self._queue}").read_bytes()

    def changed_paths(self) -> set[str]:
        """Return the paths below the mount point that have changed since the last call. Raises OSError.

        A path has the present name of its folder. If that folder is gone, its removal is returned instead.
        """
        names_by_folder: dict[bytes, set[bytes]] = {}
        for handle, name in _parse(self._read_all()):
            names_by_folder.setdefault(handle, set()).add(name)
        paths: set[str] = set()
        with open_descriptor(self._point, os.O_RDONLY | os.O_DIRECTORY) as mount:
            for handle, names in names_by_folder.items():
                folder = _path_of(mount, handle)
                if folder is not None and f"{folder}/".startswith(f"{self._point.rstrip('/')}/"):
                    paths.update(os.path.normpath(f"{folder.rstrip('/')}/{os.fsdecode(name)}") for name in names)
        return paths

    def _read_all(self) -> bytes:
        parts = []
        with suppress(BlockingIOError):
            for _ in range(READS_MAX):
                parts.append(os.read(self._queue, READ_BYTES))
            raise EventsLost("the events do not end")
        return b"".join(parts)


def _parse(events: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the handle of the folder and the name for each event. A change of a folder itself has the name "."."""
    start = 0
    while start < len(events):
        length, header_length, mask = _HEADER.unpack_from(events, start)
        if mask & _Q_OVERFLOW:
            raise EventsLost("the kernel's queue was full")
        record = events[start + header_length : start + length]
        if not record or _RECORD.unpack_from(record)[0] != _FOLDER_AND_NAME:
            raise EventsLost("an event names no folder")
        (handle_bytes,) = _HANDLE.unpack_from(record, _RECORD.size)
        name_start = _RECORD.size + _HANDLE.size + handle_bytes
        yield record[_RECORD.size : name_start], record[name_start:].partition(b"\0")[0]
        start += length


def _path_of(mount: int, handle: bytes) -> str | None:
    """Return the path of a folder, or None if it has been removed."""
    try:
        folder = _checked(libc.open_by_handle_at(mount, handle, os.O_PATH | os.O_CLOEXEC))
    except OSError as error:
        if error.errno == errno.ESTALE:
            return None
        raise
    try:
        return os.readlink(f"/proc/self/fd/{folder}")  # noqa: PTH115 - pathlib is too slow here
    finally:
        os.close(folder)
