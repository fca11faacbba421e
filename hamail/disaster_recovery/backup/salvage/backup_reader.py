"""Reads the folders and files of one damaged backup, and fills its gaps from the group's other backups.

In restic's format, a node is the entry of a file or folder, a tree is a folder's list of nodes, and a blob is a piece
of a file's content. A span says where a blob lies in its file.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hamail.disaster_recovery.backup.repositories.catalogue import Backup, Catalogue
from hamail.disaster_recovery.backup.repositories.formats import Blob, Node, id_of
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.salvage.reader import Reader, Span

ROOT = Path("/")


class Item(NamedTuple):
    """A file, folder or link in a backup."""

    path: Path
    node: Node
    is_borrowed: bool  # True if it is from an earlier backup, because this one has lost a folder above it.


def overlaps(path: Path, wanted: Sequence[Path]) -> bool:
    """True if the path is at, above or below a wanted one. Without any, everything is wanted."""
    return not wanted or any(path.is_relative_to(other) or other.is_relative_to(path) for other in wanted)


class BackupReader:
    """Reads one backup. `earlier` and `later` are the group's other backups, from which lost parts are taken."""

    def __init__(self, reader: Reader, backup: Backup) -> None:
        if backup.id not in reader.snapshots:
            raise RepositoryError("damaged", f"backup {backup.short_id} can no longer be read")
        self.reader = reader
        self._backup = backup
        backups = Catalogue(list(reader.snapshots.values()), backup.at_ms).backups
        others = [other for other in backups if other.host == backup.host and other.id != backup.id]
        self.earlier = [other for other in reversed(others) if other.at_ms <= backup.at_ms]  # The nearest is first.
        self.later = [other for other in others if other.at_ms > backup.at_ms]
        self.lost_folders: list[Path] = []  # `walk` adds to them.

    def walk(self, wanted: Sequence[Path], *, deep: bool = True) -> Iterator[Item]:
        """Yield what is above, at and below the wanted paths, each folder before its contents.

        Without `deep`, only the direct entries of a wanted folder are yielded, and nothing further below.
        """
        wanted_paths = set(wanted) or {ROOT}
        ancestors = {parent for top in wanted_paths for parent in top.parents}
        # Each entry has a folder, the ID of its tree, the backup that it is read from, and whether all of it is wanted.
        waiting = [(ROOT, self.reader.snapshots[self._backup.id]["tree"], self._backup, ROOT in wanted_paths)]
        while waiting:
            folder, tree_id, origin, is_wanted = waiting.pop()
            nodes = self._nodes(origin, folder, tree_id)
            if nodes is None:
                self.lost_folders.append(folder)
                origin, nodes = self._earlier_version(folder)
            for name, node in nodes.items():
                path = folder / name
                leads_to_wanted_path = path in wanted_paths or path in ancestors
                if not is_wanted and not leads_to_wanted_path:
                    continue
                yield Item(path, node, origin is not self._backup)
                if node.subtree and (deep or leads_to_wanted_path):
                    are_entries_wanted = path in wanted_paths or (deep and is_wanted)
                    waiting.append((path, node.subtree, origin, are_entries_wanted))

    def _nodes(self, backup: Backup, folder: Path, tree_id: str) -> dict[str, Node] | None:
        """Return a folder's entries by name, or None if the folder is lost. A repair leaves a lost folder empty."""
        nodes = self.reader.tree(tree_id)
        return None if not nodes and str(folder) in backup.lost else nodes

    def _folder(self, backup: Backup, folder: Path) -> dict[str, Node] | None:
        """Return the entries of a folder in any backup, or None if that backup lacks the folder."""
        tree_id = self.reader.snapshots[backup.id]["tree"]
        for name in folder.parts[1:]:
            node = (self.reader.tree(tree_id) or {}).get(name)
            if node is None or not node.subtree:
                return None
            tree_id = node.subtree
        return self._nodes(backup, folder, tree_id)

    def _earlier_version(self, folder: Path) -> tuple[Backup, dict[str, Node]]:
        for backup in self.earlier:
            nodes = self._folder(backup, folder)
            if nodes is not None:
                return backup, nodes
        return self._backup, {}

    def node_in(self, backup: Backup, file: Path) -> Node | None:
        return (self._folder(backup, file.parent) or {}).get(file.name)

    def whole_file(self, backup: Backup, file: Path) -> bytes | None:
        """Return a file's content in a backup, or None if the file is missing or a part of it cannot be read."""
        node = self.node_in(backup, file)
        if node is None:
            return None
        parts = [self.reader.read(blob) for blob in node.blobs]
        return None if None in parts else b"".join(part for part in parts if part)

    def read(self, file: Path, node: Node, blob: Blob) -> bytes | None:
        """Return a part of a file. If it is lost, a later backup may have the same bytes in a file that has grown."""
        content = self.reader.read(blob)
        if content is not None:
            return content
        span = next((span for span in self.reader.spans(node) if span.blob == blob), None)
        if span is None:
            return None
        # Try the next two backups and the newest one.
        for backup in (*self.later[:2], *self.later[2:][-1:]):
            version = self.node_in(backup, file)
            if version and version.content != node.content:
                content = self._read_span(version, span)
                if id_of(content) == blob.id:
                    return content
        return None

    def _read_span(self, node: Node, wanted: Span) -> bytes:
        """Return the bytes of the file `node` at the offset and size of `wanted`, as far as they can be read."""
        content = b""
        end = wanted.offset + wanted.size
        for span in self.reader.spans(node):
            if span.offset < end and wanted.offset < span.offset + span.size:
                part = self.reader.read(span.blob) or b""
                content += part[max(0, wanted.offset - span.offset) : end - span.offset]
        return content
