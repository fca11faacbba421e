"""Answers one sender's requests for the history. The sender is the main site, or the far server itself."""

import sqlite3
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

import msgspec

from hamail.admin.mail_store import room
from hamail.disaster_recovery.far_copy.history import checks, limits, searches
from hamail.disaster_recovery.far_copy.history.format import BadRequest, Change, State
from hamail.disaster_recovery.far_copy.history.messages import (
    PAGE_CHANGES,
    PART_BYTES,
    Heads,
    Part,
    Proposal,
    Receipt,
    Replaced,
    ReplacedQuery,
)
from hamail.disaster_recovery.far_copy.history.replay import Replay
from hamail.disaster_recovery.far_copy.history.store import PURPOSE, History
from hamail.disaster_recovery.far_copy.history.tree import Tree, is_in_tree
from hamail.system.errors import SetupError


class _Spool:
    """The changes of a state that is too large for one request. They wait in a temporary file."""

    def __init__(self, history: History, unit: str) -> None:
        self.unit = unit
        self._folder = history.folder
        self._file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115 - It is closed with this object.

    def add(self, changes: Iterable[Change]) -> None:
        lines = b"".join(msgspec.json.encode(change) + b"\n" for change in changes)
        room.require(self._folder, len(lines), PURPOSE)
        self._file.write(lines)

    def __iter__(self) -> Iterator[Change]:
        self._file.seek(0)
        return (msgspec.json.decode(line, type=Change) for line in self._file)


class HistoryService:
    """A `Destination`. With `is_far`, it records the far server's own tree. Otherwise the tree follows the sender."""

    def __init__(self, history: History, *, is_far: bool = False) -> None:
        self.history = history
        self._tree = Tree(history)
        self._is_far = is_far
        self._spool: _Spool | None = None
        self._replay: tuple[str, int, Replay] | None = None  # The state whose files are being listed.
        self._replaced: tuple[ReplacedQuery, searches.ReplacedFiles] | None = None

    @contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            with self.history.locked():
                yield
        except sqlite3.Error as error:
            raise SetupError(f"a temporary list of files cannot be written: {error}") from None

    def heads(self) -> Heads:
        history = self.history
        with self._locked():
            history.sync()  # A killed session may have left a state that is not on the disk yet.
            states = {unit: history.newest(unit) for unit in history.units()}
            return Heads(
                states={unit: state for unit, state in states.items() if state},
                damaged=checks.damaged_units(history),
            )

    def admit(self, paths: list[str]) -> dict[str, str]:
        with self._locked():
            return limits.admit(list(map(Path, self.history.mounts)), paths, takes_files=self._is_far)

    def files(self, unit: str, number: int, after: str) -> list[Change]:
        with self._locked():
            if not after or self._replay is None or self._replay[:2] != (unit, number):
                self._replay = None
                replay = Replay(self.history)
                if not replay.add(unit, number):
                    raise SetupError(f"the state {number} of {unit} has expired or is damaged")
                self._replay = (unit, number, replay)
            return list(islice(self._replay[2].files(unit, after), PAGE_CHANGES))

    def states(self, unit: str, after: int) -> list[State]:
        with self._locked():
            later = (stored.state for stored in self.history.states(unit) if stored.state.number > after)
            return list(islice(later, PAGE_CHANGES))

    def replaced(self, query: ReplacedQuery, start: int) -> list[Replaced]:
        with self._locked():
            if not start or self._replaced is None or self._replaced[0] != query:
                self._replaced = (query, searches.ReplacedFiles(self.history, query))
            return self._replaced[1].page(start)

    def attachments(self, unit: str, names: list[str]) -> list[Change]:
        with self._locked():
            return list(searches.first_versions(self.history, unit, set(names)))

    def read(self, ranges: list[tuple[str, int]]) -> list[bytes | None]:
        contents: list[bytes | None] = []
        left = PART_BYTES
        for name, start in ranges:
            content = bytearray()
            try:
                for block in self.history.read(name, start):
                    content += block
                    if len(content) >= left:
                        return [*contents, bytes(content)]
            except OSError:
                contents.append(None)
            else:
                contents.append(bytes(content))
                left -= len(content)
        return contents

    def lacks(self, names: list[str]) -> list[str]:
        return [name for name in names if not self.history.find(name)]

    def put(self, parts: list[Part]) -> None:
        with self._locked():
            self.history.put(parts, is_tree_served=not self._tree.follows)

    def commit(self, proposals: list[Proposal]) -> list[Receipt]:
        with self._locked():
            whole = list(self._join(proposals))
            for proposal, changes in whole:
                if is_in_tree(proposal.unit) and self._tree.follows == self._is_far:
                    raise SetupError("it is a copy again" if self._is_far else "it has taken over")
                if proposal.label.is_far != self._is_far and not self._keeps_far_files(proposal, changes):
                    raise BadRequest("only the far server records its own states")
            receipts = self.history.append(whole) if whole else []
            for (proposal, changes), receipt in zip(whole, receipts, strict=True):
                if receipt.state and proposal.label.is_whole:
                    checks.note_repaired(self.history, proposal.unit)
                if receipt.state and is_in_tree(proposal.unit) and not self._is_far:
                    self._tree.follow(changes)
            return receipts

    def _keeps_far_files(self, proposal: Proposal, changes: Iterable[Change]) -> bool:
        """True for a state that only gives other holds to the far server's own files."""
        newest = self.history.newest(proposal.unit)
        has_same_files = not proposal.label.is_whole and not any(changes)
        return proposal.label.is_far and has_same_files and newest is not None and newest.label.is_far

    def _join(self, proposals: list[Proposal]) -> Iterator[tuple[Proposal, Iterable[Change]]]:
        """Yield each state that these proposals complete, with all its changes."""
        for proposal in proposals:
            spool = self._spool
            self._spool = None
            if spool is not None and spool.unit != proposal.unit:
                raise BadRequest("a state has not been completed")
            if spool is None and not proposal.has_more:
                yield proposal, proposal.changes
                continue
            spool = spool or _Spool(self.history, proposal.unit)
            spool.add(proposal.changes)
            if proposal.has_more:
                self._spool = spool
            else:
                yield proposal, spool
