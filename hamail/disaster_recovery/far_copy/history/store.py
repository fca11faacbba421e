"""The only code that changes the history. It enforces this promise:

    Every state of a mailbox that the far server has acknowledged can be rebuilt, byte for byte, for 30 days of running
    time after it was replaced, whatever the copier sends.

- An object gets its name only when it is on the disk and matches that name. From then on, its file can only grow.
- A state is appended to its journal only when all its objects are on the disk, and is acknowledged after that.
- Only `expire` removes anything. No request reaches it, and it never reads the wall clock.
"""

import hashlib
import math
import os
import re
import secrets
import sqlite3
import stat
import time
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, closing, suppress
from itertools import chain, takewhile
from pathlib import Path
from typing import BinaryIO

import msgspec
from msgspec.structs import replace

from hamail.admin.mail_store import room
from hamail.disaster_recovery.far_copy.history import format as history_format
from hamail.disaster_recovery.far_copy.history import limits
from hamail.disaster_recovery.far_copy.history.format import OBJECT, Change, State, object_name, size_of
from hamail.disaster_recovery.far_copy.history.messages import MISSING_MAX, Part, Proposal, Receipt
from hamail.disaster_recovery.far_copy.history.reading import HistoryReader, StateLine, StoredState, blocks
from hamail.disaster_recovery.far_copy.history.replay import Replay
from hamail.services.base.places import Places
from hamail.system import locks, safe_walk
from hamail.system.errors import SetupError
from hamail.system.private_folders import make_private_folder
from hamail.system.running_time import DAY_S, RunningTime

LOCK_WAIT_S = 500.0
PURPOSE = "to keep the far copy"
NOT_IN_TREE = stat.S_ISVTX  # A new object has this bit, until the tree links to it and gives it an owner.
DAMAGED_SUFFIX = ".damaged"
LINKS_MAX = 30_000  # ext4 allows a file 65,000 names.
_OBJECT_NAMES = re.compile(OBJECT.encode())


def _is_content_of(name: str, content: Iterable[bytes]) -> bool:
    digest = hashlib.sha256()
    size = 0
    for block in content:
        digest.update(block)
        size += len(block)
    return object_name(digest.hexdigest(), size) == name


def _holds(file: Path, name: str) -> bool:
    with suppress(OSError), file.open("rb", buffering=0) as opened:
        return _is_content_of(name, blocks(opened.fileno(), 0, size_of(name)))
    return False


def _write_state(journal: BinaryIO, state: State, changes: Iterable[Change]) -> State:
    journal.write(b"\n")  # This ends any line that a crash has cut short.
    length = 0
    crc32 = 0
    for change in changes:
        line = msgspec.json.encode(change) + b"\n"
        journal.write(line)
        length += len(line)
        crc32 = zlib.crc32(line, crc32)
    state = replace(state, length=length)
    text = msgspec.json.encode(state)
    journal.write(msgspec.json.encode(StateLine(msgspec.Raw(text), zlib.crc32(text, crc32))) + b"\n")
    return state


