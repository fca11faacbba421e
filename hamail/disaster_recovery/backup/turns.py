"""Decides who goes first among the backups and restores on a node.

- A backup waits for an earlier one to the same repository, and for a full restore. It waits for no other repository.
- A full restore ends the running backups, because it needs their space and replaces what they are testing.
- Any restore ends the removal of old backups, which would take its data away. The next run makes that up.

A backup notices such requests in its `Progress`, which everything slow calls several times a second.
"""

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from hamail.admin.mail_store.store import Progress, Store, backups_holding, run_file, wait_for_lock
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.snapshots.snapshot_locks import tidy_idle_folders
from hamail.services.backup import activity
from hamail.system import locks, processes
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError
from hamail.system.waiting import wait_until

CHECK_S = 0.25  # How often a backup checks whether it must end.
GIVE_WAY_S = 5.0  # How long a restore waits for a backup to end. restic itself gets 3 s for that.
# Several groups may share a repository, so these two locks count for the whole node. Their holders share them.
READING = "any:reading.lock"
REMOVING = "any:removing.lock"
BEING_READ = "a restore is reading the backups"


class GaveWay(KeyboardInterrupt):
    """Ends a backup as Ctrl-C does, so that nothing takes it for a fault of the mail or of the repository."""


def _replacing_file(store: Store) -> Path:
    """Return the lock that a full restore holds while it replaces the mail. Running backups end when they see it."""
    return run_file(f"{store.group.name}:replacing.lock")


@contextmanager
def reading_backups() -> Iterator[None]:
    """Keep this node from removing old backups during the block."""
    with locks.locked(run_file(READING), wait_s=GIVE_WAY_S, shared=True):
        wait_until(lambda: not locks.is_in_use(run_file(REMOVING)), GIVE_WAY_S, locks.POLL_S)
        yield


@contextmanager
def replacing_mail(store: Store, progress: Progress) -> Iterator[None]:
    """End the group's backups, and keep backups and other restores out during the block."""
    with wait_for_lock(store.change_lock, progress), wait_for_lock(_replacing_file(store), progress):
        if not wait_until(lambda: not locks.is_in_use(store.common_lock), GIVE_WAY_S, locks.POLL_S):
            # This backup hangs in a step without progress.
            processes.send_signal(backups_holding(store.common_lock), signal.SIGINT)
        with wait_for_lock(store.common_lock, progress):
            yield


class Turn:
    """A backup's exclusive use of one repository, which it gives up if a restore or the mail needs that.

    `resource` names the repository, and is empty for another backup tool. The method `progress` must be the `Progress`
    of all that the backup does.
    """

    def __init__(self, store: Store, resource: str, show: Progress) -> None:
        self.store = store
        self._resource = resource
        self._show = show
        self._checks: list[Callable[[], str]] = []  # Each returns a reason to end the run, or "".
        self._checked_s = 0.0
        self._step = ""
        self._is_taken = False
        self._reason = ""  # Why the run has given way.

    def progress(self, step: str) -> None:
        """Show a step here and in `status`. Raises GaveWay if the run has to end."""
        self._show(step)
        is_new = bool(step) and step != self._step
        if is_new and self._is_taken:
            self._publish(step)
        if is_new or time.monotonic() - self._checked_s >= CHECK_S:
            self.check()

    def check(self) -> None:
        """Raise GaveWay if the run has to end."""
        for check in self._checks:
            if reason := check():
                self._reason = reason
                raise GaveWay
        self._checked_s = time.monotonic()

    def _publish(self, step: str) -> None:
        self._step = step
        with suppress(OSError):  # A full /run must not prevent a backup.
            file = run_file(activity.step_name(self.store.group.name, self._resource))
            write_atomically(RealDisk(), file, step.encode(errors="replace"), durable=False)

    @contextmanager
    def giving_way(self, check: Callable[[], str]) -> Iterator[None]:
        """End the block as soon as `check` returns a reason."""
        self._checks.append(check)
        try:
            yield
        finally:
            self._checks.remove(check)

    @contextmanager
    def taken(self) -> Iterator[None]:
        """Wait for the turn, and keep it during the block. Raises CommandFailed if the run gives way."""
        store = self.store
        with ExitStack() as stack:
            own_lock = run_file(activity.turn_name(store.group.name, self._resource))
            stack.enter_context(wait_for_lock(own_lock, self._show))
            self._publish("Starting")
            self._is_taken = True
            # Wait until no full restore is running. Only the common lock is kept, so that a later one can ask this
            # backup to end.
            with wait_for_lock(_replacing_file(store), self.progress, shared=True):
                stack.enter_context(wait_for_lock(store.common_lock, self.progress, shared=True))
            with suppress(OSError):  # This frees space even if the repository turns out to be unreachable.
                tidy_idle_folders(store.group.name, store.mounts)
            stack.enter_context(self.giving_way(self._full_restore))
            try:
                yield
            except (HamailError, GaveWay):
                if not self._reason:
                    raise
                raise CommandFailed(ExitCode.FAILED, f"the backup was ended, because {self._reason}") from None
            finally:
                self._is_taken = False

    def _full_restore(self) -> str:
        return "a full restore has begun" if locks.is_locked(_replacing_file(self.store)) else ""

    @contextmanager
    def removing_backups(self) -> Iterator[None]:
        """Guard expiry and pruning in the block. If a restore is reading, they fail as in a locked repository."""
        with locks.locked(run_file(REMOVING), wait_s=GIVE_WAY_S, shared=True), self.giving_way(_restore_reads):
            try:
                self.check()
                yield
            except GaveWay:
                if self._reason != BEING_READ:
                    raise
                self._reason = ""
                raise RepositoryError("locked", BEING_READ) from None


def _restore_reads() -> str:
    return BEING_READ if locks.is_in_use(run_file(READING)) else ""
