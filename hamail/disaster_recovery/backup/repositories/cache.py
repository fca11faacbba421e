"""Keeps restic's cache on the system disk within bounds. It holds only copies, so any part of it may be removed."""

import hashlib
import shutil
import time
from contextlib import suppress
from pathlib import Path

CACHE = Path("/var/cache/hamail-backup")
CHECK_CACHES = "restic-check-cache-*"  # `restic check` makes a cache of its own, and leaves it behind if it is killed.
CHECK_S_MAX = 86_400  # No scheduled run takes longer.
UNUSED_S = 30 * 86_400  # A repository's cache is removed if it has not changed for this long.
FREE_SHARE_MIN = 20  # If less than a twentieth of the disk is free, the cache goes.


def tidy(cache: Path) -> None:
    """Remove the outdated folders of the cache, or all of them if the disk is nearly full."""
    with suppress(OSError):
        usage = shutil.disk_usage(cache)
        is_short_of_room = usage.free < usage.total // FREE_SHARE_MIN
        for folder in cache.iterdir():
            limit_s = CHECK_S_MAX if folder.match(CHECK_CACHES) else UNUSED_S
            if folder.is_dir() and (is_short_of_room or time.time() - folder.stat().st_mtime > limit_s):
                shutil.rmtree(folder, ignore_errors=True)


def remove_damaged(folder: Path) -> None:
    """Remove the damaged files from one repository's cache. Each file is named after its checksum.

    The others stay, because the repository may have lost them.
    """
    for file in folder.glob(f"*/*/{'?' * 64}"):
        with suppress(FileNotFoundError):
            if hashlib.sha256(file.read_bytes()).hexdigest() != file.name:
                file.unlink()
