"""What `restore --all --overwrite` deletes if the backup does not fit beside the present mail. Mail must be stopped.

First go only the files that the backup has too, and has intact. The set-aside mail later gets links to the restored
ones, so it is whole again. Only if that is not enough does the rest go, with the newer mail.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from hamail.admin.restore.journal import WORK
from hamail.admin.restore.newer_mail import SavedFiles
from hamail.admin.restore.storage import TWINS, StorageSwap, remove_snapshots
from hamail.system import safe_walk
from hamail.system.disk import RealDisk, write_atomically


def freed_bytes(swap: StorageSwap, saved: SavedFiles | None = None) -> int:
    """Return the space of the present files, or only of those that `saved` has too."""
    by_inode = {}
    for file in swap.present_files():
        if saved is None or saved.twin_of(file):
            by_inode[file.status.st_dev, file.status.st_ino] = file.used_bytes
    return sum(by_inode.values())


def _read_twins(swap: StorageSwap) -> dict[str, str]:
    try:
        pairs = msgspec.msgpack.decode((swap.mounts[0] / WORK / TWINS).read_bytes(), type=dict[bytes, bytes])
    except FileNotFoundError:
        return {}
    return {os.fsdecode(present): os.fsdecode(saved) for present, saved in pairs.items()}


def _is_at_or_below(path: str, places: Collection[str]) -> bool:
    return bool(places) and any(str(place) in places for place in (Path(path), *Path(path).parents))


def delete_twins(swap: StorageSwap, saved: SavedFiles, lost: Collection[str]) -> None:
    """Delete the present files that the backup has too. `lost` are the real paths that it cannot supply."""
    remove_snapshots(swap.mounts)
    twins = _read_twins(swap)
    for file in swap.present_files():
        twin = saved.twin_of(file)
        if twin and not _is_at_or_below(twin, lost):
            twins[file.path] = twin
    swap.save(thinned=True)
    pairs = {os.fsencode(present): os.fsencode(twin) for present, twin in twins.items()}
    write_atomically(RealDisk(), swap.mounts[0] / WORK / TWINS, msgspec.msgpack.encode(pairs))
    for file in swap.present_files():
        if file.path in twins:
            os.unlink(file.name, dir_fd=file.folder)


def link_twins(swap: StorageSwap) -> None:
    """Put the unpacked files in the places of those that `delete_twins` has deleted."""
    if swap.journal.discarded:
        return
    for present, twin in _read_twins(swap).items():
        source = swap.unpacked_path(Path(twin))
        # The link may exist, or be impossible. The restored store has this mail in any case.
        with suppress(OSError), safe_walk.open_folder(Path(present).parent) as folder:
            os.link(source, Path(present).name, dst_dir_fd=folder, follow_symlinks=False)


def discard(swap: StorageSwap, saved: SavedFiles, lost: Collection[str]) -> None:
    """Delete all present files but those that the backup has lost. Their folders stay."""
    if not swap.journal.given_up:
        swap.save(given_up=saved.count_newer(swap.present_files()))
    for file in swap.present_files():
        if not _is_at_or_below(saved.twin_of(file) or file.path, lost):
            os.unlink(file.name, dir_fd=file.folder)
    swap.save(discarded=True)
