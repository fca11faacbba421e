"""Finishes a restore that restic has given up. No file counts as intact unless its content has been compared."""

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from hamail.disaster_recovery.backup.repositories.formats import Node, id_of
from hamail.disaster_recovery.backup.salvage.backup_reader import BackupReader, Item

# Maps the setuid, setgid and sticky bits of Go's file modes, which restic stores, to those of Unix.
SPECIAL_BITS = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}


class Unpacking:
    """Unpacks what can be saved of a damaged backup.

    `target` must be a folder that nobody else can enter. It may hold what restic has left of the same backup.
    """

    def __init__(self, backup: BackupReader, target: Path) -> None:
        self._backup = backup
        self._reader = backup.reader
        self._target = target
        # The first unpacked path of each file that has several hard links, by its device, inode and content.
        self._linked: dict[tuple[int, int, tuple[str, ...] | None], Path] = {}

    def complete(self, wanted: Sequence[Path]) -> list[Path]:
        """Unpack the wanted paths, or all if there are none. Return the paths in the backup that are lost."""
        self._target.mkdir(0o700, parents=True, exist_ok=True)
        items = list(self._backup.walk(wanted))
        folders = [item for item in items if item.node.type == "dir"]
        for item in folders:
            self._make_folder(self._unpacked(item))
        lost = []
        files = sorted(_files_without_doubles(items), key=self._first_pack)
        for number, item in enumerate(files):
            self._reader.progress(f"Fetching from the damaged backup: {number} of {len(files)} files")
            if not self._complete_file(item):
                lost.append(item.path)
        for item in items:
            if item.node.type == "symlink":
                self._make_link(item)
        for item in reversed(folders):
            _set_metadata(self._unpacked(item), item.node)
        return sorted([*lost, *self._backup.lost_folders])

    def _unpacked(self, item: Item) -> Path:
        return self._target / item.path.relative_to("/")

    def _first_pack(self, item: Item) -> str:
        """Return the pack of a file's first blob. Files are sorted by it, so that a pack is seldom fetched twice."""
        places = self._reader.places(item.node.blobs[0]) if item.node.content else []
        return places[0].pack if places else ""

    def _make_folder(self, folder: Path) -> None:
        if folder.is_symlink():
            folder.unlink()
        folder.mkdir(0o700, exist_ok=True)

    def _make_link(self, item: Item) -> None:
        link = self._unpacked(item)
        link.unlink(missing_ok=True)
        link.symlink_to(os.fsdecode(item.node.linktarget_raw or item.node.linktarget))
        _set_metadata(link, item.node)

    def _complete_file(self, item: Item) -> bool:
        """Write a file unless it is already there and intact. Return False if its data is lost."""
        file = self._unpacked(item)
        node = item.node
        identity = (node.device_id, node.inode, node.content)
        if identity in self._linked:
            file.unlink(missing_ok=True)
            file.hardlink_to(self._linked[identity])
            return True
        if not self._is_intact(file, node):
            file.unlink(missing_ok=True)
            if not self._write(file, item):
                file.unlink()
                return False
        if node.links > 1:
            self._linked[identity] = file
        _set_metadata(file, node)
        return True

    def _is_intact(self, file: Path, node: Node) -> bool:
        spans = self._reader.spans(node)
        if file.is_symlink() or not file.is_file() or not spans:
            return False
        with file.open("rb") as content:
            return all(id_of(content.read(span.size)) == span.blob.id for span in spans) and not content.read(1)

    def _write(self, file: Path, item: Item) -> bool:
        with file.open("xb") as output:
            for blob in item.node.blobs:
                content = self._backup.read(item.path, item.node, blob)
                if content is None:
                    return False
                output.write(content)
        return True


def _files_without_doubles(items: Sequence[Item]) -> list[Item]:
    """Return the files, without each borrowed mail that this backup itself has in the same Maildir.

    A borrowed file comes from an earlier backup, in place of a lost folder. A mail that was in `new` then may be in
    `cur` now, and would be restored twice.
    """

    def identity(item: Item) -> tuple[Path, str, tuple[str, ...] | None]:
        maildir = item.path.parent.parent
        name_without_flags = item.path.name.partition(":")[0]
        return maildir, name_without_flags, item.node.content

    files = [item for item in items if item.node.type == "file"]
    own = {identity(item) for item in files if not item.is_borrowed and item.path.parent.name in ("new", "cur")}
    return [item for item in files if not item.is_borrowed or identity(item) not in own]


def _set_metadata(path: Path, node: Node) -> None:
    if os.geteuid() == 0:
        os.chown(path, node.uid, node.gid, follow_symlinks=False)
    for attribute in node.extended_attributes or ():
        with suppress(OSError):  # The file system may not have them.
            os.setxattr(path, attribute.name, attribute.value or b"", follow_symlinks=False)
    if node.type != "symlink":
        special = sum(bit for go_bit, bit in SPECIAL_BITS.items() if node.mode & go_bit)
        path.chmod(node.mode & 0o777 | special)
    if node.mtime:
        changed_at = datetime.fromisoformat(node.mtime).timestamp()
        os.utime(path, (changed_at, changed_at), follow_symlinks=False)
