"""Keeps the far mail that a merge has left behind from expiring, when the main site's states replace it.

The merge names the units before the far server becomes a copy again. Each gets an UNMERGED hold on its last own state,
right before the tree follows the main site again. The functions raise HamailError or OSError.
"""

import os
import time
from collections.abc import Collection, Iterator, Mapping
from itertools import filterfalse

from hamail.disaster_recovery.far_copy import holds
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Hold, State, unescape
from hamail.disaster_recovery.far_copy.history.replay import Replay, listing_files
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.history.tree import Tree, TreeWriter, is_in_tree
from hamail.disaster_recovery.far_copy.sending.sender import Sender, Step
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.disaster_recovery.far_copy.state import FarState, remove_file
from hamail.system.stored_records import EssentialRecord

FILE = "holds-of-merge.json"  # For each unit, the number of its unmerged mails, 0 if not known, or None if merged.
CAUSE = "a merge has left it there"

_UNITS = EssentialRecord(dict[str, int | None], "Remove it, and run: hamailctl far merge", makes_folder=True)


def _is_unmerged(hold: Hold) -> bool:
    return hold.kind == holds.UNMERGED


def _hold_on(head: State, mails: int) -> Hold:
    now_ms = max(0, int(time.time() * 1000))
    after = head.number + 1
    return Hold(kind=holds.UNMERGED, before=head.number, after=after, noticed_ms=now_ms, mails=mails, cause=CAUSE)


def _exists(path: str) -> bool:
    return os.path.lexists(unescape(path))


def _read(state: FarState) -> dict[str, int | None]:
    return _UNITS.read(state.folder / FILE) or {}


def note(state: FarState, unmerged: Mapping[str, int], merged: Collection[str]) -> None:
    """Note which units a merge has left behind, each with its number of mails, and which it has merged."""
    units = _read(state) | dict.fromkeys(merged) | dict(unmerged)
    _UNITS.write(state.folder / FILE, units)


def apply(state: FarState, history: History, sender: Sender) -> None:
    """Set the noted holds. `sender` has recorded the whole tree, which nothing changes. This can be repeated."""
    units = _read(state)
    if any(mails is not None for mails in units.values()):
        units[ATTACHMENTS_UNIT] = 0
    for unit in units.keys() & sender.heads.keys():
        head = sender.heads[unit]
        mails = units[unit]
        if head.label.about is None:
            continue
        # An earlier hold has no mail of its own as long as no state of the main site has replaced its files.
        wanted = [hold for hold in head.label.holds if not _is_unmerged(hold) or _is_replaced(history, unit, hold)]
        if mails is not None:
            wanted.append(_hold_on(head, mails))
        if tuple(wanted) != head.label.holds:
            sender.replace_holds(unit, wanted)
    remove_file(state.folder / FILE)


def _is_replaced(history: History, unit: str, hold: Hold) -> bool:
    with history.locked():
        later = (stored.state for stored in history.states(unit) if stored.state.number > hold.before)
        return any(state.length and not state.label.is_far for state in later)


def is_left_for_later(history: History, unit: str) -> bool:
    """True if the tree has a unit's files as a merge has left them. An administrator may be repairing them there."""
    newest = history.newest(unit)
    return newest is not None and newest.label.is_far and any(map(_is_unmerged, newest.label.holds))


def take_tree(history: History) -> None:
    """Make a copy's tree the far server's own for a merge. The mode must no longer be COPY."""
    tree = Tree(history)
    with listing_files(), history.locked():
        numbers = tree.newest_states()
        tree.complete(numbers, untouched={unit for unit in numbers if is_left_for_later(history, unit)})
    _put_back_attachments(history)


def _put_back_attachments(history: History) -> None:
    """Add the held attachments to the far server's own tree. The users who were left for later still need them."""
    with history.locked():
        newest = history.newest(ATTACHMENTS_UNIT)
        for hold in filter(_is_unmerged, newest.label.holds if newest else ()):
            _add_missing_files(history, hold.before)


def _add_missing_files(history: History, number: int) -> None:
    with listing_files(), Replay(history) as replay, TreeWriter(history) as writer:
        replay.add(ATTACHMENTS_UNIT, number)
        writer.place_all(file for file in replay.files(ATTACHMENTS_UNIT) if not _exists(file.path))


def release_attachments(sender: Sender) -> None:
    """End the UNMERGED holds of the attachments, once no mailbox has one that could need them."""

    held = {unit for unit, head in sender.heads.items() if any(map(_is_unmerged, head.label.holds))}
    if held == {ATTACHMENTS_UNIT}:
        sender.replace_holds(ATTACHMENTS_UNIT, filterfalse(_is_unmerged, sender.heads[ATTACHMENTS_UNIT].label.holds))


def judge(step: Step) -> Iterator[Hold]:
    """Hold the far server's last own state of a unit that no merge carries, if the main site lacks mail of it.

    The merge names only what has changed there since the takeover. The main site may have lost older mail too.
    """
    head = step.head
    if head is None or not head.label.is_far or head.label.is_inherited:
        return
    if step.unit.kind is UnitKind.USER or step.unit.name == ATTACHMENTS_UNIT or not is_in_tree(step.unit.name):
        return
    if any(_is_unmerged(hold) and hold.after == head.number for hold in head.label.holds):
        return
    # A file that is still there, but not in this unit, has passed to another one.
    if files := sum(1 for file in step.files.vanished() if file.now or not _exists(file.path)):
        yield _hold_on(head, files)
