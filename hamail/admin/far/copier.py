"""Keeps a far copy up to date. The agent hamail:far runs this on the active node, and kills it when the group stops.

In each turn it looks at every user's files, and queues those who have changed. For each user it knows a moment before
which all of that user's mail has been copied. The earliest of these moments gives the lag.
"""

import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.far import changes, dsync
from hamail.admin.far.changes import Look
from hamail.admin.far.link import Link, Refusal, Standing, own_folder
from hamail.admin.local_node import own_name
from hamail.admin.mail_store.store import Store, open_store
from hamail.admin.mail_store.users import User
from hamail.api.client import ControlClient
from hamail.core.model.jobs import INCOMPLETE, FarFacts
from hamail.ocf.codes import Failure
from hamail.services.backup.readings import one_line
from hamail.services.far.agent import CopierNote
from hamail.services.job import scheduler
from hamail.services.job.schedule import Job
from hamail.services.mail.shared_files import FILE_FINDERS
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s

TURN_S = 3
SAVE_S = 30
RETRY_S = 15
ACCOUNTS_S = 300
COMPARE_S = 86_400
PAUSE_FACTOR = 10  # A look at all users is followed by a pause that is at least this many times as long.


class Copied(Struct, array_like=True):
    look: Look = Look()  # The user's files just before the last good sync.
    mails: int = 0
    compared_at: float = 0  # The Unix time of the last full sync and comparison.


class Record(Struct):
    """What has been copied. It lies on the storage, so that the next active node need not copy everybody again."""

    turn: int = 0
    users: dict[str, Copied] = {}


