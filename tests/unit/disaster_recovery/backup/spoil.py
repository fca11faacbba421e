"""Damages a local repository in the place that holds a given file or folder of a backup."""

import os
import shutil
from pathlib import Path

import msgspec

from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.formats import Index
from hamail.disaster_recovery.backup.repositories.inventory import Inventory
from hamail.disaster_recovery.backup.repositories.repository import Repository


def flip(file: Path, offset: int, length: int = 1) -> None:
    """Flip one bit in each of these bytes."""
    content = bytearray(file.read_bytes())
    for position in range(offset, offset + length):
        content[position] ^= 4
    file.chmod(0o600)
    file.write_bytes(content)


def locate(repository: Repository, backup: Backup, path: Path, folder: Path | None = None, part: int = 0):
    """Return the pack's file and the entry of a path's blob. `folder` is needed if a server has the repository."""
    node = dict(Inventory(repository).contents(backup.id, [Path(path)], deep=False).items)[Path(path)]
    blob_id = node.subtree or node.content[part]
    for index_id in repository.read("list", "index").decode().split():
        for pack in msgspec.json.decode(repository.read("cat", "index", index_id), type=Index).packs:
            for entry in pack.blobs:
                if entry.id == blob_id:
                    return (folder or repository.folder) / "data" / pack.id[:2] / pack.id, entry
    raise AssertionError(f"the index lacks {path}")


def spoil(repository: Repository, backup: Backup, path: Path, *, one_bit=False, folder: Path | None = None, part=0):
    """Damage eight bytes of a blob, or only one bit. Return the pack's file."""
    pack, entry = locate(repository, backup, path, folder, part)
    flip(pack, entry.offset + 15 + one_bit, 1 if one_bit else 8)
    cache = repository.environment["RESTIC_CACHE_DIR"]
    if os.path.isdir(cache):
        shutil.rmtree(cache)
    return pack
