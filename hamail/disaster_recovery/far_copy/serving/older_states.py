"""Adds to the history the older states that a takeover has served, each with a hold on the newer mail.

The main site's newest state of such a unit cannot expire until a later one replaces it. `record` runs before anything
else is recorded, so that later state has the hold. The takeover itself need not wait for this, and needs no room.

The caller holds the history's lock. The functions raise HamailError or OSError.
"""

import heapq
import time
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import replace

from hamail.disaster_recovery.far_copy import holds
from hamail.disaster_recovery.far_copy.history.file_kinds import kind_of
from hamail.disaster_recovery.far_copy.history.format import Change, Hold, State, unescape
from hamail.disaster_recovery.far_copy.history.messages import Proposal
from hamail.disaster_recovery.far_copy.history.replay import Replay, listing_files
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.history.tree import Tree
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.disaster_recovery.far_copy.state import FarState, remove_file
from hamail.system.errors import SetupError
from hamail.system.stored_records import EssentialRecord

FILE = "older-states.json"
CAUSE = "a takeover has served an older state"
MAILBOXES = (UnitKind.USER.name_for(""), UnitKind.PUBLIC.name_for(""))


class _Noted(NamedTuple):
    number: int  # The state that is served.
    newest_id: str  # The state that it replaces.


_NOTED = EssentialRecord(
    dict[str, _Noted], "Remove it. Mail that is newer than the served states then expires as usual", makes_folder=True
)


def note(state: FarState, history: History, numbers: Mapping[str, int]) -> None:
    """Note the older states with which the tree is about to become the far server's own."""
    newest = {unit: history.newest(unit) for unit in numbers}
    noted = {unit: _Noted(numbers[unit], head.id) for unit, head in newest.items() if head}
    _NOTED.write(state.folder / FILE, noted)


class _Differences:
    """The changes that lead from a unit's newest state to the one that is served. They can be read repeatedly."""

    def __init__(self, history: History, unit: str, newest: Replay, served: Replay) -> None:
        self._history = history
        self._unit = unit
        self._newest = newest
        self._served = served

    def __iter__(self) -> Iterator[Change]:
        old = ((file.path, "old", file.entry) for file in self._newest.files(self._unit))
        new = ((file.path, "new", file.entry) for file in self._served.files(self._unit))
        for path, rows in groupby(heapq.merge(old, new), key=lambda row: row[0]):
            entries = {side: entry for _, side, entry in rows}
            entry = entries.get("new")
            if entry != entries.get("old"):
                is_there = entry is not None and all(map(self._history.find, entry.objects))
                yield Change(path, entry if is_there else None)


def record(state: FarState, history: History) -> None:
    """Add the noted states to their journals, unless that is done."""
    file = state.folder / FILE
    if not file.exists() or Tree(history).follows:
        return
    proposals = []
    with listing_files(), Replay(history) as newest, Replay(history) as served:
        for unit, noted in _NOTED.require(file).items():
            head = history.newest(unit)
            if head is not None and head.id == noted.newest_id:
                newest.add(unit, head.number)
                served.add(unit, noted.number)
                changes = _Differences(history, unit, newest, served)
                proposals.append((_proposal(history, unit, head, noted.number, changes), changes))
        receipts = history.append(proposals)
    if not all(receipt.state for receipt in receipts):
        raise SetupError("the states that the takeover has served cannot be recorded")
    remove_file(file)


def _proposal(history: History, unit: str, head: State, number: int, changes: _Differences) -> Proposal:
    about = next((stored.state.label.about for stored in history.states(unit) if stored.state.number == number), None)
    label = replace(head.label, is_whole=False, is_far=True, about=about if about and history.find(about) else None)
    if any(unit.startswith(MAILBOXES) or kind_of(unescape(change.path)).holds_mail for change in changes):
        now_ms = int(time.time() * 1000)
        hold = Hold(kind=holds.RESTORE, before=head.number, after=head.number + 1, noticed_ms=now_ms, cause=CAUSE)
        label = replace(label, holds=(*label.holds, hold))
    return Proposal(unit=unit, after=head.id, label=label)


def end_hold(history: History, unit: str, before: int) -> None:
    """End the hold that `record` has put on a state, because the tree has got all the mail of that state."""
    head = history.newest(unit)
    if head is None:
        return
    left = tuple(hold for hold in head.label.holds if (hold.cause, hold.before) != (CAUSE, before))
    if left != head.label.holds:
        label = replace(head.label, is_whole=False, holds=left)
        history.append([(Proposal(unit=unit, after=head.id, label=label), ())])
