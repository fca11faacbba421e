"""Estimates on the safe side how much disk space a backup needs, and how much deleting files frees."""

import fcntl
import os
import stat
import struct
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hamail.disaster_recovery.backup.repositories.readers import FileState, Totals
from hamail.disaster_recovery.backup.whole_backup import Space, space_with_reserve, spare_space
from hamail.disaster_recovery.restore.all_mail.newer_mail import StoredFile
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

NAME_BYTES = 512  # The most that the name of a file adds to its folder.
# The ioctl that lists the extents of a file, and its flags (see linux/fiemap.h).
FIEMAP = 0xC020660B
EXTENTS_AT_ONCE = 32
EXTENT_LAST = 0x1
EXTENT_SHARED = 0x2000
_REQUEST = struct.Struct("=QQIII4x")  # struct fiemap: start, length, flags, extents returned, extents asked for.
_EXTENT = struct.Struct("=QQQ16xI12x")  # struct fiemap_extent: offset in the file, offset on the disk, length, flags.


def needed_space(
    folders: Mapping[Path, Sequence[Path]], files: Mapping[str, FileState], totals: Totals
) -> dict[Path, Space]:
    """Return an upper limit of what a backup with these files takes on each disk that gets some of its `folders`."""
    unlisted = max(0, totals.files - len(files))  # These are mostly folders, and may be on any of the disks.
    needed = {}
    for mount, saved in folders.items():
        block = os.statvfs(mount).f_frsize
        tops = tuple(f"{folder}/" for folder in saved)
        sizes = [state.size for path, state in files.items() if path.startswith(tops)]
        inodes = len(sizes) + unlisted
        # Each file is rounded up to whole blocks, each folder takes one block, and each has a name.
        file_blocks = sum((size + block - 1) // block for size in sizes)
        size = (file_blocks + unlisted) * block + inodes * NAME_BYTES
        if len(folders) == 1:  # Unlike the list, restic's total counts a file with several links once.
            size = min(size, totals.size + totals.files * (block + NAME_BYTES))
        needed[mount] = Space(size, inodes)
    return needed


class Shortage:
    """The space that a disk lacks for a backup, if its reserve for new mail stays free.

    It shrinks as files are counted as deleted, and is false once nothing is lacking.
    """

    def __init__(self, mount: Path, needed: Space) -> None:
        self.mount = mount
        self.lacking = needed.minus(spare_space(mount))
        self._deleted_links: Counter[int] = Counter()  # For each inode, how many of its links count as deleted.

    def __bool__(self) -> bool:
        return self.lacking.is_positive

    def copy(self) -> "Shortage":
        other = Shortage(self.mount, Space(0, 0))
        other.lacking = self.lacking
        other._deleted_links = self._deleted_links.copy()
        return other

    def take_reserve(self) -> int:
        """Count the reserve as free from now on, and return its bytes."""
        reserve = space_with_reserve(self.mount).minus(spare_space(self.mount))
        self.lacking = self.lacking.minus(reserve)
        return reserve.size

    def without(self, files: Iterable[StoredFile]) -> None:
        """Count these files as deleted, and reduce the shortage by what that frees."""
        for file in files:
            self.lacking = self.lacking.minus(self.freed_by(file))

    def freed_by(self, file: StoredFile) -> Space:
        """Count a name as deleted, and return what that frees. A file stays on the disk until its last link goes."""
        status = file.status
        if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
            self._deleted_links[status.st_ino] += 1
            if self._deleted_links[status.st_ino] != status.st_nlink:
                return Space(0, 0)
        return Space(0 if _shares_blocks(file) else file.used_bytes, 1)


def everything_below(top: Path, real_path: Path) -> Iterator[StoredFile]:
    """Yield the files, links and folders below `top`, which holds what belongs at `real_path`."""
    start = str(real_path).rstrip("/")
    with suppress(FileNotFoundError, NotADirectoryError):
        for where, folders, files, folder in os.fwalk(top):
            for name in (*files, *folders):
                if status := safe_walk.stat_entry(folder, name):
                    yield StoredFile(f"{start}{where.removeprefix(str(top))}/{name}", folder, name, status)


def _shares_blocks(file: StoredFile) -> bool:
    """True if a clone, or a snapshot of the file system, has some of the same blocks."""
    if not stat.S_ISREG(file.status.st_mode):
        return False
    with suppress(OSError), open_descriptor(file.name, safe_walk.FILE, dir_fd=file.folder) as handle:
        # Ask the kernel for the extents of the file, which are its runs of blocks, EXTENTS_AT_ONCE at a time.
        start = 0
        while start < file.status.st_size:
            request = _REQUEST.pack(start, file.status.st_size - start, 0, 0, EXTENTS_AT_ONCE)
            answer = bytearray(request + bytes(EXTENTS_AT_ONCE * _EXTENT.size))
            fcntl.ioctl(handle, FIEMAP, answer)
            _, _, _, count, _ = _REQUEST.unpack_from(answer)
            extents = list(_EXTENT.iter_unpack(answer[_REQUEST.size :]))[:count]
            if any(flags & EXTENT_SHARED for *_, flags in extents):
                return True
            if not extents:
                break
            last_offset, _, last_length, last_flags = extents[-1]
            if last_flags & EXTENT_LAST:
                break
            start = last_offset + last_length
    return False