class Copier:
    """Times ending in _s are boot times. `good_s` may also be 0 or INCOMPLETE, as `good_ms` in FarFacts."""

    def __init__(self, store: Store, server: str, parallel: int) -> None:
        self.store = store
        self.parallel = parallel
        self.facts = FarFacts(server=server)
        self.record = Record()
        self.folder = own_folder(store)
        self.queues = changes.queue_folders(store)
        with suppress(FileNotFoundError, ValueError):
            self.record = msgspec.json.decode((self.folder / "record.json").read_bytes(), type=Record)
        self.users: dict[str, User] = {}
        self.good_s: dict[str, float] = {}
        self.states: dict[str, str] = {}  # dsync's states are not saved, so each user's first sync is a full one.
        self.failed: dict[str, tuple[str, float]] = {}  # The error, and when to try again.
        self.running: dict[str, Future[tuple[Look, float, str, bool]]] = {}
        self.pool = ThreadPoolExecutor(parallel)
        self.helper = ThreadPoolExecutor(1)
        self.refreshing: Future[tuple[str, float]] | None = None
        self.began_at = time.time()
        self.saved_s = 0.0
        self.settled_s = 0.0
        self.listed_s = 0.0
        self.accounts_due_s = 0.0
        self.new_since_s = 0.0  # A user who is not known yet had no mail at this time.
        self.listed_for = self.accounts_for = self.accounts_error = ""
        self.introduced: set[str] = set()  # The users for whom the accounts have been refreshed.

    def connect(self, link: Link) -> None:
        self._note_far_clock(link.ask("begin", kind=Standing))
        connections = dsync.shared_connections(self.store, link.server, "copy", self.parallel)
        self.dsync = dsync.Dsync(self.store.configs("dovecot")[0], connections)

    def _note_far_clock(self, standing: Standing) -> None:
        """Its clock was read before now. So a time that is converted with this offset is too early, never too late."""
        self.far_offset_ms = standing.heard_ms - round(boottime_s() * 1000)
        self.facts = replace(self.facts, taken_over=standing.facts.taken_over)

    def turn(self, link: Link) -> None:
        self._collect()
        self.settled_s, queued = changes.look_at_queues(self.queues)
        ownerless, is_listed = self._list_users()
        self.new_since_s = self.settled_s if is_listed else self.new_since_s
        due, unchanged = self._find_changed()
        good_s = min([self.new_since_s, *self.good_s.values()])
        errors = [f"{name}: {error}" for name, (error, _) in sorted(self.failed.items())]
        errors[1:] = [f"{len(errors) - 1} more users cannot be copied"] if errors[1:] else []
        facts = replace(
            self.facts,
            good_ms=int(good_s * 1000) if good_s > 0 else int(good_s),
            users=len(self.users),
            waiting=len({*due, *self.running}),
            queued=queued,
            ownerless=one_line(", ".join(sorted({str(Path(path).parent) for path in ownerless}))),
            error=one_line("; ".join(filter(None, [self.accounts_error, *errors]))),
        )
        there = replace(facts, good_ms=facts.good_ms + self.far_offset_ms * (good_s > 0))
        standing = link.ask("report", there, self.record.turn, kind=Standing)
        self._note_far_clock(standing)
        if standing.facts.taken_over:
            self.facts = replace(self.facts, error="")
            self.states = {}
            self.failed = {}
            self.accounts_for = ""
        elif standing.turn <= self.record.turn:  # The far store is older than the record says.
            self.record = Record(standing.turn)
            self.states = {}
            self.saved_s = 0
            self.good_s = dict.fromkeys(self.users, INCOMPLETE)
            self.facts = replace(facts, good_ms=INCOMPLETE)
            self.cancel()
        else:
            self.record.turn = standing.turn
            self.facts = replace(facts, taken_over=False)
            self._refresh_accounts()
            self._launch(due, unchanged)
        if not self.saved_s or boottime_s() - self.saved_s > SAVE_S:
            write_atomically(RealDisk(), self.folder / "record.json", msgspec.json.encode(self.record))
            self.saved_s = boottime_s()

    def cancel(self) -> None:
        for future in self.running.values():
            future.cancel()
        self.running = {}

    def _list_users(self) -> tuple[list[str], bool]:
        """Ask Dovecot for its users if mail without an owner has changed. Return it, and whether that is sure."""
        found = changes.ownerless(self.store, self.users.values(), self.queues)
        if (look := changes.digest(found)) == self.listed_for and boottime_s() - self.listed_s < ACCOUNTS_S:
            return found, True
        self.users = changes.list_users(self.store)
        self.listed_for = look
        self.listed_s = boottime_s()
        self.good_s = {name: self.good_s.get(name, self.new_since_s) for name in self.users}
        self.failed = {name: why for name, why in self.failed.items() if name in self.users}
        left = changes.ownerless(self.store, self.users.values(), self.queues)
        if left and not self.users:
            self.listed_for = ""
            raise SetupError(f"Dovecot knows no user for the mail in {Path(left[0]).parent}")
        return left, set(left) <= set(found)

    def _find_changed(self) -> tuple[list[str], list[str]]:
        due = []
        unchanged = []
        vanished = []
        for name, user in self.users.items():
            copied = self.record.users.get(name, Copied())
            try:
                look = changes.look_at(user)
            except OSError:  # The sync fails too, and names the cause.
                look = Look("?")
            if look == copied.look:
                unchanged.append(name)
            elif copied.mails and look.logs == copied.look.logs and changes.is_empty_maildir(user):
                vanished.append(name)  # Dovecot has not deleted that mail, so the far server keeps it.
            else:
                due.append(name)
        self.good_s |= dict.fromkeys([*unchanged, *vanished], self.settled_s)
        stop = self.folder / "emptied"
        if 2 * len(vanished) > sum(self.record.users.get(name, Copied()).mails > 0 for name in self.users):
            stop.touch()
            self.record.users = {name: one for name, one in self.record.users.items() if name not in vanished}
        if stop.exists():
            raise SetupError(f"most mail files have vanished here. To copy even that, remove {stop}")
        return due, unchanged

    def _launch(self, due: list[str], unchanged: list[str]) -> None:
        """Queue the changed users. If workers are left over, add one whose turn has come for a full comparison."""
        now_s = boottime_s()
        overdue = max(self.began_at, time.time() - COMPARE_S)
        ready = [name for name in due if name in self.introduced and self.failed.get(name, ("", 0))[1] < now_s]
        for name in (name for name in ready if name not in self.running):
            self.running[name] = self.pool.submit(self._copy, name, self.users[name], self.states.pop(name, ""))
        times = ((self.record.users[name].compared_at, name) for name in unchanged if name not in self.running)
        at, name = min(times, default=(0, ""))
        if name and at < overdue and len(self.running) < self.parallel:
            self.running[name] = self.pool.submit(self._copy, name, self.users[name], "")

    def _copy(self, name: str, user: User, state: str) -> tuple[Look, float, str, bool]:
        good_s = self.settled_s
        look = changes.look_at(user)
        if look.sieve != self.record.users.get(name, Copied()).look.sieve:
            state = ""  # With a state, dsync would miss a script that was edited as a file.
        return look, good_s, self.dsync.copy(name, user, state), not state

    def _collect(self) -> None:
        for name in [name for name, future in self.running.items() if future.done()]:
            old = self.record.users.get(name, Copied())
            self.facts = replace(self.facts, syncs=self.facts.syncs + 1)
            try:
                look, good_s, self.states[name], is_full = self.running.pop(name).result()
            except (HamailError, OSError) as error:
                self.failed[name] = str(error), boottime_s() + RETRY_S * (1 + 3 * (name in self.failed))
                old.look = old.look._replace(files="")
                if isinstance(error, dsync.Different) and name in self.users:
                    self.good_s[name] = INCOMPLETE
                continue
            compared_at = time.time() if is_full else old.compared_at
            self.record.users[name] = Copied(look, dsync.mails_in(self.states[name]), compared_at)
            self.failed.pop(name, None)
            if name in self.users:
                self.good_s[name] = max(good_s, self.good_s[name])

    def _refresh_accounts(self) -> None:
        """Run `accounts` regularly, after a change of the settings, and before the first copy of a new user."""
        if self.refreshing and self.refreshing.done():
            (self.accounts_error, self.accounts_due_s) = self.refreshing.result()
            self.refreshing = None
        mounts = [str(mount) for mount in self.store.mounts]
        found = (
            f for kind, find in FILE_FINDERS.items() for one in self.store.configs(kind) for f in find(one, mounts)
        )
        look = changes.digest(str(file.resolve()) for file in found)
        self.introduced |= self.record.users.keys()
        is_due = look != self.accounts_for or self.users.keys() - self.introduced or boottime_s() > self.accounts_due_s
        if is_due and not self.refreshing:
            self.accounts_for = look
            self.refreshing = self.helper.submit(self._run_accounts, set(self.users))

    def _run_accounts(self, users: set[str]) -> tuple[str, float]:
        """Return the error, and when to run it again. It forks for its tests, which a process with threads must not."""
        began_s = boottime_s()
        done = programs.run([sys.executable, "-Im", f"{__package__}.accounts", self.store.group.name], None)
        self.introduced = self.introduced | users
        error = f"accounts and settings cannot be copied: {done.last_line[:300]}" if done.code else ""
        return error, boottime_s() + max(2 * RETRY_S if error else ACCOUNTS_S, PAUSE_FACTOR * (boottime_s() - began_s))


