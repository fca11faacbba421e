"""The one rule for free space: a twentieth of each disk's bytes and inodes, up to a limit, is left for new mail."""

import os
import shutil
from pathlib import Path

RESERVE_SHARE = 20
RESERVE_BYTES_MAX = 1 << 30
RESERVE_INODES_MAX = 500_000


def spare_bytes(folder: Path) -> int:
    """Return how much may be written to a disk. This is negative if some of the reserve is in use."""
    usage = shutil.disk_usage(folder)
    return usage.free - min(usage.total // RESERVE_SHARE, RESERVE_BYTES_MAX)


def _spare_inodes(disk: os.statvfs_result) -> int:
    return disk.f_favail - min(disk.f_files // RESERVE_SHARE, RESERVE_INODES_MAX)


def has_spare_inodes(folder: Path) -> bool:
    return _spare_inodes(os.statvfs(folder)) >= 0


def is_short(folder: Path) -> bool:
    """True if some of a disk's reserve is in use."""
    return spare_bytes(folder) < 0 or not has_spare_inodes(folder)


class Allowance:
    """What a snapshot may take of a disk from now on.

    A snapshot gives its space back when mail needs it. So if the reserve is in its way, it may `borrow` half of what
    is free instead. If the users have nothing left, that is half of the blocks that are reserved for root.
    """

    def __init__(self, folder: Path, *, borrow: bool) -> None:
        self._folder = folder
        disk = os.statvfs(folder)
        allowed_bytes = spare_bytes(folder)
        allowed_inodes = _spare_inodes(disk)
        if borrow:
            allowed_bytes = (disk.f_bavail or disk.f_bfree) * disk.f_frsize // 2
            allowed_inodes = disk.f_favail // 2
        self._bytes_left_min = disk.f_bfree * disk.f_frsize - allowed_bytes
        self._inodes_left_min = disk.f_favail - allowed_inodes

    def covers(self, size: int) -> bool:
        """True if a file of this size may be added."""
        disk = os.statvfs(self._folder)
        return disk.f_bfree * disk.f_frsize - size >= self._bytes_left_min and disk.f_favail >= self._inodes_left_min
