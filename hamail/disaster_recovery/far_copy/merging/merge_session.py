"""The far server's side of a merge, which brings its mail back to the main site after a takeover.

The session that has begun a merge keeps the merge's record, which is a file, locked. A later merge or a takeover
replaces that file, and the earlier session may then change nothing more.

The marks are the positions that Dovecot's logs had at the takeover. They show what clients have deleted since.
"""

import math
import os
import secrets
import stat
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path

from hamail.admin.mail_store import room
from hamail.admin.mail_store.census import Census
from hamail.disaster_recovery.far_copy import changes, known_accounts, modes, own_tree, protocol, recovery
from hamail.disaster_recovery.far_copy.containers.services import services_of
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Hold
from hamail.disaster_recovery.far_copy.history.store import PURPOSE
from hamail.disaster_recovery.far_copy.history.tree import Tree
from hamail.disaster_recovery.far_copy.merging import (
    both_states,
    far_changes,
    flags,
    kept_changes,
    removals,
    takeover_marks,
    unmerged_holds,
)
from hamail.disaster_recovery.far_copy.merging.merge_side import Side, list_folders
from hamail.disaster_recovery.far_copy.merging.queue_transfer import ArrivingMail
from hamail.disaster_recovery.far_copy.protocol import (
    ChangedFlags,
    FarChanges,
    FarDeletions,
    FileDigests,
    FlagChange,
    MailId,
    Space,
    SurveyedUser,
)
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.disaster_recovery.far_copy.serving import additions
from hamail.disaster_recovery.far_copy.state import MERGE, FarState, MergeRecord, Mode, remove_file
from hamail.services.dovecot import versions
from hamail.services.dovecot.mailboxes import stand_in
from hamail.services.dovecot.mailboxes.expunges import read_deletions
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.postfix.diagnose import queue_files
from hamail.system import locks
from hamail.system.errors import SetupError

REPEAT = "Repeat: hamailctl far merge"


def _survey_user(user: User) -> SurveyedUser:
    """Describe a user's files.

    A user whose files cannot be listed always counts as changed, and does not stop the merge of the others.
    """
    try:
        return SurveyedUser(user, changes.digests_of(user), changes.is_empty_maildir(user))
    except OSError:
        return SurveyedUser(user, FileDigests(files=secrets.token_hex(8)), False)


def _record_user(recorder: own_tree.Recorder, name: str) -> int:
    unit = UnitKind.USER.name_for(name)
    sender = recorder.sender
    recorder.turn(only=())
    if unit not in sender.layout.units:
        raise SetupError("it has no such mailbox")
    sender.make_due(unit)
    units = [unit, ATTACHMENTS_UNIT]
    both_states.send_now(sender, units, lambda: recorder.turn(only=units))
    return sender.heads[unit].number