def main(job: Job) -> None:
    (server, parallel) = job.command
    copier = None
    failing_s = 0.0
    said = ""

    def tell(facts: FarFacts) -> None:
        nonlocal failing_s, said
        failing_s = (failing_s or boottime_s()) if facts.error else 0
        note = msgspec.json.encode(CopierNote(facts, boottime_s(), failing_s))
        write_atomically(RealDisk(), scheduler.note_file(job, "far"), note, durable=False)
        if said != (said := facts.error):
            sys.stderr.write(f"{said or 'The copy works again.'}\n")

    while scheduler.note_file(job, "up").exists():
        try:
            copier = copier or Copier(open_store(ControlClient().state(), job.group, own_name()), server, int(parallel))
            with Link.to(copier.store, server) as link:
                copier.connect(link)
                while True:
                    began_s = time.thread_time()
                    scheduler.require_storage(job)
                    copier.turn(link)
                    tell(copier.facts)
                    time.sleep(max(TURN_S, PAUSE_FACTOR * (time.thread_time() - began_s)))
        except (HamailError, Failure, OSError) as error:
            facts = replace(copier.facts if copier else FarFacts(server=server), error=one_line(str(error)))
            tell(replace(facts, good_ms=INCOMPLETE) if isinstance(error, Refusal) else facts)  # Its store may be gone.
            if copier:
                copier.cancel()
            time.sleep(2 * TURN_S)


if __name__ == "__main__":
    main(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Job))