class History(HistoryReader):
    """The caller of each method must hold the lock from `locked`. The methods raise HamailError or OSError."""

    def locked(self) -> AbstractContextManager[int]:
        """Create the history if there is none, and lock it."""
        has_journals = (self.folder / "lock").exists()
        if not has_journals and any(any(folder.glob("objects/*")) for folder in self.folders):  # They would expire.
            hint = f"Mount their disk as before. To begin a new history instead, move each {history_format.FOLDER} away"
            raise SetupError("its history has files, but their journals are missing", hint)
        for folder in self.folders:
            make_private_folder(folder)
            for name in ("incoming", "objects", "journals", "uploads"):
                (folder / name).mkdir(exist_ok=True)
        return locks.locked(self.folder / "lock", wait_s=LOCK_WAIT_S)

    def sync(self) -> None:
        for folder in self.folders:
            with safe_walk.open_folder(folder) as descriptor:
                safe_walk.sync_file_system(descriptor)

    @property
    def running_time(self) -> RunningTime:
        return RunningTime(self.folder / "running-time.json")

    def running_s(self) -> int:
        """Return the running time. A count that was lost goes on from the newest state."""
        if not self.running_time.seconds():
            states = filter(None, map(self.newest, self.units()))
            self.running_time.tick(at_least_s=max((state.running_s for state in states), default=0))
        return int(self.running_time.seconds())

    def put(self, parts: Sequence[Part], *, is_tree_served: bool) -> None:
        """Receive parts of objects, and keep each object that is complete. One that does not match is dropped."""
        drafts = {}
        for folder in self.folders:
            own_parts = [part for part in parts if self._folder_for(part) == folder]
            size = room.space_for(len(part.data) for part in own_parts)
            room.require(folder, size, PURPOSE, files=len(own_parts))
            for part in own_parts:
                if part.name not in drafts and not self.find(part.name):
                    draft = folder / "incoming" / part.name
                    if self._receive(part, draft, is_tree_served):
                        drafts[part.name] = draft
        if drafts:
            self.sync()
        self._note_uploads(drafts)
        for name, draft in drafts.items():
            draft.rename(self._new_object(draft.parent.parent, name))

    def _folder_for(self, part: Part) -> Path:
        """Return the history's folder on the file system of the part's base, or else on that of its file."""
        base = self.find(part.base) if part.base else None
        return Path(base).parents[2] if base else self.folders[part.mount % len(self.folders)]

    def _receive(self, part: Part, draft: Path, is_tree_served: bool) -> bool:
        """Add a part to a draft, and return True if that has become the whole object."""
        tail = draft.with_suffix(".part")  # It has the bytes that follow those of the base.
        with tail.open("ab" if part.offset else "wb") as file:
            file.write(part.data)
            size = file.tell() + (size_of(part.base) if part.base else 0)
        if size < size_of(part.name) or (part.base and not self.find(part.base)):
            return False
        with tail.open("rb") as file:
            head = self.read(part.base) if part.base else ()
            if not _is_content_of(part.name, chain(head, blocks(file.fileno(), 0, size))):
                tail.unlink()
                return False
            draft.unlink(missing_ok=True)  # A crash may have left a link to an object here.
            if part.base:
                self._begin_with(part.base, draft, is_tree_served)
                with draft.open("ab") as grown:
                    grown.writelines(blocks(file.fileno(), 0, size))
                tail.unlink()
            else:
                tail.chmod(NOT_IN_TREE | 0o600)
                tail.rename(draft)
        return True

    def _begin_with(self, base: str, draft: Path, is_tree_served: bool) -> None:
        """Give a draft the content of an object. If nobody else can append to that object's file, they share it."""
        located = self.locate(base)
        assert located is not None
        path, status = located
        is_ours_alone = status.st_mode & NOT_IN_TREE or not is_tree_served
        if is_ours_alone and status.st_size == size_of(base) and status.st_nlink < LINKS_MAX:
            draft.hardlink_to(path)
            return
        room.require(draft.parent, size_of(base), PURPOSE)
        with draft.open("xb") as file:
            file.writelines(self.read(base))
        draft.chmod(NOT_IN_TREE | 0o600)

    def adopt(self, name: str, descriptor: int, mount: int) -> None:
        """Make an open file of the tree an object, without a copy. The caller has synced it, and found its name."""
        if not self.find(name):
            self._note_uploads([name])
            target = self._new_object(self.folders[mount], name)
            target.unlink(missing_ok=True)  # Any file here is too short to be the object.
            os.link(f"/proc/self/fd/{descriptor}", target, src_dir_fd=descriptor, follow_symlinks=True)

    def _new_object(self, folder: Path, name: str) -> Path:
        (folder / "objects" / name[:2]).mkdir(exist_ok=True)
        return folder / "objects" / name[:2] / name

    def _note_uploads(self, names: Iterable[str]) -> None:
        """Keep new objects from expiring before a state names them. A first copy can take days."""
        with (self.folder / "uploads" / str(self.running_s() // DAY_S)).open("a") as file:
            file.writelines(f"{name}\n" for name in names)

    def append(self, proposals: Sequence[tuple[Proposal, Iterable[Change]]]) -> list[Receipt]:
        """Add a state to the journal of each unit. Its changes are given separately, and are read twice."""
        places = limits.admitted(list(map(Path, self.mounts)))
        missing = [self._missing_in(proposal, changes, places) for proposal, changes in proposals]
        self.sync()  # The names of the objects are on the disk before any journal has them.
        receipts = []
        for (proposal, changes), paths in zip(proposals, missing, strict=True):
            newest = self.newest(proposal.unit)
            if paths or proposal.after != (newest.id if newest else ""):
                receipts.append(Receipt(missing=paths))
                continue
            state = State(
                number=newest.number + 1 if newest else 1,
                id=secrets.token_hex(8),
                at_ms=max(0, int(time.time() * 1000)),
                running_s=self.running_s(),
                length=0,
                label=proposal.label,
            )
            with self.journal(proposal.unit).open("ab") as journal:
                receipts.append(Receipt(state=_write_state(journal, state, changes)))
        self.sync()
        return receipts

    def _missing_in(self, proposal: Proposal, changes: Iterable[Change], places: Places) -> list[str]:
        """Check a state, and return some paths whose objects are missing. "" stands for the unit's description."""
        label = proposal.label
        newest = self.newest(proposal.unit)
        missing = [""] if label.about and not self.find(label.about) else []
        size = 0
        for change in changes:
            history_format.check(change, self.mounts)
            if not places.holds(history_format.unescape(change.path)):
                raise history_format.BadRequest(f"{change.path[:200]!r} is in no place for mail")
            size += len(msgspec.json.encode(change))
            if change.entry and len(missing) < MISSING_MAX and not all(map(self.find, change.entry.objects)):
                missing.append(change.path)
        only_ends_holds = not size and newest is not None and len(label.holds) < len(newest.label.holds)
        if not only_ends_holds:  # That must work on a full disk, which it helps to empty.
            room.require(self.folder, size + len(msgspec.json.encode(label)), PURPOSE)
        return missing

    def rename_paths(self, unit: str, moved: Callable[[str], str], about: Callable[[State], str | None]) -> None:
        """Give each state of a unit other paths and another description. Only the administrator can ask for that.

        The states get new IDs, so that each sender compares its own list with them.
        """
        draft = self.folder / "incoming" / "journal"
        with draft.open("wb") as new:
            for stored in self.states(unit):
                label = replace(stored.state.label, about=about(stored.state))
                changes = (Change(moved(change.path), change.entry) for change in self.changes(unit, stored))
                _write_state(new, replace(stored.state, id=secrets.token_hex(8), label=label), changes)
        self.sync()  # The descriptions are on the disk too, before the journal names them.
        draft.rename(self.journal(unit))

    def verify(self, name: str) -> bool:
        """True if an object is intact. Otherwise its file gets another name, so that the object can be sent again.

        An error of the disk may pass, so such a file gets its name back if it is intact at a later call.
        """
        if path := self.find(name):
            if _holds(Path(path), name):
                return True
            Path(path).rename(path + DAMAGED_SUFFIX)
            return False
        for folder in self.folders:
            file = folder / "objects" / name[:2] / (name + DAMAGED_SUFFIX)
            if _holds(file, name):
                file.rename(file.with_name(name))
                return True
        return False

    def expire(self, kept_days: int = history_format.KEPT_DAYS) -> None:
        """Remove the states that were replaced more than `kept_days` ago, and the objects that no other one needs."""
        end_s = self.running_s() - kept_days * DAY_S
        for folder in self.folders:
            for draft in (folder / "incoming").iterdir():
                draft.unlink()
        has_holds = any(state.label.holds for state in filter(None, map(self.newest, self.units())))
        for unit in self.units():
            if not (has_holds and unit == history_format.ATTACHMENTS_UNIT):  # Any held mail may need any attachment.
                self._shorten(unit, end_s)
        for uploads in (self.folder / "uploads").iterdir():
            if int(uploads.name) * DAY_S <= end_s:
                uploads.unlink()
        self.sync()  # No journal that names an object can come back once that object is gone.
        self._remove_unused_objects()

    def _shorten(self, unit: str, end_s: int) -> None:
        """Let a journal begin with the state that was the newest at `end_s`, or with an earlier one that is held."""
        newest = self.newest(unit)
        if newest is None:
            return
        first_held = min((hold.before for hold in newest.label.holds), default=math.inf)

        def is_early(stored: StoredState) -> bool:
            return stored.state.running_s <= end_s and stored.state.number <= first_held

        early = list(takewhile(is_early, self.states(unit)))
        if len(early) < 2:
            return
        first = early[-1]
        journal = self.journal(unit)
        draft = self.folder / "incoming" / "journal"
        with Replay(self) as replay:
            if not replay.add(unit, first.state.number):
                return  # What is left of a damaged journal stays, until a later whole state is old enough.
            if first.state == newest and not newest.label.holds and not any(replay.files(unit)):
                journal.unlink()
                return
            with journal.open("rb") as old, draft.open("wb") as new:
                label = replace(first.state.label, is_whole=True)
                _write_state(new, replace(first.state, label=label), replay.files(unit))
                new.writelines(blocks(old.fileno(), first.end, journal.stat().st_size))
                new.flush()
                os.fsync(new)
        draft.rename(journal)

    def _remove_unused_objects(self) -> None:
        """An object stays if its name occurs anywhere in a journal, even in a damaged line."""
        with closing(sqlite3.connect("")) as used:
            used.execute("CREATE TABLE used (name TEXT PRIMARY KEY) WITHOUT ROWID")
            for file in chain((self.folder / "journals").iterdir(), (self.folder / "uploads").iterdir()):
                with file.open("rb") as lines:
                    names = ((name.decode(),) for line in lines for name in _OBJECT_NAMES.findall(line))
                    used.executemany("INSERT OR IGNORE INTO used VALUES (?)", names)
            for objects in chain.from_iterable(folder.glob("objects/*") for folder in self.folders):
                for file in objects.iterdir():
                    if not used.execute("SELECT 1 FROM used WHERE name = ?", (file.stem,)).fetchone():
                        file.unlink()
