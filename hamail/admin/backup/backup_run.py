"""The procedures `backup run` and `backup test`, which make one backup and keep the repository's record.

They take the store's lock instead of the machine's, so a long upload and other commands do not wait for each other.
"""

import time
from contextlib import suppress

from msgspec import Struct

from hamail.admin.backup.choices import choose_group, choose_resource, command_line, open_repository
from hamail.admin.backup.repository import Backup, RepositoryError, retry_while_locked
from hamail.admin.backup.restore_test import RestoreTest
from hamail.admin.backup.run import save_snapshot, take_snapshot
from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.services.backup.settings import BackupRecord, load_record, save_record
from hamail.system.errors import SetupError

HOUR_S = 3600
DAY_S = 86_400
TEST_S = DAY_S
RETEST_S = HOUR_S
PRUNE_S = 7 * DAY_S
LOCKED_S_MAX = 3 * DAY_S  # Until then, a lock that only keeps old backups from being removed is no failure.
UNLOCK_WAIT_S = 600
UNLOCK_POLL_S = 10


class RunOptions(Struct, frozen=True, kw_only=True):
    group: str = ""
    resource: str = ""
    name: str = ""  # A backup with a name never expires.
    scheduled: bool = False  # Also test and remove old backups, if that is due.
    shows_plan: bool = False  # A real run asks no question, so it prints only its result.


class RunResult(Struct, frozen=True, kw_only=True):
    backup: Backup
    problems: list[str]  # Why the backup is not good.
    warnings: list[str]
    record: BackupRecord
    expiry_failure: str  # Why old backups could not be removed, if that counts as a failure.


class BackupRun(Procedure[RunResult]):
    """The record is saved after each step, so a kill loses only the step that was under way."""

    name = "backup run"

    def __init__(self, context: Context, options: RunOptions) -> None:
        super().__init__(context)
        self._options = options
        self._progress = self.console.progress
        self._expiry_failure = ""

    @property
    def command(self) -> str:
        options = self._options
        return command_line(
            *self.name.split(),
            group=options.group,
            repository=options.resource,
            keep=options.name,
            scheduled=options.scheduled,
        )

    @property
    def lock_name(self) -> str:
        return ""

    def check(self) -> Plan:
        self._store = join_store(self.cluster, choose_group(self.cluster.state(), self._options.group))
        self._resource, self._policy = choose_resource(self._store.group, self._options.resource)
        self._repository = open_repository(self._resource, self._progress)
        self._store.refuse_repository_in(self._repository.folder)
        self._record = load_record(self._store.mounts[0], self._resource)
        self._test = RestoreTest(self._store, self._repository, self._progress)
        is_tested = self._wants_test()
        self.repository_address = self._repository.address
        actions = [f"save the mail of {self._store.group.name} to {self._repository.address}"]
        steps = [Step("Opening the repository", self._open, changes=False)]
        if is_tested:
            steps.append(
                Step("Listing mail for the test", lambda: self._test.choose_users(self._record), changes=False)
            )
        steps.append(Step("Taking the snapshot", self._take_snapshot, changes=False))
        steps.append(Step("Saving the backup", self._save))
        if is_tested:
            actions.append("read some users' mail from the new backup")
            steps.append(Step("Testing the backup", self._run_test))
        if self._may_expire:
            actions.append("remove the backups that have expired, unless the restore test fails")
            steps.append(Step("Removing old backups", self._thin_out_as_due))
        self.actions = actions
        return Plan(actions=actions if self._options.shows_plan else (), steps=steps)

    def result(self) -> RunResult:
        return RunResult(
            backup=self._backup,
            problems=self._manifest.problems,
            warnings=self._manifest.warnings(),
            record=self._record,
            expiry_failure=self._expiry_failure,
        )

    @property
    def _may_expire(self) -> bool:
        return self._options.scheduled and self._policy.expire

    def _wants_test(self) -> bool:
        interval_s = RETEST_S if self._record.test_error else TEST_S
        return self._options.scheduled and self._is_due(self._record.tested_at, interval_s)

    def _is_due(self, done_at: float, interval_s: float) -> bool:
        """Runs never start on the dot, so half a run's interval early is in time."""
        age_s = time.time() - done_at
        if age_s < 0:
            return True  # A time in the future proves nothing.
        tolerance_s = min(self._policy.every_s, interval_s) / 2
        return age_s >= interval_s - tolerance_s

    def _open(self) -> None:
        self.resources.enter_context(self._store.locked(self._progress))
        self._record = load_record(self._store.mounts[0], self._resource)  # Another run may have ended meanwhile.
        self._repository.unlock()
        name = self._options.name
        if name:
            existing = self._repository.backups(self._store.cluster, self._store.group.name)
            if any(backup.name == name for backup in existing):
                raise SetupError(f"there already is a backup with the name {name!r}", "Choose another name")

    def _take_snapshot(self) -> None:
        self._began_at = time.time()
        self._manifest = take_snapshot(self._store, self._policy.also, self._progress)

    def _save(self) -> None:
        try:
            self._backup = save_snapshot(self._repository, self._manifest, self._options.name)
        except RepositoryError as error:
            # Without this, smaller tiers could never make room in a full repository.
            if error.kind == "full" and self._may_expire and self._repository.listed:
                with suppress(OSError):
                    self._thin_out(self._repository.listed[-1], prune=True)
            raise
        if self._backup.good:
            self._record.good_at = self._began_at
        self._save_record()

    def _run_test(self) -> None:
        self._test.run(self._backup, self._record)
        self._save_record()

    def _thin_out_as_due(self) -> None:
        self._thin_out(self._backup, prune=self._is_due(self._record.pruned_at, PRUNE_S))

    def _thin_out(self, newest: Backup, *, prune: bool) -> None:
        record = self._record
        if record.test_error:
            return  # The old backups may be the only ones that can be restored.
        try:
            self._expire(newest)
            record.expired_at = time.time()
            if prune:
                self._save_record()
                self._repository.prune()
                record.pruned_at = time.time()
            record.blocked_since = 0
        except RepositoryError as error:
            record.blocked_since = record.blocked_since or time.time()
            is_excused = error.kind == "locked" and time.time() - record.blocked_since <= LOCKED_S_MAX
            if not is_excused:
                self._expiry_failure = ". ".join(filter(None, (error.reason, error.hint)))
        self._save_record()

    def _expire(self, newest: Backup) -> None:
        """A slower group with the same schedule locks the repository at every run. So after a day, we wait for it."""
        is_urgent = 0 < self._record.blocked_since < time.time() - DAY_S
        limit_s = UNLOCK_WAIT_S if is_urgent else 0
        retry_while_locked(lambda: self._repository.expire(newest, self._policy.tiers), limit_s, UNLOCK_POLL_S)

    def _save_record(self) -> None:
        if self._repository.listed:
            good = [backup for backup in self._repository.listed if backup.good]
            self._record.kept = len(good)
            self._record.oldest_at = good[0].at_ms / 1000 if good else 0
        save_record(self._store.mounts[0], self._resource, self._record)


class BackupTest(BackupRun):
    name = "backup test"

    def _wants_test(self) -> bool:
        return True
