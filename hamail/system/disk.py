"""An interface for the file operations on hamail's stored state, and its real implementation. Tests simulate it.

All methods may raise OSError. Nothing is durable before `sync` (data) or `sync_directory` (names) has returned. Small
files are always written with `write_atomically`.
"""

import errno
import fcntl
import os
import stat
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple, Protocol


class Owner(NamedTuple):
    """The user and the group of a file. -1 leaves the one that a new file gets anyway."""

    uid: int = -1
    gid: int = -1


class DiskFile(Protocol):
    """A file that is open for writing."""

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data`, or raise."""

    def truncate(self, size: int) -> None: ...

    def sync(self) -> None:
        """Call fdatasync. After a failure it is unknown what was written, so the caller must not try again."""

    def close(self) -> None: ...


class Disk(Protocol):
    """The file operations that hamail's stored state needs."""

    def read(self, path: Path) -> bytes:
        pass

    def exists(self, path: Path) -> bool: ...

    def open(self, path: Path, *, create: bool = False, mode: int = 0o600, owner: Owner | None = None) -> DiskFile:
        """Open a file for writing in place. With `create`, a new file with `mode` and `owner` replaces any old one."""

    def replace(self, source: Path, target: Path) -> None: ...

    def remove(self, path: Path) -> None: ...

    def make_directory(self, path: Path) -> None: ...

    def sync_directory(self, path: Path) -> None: ...

    def lock(self, path: Path) -> DiskFile:
        """Lock the file exclusively until it is closed or this process exits. Raises BlockingIOError."""


def write_atomically(
    disk: Disk,
    path: Path,
    data: bytes,
    *,
    mode: int = 0o600,
    owner: Owner | None = None,
    durable: bool = True,
    private_draft: bool = False,
) -> None:
    """Replace a file atomically, so that it always has either the complete old content or the complete new content.

    The new file has its mode and its owner before it gets its name. A link in its place is replaced, not followed.

    The draft is called NAME.new, so the next write removes what a crash has left. With `private_draft` it gets a hidden
    and random name. Use that if writers may run at the same time, or if others use the folder or read all its files.

    Pass `durable=False` only for data that no longer matters after a crash of the machine. Raises OSError; the file
    then has the old or the new content, which may not be durable. A failed sync is never retried.
    """
    draft = path.with_name(f".hamail-{os.urandom(8).hex()}" if private_draft else f"{path.name}.new")
    try:
        with closing(disk.open(draft, create=True, mode=mode, owner=owner)) as file:
            file.write_at(0, data)
            if durable:
                file.sync()
        disk.replace(draft, path)
    except BaseException:
        if private_draft:
            with suppress(OSError):
                disk.remove(draft)
        raise
    if durable:
        disk.sync_directory(path.parent)


def read_own_file(path: Path, bytes_max: int) -> bytes | None:
    """Read up to `bytes_max` bytes (-1: all), or return None unless this is a plain file of this process's user.

    That is checked because the top folder of a storage may belong to a mail user.
    """
    try:
        descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        status = os.fstat(descriptor)
        if status.st_uid != os.geteuid() or not stat.S_ISREG(status.st_mode):
            return None
        with Path(f"/proc/self/fd/{descriptor}").open("rb") as file:
            return file.read(bytes_max)
    finally:
        os.close(descriptor)


class RealFile:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write_at(self, offset: int, data: bytes) -> None:
        view = memoryview(data)
        while view:
            written = os.pwrite(self._descriptor, view, offset)
            if written == 0:
                raise OSError(errno.EIO, "the disk accepted no data")
            offset += written
            view = view[written:]

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class RealDisk:
    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def exists(self, path: Path) -> bool:
        return path.exists()

    def open(self, path: Path, *, create: bool = False, mode: int = 0o600, owner: Owner | None = None) -> RealFile:
        flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW
        if not create:
            return RealFile(os.open(path, flags))
        # An old file is never reused, because another user could have it open or could have linked it elsewhere.
        path.unlink(missing_ok=True)
        descriptor = os.open(path, flags | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            if owner is not None:
                os.fchown(descriptor, owner.uid, owner.gid)
            os.fchmod(descriptor, mode)
        except OSError:
            os.close(descriptor)
            raise
        return RealFile(descriptor)

    def replace(self, source: Path, target: Path) -> None:
        source.replace(target)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def make_directory(self, path: Path) -> None:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def sync_directory(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def lock(self, path: Path) -> RealFile:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        return RealFile(descriptor)
