"""A cover makes a folder unreadable, even for root, while its data is on another node.

A job that mirrors an empty or outdated folder destroys its copy, and reports success. Beneath a cover, listing the
folder fails, so rsync ends with an error and deletes nothing, even if it mirrors a folder further up. Paths in the
folder do not exist, and nothing can be created there.

A cover is a read-only overlay of two empty folders that nobody may list. The kernel opens an overlay's layers with the
rights of the user who has mounted it, and that is not root. The functions raise OSError.
"""

import ctypes
import os
from pathlib import Path

from hamail.system import mounts, safe_walk
from hamail.system.libc import libc
from hamail.system.open_files import open_descriptor

RUN = Path("/run/hamail-covers")
LAYER_NAMES = ("first", "second")  # A read-only overlay needs two layers.
SEARCH_ONLY = 0o111
NOBODY = 65534
# Flags of the system calls mount and umount2.
MS_RDONLY = 0x1
MNT_DETACH = 2
UMOUNT_NOFOLLOW = 8


def cover(folder: Path) -> None:
    """Cover a folder, unless it is missing or something is mounted on it."""
    if not folder.is_dir() or folder.resolve() != folder:
        return
    with (
        safe_walk.open_folder(folder.parent) as parent,
        open_descriptor(folder.name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent) as target,
    ):
        if not mounts.is_root_of_mount(target, parent):
            _mount_overlay(target, folder)


def lift(folder: Path) -> None:
    """Remove a folder's cover, if it has one."""
    if mounts.is_covered(str(folder)):
        with safe_walk.open_folder(folder.parent) as parent:
            detach(parent, folder.name)


def names_in(folder: Path) -> list[str]:
    """Return the sorted names in a folder. A missing one has none, and neither has a covered one."""
    try:
        return sorted(os.listdir(folder))  # noqa: PTH208 - A survey lists every folder, and needs no Path objects.
    except (FileNotFoundError, NotADirectoryError):
        return []
    except PermissionError:
        if mounts.is_covered(str(folder.resolve())):
            return []
        raise


def detach(parent: int, name: str) -> None:
    """Remove the topmost mount from an entry of an open folder, even if it is in use."""
    if libc.umount2(os.fsencode(f"/proc/self/fd/{parent}/{name}"), MNT_DETACH | UMOUNT_NOFOLLOW):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), name)


def _mount_overlay(target: int, folder: Path) -> None:
    layers = [RUN / name for name in LAYER_NAMES]
    for layer in layers:
        safe_walk.make_folder(layer, mode=SEARCH_ONLY)
    point = f"/proc/self/fd/{target}".encode()
    options = f"lowerdir={':'.join(map(str, layers))}".encode()
    own_uid = libc.setfsuid(NOBODY)  # This thread loses root's rights on files, but may still mount.
    try:
        failed = libc.mount(mounts.COVER.encode(), point, b"overlay", ctypes.c_ulong(MS_RDONLY), options)
        code = ctypes.get_errno()
    finally:
        libc.setfsuid(own_uid)
    if failed:
        raise OSError(code, os.strerror(code), str(folder))
