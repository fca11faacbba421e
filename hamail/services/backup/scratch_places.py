"""The places in which backups are unpacked, and the folders that killed commands have left there."""

import os
import stat
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hamail.system import locks

SCRATCH = Path("/var/cache/hamail-restore")
ON_STORAGE = ".hamail-scratch"
PREFIX = "run-"
UNUSED_S = 60  # A folder is locked just after its creation. So only an empty one of this age is surely a leftover.


def own_places(mounts: Sequence[Path], on_node: Path) -> list[Path]:
    places = [on_node.resolve(), *(mount / ON_STORAGE for mount in mounts)]
    # A user may own a mount point, and may have put a link or a folder of their own there.
    return [place for place in places if not os.path.lexists(place) or _is_own_folder(place)]


def _is_own_folder(path: Path) -> bool:
    found = path.lstat()
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()


def leftovers_in(place: Path, prefix: str = PREFIX) -> list[Path]:
    leftovers = []
    for folder in place.glob(f"{prefix}*"):
        with suppress(FileNotFoundError):
            if _is_own_folder(folder) and not _may_be_new(folder) and not locks.is_locked(folder):
                leftovers.append(folder)
    return leftovers


def _may_be_new(folder: Path) -> bool:
    return not any(folder.iterdir()) and abs(time.time() - folder.stat().st_mtime) < UNUSED_S
