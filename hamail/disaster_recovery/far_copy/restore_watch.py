"""Lets the copier follow a storage that has gone back to older data, as after `restore --all` or `copies use`.

Each mailbox's first state after that gets a RESTORE hold, whose mail `newer_mail` then brings home. After a restore
with --exact, it gets no hold at all, and the newer mail simply stays in the history until that expires.
"""

import time
from collections.abc import Collection, Iterator

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import history_client, holds, link, restores
from hamail.disaster_recovery.far_copy.accidents.put_back import mail_files
from hamail.disaster_recovery.far_copy.follower import Follower
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Hold, State
from hamail.disaster_recovery.far_copy.history.messages import BEFORE_MERGE
from hamail.disaster_recovery.far_copy.newer_mail import ACCIDENTS, is_mailbox
from hamail.disaster_recovery.far_copy.restores import RestoreNote
from hamail.disaster_recovery.far_copy.sending.sender import Sender, Step
from hamail.system.stored_records import RebuildableRecord

PROGRESS = "restore-progress.json"
CAUSE = "the storage has gone back to older data"


class _Progress(Struct, frozen=True):
    """This outlives the copier, so that the mail which clients delete after a restore stays deleted."""

    stamp: str  # That of the restore's note.
    awaited: frozenset[str]


_PROGRESS = RebuildableRecord(_Progress)


def _hold_after(head: State) -> Hold:
    now_ms = max(0, int(time.time() * 1000))
    return Hold(kind=holds.RESTORE, before=head.number, after=head.number + 1, noticed_ms=now_ms, cause=CAUSE)


class RestoreWatch:
    """Call `begin_turn` and `end_turn` around each turn of the sender. The methods raise HamailError or OSError."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._file = link.folder_path(store) / PROGRESS
        self._note: RestoreNote | None = None
        self._sender: Sender | None = None
        self.awaited: frozenset[str] = frozenset()  # The units whose newest state is from before the restore.

    def begin_turn(self, sender: Sender, follower: Follower) -> None:
        note = restores.pending_restore(self._store)
        if note is None:
            self.awaited = frozenset()
        elif (note, sender) != (self._note, self._sender):
            self._set_awaited(note, self._stored_progress(note, sender))
            follower.to_copy.make_due()
            follower.notice_changes(sender)
            sender.examine_all()  # A restored file may have the inode, and its folder the time, of a newer one.
            for unit in sorted(self.awaited & sender.heads.keys()):
                self._prepare_holds(sender, unit, note)
        self._note = note
        self._sender = sender

    def _stored_progress(self, note: RestoreNote, sender: Sender) -> Collection[str]:
        progress = _PROGRESS.read(self._file)
        if progress and progress.stamp == note.stamp:
            return progress.awaited
        return [unit for unit in sender.heads if not unit.startswith(BEFORE_MERGE)]

    def _set_awaited(self, note: RestoreNote, units: Collection[str]) -> None:
        _PROGRESS.write(self._file, _Progress(note.stamp, frozenset(units)))
        self.awaited = frozenset(units)

    def _prepare_holds(self, sender: Sender, unit: str, note: RestoreNote) -> None:
        """The mail of open accidents comes home too, even if the restore changes no file of its mailbox.

        An exact restore also calls off what an earlier one has not brought home yet.
        """
        head = sender.heads[unit]
        kinds = {hold.kind for hold in head.label.holds}
        if note.exact and holds.RESTORE in kinds:
            sender.replace_holds(unit, [hold for hold in head.label.holds if hold.kind != holds.RESTORE])
        elif not note.exact and is_mailbox(unit) and holds.RESTORE not in kinds and not kinds.isdisjoint(ACCIDENTS):
            sender.replace_holds(unit, [*head.label.holds, _hold_after(head)])

    def judge(self, step: Step) -> list[Hold] | None:
        """Return the holds for a step that the restore explains, or None if the other judges must decide."""
        restores.require_finished(self._store)  # A restore may have begun during this turn.
        name = step.unit.name
        if self._note is None or self._sender is None or name not in self.awaited:
            return None
        if step.head is None or step.head != self._sender.heads.get(name):
            return None
        if self._note.exact:
            return []
        if step.head.label.about is None:
            return list(self._hold_for_removed(self._sender, step, step.head))
        return [_hold_after(step.head)] if is_mailbox(name) or name == ATTACHMENTS_UNIT else None

    def _hold_for_removed(self, sender: Sender, step: Step, head: State) -> Iterator[Hold]:
        """A restore has brought back a mailbox that was gone, so the mail that it had last comes home too."""
        name = step.unit.name
        if is_mailbox(name) and step.files.count_mail_files():
            numbers = [state.number for state in history_client.states_of(sender.history(), name) if state.label.about]
            last = next((number for number in reversed(numbers) if mail_files(sender, name, number)), None)
            if last is not None:
                yield replace(_hold_after(head), before=last)

    def end_turn(self, sender: Sender, left_alone: Collection[str]) -> None:
        """Note which units the history has followed. `left_alone` has those that the sender has skipped."""
        if self._note is None:
            return
        awaited = {unit for unit in self.awaited if unit in sender.due or unit in left_alone}
        if not awaited:
            restores.forget_restore(self._store, self._note)
            self._file.unlink(missing_ok=True)
            self._note = None
            self.awaited = frozenset()
        elif awaited != self.awaited:
            self._set_awaited(self._note, awaited)
