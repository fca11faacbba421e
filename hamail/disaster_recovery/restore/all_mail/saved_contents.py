"""Compares files with a backup by their bytes, without unpacking it.

restic names each piece of a file by its SHA-256, so the backup's lists of files are enough for that.
"""

from pathlib import Path

from hamail.disaster_recovery.backup.manifest import FOLDER, TREE
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.formats import Node
from hamail.disaster_recovery.backup.repositories.inventory import Inventory
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.restore.all_mail.newer_mail import StoredFile
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap


class SavedContents:
    """The checksums of the files that a backup has of the storage, by their real paths. Raises RepositoryError."""

    def __init__(self, repository: Repository, backup: Backup, swap: StorageSwap) -> None:
        self._inventory = Inventory(repository)
        self._nodes: dict[str, Node] = {}
        for mount in swap.journal.manifest.mounts:
            for path, node in self._inventory.contents(backup.id, [Path(mount, FOLDER, TREE)]).items:
                if node.type == "file" and (real := swap.real_path(str(path))):
                    self._nodes[real] = node

    def has_same_bytes(self, saved: str, file: StoredFile) -> bool:
        """True if a file can be read, and has exactly the bytes that the backup has at the real path `saved`."""
        if saved not in self._nodes:
            return False
        try:
            return self._inventory.is_whole(Path(f"/proc/self/fd/{file.folder}/{file.name}"), self._nodes[saved])
        except OSError:
            return False

    def shared_with(self, other: "SavedContents") -> set[str]:
        """Return the real paths at which both backups have the same bytes."""
        paths = self._nodes.keys() & other._nodes.keys()
        return {path for path in paths if self._nodes[path].blobs == other._nodes[path].blobs}