class MergeSession:
    """Answers the requests of one merge on the far server. The methods raise HamailError or OSError."""

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._record_lock = ExitStack()
        self._descriptor: int | None = None  # The locked record, or None while this session has no merge.
        self._earlier: MergeRecord | None = None  # The record that an interrupted merge had left.
        self._was_serving = False
        self._users: dict[str, User] = {}
        self._recording = ExitStack()
        self._recorder: own_tree.Recorder | None = None

    def is_serving(self) -> bool:
        return self._state.mode is Mode.SERVING

    def silence_s(self) -> float:
        """Return how long the main site may be silent now."""
        return math.inf if self._descriptor is None else protocol.SILENCE_S

    def list_users(self) -> list[str]:
        self._state.store_record()  # This raises if the store is gone.
        self._users = changes.list_users(self._state.store)
        return list(self._users)

    def _mailbox(self, name: str) -> Mailbox:
        if self._state.mode is Mode.COPY or Tree(own_tree.history_of(self._state)).follows:
            raise SetupError("it opens no mailbox before a takeover or a merge has prepared it")
        if name in self._users:
            user = self._users[name]
            config = stand_in.config_for(self._state.store.configs("dovecot")[0], name, user)
            return Mailbox(name, user, config, lambda _: None)
        return Mailbox.live(known_accounts.find_on_far_server(self._state, name), lambda _: None)

    def list_folders(self, name: str) -> dict[str, str]:
        return list_folders(self._mailbox(name))

    @cached_property
    def _marks(self) -> takeover_marks.TakeoverMarks | None:
        return takeover_marks.load(self._state)

    def deletions(self, name: str, mails: list[MailId], was_left_for_later: bool) -> FarDeletions:
        """Return which of these mails, and which folders, clients have deleted here since the takeover.

        Old marks still count for a user whom a merge has left for later, because the copier has not touched that user.
        """
        if self._marks is None:
            return FarDeletions()
        do_marks_count = was_left_for_later or takeover_marks.are_current(self._state, self._marks)
        if not do_marks_count:
            return FarDeletions()
        return takeover_marks.deletions_since(self._marks, self._mailbox(name), mails)

    def _current_marks(self) -> takeover_marks.TakeoverMarks | None:
        """Return the takeover's marks, or None if they are merged or outdated.

        Once the copier has been at work again, changes can no longer be told from its own.
        """
        marks = self._marks
        if marks is None or marks.is_merged:
            return None
        return marks if takeover_marks.are_current(self._state, marks) else None

    def changed_flags(self, name: str, mails: list[MailId]) -> ChangedFlags | None:
        """Return the flags of these mails that have changed here since the takeover, or None if that is unknown."""
        marks = self._current_marks()
        if marks is None:
            return None
        return list(flags.changed_in(read_deletions(self._mailbox(name), marks.logs), mails).items())

    def follow_removals(self, name: str, main_site: dict[str, str], is_restored: bool) -> list[tuple[str, str]]:
        """Remove the scripts and ACL entries that the main site has removed, and return those that it must remove.

        If the main site `is_restored`, it may lack some that nobody has removed, so they stay here.
        """
        self._require_own_merge()
        marks = self._current_marks()
        if marks is None:
            return []
        user = self._mailbox(name).user
        own = removals.read_user(user)
        before = marks.scripts_and_acls
        if not is_restored:
            removals.carry_out(user, removals.due(before, own, main_site))
        return [*removals.due(before, main_site, own), *removals.activations(before, main_site, own)]

    def _marks_for_changes(self) -> takeover_marks.TakeoverMarks | None:
        """Return the current marks, or None if no client has been served. Raises SetupError if they are missing."""
        marks = self._current_marks()
        if marks is None and (self._was_serving or self.is_serving()):
            raise SetupError("it has no record of the time of its takeover")
        if marks is not None and not self._users:
            self.list_users()
        return marks

    def changes(self, takes_all: bool) -> FarChanges:
        marks = self._marks_for_changes()
        if marks is None:
            return FarChanges()
        return far_changes.since_takeover(self._state, marks, self._users, takes_all=takes_all)

    def keep_changes(self, takes_all: bool) -> str:
        """Keep the changed files and the ownerless mail outside the tree, where the main site cannot replace them."""
        self._require_closed()
        marks = self._marks_for_changes()
        return kept_changes.keep(self._state, marks, self._users, takes_all=takes_all) if marks else ""

    def hold_unmerged(self, unmerged: dict[str, int], merged: list[str]) -> None:
        with self._state.locked():
            self._require_closed()
            unmerged_holds.note(self._state, unmerged, merged)

    def served_holds(self) -> dict[str, list[Hold]]:
        served: dict[str, list[Hold]] = {}
        for unit, hold in additions.served_holds(self._state):
            served.setdefault(unit, []).append(hold)
        return served

    def count_mails(self, name: str) -> int:
        return Census().count_user(self._mailbox(name).user).mails

    def record(self, name: str) -> int:
        """Record the present files of a user in the history, and return the number of that state."""
        with self._recording.pop_all() as recording:  # After an error, the next request needs a new recorder.
            recorder = self._recorder
            self._recorder = None
            self._require_own_merge()
            room.require(self._state.store.mounts[0], 1, PURPOSE)
            recorder = recorder or recording.enter_context(own_tree.recording(self._state))
            number = _record_user(recorder, name)
            self._recorder = recorder
            self._recording = recording.pop_all()
        return number

    def _stop_recording(self) -> None:
        self._recorder = None
        self._recording.close()

    def space(self, name: str, mails: list[MailId]) -> Space:
        side = Side(self._mailbox(name))
        return Space(needed=side.space_for(mails), spare=room.room_in(side.place))

    def _side(self, name: str) -> Side:
        self._require_own_merge()
        return Side(self._mailbox(name))

    def delete(self, name: str, mails: list[MailId], folders: list[str]) -> None:
        self._side(name).delete(mails, folders)

    def change_flags(self, name: str, changes: list[FlagChange]) -> None:
        self._side(name).change_flags(changes)

    def tag(self, name: str, mails: list[MailId]) -> None:
        self._side(name).tag(mails)

    def park_unreadable(self, name: str, mails: list[MailId]) -> list[MailId]:
        return self._side(name).park_unreadable(mails)

    def unpark(self, name: str) -> None:
        self._side(name).unpark()

    def survey(self) -> dict[str, SurveyedUser]:
        """Begin the merge if this is the first call, and describe each user."""
        with self._state.locked():
            if self._descriptor is None:
                self._begin()
            self._require_own_merge()
            self._stop_recording()  # The next recorder knows the users who are listed now.
            services_of(self._state).flush_queues()
            return {name: _survey_user(self._users[name]) for name in self.list_users()}

    def _begin(self) -> None:
        state = self._state
        state.store_record()  # This raises if the store is gone. A merge without it would leave its mail behind.
        versions.require_known("nothing is merged")  # Dovecot may have been upgraded since the plan was made.
        if locks.is_locked(state.takeover_file):
            raise SetupError("a takeover is running there", "Wait until it has ended")
        self._earlier = state.merge_record()
        self._was_serving = state.mode is not Mode.COPY
        if self._earlier and state.mode is Mode.CLOSED:
            self._was_serving = self._earlier.was_serving
        self._publish(is_late=bool(self._earlier and self._earlier.is_late))
        recovery.start(state)
        if self._was_serving:
            modes.serve(state)  # An interruption may have left it closed, and the first passes can take hours.
        else:
            state.set_mode(Mode.CLOSED)
            unmerged_holds.take_tree(own_tree.history_of(state))
            services_of(state).open_mailboxes()
        state.end_syncs()

    def _publish(self, *, is_late: bool) -> None:
        content = MERGE.encode(MergeRecord(was_serving=self._was_serving, is_late=is_late))
        self._descriptor = self._record_lock.enter_context(locks.published(self._state.merge_file, content))

    def _is_own_merge(self) -> bool:
        """True if this session's merge record is still in place. A replaced or removed file has no links."""
        return self._descriptor is not None and os.fstat(self._descriptor).st_nlink > 0

    def _require_own_merge(self) -> None:
        if not self._is_own_merge():
            raise SetupError("a takeover or another merge has ended this merge", REPEAT)

    def _require_closed(self) -> None:
        self._require_own_merge()
        if self._state.mode is not Mode.CLOSED:
            raise SetupError("it is not closed", REPEAT)

    def forget_deleted_folders(self, user: User) -> None:
        self._require_own_merge()
        changes.forget_deleted_folders(user)

    def close(self) -> None:
        with self._state.locked():
            self._require_own_merge()
            self._publish(is_late=True)
            recovery.forget_takeover(self._state)  # The names go home next, and must not be taken back.
            # A planned takeover may have been cut off while its queue was moving.
            ArrivingMail(self._state.store, self._state.machine, "the main site").enqueue()
            modes.close(self._state)

    def _queued_files(self) -> dict[str, Path]:
        """Return the mails in the queues. Each key has the number of the queue, the folder and the mail's id."""
        files = {}
        for number, queue in enumerate(services_of(self._state).queue_folders()):
            for folder in (*changes.MOVING, *changes.RESTING):
                for file in map(Path, queue_files(f"{queue}/{folder}")):
                    if file.stat().st_mode & stat.S_IXUSR:  # Without this bit, it was never received completely.
                        files[f"{number}.{folder}.{file.name}"] = file
        return files

    def give_queue(self) -> dict[str, bytes]:
        """Return some of the queued mails. They stay here until the main site has stored them."""
        with self._state.locked():
            self._require_closed()
            mails = {}
            size = 0
            for key, file in self._queued_files().items():
                mails[key] = file.read_bytes()
                size += len(mails[key])
                if size > protocol.CHUNK_BYTES:
                    break
            return mails

    def drop_queue(self, keys: list[str]) -> None:
        with self._state.locked():
            self._require_closed()
            queued = self._queued_files()
            for key in keys:
                if key in queued:
                    remove_file(queued[key])

    def resume(self) -> None:
        """End the merge, and become a copy again."""
        with self._state.locked():
            self._require_closed()
            self._stop_recording()
            self._state.end_syncs()  # Nothing may write to the tree while the history takes it back.
            takeover_marks.note_merged(self._state)
            modes.become_copy(self._state)
            remove_file(self._state.merge_file)
        self._release()

    def abandon(self) -> None:
        """End a merge that has merged nothing. Only an earlier one can then be unfinished."""
        self._stop_recording()
        with self._state.locked():
            if self._is_own_merge():
                modes.undo_merge(self._state)
                if self._earlier is None:
                    remove_file(self._state.merge_file)
        self._release()

    def end(self) -> None:
        """The session is over. If it has left a merge unfinished, serve again or be a copy again, as before it."""
        try:
            self._stop_recording()
            if self._is_own_merge():
                with self._state.locked():
                    self._undo_if_own()
        finally:
            self._release()

    def _undo_if_own(self) -> None:
        if self._is_own_merge():
            modes.undo_merge(self._state)

    def _release(self) -> None:
        self._stop_recording()
        self._descriptor = None
        self._record_lock.close()
