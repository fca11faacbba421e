"""Copies the users whose mail has changed, and knows for each user a moment before which all their mail is copied.

This is a part of the copier, which keeps the far server up to date. A sync usually copies only the changes. From time
to time, and after any doubt, both sides are compared in full. A user who must be copied next is called due.
"""

import math
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.wire import harmless
from hamail.core.model.jobs import INCOMPLETE
from hamail.disaster_recovery.far_copy import changes, comparison_times, dsync, link, restores
from hamail.disaster_recovery.far_copy.mirror import acceptances
from hamail.disaster_recovery.far_copy.mirror.acceptances import Acceptance, Accepted
from hamail.disaster_recovery.far_copy.mirror.last_copies import Terms
from hamail.disaster_recovery.far_copy.mirror.sides import Sides
from hamail.disaster_recovery.far_copy.mirror.user_mirror import (
    CountFirst,
    Interrupted,
    Memory,
    Outcome,
    Task,
    UserMirror,
)
from hamail.disaster_recovery.far_copy.mirror.users_to_copy import some_of
from hamail.disaster_recovery.far_copy.mirror.watch import Check, FarWatch
from hamail.disaster_recovery.far_copy.protocol import FileDigests
from hamail.disaster_recovery.far_copy.restores import RestoreNote
from hamail.disaster_recovery.far_copy.user_files import UserFiles
from hamail.services.dovecot.mailboxes.mails import ListedMail
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError
from hamail.system.processes import boottime_s

RECORD = "record.json"
FIRST_RETRY_S = 15
LATER_RETRY_S = 60
REVIEW_S = 60  # How often the users are listed whose full comparison is due.
COPYING_PER_COMPARING = 4  # For this many workers that copy changed users, there is one more that only compares.


def log(text: str) -> None:
    sys.stderr.write(f"{harmless(text)}\n")


class CopiedUser(Struct, array_like=True):
    """What the copier stores about one user. New fields go to the end, where earlier releases ignore them."""

    digests: FileDigests = FileDigests()  # The user's files just before the last good sync.
    mails: int = 0
    compared_at: float = 0  # The Unix time of the last full sync and comparison.
    far_stamp: str = ""  # The far server's files just after the last sync, if they were checked then.
    restore: str = ""  # The stamp of the last full restore that the far copy has followed.
    skipped: list[str] = []  # The mails that cannot be read.
    is_held: bool = False  # True if a sharp drop keeps deletions from being followed.
    has_loss: bool = False  # True if the mailbox has lost mail.
    copied_at: float = 0  # The Unix time at which the last good sync began.
    remark: str | None = None  # A difference that the last sync has left. None if an older hamail has not stored it.


class Record(Struct):
    """What has been copied. It lies on the storage, so that the next active node need not copy everybody again."""

    turn: int = 0  # The far server's count of reports (see `protocol.StoreRecord`).
    users: dict[str, CopiedUser] = {}
    rollback: str = ""  # The last `restores.rollback_stamp` that the copier has seen.


def load_record(store: Store) -> Record:
    with suppress(FileNotFoundError, ValueError):
        return msgspec.json.decode((link.folder_path(store) / RECORD).read_bytes(), type=Record)
    return Record()


class GoodCopy(NamedTuple):
    """The result of a successful sync of one user."""

    digests: FileDigests
    good_s: float  # All of the user's mail from before this boot time is copied.
    outcome: Outcome
    restore: str  # The stamp of the full restore that the sync has followed, or "".
    began_at: float


class FailedCopy(NamedTuple):
    error: str
    retry_at_s: float


class Changes(NamedTuple):
    """The users whose files have changed since their last sync, and those whose files have not."""

    changed: list[str]
    unchanged: list[str]


