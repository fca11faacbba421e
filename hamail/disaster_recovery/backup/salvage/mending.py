"""Makes the changes that repair a repository.

Each change adds the replacement before it removes anything, so it can be repeated after an interruption.

restic stores the pieces of files (blobs) in larger files (packs), which its index files list. A flaw is a file or
folder of a snapshot that has a damaged blob. It becomes a gap if that blob can be found nowhere.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

from hamail.disaster_recovery.backup.repositories import catalogue, formats
from hamail.disaster_recovery.backup.repositories.formats import DATA, TREE, Blob, Pack
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.salvage import snapshot_files
from hamail.disaster_recovery.backup.salvage.backends import INDEXES, PACKS, SNAPSHOTS
from hamail.disaster_recovery.backup.salvage.backup_reader import BackupReader
from hamail.disaster_recovery.backup.salvage.live_files import LiveSearch
from hamail.disaster_recovery.backup.salvage.survey import Flaw, Survey
from hamail.disaster_recovery.backup.salvage.writer import Writer, now_text

REMAINS = "hamail-remains"  # The tag of a snapshot with data that can be read, but that belongs to no backup.
LOST_PATHS_MAX = 200  # The most lost paths that a snapshot's tags name.
PIECE_BYTES = 4 << 20  # The size of the blobs in which a copy of a damaged pack is kept.
FOLDER_MODE = 1 << 31 | 0o700  # The highest bit marks a folder in Go's file modes.

Json = dict[str, Any]


class Mending:
    """Replaces the damaged packs, index files and snapshots that a `Survey` has found."""

    def __init__(self, survey: Survey, writer: Writer) -> None:
        self._survey = survey
        self._reader = survey.reader
        self._writer = writer
        self._rewritten: dict[str, str] = {}  # Maps a tree's ID to the ID of its version without gaps.

    def _is_saved(self, blob: Blob) -> bool:
        return blob in self._writer.added or self._reader.is_readable(blob)

    def unsaved(self, snapshot_ids: Iterable[str]) -> list[Flaw]:
        """Return the files and folders of these snapshots for which some data has not been found."""
        flaws = {flaw for snapshot_id in snapshot_ids for flaw in self._survey.unreadable(snapshot_id)}
        return [flaw for flaw in flaws if not all(map(self._is_saved, flaw.blobs))]

    def replace_damaged_files(self, mounts: Sequence[Path]) -> None:
        """Save all that can be read or found in new packs, and then remove the damaged packs and index files."""
        reader = self._reader
        reader.inspect_unindexed()
        damaged = set(reader.bad_packs)
        for pack_id in sorted(damaged):
            self._save_blobs_of(pack_id)
        self._save_from_other_versions()
        for content in LiveSearch(reader, self.unsaved(self._survey.flaws), mounts).contents():
            self._writer.add(DATA, content)
        # An index file that lists a damaged or missing pack is replaced. Its other packs must be listed again.
        gone = damaged | reader.missing_packs
        outdated = {index_id for index_id, packs in reader.indexes.items() if not gone.isdisjoint(packs)}
        still_listed = {pack for index_id in reader.indexes.keys() - outdated for pack in reader.indexes[index_id]}
        to_list = reader.entries.keys() - still_listed - gone
        may_need_unindexed_packs = reader.bad_indexes or reader.bad_snapshots or self._survey.flaws
        if not may_need_unindexed_packs:
            to_list -= reader.unindexed_packs  # They belong to a backup that is running, or that was killed.
        self._writer.flush(Pack(id=pack, blobs=reader.entries[pack]) for pack in to_list if reader.entries[pack])
        for index_id in sorted(outdated | reader.bad_indexes):
            self._writer.remove(INDEXES, index_id)
        # Some data is still lost, so keep a copy of each damaged pack in a REMAINS snapshot before it is removed.
        if damaged and (self.unsaved(self._survey.flaws) or reader.bad_snapshots):
            self._keep_remains(self._file_node(f"pack-{pack}", reader.pack(pack)) for pack in sorted(damaged))
        for pack_id in sorted(damaged):
            self._writer.remove(PACKS, pack_id)

    def _save_blobs_of(self, pack_id: str) -> None:
        """Save the readable blobs of a damaged pack again, unless an intact pack has them too."""
        reader = self._reader
        for entry in list(reader.entries[pack_id]):
            others = {place.pack for place in reader.places(entry.blob)} - reader.unindexed_packs - {pack_id}
            for other in others:
                reader.verify(other)
            intact_others = others - reader.bad_packs - reader.missing_packs - reader.unavailable_packs
            if intact_others:
                continue
            content = reader.read(entry.blob)
            if content is not None:
                self._writer.add(entry.type, content)

    def _save_from_other_versions(self) -> None:
        """Save the lost blobs that a later backup has in another version of the same file."""
        for backup in self._survey.backups:
            files = BackupReader(self._reader, backup)
            for flaw in self.unsaved([backup.id]):
                for blob in flaw.node.blobs:
                    if self._is_saved(blob):
                        continue
                    content = files.read(flaw.path, flaw.node, blob)
                    if content:
                        self._writer.add(DATA, content)

    def correct_snapshots(self) -> None:
        """Replace each unreadable snapshot whose damage can be corrected."""
        for snapshot_id, snapshot in self._reader.corrected.items():
            self._replace_snapshot(snapshot_id, snapshot, [])

    def _replace_snapshot(self, old_id: str, new: Json, more_tags: Sequence[str]) -> None:
        """Add the new snapshot, unless an interrupted repair has done so already, and remove the old one."""
        formerly = catalogue.FORMERLY + old_id
        if not any(formerly in (snapshot.get("tags") or ()) for snapshot in self._reader.snapshots.values()):
            self._writer.add_snapshot({**new, "tags": [*(new.get("tags") or ()), formerly, *more_tags]})
        self._writer.remove(SNAPSHOTS, old_id)

    def close_gaps(self, snapshot_ids: Sequence[str]) -> None:
        """Take what is lost out of these snapshots, and remove the unreadable ones. Otherwise restic cannot prune."""
        self._keep_remains(self._stray_nodes(self.unsaved(snapshot_ids)))
        for snapshot_id in snapshot_ids:
            lost = [flaw.path for flaw in self.unsaved([snapshot_id])]
            if lost:
                snapshot = self._reader.snapshots[snapshot_id]
                tags = [catalogue.LOST + quote(bytes(path)) for path in _few(lost)]
                self._replace_snapshot(snapshot_id, {**snapshot, "tree": self._without_gaps(snapshot["tree"])}, tags)
        for snapshot_id in sorted(self._reader.bad_snapshots):
            # It was unreadable during the survey. If it can be corrected now, removing it would lose a backup.
            if snapshot_files.corrected(self._writer.backend, self._reader.key, snapshot_id):
                raise RepositoryError("other", f"the snapshot {snapshot_id} can be read only at times")
            self._writer.remove(SNAPSHOTS, snapshot_id)

    def _without_gaps(self, tree_id: str) -> str:
        """Return the ID of a tree that lacks the lost files, and in which the lost folders are empty."""
        if not self._survey.flaws_in(tree_id):
            return tree_id
        if tree_id not in self._rewritten:
            nodes = []
            for node in json.loads(self._reader.read(Blob(TREE, tree_id)) or "{}").get("nodes") or ():
                if node.get("subtree"):
                    nodes.append({**node, "subtree": self._without_gaps(node["subtree"])})
                elif all(self._is_saved(Blob(DATA, blob_id)) for blob_id in node.get("content") or ()):
                    nodes.append(node)
            self._rewritten[tree_id] = self._add_tree(nodes)
        return self._rewritten[tree_id]

    def _stray_nodes(self, flaws: Sequence[Flaw]) -> list[Json]:
        """Return the intact parts of lost files, and whatever may have been in a lost folder or snapshot."""
        reader = self._reader
        data = {blob for flaw in flaws for blob in flaw.node.blobs}
        nodes = []
        if reader.bad_snapshots or any(flaw.node.subtree for flaw in flaws):
            unused = [blob for blob in reader.blobs() if blob not in self._survey.used and reader.is_sound(blob)]
            trees = {blob.id for blob in unused if blob.kind == TREE}
            inner = {node.subtree for tree_id in trees for node in (reader.tree(tree_id) or {}).values()}
            for tree_id in trees - inner:
                nodes.append(_node(f"folder-{tree_id}", "dir", mode=FOLDER_MODE, subtree=self._without_gaps(tree_id)))
                data.update(blob for flaw in self._survey.flaws_in(tree_id) for blob in flaw.node.blobs)
            data.update(blob for blob in unused if blob.kind == DATA and blob not in self._survey.used)
        for blob in filter(reader.is_sound, data):
            size = reader.places(blob)[0].entry.size
            nodes.append(_node(f"data-{blob.id}", "file", mode=0o600, size=size, content=[blob.id]))
        return nodes

    def _file_node(self, name: str, content: bytes) -> Json:
        pieces = [content[start : start + PIECE_BYTES] for start in range(0, len(content), PIECE_BYTES)]
        blob_ids = [self._writer.add(DATA, piece) for piece in pieces]
        return _node(name, "file", mode=0o600, size=len(content), content=blob_ids)

    def _keep_remains(self, nodes: Iterable[Json]) -> None:
        """Keep these nodes in a snapshot with the tag REMAINS, so that their data is not pruned."""
        ordered = sorted(nodes, key=lambda node: node["name"])
        if ordered:
            snapshot = {"time": now_text(), "hostname": catalogue.NOTE_HOST, "paths": ["/"], "tags": [REMAINS]}
            self._writer.add_snapshot({**snapshot, "tree": self._add_tree(ordered)})

    def _add_tree(self, nodes: Sequence[Mapping[str, Any]]) -> str:
        content = json.dumps({"nodes": nodes}, separators=(",", ":")).encode() + b"\n"
        tree_id = formats.id_of(content)
        return tree_id if self._reader.is_sound(Blob(TREE, tree_id)) else self._writer.add(TREE, content)


def _node(name: str, kind: str, **more: object) -> Json:
    now = now_text()
    return {"name": name, "type": kind, "mtime": now, "atime": now, "ctime": now, **more}


def _few(paths: Iterable[Path]) -> list[Path]:
    """Name folders instead of their files, until the list fits into the tags of a snapshot."""
    shortened = set(paths)
    while len(shortened) > LOST_PATHS_MAX:
        depth = max(len(path.parts) for path in shortened)
        shortened = {path.parent if len(path.parts) == depth else path for path in shortened}
    return sorted(shortened)
