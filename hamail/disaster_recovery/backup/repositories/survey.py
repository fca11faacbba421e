"""Works out which files and folders of which snapshots a damaged repository has lost, after `restic check` failed."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from hamail.disaster_recovery.backup.repositories.catalogue import Catalogue, Snapshot
from hamail.disaster_recovery.backup.repositories.damage import Damage
from hamail.disaster_recovery.backup.repositories.formats import TREE, Blob
from hamail.disaster_recovery.backup.repositories.inventory import ROOT, Inventory


class Survey:
    """The losses that follow from the packs that `inventory` knows as damaged or missing.

    `unreadable` has the IDs of the snapshots whose own files are damaged.
    """

    def __init__(self, inventory: Inventory, snapshots: Sequence[Snapshot], unreadable: Sequence[str]) -> None:
        self.inventory = inventory
        self.snapshots = {snapshot["id"]: snapshot for snapshot in snapshots}
        self.unreadable = unreadable
        self.lost: dict[str, list[Path]] = {}  # The lost paths of each snapshot that has any.
        self._lost_by_tree: dict[str, list[Path]] = {}
        self._lost_blobs: set[Blob] = set()
        for snapshot in snapshots:
            # restic reads nothing while an index file is damaged.
            lost = [ROOT] if inventory.damaged_indexes else self._lost_below(snapshot["tree"])
            if lost:
                self.lost[snapshot["id"]] = [ROOT / path for path in lost]
        has_unlisted_blob = not all(map(inventory.packs_with, self._lost_blobs))
        # True if the index lacks intact data. Less may be lost once it has been rebuilt.
        self.has_faulty_index = bool(inventory.damaged_indexes) or (
            has_unlisted_blob and inventory.has_intact_pack_outside_index()
        )

    def _lost_below(self, tree_id: str) -> list[Path]:
        """Return the lost paths relative to a folder. That is only "." if the folder itself is lost."""
        if tree_id in self._lost_by_tree:
            return self._lost_by_tree[tree_id]
        nodes = None if self._lacks([Blob(TREE, tree_id)]) else self.inventory.tree(tree_id)
        lost = [Path()] if nodes is None else []
        for name, node in (nodes or {}).items():
            if node.subtree:
                lost += [name / path for path in self._lost_below(node.subtree)]
            elif self._lacks(node.blobs):
                lost.append(Path(name))
        self._lost_by_tree[tree_id] = lost
        return lost

    def _lacks(self, blobs: Iterable[Blob]) -> bool:
        lost = set(filter(self.inventory.is_lost, blobs))
        self._lost_blobs |= lost
        return bool(lost)

    @property
    def has_damaged_files(self) -> bool:
        """True while the index is faulty, or lists a pack that is missing or cannot be read."""
        inventory = self.inventory
        packs = inventory.damaged_packs | inventory.missing_packs | inventory.unavailable_packs
        return self.has_faulty_index or bool(packs)

    def damage(self) -> Damage:
        inventory = self.inventory
        backups = Catalogue(list(self.snapshots.values()), 0).backups
        lost = {backup.id: self.lost[backup.id] for backup in backups if backup.id in self.lost}
        paths = {path for paths in self.lost.values() for path in paths}
        amounts = {
            "damaged packs": len(inventory.damaged_packs | inventory.unavailable_packs),
            "missing packs": len(inventory.missing_packs),
            "damaged index files": len(inventory.damaged_indexes),
            "damaged snapshots": len(self.unreadable),
            "affected backups": len(lost),
            "unreadable files and folders": 0 if inventory.damaged_indexes else len(paths),
        }
        text = ", ".join(f"{what}: {number}" for what, number in amounts.items() if number)
        return Damage(text=text, touched=list(lost), lost=lost, spreads=self.has_damaged_files)
