"""Reads the files of one backup. restic tries first, and a second reader takes over where restic stops at damage."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from hamail.disaster_recovery.backup.repositories.connection import PATHS_AT_ONCE, Connection
from hamail.disaster_recovery.backup.repositories.inventory import Inventory, Item
from hamail.disaster_recovery.backup.repositories.partial_restore import PartialRestore, fetch
from hamail.disaster_recovery.backup.repositories.restic_errors import Outcome


class Totals(NamedTuple):
    size: int  # The bytes that a whole backup takes when it is unpacked.
    files: int  # Its number of files and folders.


class FileState(NamedTuple):
    size: int
    mtime: str  # In the format of RFC 3339.


class Reader(Protocol):
    """Reads one backup. The methods may be called in any order, and raise RepositoryError."""

    def totals(self) -> Totals:
        """Measure the whole backup."""

    def entries(self, paths: Sequence[Path], *, deep: bool) -> Iterator[tuple[str, FileState]]:
        """Yield the files at and below these paths. Without `deep`, yield the paths and their direct entries."""

    def unpack(self, paths: Sequence[Path], target: Path) -> list[Path]:
        """Unpack these paths, or all if there are none, and return those that damage has cost."""


class ResticReader(NamedTuple):
    """The `Reader` that runs restic's own commands."""

    connection: Connection
    backup_id: str

    def totals(self) -> Totals:
        outcome = self.connection.attempt("stats", "--no-lock", "--json", self.backup_id, step="Measuring the backup")
        if outcome.code != 0:
            return self._after(outcome).totals()
        statistics = outcome.last_json()
        return Totals(size=statistics["total_size"], files=statistics.get("total_file_count", 0))

    def entries(self, paths: Sequence[Path], *, deep: bool) -> Iterator[tuple[str, FileState]]:
        options = ["--no-lock", "--json", "--recursive"] if deep else ["--no-lock", "--json"]
        for first in range(0, len(paths), PATHS_AT_ONCE):
            batch = paths[first : first + PATHS_AT_ONCE]
            outcome = self.connection.attempt("ls", *options, self.backup_id, *batch, step="Looking through the backup")
            if outcome.code != 0:
                yield from self._after(outcome).entries(paths[first:], deep=deep)
                return
            entries = (json.loads(line) for line in outcome.output.splitlines() if line.startswith(b"{"))
            for entry in entries:
                if "type" not in entry:
                    continue  # This line describes the backup itself.
                if entry["type"] == "file" or not deep:
                    yield entry["path"], FileState(entry.get("size", 0), entry.get("mtime", ""))

    def unpack(self, paths: Sequence[Path], target: Path) -> list[Path]:
        outcome = fetch(self.connection, self.backup_id, paths, target)
        return [] if outcome.code == 0 else self._after(outcome).unpack(paths, target)

    def _after(self, failure: Outcome) -> Reader:
        return _DamageReader(self.connection, self.backup_id, failure)


class _DamageReader(NamedTuple):
    """The `Reader` that goes on after restic's `failure`, and leaves out only what is lost."""

    connection: Connection
    backup_id: str
    failure: Outcome

    def totals(self) -> Totals:
        sizes = [item.node.size for item in self._readable_items([], deep=True)]
        return Totals(size=sum(sizes), files=len(sizes))

    def entries(self, paths: Sequence[Path], *, deep: bool) -> Iterator[tuple[str, FileState]]:
        tops = set(paths)
        for path, node in self._readable_items(paths, deep=deep):
            is_listed = node.type == "file" if deep else path in tops or path.parent in tops
            if is_listed:
                yield str(path), FileState(node.size, node.mtime)

    def unpack(self, paths: Sequence[Path], target: Path) -> list[Path]:
        return PartialRestore(self.connection, self.backup_id, paths, target).finish(self.failure)

    def _readable_items(self, paths: Sequence[Path], *, deep: bool) -> list[Item]:
        contents = Inventory(self.connection).contents(self.backup_id, paths, deep=deep)
        if contents.lost_folders:
            self.connection.has_met_damage = True
        return contents.items
