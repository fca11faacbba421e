"""The procedures `backup run` and `backup test`, which make one backup and keep the repository's record.

1. `choices` finds the group and the repository, and `turns` waits until the repository is free.
2. `run` lists the users (`mailboxes`) and the node's files (`contents`), and dumps the `databases`.
3. `snapshots` links the mail into a tree that does not change, and `coverage` compares that with what Dovecot serves.
4. `protection` finds the earlier backups that hold mail which this one lacks.
5. `repositories.repository` has restic save the tree, together with its `manifest` and the `rest_of_machine`.
6. `overwritten` compares the new backup with the one before, and notes mail with changed bytes as lost.
7. If a test is due, `verification.restore_test` reads some users' mail from the new backup.
8. In a scheduled run, the backups that have expired are removed (`repositories.expiry`).

Both lock only the repository instead of the whole machine, so other commands do not wait for a long upload.

The record is a file on the storage with the results of the last backup and test. A drop is a sharp fall in the amount
of mail. A loss is a note that certain mails have vanished although no user deleted them.
"""

import time
from contextlib import ExitStack, suppress

from msgspec import Struct
from msgspec.structs import asdict

from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup import earlier_counts, rest_of_machine
from hamail.disaster_recovery.backup.choices import choose_group, choose_resource, command_line, open_repository
from hamail.disaster_recovery.backup.overwritten import notes
from hamail.disaster_recovery.backup.overwritten.check import OverwriteCheck
from hamail.disaster_recovery.backup.protection import backups_to_protect
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.repository import retry_while_locked
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.run import save_snapshot
from hamail.disaster_recovery.backup.snapshots.held_snapshot import held_snapshot
from hamail.disaster_recovery.backup.turns import Turn
from hamail.disaster_recovery.backup.verification.restore_test import RestoreTest
from hamail.services.backup.settings import BackupRecord, changing_record, load_record, secret_file
from hamail.services.dovecot import versions
from hamail.services.mail import drops, losses
from hamail.system.errors import HamailError, SetupError
from hamail.system.text import lists

HOUR_S = 3600
DAY_S = 86_400
TEST_S = DAY_S  # The interval between restore tests in scheduled runs.
RETEST_S = HOUR_S  # The interval after a test has failed.
PRUNE_S = 7 * DAY_S  # The interval at which restic frees the space of removed backups.
LOCKED_S_MAX = 3 * DAY_S  # Until then, a lock that only keeps old backups from being removed is no failure.
USERS_FAILING_S_MAX = 7 * DAY_S  # After this, the test's failure for some users no longer stops the expiry.
UNLOCK_WAIT_S = 600  # How long an overdue expiry waits for a locked repository.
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
    lacking: list[str]  # The mail that Dovecot serves and the backup lacks. The warnings have these sentences too.
    record: BackupRecord
    expiry_failure: str  # Why old backups could not be removed, if that counts as a failure.