class UserCopies:
    """Runs the users' syncs in a pool of threads, and records their results.

    Times ending in _s are boot times. A value in `good_s` may also be 0 or INCOMPLETE, as `good_ms` in FarFacts.
    """

    def __init__(self, store: Store, server: str, files: UserFiles, watch: FarWatch, parallel: int) -> None:
        self._store = store
        self._server = server
        self._files = files
        self._watch = watch
        self._record_file = link.own_folder(store) / RECORD
        self._parallel = parallel
        self._pool = ThreadPoolExecutor(parallel)
        # Unchanged users are compared by workers of their own, so that neither kind of work waits for the other.
        self._comparers = math.ceil(parallel / COPYING_PER_COMPARING)
        self._comparing_pool = ThreadPoolExecutor(self._comparers)
        self._comparing: set[str] = set()  # The users whom that pool has got.
        self._to_compare: list[str] = []  # The users whose full comparison was due at the last review, earliest first.
        self._next_review_s = 0.0
        self.workers = parallel + self._comparers
        self._memories = defaultdict[str, Memory](Memory)  # They are not saved, so each first sync is a full one.
        self._is_cancelled = threading.Event()
        self._abandoned: dict[str, Future[GoodCopy]] = {}  # The cancelled syncs that may still be running.
        self._counted: set[str] = set()  # The users who have waited for a count of all mail, and have got it.
        # The files of accepted losses that have already made a user due, by `acceptances.key_of` that user.
        self._acceptances: dict[str, frozenset[Path]] = {}
        self._restore: RestoreNote | None = None  # The full restore that the far copy is following, if any.
        self._awaiting_restore: set[str] = set()  # The users whose far copy has not yet followed that restore.
        self.record = load_record(store)
        self.users: dict[str, User] = {}
        self.settled_s = 0.0  # All mail that was accepted before this time has left the moving part of the queue.
        self.good_s: dict[str, float] = {}  # For each user, the time before which all mail is copied.
        self.failed: dict[str, FailedCopy] = {}
        self.running: dict[str, Future[GoodCopy]] = {}
        self.awaiting_count: set[str] = set()  # The users whose sync is put off until all mail has been counted.
        self.inspects_each_sync = False  # True if the far files are checked after each sync, however long that takes.
        self.must_save = False  # True if a later copier must not miss what the record has now.
        self.syncs = 0

    def save(self) -> None:
        write_atomically(RealDisk(), self._record_file, msgspec.json.encode(self.record))
        self.must_save = False

    def set_users(self, users: dict[str, User], new_since_s: float) -> None:
        """Replace the users who are copied.

        `new_since_s` is a time at which the users who are not known yet had no mail.
        """
        if users == self.users:
            return
        self.users = users
        self.good_s = {name: self.good_s.get(name, new_since_s) for name in users}
        self.failed = {name: failure for name, failure in self.failed.items() if name in users}
        self.awaiting_count &= users.keys()

    def cancel(self) -> None:
        """Cancel all syncs.

        Work that has begun stops before its next change, and its user is not copied again until then.
        """
        self._is_cancelled.set()
        self._is_cancelled = threading.Event()
        for name, future in self.running.items():
            if not future.cancel():
                self._abandoned[name] = future
                self._note_incomplete(name)
                self._memories.pop(name, None)
        self.running = {}

    def unfinished(self) -> list[Future[GoodCopy]]:
        return [*self.running.values(), *self._abandoned.values()]

    def forget_sync_states(self) -> None:
        """Make each user's next sync a full one."""
        self.cancel()
        self._memories.clear()
        self._counted.clear()
        self.failed = {}

    def start_again(self, turn: int) -> None:
        """Regard nobody as copied."""
        self.forget_sync_states()
        self.record.turn = turn
        for name in self.record.users:
            self._make_due(name)
        self.good_s = dict.fromkeys(self.users, INCOMPLETE)
        self.must_save = True

    def retry_now(self) -> None:
        self._next_review_s = 0.0
        self.failed = {name: failure._replace(retry_at_s=0) for name, failure in self.failed.items()}
        for copied in self.record.users.values():
            if copied.skipped or copied.has_loss:
                copied.compared_at = 0

    def _copied(self, name: str) -> CopiedUser:
        return self.record.users.get(name) or CopiedUser()

    def _make_due(self, name: str) -> None:
        """Make a user count as changed until a full comparison has succeeded."""
        copied = self._copied(name)
        copied.digests = copied.digests._replace(files="")
        self._memories[name].state = ""
        self._memories[name].is_held = False

    def follow_restore(self, note: RestoreNote | None, left_alone: Collection[str]) -> set[str]:
        """Make the users due who have not been compared since the last full restore, and return them."""
        if note is not None and note != self._restore:
            self.forget_sync_states()
        self._restore = note
        self._awaiting_restore = set()
        if note is None:
            return self._awaiting_restore
        if note.exact:
            for name, copied in self.record.users.items():
                if name not in self.users or not changes.has_mailbox(self.users[name]):
                    copied.mails = 0  # This mailbox was meant to go, and so is not lost.
        for name, user in self.users.items():
            is_followed = self._copied(name).restore == note.stamp
            if is_followed or (note.exact and not changes.has_mailbox(user)):
                continue
            self._awaiting_restore.add(name)
            if name not in self.running and name not in left_alone:
                self.good_s[name] = INCOMPLETE
                self._make_due(name)
        return self._awaiting_restore

    def release_held(self) -> None:
        """Make the users due whose deletions were held back. Call this when there is no sharp drop any more."""
        for name, copied in self.record.users.items():
            if copied.is_held and name not in self.running:
                copied.is_held = False
                self._make_due(name)

    def follow_acceptances(self) -> None:
        """Make the users due whose lost mail has been restored or given up. A sync that has begun is interrupted."""
        files = acceptances.all_files(self._store)
        if not files:
            return
        for name in self.users:
            key = acceptances.key_of(name)
            has_new_acceptance = key in files and files[key] != self._acceptances.get(key)
            if has_new_acceptance and name not in self.running:
                self._acceptances[key] = files[key]
                self.failed.pop(name, None)
                self._make_due(name)

    def without_mailbox(self) -> dict[str, tuple[int, float]]:
        """Return the users whose copied mail has no mailbox here, with its amount and the time of its last sync."""
        return {
            name: (copied.mails, copied.copied_at or copied.compared_at)
            for name, copied in self.record.users.items()
            if copied.mails and name not in self._files.with_mailbox and not self._brings_home(name)
        }

    def note_count(self, names: Collection[str]) -> None:
        self._counted.update(names)
        self.awaiting_count.difference_update(names)

    def far_stamps(self, names: Collection[str]) -> dict[str, str]:
        """Return what the far files of these users should be like, as far as they are copied and at rest."""
        at_rest = {name: self._copied(name) for name in names if name not in self.running}
        return {name: copied.far_stamp for name, copied in at_rest.items() if copied.digests.files and copied.far_stamp}

    def note_check(self, check: Check) -> None:
        """Make the users due whose far files have changed unexpectedly.

        A user who has been copied during the check is checked next time.
        """
        present = self.far_stamps(check.inspections.keys() & self.users.keys())
        for name, stamp in present.items():
            if stamp == check.stamps[name] and stamp != check.inspections[name].stamp:
                self._make_due(name)
                self.must_save = True

    def find_changes(self, left_alone: Collection[str]) -> Changes:
        """Sort the users into changed and unchanged, except for those who are `left_alone`.

        A user whose mailbox is gone is left alone too, because Dovecot would create an empty one.
        """
        changed = []
        unchanged = []
        files = self._files
        files.refresh(self.users)
        for name in self.users:
            if name in left_alone or not (name in files.with_mailbox or self._brings_home(name)):
                self.failed.pop(name, None)
                self.good_s[name] = self.settled_s
            elif files.digests[name] == self._copied(name).digests:
                unchanged.append(name)
                self.good_s[name] = self.settled_s
            else:
                changed.append(name)
        files.look_again(changed)  # The digest of a very recent folder changes without an event.
        return Changes(changed, unchanged)

    def _brings_home(self, name: str) -> bool:
        """True if this user's far mail is still to be fetched into the mailbox, after a full restore."""
        return self._restore is not None and not self._restore.exact and name in self._awaiting_restore

    def launch(self, syncer: dsync.Dsync, user_changes: Changes, introduced: set[str]) -> None:
        """Queue the changed users. Begin the checks and full comparisons of the others that are due."""
        self._abandoned = {name: future for name, future in self._abandoned.items() if not future.done()}

        def is_free(name: str) -> bool:
            is_waiting = name in self.failed and boottime_s() <= self.failed[name].retry_at_s
            is_busy = name in self.running or name in self._abandoned or name in self.awaiting_count
            return name in introduced and not is_waiting and not is_busy

        self._comparing &= {*self.running, *self._abandoned}
        changed = list(filter(is_free, user_changes.changed))
        free_workers = self._parallel - len(self.running.keys() - self._comparing) - len(changed)
        has_time = free_workers >= 0
        for name in changed:
            may_inspect = self.inspects_each_sync or (has_time and self._has_rested(name))
            self._submit(self._pool, syncer, name, may_inspect=may_inspect)
        for name in filter(self._is_inspection_due, user_changes.unchanged):
            if is_free(name) and free_workers > 0:
                self._submit(self._pool, syncer, name, may_inspect=True)
                free_workers -= 1
        self._review_comparisons([*user_changes.changed, *user_changes.unchanged])
        self._launch_comparisons(syncer, [name for name in self._to_compare if is_free(name)])

    def _review_comparisons(self, names: Collection[str]) -> None:
        """Keep in `_to_compare` only those of these users who are due. Add further ones from time to time."""
        if boottime_s() >= self._next_review_s:
            self._next_review_s = boottime_s() + REVIEW_S
            self._to_compare = list(names)
        now = time.time()
        times = {name: self._comparison_time(name, now) for name in set(self._to_compare).intersection(names)}
        self._to_compare = sorted((name for name in times if times[name] <= now), key=lambda name: (times[name], name))

    def _launch_comparisons(self, syncer: dsync.Dsync, names: list[str]) -> None:
        idle_comparers = self._comparers - len(self._comparing)
        for name in names[:idle_comparers]:
            self._comparing.add(name)
            self._submit(self._comparing_pool, syncer, name, may_inspect=True)
        if names[:idle_comparers] and self.not_compared_in_time():
            self.must_save = True  # Frequent moves must not keep late users waiting behind the same few others.

    def _has_rested(self, name: str) -> bool:
        return self.inspects_each_sync or boottime_s() > self._memories[name].inspect_at_s

    def _is_inspection_due(self, name: str) -> bool:
        return not self._copied(name).far_stamp and self._has_rested(name)

    def _comparison_time(self, name: str, now: float) -> float:
        """Return the Unix time from which a user's next full comparison is due."""
        copied = self._copied(name)
        if copied.is_held:
            return math.inf
        is_clock_set_back = copied.compared_at > now + comparison_times.REST_S
        if is_clock_set_back:
            return 0
        if copied.remark is None:
            return copied.compared_at
        if copied.skipped:
            return copied.compared_at + comparison_times.DAMAGED_S
        if copied.has_loss:
            return copied.compared_at + comparison_times.LOST_S
        return comparison_times.next_in_round(name, copied.compared_at)

    def not_compared_in_time(self) -> list[str]:
        """Return the users whose last full comparison is older than promised."""
        earliest = time.time() - comparison_times.PROMISED_S
        return [name for name in self._to_compare if 0 < self._copied(name).compared_at < earliest]

    def _submit(self, pool: ThreadPoolExecutor, syncer: dsync.Dsync, name: str, *, may_inspect: bool) -> None:
        now = time.time()
        memory = self._memories[name]
        accepted_files = acceptances.files_of(self._store, name)
        if self._comparison_time(name, now) <= now or accepted_files or self._watch.is_short:
            memory.state = ""
        is_cancelled = self._is_cancelled
        note = self._restore

        def require_current() -> None:
            is_restored = restores.pending_restore(self._store) not in (note, None)
            if is_cancelled.is_set() or is_restored or restores.is_restore_unfinished(self._store):
                raise Interrupted("the copy was interrupted")
            if acceptances.files_of(self._store, name) != accepted_files:
                raise Interrupted("lost mail has been restored or given up")

        task = Task(
            copied_mails=self._copied(name).mails,
            far_stamp=self._copied(name).far_stamp,
            have_scripts_changed=False,
            may_inspect=may_inspect,
            has_counted=name in self._counted,
            bring_home=self._brings_home(name),
            inspect=self._watch.inspect,
            require_current=require_current,
            log=lambda text: log(f"{name}: {text}"),
            sets_aside=note is not None and note.exact and name in self._awaiting_restore,
            terms=self._terms(name, accepted_files),
        )
        self._counted.discard(name)
        restore = note.stamp if note else ""
        self.running[name] = pool.submit(
            self._copy, syncer, name, self.users[name], memory, task, restore, accepted_files
        )

    def _terms(self, name: str, files: Collection[Path]) -> Terms:
        """Return the accepted losses that apply to a user.

        The mail that a full restore has taken away is not what an administrator has given up before.
        """
        accepted = acceptances.read(self._store, name, files)
        if name in self._awaiting_restore:
            explicit = [replace(acceptance, present=None) for acceptance in accepted.acceptances]
            accepted = Accepted(tuple(explicit))
        return Terms(accepted, self._copied(name).copied_at or self._copied(name).compared_at)

    def _copy(
        self,
        syncer: dsync.Dsync,
        name: str,
        user: User,
        memory: Memory,
        task: Task,
        restore: str,
        accepted_files: Collection[Path],
    ) -> GoodCopy:
        good_s = self.settled_s
        began_at = time.time()
        task.require_current()
        digests = changes.digests_of(user)
        task = task._replace(have_scripts_changed=digests.sieve != self._copied(name).digests.sieve)
        with syncer.user_sync(name, user) as sync:
            sides = Sides(sync, self._server)
            outcome = UserMirror(self._store, sides, memory, task).run()
        if outcome.is_idle:
            digests = changes.with_present_logs(user, digests)
        if accepted_files and outcome.given_up is not None:
            self._use_up(name, accepted_files, task.terms.accepted, outcome.given_up)
        return GoodCopy(digests=digests, good_s=good_s, outcome=outcome, restore=restore, began_at=began_at)

    def _use_up(self, name: str, files: Collection[Path], accepted: Accepted, left: Collection[ListedMail]) -> None:
        """Remove the acceptances that have been applied.

        An acceptance must not cover a later loss. So what is left of it names each mail.
        """
        guids = {mail.guid for mail in left}
        rest = Acceptance(guids=guids, restored={mail for mail in accepted.restored if mail.guid in guids})
        if accepted.acceptances == (rest,) and left:
            return
        if left:
            acceptances.add(self._store, name, rest)
        for file in files:
            file.unlink(missing_ok=True)

    def collect(self) -> None:
        """Note the outcome of the syncs that have ended, and what the others have found so far."""
        for name, future in list(self.running.items()):
            is_done = future.done()
            self._note_incomplete(name)
            if not is_done:
                continue
            del self.running[name]
            try:
                self._note_success(name, future.result())
            except CountFirst:
                self.awaiting_count.add(name)
                self._copied(name).digests = self._copied(name).digests._replace(files="")
            except Interrupted:
                self._make_due(name)
            except Exception as error:  # noqa: BLE001 - No fault with one user may end the copying of the others.
                self._note_failure(name, error)

    def _note_incomplete(self, name: str) -> None:
        if self._memories[name].is_incomplete and self.good_s.get(name, INCOMPLETE) != INCOMPLETE:
            self.good_s[name] = INCOMPLETE
            self._copied(name).digests = self._copied(name).digests._replace(files="")
            self.must_save = True

    def _note_failure(self, name: str, error: Exception) -> None:
        self.syncs += 1
        cause = str(error) if isinstance(error, HamailError | OSError) else repr(error)
        earlier = self.failed.get(name)
        if earlier is None or earlier.error != cause:
            log(f"{name} cannot be copied: {cause}")
        self.failed[name] = FailedCopy(cause, retry_at_s=boottime_s() + (LATER_RETRY_S if earlier else FIRST_RETRY_S))
        self._make_due(name)
        if isinstance(error, dsync.SidesDiffer):
            self._memories[name].is_incomplete = True
            self._note_incomplete(name)

    def _note_success(self, name: str, copy: GoodCopy) -> None:
        old = self._copied(name)
        outcome = copy.outcome
        self.syncs += not outcome.is_idle
        skipped = old.skipped if outcome.skipped is None else outcome.skipped
        if skipped and skipped != old.skipped:
            log(f"{name}: these mails cannot be read, and are not copied: {', '.join(skipped)}")
        self.record.users[name] = CopiedUser(
            digests=copy.digests,
            mails=outcome.mails,
            compared_at=time.time() if outcome.is_full else old.compared_at,
            far_stamp=outcome.far_stamp,
            restore=copy.restore,
            skipped=skipped,
            is_held=outcome.is_held,
            has_loss=old.has_loss if outcome.has_loss is None else outcome.has_loss,
            copied_at=copy.began_at,
            remark=outcome.remark,
        )
        self._memories[name].is_incomplete = False
        self.must_save |= bool(outcome.remark) and outcome.remark != old.remark
        self.failed.pop(name, None)
        if name in self.users:
            self.good_s[name] = max(copy.good_s, self.good_s[name])

    def problems(self) -> dict[str, str]:
        """Return the cause for each user whose far mailbox cannot be made equal."""
        remarks = {name: user.remark for name, user in self.record.users.items() if user.remark and name in self.users}
        return dict(sorted((remarks | {name: failure.error for name, failure in self.failed.items()}).items()))

    def errors(self) -> Iterator[str]:
        """Give the cause for the first such user, and name the others."""
        problems = self.problems()
        if problems:
            first, *others = problems
            yield f"{first}: {problems[first]}"
            if others:
                yield f"there are also problems with {some_of(others)}"

    def lacking(self) -> Iterator[str]:
        for name in sorted(name for name, copied in self.record.users.items() if copied.skipped):
            if name in self.users:
                yield f"unreadable mail of {name} ({', '.join(self._copied(name).skipped)})"
