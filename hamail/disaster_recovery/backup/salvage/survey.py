"""Works out which files of which snapshots are affected by the damage in a repository.

This runs after `restic check` has failed. A blob is a piece of a file, or the listing of a folder (a tree). A pack is a
file in the repository that holds many blobs.

A blob is "sound" if restic itself can read it. It is "readable" if hamail's `Reader` can, which also corrects small
damage and looks into packs that no index lists.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from hamail.disaster_recovery.backup.repositories.catalogue import Backup, Catalogue
from hamail.disaster_recovery.backup.repositories.damage import Damage
from hamail.disaster_recovery.backup.repositories.formats import TREE, Blob, Node
from hamail.disaster_recovery.backup.salvage.backup_reader import ROOT, BackupReader
from hamail.disaster_recovery.backup.salvage.reader import Reader


class Flaw(NamedTuple):
    """A file or folder that has a blob of which restic finds no intact copy."""

    path: Path
    node: Node

    @property
    def blobs(self) -> list[Blob]:
        return [Blob(TREE, self.node.subtree)] if self.node.subtree else self.node.blobs


class Survey:
    """The damage in a repository, and the files that it affects.

    `suspects` are the packs to read. All others count as intact, unless they are missing or hold a damaged tree.
    """

    def __init__(self, reader: Reader, suspects: Iterable[str] = (), *, reads_all: bool = False) -> None:
        self.reader = reader
        for pack_id in sorted({*suspects, *reader.missing_packs}):
            reader.verify(pack_id)
        if reads_all:
            for pack_id in sorted(reader.stored_packs):
                reader.inspect(pack_id)
        self.backups = Catalogue(list(reader.snapshots.values()), 0).backups
        self.used: set[Blob] = set()  # The blobs to which a snapshot refers.
        self._flaws_by_tree: dict[str, list[Flaw]] = {}
        self.flaws: dict[str, list[Flaw]] = {}  # By the snapshot's ID.
        for number, (snapshot_id, snapshot) in enumerate(reader.snapshots.items()):
            reader.progress(f"Looking through the backups: {number} of {len(reader.snapshots)}")
            flaws = self.flaws_in(snapshot["tree"])
            if flaws:
                self.flaws[snapshot_id] = [Flaw(ROOT / flaw.path, flaw.node) for flaw in flaws]
        for pack_id in sorted(reader.bad_packs):
            reader.inspect(pack_id)
        if self.flaws:
            reader.inspect_unindexed()

    def flaws_in(self, top_id: str) -> list[Flaw]:
        """Return the flaws at and below a tree, with relative paths. Trees that backups share are read only once."""
        waiting = [top_id]
        while waiting:
            tree_id = waiting[-1]
            if tree_id in self._flaws_by_tree:
                waiting.pop()
                continue
            nodes = self.reader.tree(tree_id) or {}
            unseen = [
                node.subtree for node in nodes.values() if node.subtree and node.subtree not in self._flaws_by_tree
            ]
            # A tree stays on the stack until all of its subtrees are done, because its flaws include theirs.
            if unseen:
                waiting += unseen
            else:
                self._flaws_by_tree[tree_id] = self._collect(tree_id, nodes)
        return self._flaws_by_tree[top_id]

    def _collect(self, tree_id: str, nodes: dict[str, Node]) -> list[Flaw]:
        """Return the flaws at and below one tree whose subtrees are done, and add its blobs to `used`."""
        flaws = []
        self.used.add(Blob(TREE, tree_id))
        if not self.reader.is_sound(Blob(TREE, tree_id)):
            flaws.append(Flaw(Path(), Node(name="", type="dir", subtree=tree_id)))
        for name, node in nodes.items():
            self.used.update(node.blobs)
            if node.subtree:
                flaws += [Flaw(name / flaw.path, flaw.node) for flaw in self._flaws_by_tree[node.subtree]]
            elif not all(map(self.reader.is_sound, node.blobs)):
                flaws.append(Flaw(Path(name), node))
        return flaws

    def unreadable(self, snapshot_id: str) -> list[Flaw]:
        """Return the flaws of a snapshot that have a blob of which no copy can be read."""
        flaws = self.flaws.get(snapshot_id, ())
        return [flaw for flaw in flaws if not all(map(self.reader.is_readable, flaw.blobs))]

    def _lost_in(self, backup: Backup) -> list[Path]:
        """Return the paths in a backup that can be read neither from it nor from a later version of the file."""
        files = BackupReader(self.reader, backup)
        lost = []
        for flaw in self.unreadable(backup.id):
            gone = [blob for blob in flaw.blobs if not self.reader.is_readable(blob)]
            if flaw.node.subtree or any(files.read(flaw.path, flaw.node, blob) is None for blob in gone):
                lost.append(flaw.path)
        return lost

    def damage(self) -> Damage:
        reader = self.reader
        touched = [backup for backup in self.backups if backup.id in self.flaws or backup.id in reader.corrected]
        lost = {}
        for backup in touched:
            lost_paths = self._lost_in(backup)
            if lost_paths:
                lost[backup.id] = lost_paths
        amounts = {
            "damaged packs": len(reader.bad_packs | reader.unavailable_packs),
            "missing packs": len(reader.missing_packs),
            "damaged index files": len(reader.bad_indexes),
            "damaged snapshots": len(reader.bad_snapshots) + len(reader.corrected),
            "affected backups": len(touched),
            "lost files and folders": len({path for paths in lost.values() for path in paths}),
        }
        text = ", ".join(f"{what}: {number}" for what, number in amounts.items() if number)
        return Damage(text=text, touched=[backup.id for backup in touched], lost=lost)