class BackupRun(Procedure[RunResult]):
    """Makes one backup. A scheduled run also tests it and removes expired backups, when that is due.

    The repository's record is saved after each step, so a kill loses only the step that was under way.
    """

    name = "backup run"

    def __init__(self, context: Context, options: RunOptions) -> None:
        super().__init__(context)
        self._options = options
        self._drop: drops.Drop | None = None  # The drop that was known when this backup was saved.
        self._losses: list[losses.Loss] = []  # The losses that were known then.
        self._rest = rest_of_machine.RestOfMachine()
        self._test_warnings: list[str] = []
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
        return ""  # The run locks only its repository, in `_open`.

    def check(self) -> Plan:
        state = self.cluster.state()
        self._all_groups = list(state.spec.groups.values())
        self._store = join_store(self.cluster, choose_group(state, self._options.group))
        self._resource, self._policy = choose_resource(self._store.group, self._options.resource)
        if not GroupParts(self._store.group).backups and not secret_file(self._resource).exists():
            hint = "Set one up with: hamailctl backup setup. A suite's own backup command runs only on its schedule"
            raise SetupError(f"{self._store.group.name} has no repository for backups", hint)
        self._turn = Turn(self._store, self._resource, self.console.progress)
        self._progress = self._turn.progress
        self._repository = open_repository(self._resource, self._progress)
        self._store.refuse_repository_in(self._repository.folder)
        self._load_record()
        self._test = RestoreTest(self._store, self._repository, self._progress, not self._options.scheduled)
        is_tested = self._wants_test()
        self.repository_address = self._repository.address
        actions = [f"save the mail of {self._store.group.name} to {self._repository.address}"]
        steps = [Step("Opening the repository", self._open, changes=False)]
        if is_tested:
            steps.append(Step("Listing mail for the test", self._choose_users, changes=False))
        steps.append(Step("Taking the snapshot", self._take_snapshot, changes=False))
        steps.append(Step("Saving the backup", self._save))
        if is_tested:
            actions.append("read some users' mail from the new backup")
            steps.append(Step("Testing the backup", self._run_test))
        if self._may_expire:
            actions.append("remove the backups that have expired, unless the restore test fails")
            steps.append(Step("Removing old backups", self._remove_old_backups_as_due))
        self.actions = actions
        return Plan(actions=actions if self._options.shows_plan else (), steps=steps)

    def result(self) -> RunResult:
        warnings = [*self._manifest.warnings(), *self._rest.warnings(), *self._test_warnings]
        if self._drop:
            warnings.append(f"Much mail has vanished: {self._drop.describe()}.")
            warnings.append(f"If that is intended, run: {drops.ACCEPT_COMMAND}")
        return RunResult(
            backup=self._backup,
            problems=self._manifest.problems,
            warnings=warnings,
            lacking=self._manifest.all_lacking(),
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
        """True if `interval_s` has passed since `done_at`.

        Runs never start exactly on time, so up to half a run's interval early counts as due.
        """
        age_s = time.time() - done_at
        if age_s < 0:
            return True  # A time in the future proves nothing.
        tolerance_s = min(self._policy.every_s, interval_s) / 2
        return age_s >= interval_s - tolerance_s

    def _open(self) -> None:
        self.resources.enter_context(self._turn.taken())
        self._load_record()  # Another run may have ended meanwhile.
        self._repository.unlock()
        existing = self._repository.backups(self._store.cluster, self._store.group.name)
        name = self._options.name
        if name and any(backup.name == name for backup in existing):
            raise SetupError(f"there already is a backup with the name {name!r}", "Choose another name")

    def _choose_users(self) -> None:
        self._test.choose_users(self._record, self._policy.also)

    def _take_snapshot(self) -> None:
        earlier_counts.recall(self._store, self._repository)
        self._began_at = time.time()
        self._snapshot_stack = self.resources.enter_context(ExitStack())
        self._manifest = self._snapshot_stack.enter_context(held_snapshot(self._turn, self._policy.also))
        self._progress("Listing the programs and jobs of this machine")
        try:
            self._rest = rest_of_machine.find(self._all_groups, self._manifest)
        except (HamailError, OSError) as error:  # The mail can still be restored from this backup.
            self._manifest.note_lacking(drops.NOBODY, f"This machine's programs and jobs cannot be listed: {error}")

    def _save(self) -> None:
        protects = self._notice_missing_mail()
        unconfirmed_since = self._record.unconfirmed_since
        self._record.unconfirmed_since = unconfirmed_since or self._began_at
        with suppress(OSError):  # A full mail disk must not prevent the backup.
            self._save_record()
        try:
            with self._snapshot_stack:
                check = self._save_and_compare(protects, unconfirmed_since)
            self._note_overwritten_mail(check)
        except RepositoryError as error:
            if error.kind == "damaged":
                self._record.damage = self._record.damage or error.reason
                self._save_record()
            # Without this, smaller tiers could never make room in a full repository. But only a new backup can protect
            # an earlier one.
            protected_ids = {backup.id for backup in self._repository.listed if backup.is_protected}
            may_make_room = self._may_expire and protected_ids.issuperset(protects)
            if error.kind == "full" and may_make_room and self._repository.listed:
                with suppress(OSError):
                    self._remove_old_backups(self._repository.listed[-1], prune=True)
            raise
        record = self._record
        record.unconfirmed_since = 0
        record.lacking = self._manifest.all_lacking()
        record.lacking_since = self._lacking_since(has_all_findings=self._backup.was_complete)
        if self._backup.good:
            record.good_at = self._began_at
            record.users = self._backup.users
            record.mails = self._backup.mails
            record.size_bytes = self._backup.size_bytes
        if self._backup.is_damaged and not record.damage:  # The record was lost, or another group has found it.
            record.damage = "new backups share damaged data with earlier ones"
        elif self._repository.unreadable and not record.damage:
            record.damage = f"backup {lists.some_of(self._repository.unreadable, 1)} cannot be read"
        self._save_record()

    def _save_and_compare(self, protects: list[str], unconfirmed_since: float) -> OverwriteCheck:
        """Save the snapshot, which must still be held, and find the mail files that have changed."""
        repository = self._repository
        kept_in = {loss.kept_in for loss in notes.open_losses(self._store.mounts[0])}
        intact_in = [backup.id for backup in repository.listed if any(map(backup.has_id, kept_in))]
        name = self._options.name
        self._backup = save_snapshot(
            repository, self._manifest, name, protects, unconfirmed_since, intact_in, self._rest
        )
        unchecked_since_ms = self._backup.at_ms
        if unconfirmed_since:
            unchecked_since_ms = min(unchecked_since_ms, int(unconfirmed_since * 1000))
        check = OverwriteCheck(self._store, repository, self._backup, self._manifest, unchecked_since_ms)
        check.find_suspects()
        return check

    def _note_overwritten_mail(self, check: OverwriteCheck) -> None:
        for loss in check.note_losses(self._resource):
            self._manifest.note_lacking(notes.LACKING, loss.describe())
            self._backup = next(backup for backup in self._repository.listed if backup.id == self._backup.id)

    def _notice_missing_mail(self) -> list[str]:
        """Compare the snapshot with the earlier ones, and return the IDs of the backups that must not expire."""
        mount = self._store.mounts[0]
        record = self._record
        if self._manifest.total:
            self._drop = drops.observe(mount, drops.BACKUPS, self._manifest.amounts_for_drops())
        else:
            self._drop = drops.current(mount)
        lacking_since = self._lacking_since(has_all_findings=False)  # restic may yet fail to read some files.
        flawed_since = [*lacking_since.values(), record.users_failing_since]
        self._losses = losses.current(mount)
        flawed_since += [moment for loss in self._losses for moment in (loss.since, loss.noticed_at)]
        listed = self._repository.listed
        kept_in = {loss.kept_in for loss in self._losses if loss.kept_in}
        last_copies = {backup.id for backup in listed if any(map(backup.has_id, kept_in))}
        return sorted(last_copies.union(backups_to_protect(listed, self._drop, flawed_since)))

    def _lacking_since(self, *, has_all_findings: bool) -> dict[str, float]:
        """Return since when the backups have lacked mail, for each name.

        Keep earlier names unless `has_all_findings`.
        """
        since = dict.fromkeys(self._manifest.lacking, self._began_at) | self._record.lacking_since
        if has_all_findings:
            return {name: since[name] for name in self._manifest.lacking}
        return since

    def _run_test(self) -> None:
        self._test.run(self._backup, self._record)
        self._test_warnings = self._record.test_warnings
        self._save_record()

    def _remove_old_backups_as_due(self) -> None:
        self._remove_old_backups(self._backup, prune=self._is_due(self._record.pruned_at, PRUNE_S))

    def _remove_old_backups(self, newest: Backup, *, prune: bool) -> None:
        """Remove the expired backups unless they may still be needed. With `prune`, also free their space."""
        record = self._record
        if self._needs_old_backups():
            return
        if doubt := self._doubt_about_counts():
            self._expiry_failure = f"no backup is removed, because {doubt}. {versions.REMEDY}"
            return
        try:
            with self._turn.removing_backups():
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

    def _needs_old_backups(self) -> bool:
        """True if the old backups may be the only ones that can be restored, and are not protected."""
        record = self._record
        is_failing_for_long = 0 < record.users_failing_since < time.time() - USERS_FAILING_S_MAX
        has_new_drop = drops.current(self._store.mounts[0]) is not None and self._drop is None
        has_new_loss = any(loss not in self._losses for loss in losses.current(self._store.mounts[0]))
        has_counts = self._manifest.total is not None
        is_failing = bool(record.test_error) and not is_failing_for_long
        return is_failing or bool(record.damage) or has_new_drop or has_new_loss or not has_counts

    def _doubt_about_counts(self) -> str:
        """Return why the counts of mail may be wrong, or "".

        The mail of dbox is counted from Dovecot's indexes. A wrong count could hide a drop.
        """
        spaces = (space for user in self._manifest.mailboxes().values() for space in user.namespaces)
        return versions.doubt() if any(space["mail_driver"].endswith("dbox") for space in spaces) else ""

    def _expire(self, newest: Backup) -> None:
        """Remove the expired backups. If that has been blocked for a day, wait for a locked repository.

        A slower group with the same schedule would otherwise hold the lock at every run.
        """
        is_urgent = 0 < self._record.blocked_since < time.time() - DAY_S
        limit_s = UNLOCK_WAIT_S if is_urgent else 0
        retry_while_locked(lambda: self._repository.expire(newest, self._policy.tiers), limit_s, UNLOCK_POLL_S)

    def _load_record(self) -> None:
        self._record = load_record(self._store.mounts[0], self._resource)
        self._stored_values = asdict(self._record)

    def _save_record(self) -> None:
        """Save only what this run has changed, because a drill may have changed the record meanwhile."""
        if self._repository.listed:
            good = [backup for backup in self._repository.listed if backup.good]
            self._record.kept = len(good)
            self._record.oldest_at = good[0].at_ms / 1000 if good else 0
        with changing_record(self._store.mounts[0], self._resource) as stored:
            for name, value in asdict(self._record).items():
                if value == self._stored_values[name]:
                    setattr(self._record, name, getattr(stored, name))
                else:
                    setattr(stored, name, value)
        self._stored_values = asdict(self._record)


class BackupTest(BackupRun):
    """Makes one backup, and always runs the restore test on it."""

    name = "backup test"

    def _wants_test(self) -> bool:
        return True
