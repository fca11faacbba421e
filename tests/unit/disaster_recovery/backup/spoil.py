"""Damages a local repository in the place that holds a given file or folder of a backup."""

import os
import shutil
from pathlib import Path

from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.formats import TREE, Blob
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.salvage.backup_reader import BackupReader


def flip(file: Path, offset: int, length: int = 1) -> None:
    """Flip one bit in each of these bytes."""
    content = bytearray(file.read_bytes())
    for position in range(offset, offset + length):
        content[position] ^= 4
    file.chmod(0o600)
    file.write_bytes(content)


def locate(repository: Repository, backup: Backup, path: Path, folder: Path | None = None, part: int = 0):
    """Return the pack's file and the entry of a path's blob. `folder` is needed if a server has the repository."""
    with repository.reader() as reader:
        node = BackupReader(reader, backup).node_in(backup, Path(path))
        assert node, f"the backup has no {path}"
        place = reader.places(Blob(TREE, node.subtree) if node.subtree else node.blobs[part])[0]
    return (folder or repository.folder) / "data" / place.pack[:2] / place.pack, place.entry


def spoil(repository: Repository, backup: Backup, path: Path, *, one_bit=False, folder: Path | None = None, part=0):
    """Damage a blob beyond correction, or in only one bit. Return the pack's file."""
    pack, entry = locate(repository, backup, path, folder, part)
    flip(pack, entry.offset + 15 + one_bit, 1 if one_bit else 8)
    cache = repository.environment["RESTIC_CACHE_DIR"]
    if os.path.isdir(cache):
        shutil.rmtree(cache)
    return pack
