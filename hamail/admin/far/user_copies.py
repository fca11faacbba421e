"""Copies the users whose mail has changed, and knows for each user a moment before which all their mail is copied."""

import time
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from hamail.admin.far import changes, dsync
from hamail.admin.far.protocol import FileDigests
from hamail.admin.mail_store.users import User
from hamail.core.model.jobs import INCOMPLETE
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s

FIRST_RETRY_S = 15
LATER_RETRY_S = 60
COMPARE_S = 86_400
UNREADABLE = FileDigests(logs="?")


class CopiedUser(Struct, array_like=True):
    digests: FileDigests = FileDigests()  # The user's files just before the last good sync.
    mails: int = 0
    compared_at: float = 0  # The Unix time of the last full sync and comparison.


class Record(Struct):
    """What has been copied. It lies on the storage, so that the next active node need not copy everybody again."""

    turn: int = 0
    users: dict[str, CopiedUser] = {}


class GoodCopy(NamedTuple):
    digests: FileDigests
    good_s: float
    dsync_state: str
    is_full: bool


class FailedCopy(NamedTuple):
    error: str
    retry_at_s: float


class Changes(NamedTuple):
    changed: list[str]
    unchanged: list[str]


class UserCopies:
    """Times ending in _s are boot times. A value in `good_s` may also be 0 or INCOMPLETE, as `good_ms` in FarFacts."""

    def __init__(self, folder: Path, parallel: int) -> None:
        self._record_file = folder / "record.json"
        self._emptied_file = folder / "emptied"
        self._parallel = parallel
        self._pool = ThreadPoolExecutor(parallel)
        self._dsync_states: dict[str, str] = {}  # They are not saved, so each user's first sync is a full one.
        self.began_at = time.time()
        self.record = Record()
        with suppress(FileNotFoundError, ValueError):
            self.record = msgspec.json.decode(self._record_file.read_bytes(), type=Record)
        self.users: dict[str, User] = {}
        self.settled_s = 0.0  # All mail that was accepted before this time has left the moving part of the queue.
        self.good_s: dict[str, float] = {}
        self.failed: dict[str, FailedCopy] = {}
        self.running: dict[str, Future[GoodCopy]] = {}
        self.syncs = 0

    def save(self) -> None:
        write_atomically(RealDisk(), self._record_file, msgspec.json.encode(self.record))

    def set_users(self, users: dict[str, User], new_since_s: float) -> None:
        """`new_since_s` is a time at which the users who are not known yet had no mail."""
        self.users = users
        self.good_s = {name: self.good_s.get(name, new_since_s) for name in users}
        self.failed = {name: failure for name, failure in self.failed.items() if name in users}

    def cancel(self) -> None:
        for future in self.running.values():
            future.cancel()
        self.running = {}

    def forget_sync_states(self) -> None:
        """Make each user's next sync a full one."""
        self._dsync_states = {}
        self.failed = {}

    def start_again(self, turn: int) -> None:
        """Regard nobody as copied."""
        self.record = Record(turn)
        self._dsync_states = {}
        self.good_s = dict.fromkeys(self.users, INCOMPLETE)
        self.cancel()

    def _copied(self, name: str) -> CopiedUser:
        return self.record.users.get(name, CopiedUser())

    def find_changes(self) -> Changes:
        """Raises SetupError if most mail has vanished."""
        changed = []
        unchanged = []
        vanished = []
        for name, user in self.users.items():
            copied = self._copied(name)
            try:
                digests = changes.digests_of(user)
            except OSError:  # The sync fails too, and names the cause.
                digests = UNREADABLE
            if digests == copied.digests:
                unchanged.append(name)
            elif copied.mails and digests.logs == copied.digests.logs and changes.is_empty_maildir(user):
                vanished.append(name)  # Dovecot has not deleted that mail, so the far server keeps it.
            else:
                changed.append(name)
        for name in (*unchanged, *vanished):
            self.good_s[name] = self.settled_s
        self._stop_if_most_vanished(vanished)
        return Changes(changed, unchanged)

    def _stop_if_most_vanished(self, vanished: list[str]) -> None:
        with_mail = [name for name in self.users if self._copied(name).mails]
        if 2 * len(vanished) > len(with_mail):
            self._emptied_file.touch()
            for name in vanished:
                del self.record.users[name]
        if self._emptied_file.exists():
            raise SetupError(f"most mail files have vanished here. To copy even that, remove {self._emptied_file}")

    def launch(self, syncer: dsync.Dsync, found: Changes, introduced: set[str]) -> None:
        """Queue the changed users. If workers are left over, add one whose turn has come for a full comparison."""
        for name in found.changed:
            is_waiting = name in self.failed and boottime_s() <= self.failed[name].retry_at_s
            if name in introduced and name not in self.running and not is_waiting:
                self._submit(syncer, name, self._dsync_states.pop(name, ""))
        idle = [name for name in found.unchanged if name not in self.running]
        if not idle or len(self.running) >= self._parallel:
            return
        longest_ago = min(idle, key=lambda name: self._copied(name).compared_at)
        if self._copied(longest_ago).compared_at < max(self.began_at, time.time() - COMPARE_S):
            self._submit(syncer, longest_ago, "")

    def _submit(self, syncer: dsync.Dsync, name: str, dsync_state: str) -> None:
        self.running[name] = self._pool.submit(self._copy, syncer, name, self.users[name], dsync_state)

    def _copy(self, syncer: dsync.Dsync, name: str, user: User, dsync_state: str) -> GoodCopy:
        good_s = self.settled_s
        digests = changes.digests_of(user)
        if digests.sieve != self._copied(name).digests.sieve:
            dsync_state = ""  # With a state, dsync would miss a script that was edited as a file.
        new_state = syncer.copy(name, user, dsync_state)
        return GoodCopy(digests=digests, good_s=good_s, dsync_state=new_state, is_full=not dsync_state)

    def collect(self) -> None:
        """Note the outcome of the syncs that have ended."""
        ended = [name for name, future in self.running.items() if future.done()]
        for name in ended:
            self.syncs += 1
            try:
                copy = self.running.pop(name).result()
            except (HamailError, OSError) as error:
                self._note_failure(name, error)
            else:
                self._note_success(name, copy)

    def _note_failure(self, name: str, error: Exception) -> None:
        delay_s = LATER_RETRY_S if name in self.failed else FIRST_RETRY_S
        self.failed[name] = FailedCopy(error=str(error), retry_at_s=boottime_s() + delay_s)
        copied = self._copied(name)
        copied.digests = copied.digests._replace(files="")  # The user counts as changed until a sync succeeds.
        if isinstance(error, dsync.SidesDiffer) and name in self.users:
            self.good_s[name] = INCOMPLETE

    def _note_success(self, name: str, copy: GoodCopy) -> None:
        compared_at = time.time() if copy.is_full else self._copied(name).compared_at
        self.record.users[name] = CopiedUser(copy.digests, dsync.mails_in(copy.dsync_state), compared_at)
        self._dsync_states[name] = copy.dsync_state
        self.failed.pop(name, None)
        if name in self.users:
            self.good_s[name] = max(copy.good_s, self.good_s[name])

    def errors(self) -> list[str]:
        """Name the first user who cannot be copied, and count the others."""
        if not self.failed:
            return []
        first = min(self.failed)
        errors = [f"{first}: {self.failed[first].error}"]
        if len(self.failed) > 1:
            errors.append(f"{len(self.failed) - 1} more users cannot be copied")
        return errors
