"""Finishes a restore in which restic has met damage, so that each file in the target is whole.

restic leaves zeros in the place of data that it cannot read. It restores nothing if its index lacks one piece, and it
gives up the intact part of a pack that is cut off. So hamail compares each file with the checksums in the backup, and
lets restic fetch again whatever is absent but not lost.
"""

import os
import re
import stat
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from hamail.disaster_recovery.backup.repositories.connection import PATHS_AT_ONCE, Connection, pattern_of
from hamail.disaster_recovery.backup.repositories.formats import Node
from hamail.disaster_recovery.backup.repositories.inventory import Inventory, Item, named_in
from hamail.disaster_recovery.backup.repositories.restic_errors import Outcome

# Maps the setuid, setgid and sticky bits of Go's file modes, which restic stores, to those of Unix.
SPECIAL_BITS = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}
_ERROR_COUNT = re.compile(r"Fatal: There were \d+ errors")  # restic prints this if it has gone on to the end.


def fetch(connection: Connection, snapshot_id: str, paths: Sequence[Path], target: Path) -> Outcome:
    """Let restic restore these paths, or all if there are none. It may fail because of damage."""
    words = [f"--target={target.absolute()}", *(f"--include={pattern_of(path)}" for path in paths)]
    return connection.attempt("restore", "--no-lock", "--json", snapshot_id, *words, step="Fetching from the backup")


def _has_reached_end(outcome: Outcome) -> bool:
    """False if restic has stopped early. Even whole files may then lack their owners and times."""
    return outcome.code == 0 or bool(_ERROR_COUNT.search(outcome.errors))


class PartialRestore:
    """The restore of some paths into `target`, which must be a folder that nobody else can enter."""

    def __init__(self, connection: Connection, snapshot_id: str, paths: Sequence[Path], target: Path) -> None:
        self._connection = connection
        self._snapshot_id = snapshot_id
        self._target = target
        self._inventory = Inventory(connection)
        self._items, self._lost_folders = self._inventory.contents(snapshot_id, paths)
        self._wanted = set(paths) or {Path("/")}

    def finish(self, failure: Outcome) -> list[Path]:
        """Go on after restic's `failure`. Return the paths in the backup that are lost."""
        folders = [item for item in self._items if item.node.type == "dir"]
        self._target.mkdir(0o700, parents=True, exist_ok=True)
        for folder in folders:
            self._unpacked(folder).mkdir(0o700, exist_ok=True)
        entries = [item for item in self._items if item.node.type in ("file", "symlink")]
        absent, _ = self._take_stock(entries, failure)
        while readable := [item for item in absent if not self._is_lost(item)]:
            still_absent, has_found_damage = self._fetch_again(readable)
            absent = [item for item in absent if self._is_lost(item)]
            absent += [item for item in still_absent if not self._is_lost(item)]
            if not has_found_damage:
                break
        lost = [item.path for item in absent if self._is_lost(item) or not self._fetch_alone(item)]
        for folder in reversed(folders):
            _set_metadata(self._unpacked(folder), folder.node)
        inventory = self._inventory
        if lost or self._lost_folders or inventory.damaged_packs or inventory.missing_packs:
            self._connection.has_met_damage = True
        return sorted([*lost, *self._lost_folders])

    def _unpacked(self, item: Item) -> Path:
        return self._target / item.path.relative_to("/")

    def _is_lost(self, item: Item) -> bool:
        return any(map(self._inventory.is_lost, item.node.blobs))

    def _is_whole(self, item: Item) -> bool:
        self._connection.progress("Comparing the files with their checksums")
        if item.node.type == "symlink":
            return self._unpacked(item).is_symlink()
        return self._inventory.is_whole(self._unpacked(item), item.node)

    def _take_stock(self, items: Sequence[Item], outcome: Outcome) -> tuple[list[Item], bool]:
        """Remove what restic has not finished. Return that, and whether more damage is known now."""
        inventory = self._inventory
        suspects = named_in(outcome.errors, inventory.stored_packs)
        absent = list(items)
        if _has_reached_end(outcome):
            absent = [item for item in items if not self._is_whole(item)]
            suspects.update(pack for item in absent for blob in item.node.blobs for pack in inventory.packs_with(blob))
        for item in absent:
            self._unpacked(item).unlink(missing_ok=True)
        return absent, inventory.examine(suspects)

    def _fetch_again(self, items: Sequence[Item]) -> tuple[list[Item], bool]:
        """Let restic fetch only these files and links. Return what `_take_stock` returns."""
        groups = list(self._by_highest_path(items).items())
        absent = []
        has_found_damage = False
        for first in range(0, len(groups), PATHS_AT_ONCE):
            batch = dict(groups[first : first + PATHS_AT_ONCE])
            outcome = fetch(self._connection, self._snapshot_id, list(batch), self._target)
            unfinished, is_new = self._take_stock([item for group in batch.values() for item in group], outcome)
            absent += unfinished
            has_found_damage = has_found_damage or is_new
        return absent, has_found_damage

    def _by_highest_path(self, items: Sequence[Item]) -> dict[Path, list[Item]]:
        """Group the items by the highest path above each that holds no other file, so that restic gets few paths."""
        paths = {item.path for item in items}
        others = [item.path for item in self._items if item.node.type != "dir" and item.path not in paths]
        too_wide = {Path("/"), *(parent for path in (*others, *self._wanted) for parent in path.parents)}
        groups: dict[Path, list[Item]] = {}
        for item in items:
            highest = item.path
            while highest.parent not in too_wide:
                highest = highest.parent
            groups.setdefault(highest, []).append(item)
        return groups

    def _fetch_alone(self, item: Item) -> bool:
        """Fetch a file with `restic dump`, which tries each copy of its data. A restore by restic 0.14 tries one."""
        if item.node.type != "file":
            return False
        content = self._connection.read("dump", self._snapshot_id, item.path)
        if content is None:
            return False
        file = self._unpacked(item)
        file.write_bytes(content)
        if not self._is_whole(item):
            file.unlink()
            return False
        _set_metadata(file, item.node)
        return True


def _set_metadata(path: Path, node: Node) -> None:
    if os.geteuid() == 0:
        os.chown(path, node.uid, node.gid)
    for attribute in node.extended_attributes or ():
        with suppress(OSError):  # The file system may not have them.
            os.setxattr(path, attribute.name, attribute.value or b"")
    special = sum(bit for go_bit, bit in SPECIAL_BITS.items() if node.mode & go_bit)
    path.chmod(node.mode & 0o777 | special)
    changed_at = datetime.fromisoformat(node.mtime).timestamp()
    os.utime(path, (changed_at, changed_at))
