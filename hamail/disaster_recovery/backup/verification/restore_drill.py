"""The procedure `drill restore`, which unpacks a whole backup beside the live mail, reads it, and measures the time."""

import stat
import time
from contextlib import ExitStack
from pathlib import Path

from msgspec import Struct

from hamail.admin.drills.report import FAILED, PASSED
from hamail.admin.mail_store.room import room_in
from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.core.wording.render import format_bytes, format_elapsed
from hamail.disaster_recovery.backup import turns
from hamail.disaster_recovery.backup.choices import choose_group, choose_resource, command_line, open_repository
from hamail.disaster_recovery.backup.overwritten import notes
from hamail.disaster_recovery.backup.protection import last_before_drop
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.unpacked import Unpacked
from hamail.disaster_recovery.backup.verification.verifier import Verifier
from hamail.disaster_recovery.backup.whole_backup import OVERHEAD_BYTES, RoomGuard, describe_backup, sync
from hamail.disaster_recovery.mailbox import scratch
from hamail.services.backup.settings import changing_record
from hamail.system.errors import SetupError
from hamail.system.private_folders import require_fixed_path
from hamail.system.real_paths import real_path
from hamail.system.text import lists

PREFIX = "hamail-drill-"  # The name of the scratch folder in a place that the administrator has chosen.


class DrillOptions(Struct, frozen=True, kw_only=True):
    group: str = ""
    resource: str = ""
    into: Path | None = None


class RestoreDrillDocument(Struct, kw_only=True):
    """The report of a restore drill."""

    verdict: str = FAILED
    backup: Backup
    age_ms: int
    size: int
    restore_ms: int | None = None  # The time for unpacking, or None if that has failed.
    users: int = 0
    mails: int = 0
    databases: list[str] = []  # Those whose dumps are intact.
    problems: list[str] = []
    warnings: list[str] = []


class RestoreDrill(Procedure[RestoreDrillDocument]):
    """Unpacks and reads the newest usable backup.

    Its only lasting changes are records of the measured time, and of any damage that it finds.
    """

    name = "drill restore"

    def __init__(self, context: Context, options: DrillOptions) -> None:
        super().__init__(context)
        self._options = options
        self._guard = RoomGuard(self.console.progress)
        self._scratch = self.resources.enter_context(ExitStack())

    @property
    def command(self) -> str:
        words = filter(None, ["drill", "restore", self._options.group])
        return command_line(*words, repository=self._options.resource, into=self._options.into)

    @property
    def lock_name(self) -> str:
        return ""

    def check(self) -> Plan:
        self._store = join_store(self.cluster, choose_group(self.cluster.state(), self._options.group))
        self._resource, _ = choose_resource(self._store.group, self._options.resource)
        self._repository = open_repository(self._resource, self._guard)
        self.resources.enter_context(turns.reading_backups())
        backup = self._repository.choose(self._store.cluster, self._store.group.name)
        self._manifest = self._repository.manifest(backup)
        totals = self._repository.totals(backup)
        self._needed_bytes = totals.size + totals.files * OVERHEAD_BYTES
        place = self._choose_place()
        age_ms = max(0, round(time.time() * 1000) - backup.at_ms)
        self._report = RestoreDrillDocument(backup=backup, age_ms=age_ms, size=totals.size)
        self._report.warnings = self._describe_other_backups(backup)
        self._verifier = Verifier(self._store, self._repository, backup, self._manifest, self.console.progress)
        description = describe_backup(backup, self._manifest)
        self.repository_address = self._repository.address
        self.summary = f"This unpacks {description}, reads all its mail, and removes it again."
        return Plan(
            heading=self.summary,
            question=f"Unpack {format_bytes(totals.size)} into {place}? Live mail is not touched.",
            steps=[
                Step("Fetching from the backup", self._unpack, changes=False),
                Step("Reading the backup", self._read, changes=False),
                Step("Cleaning up", self._scratch.close, changes=False),
                Step("Recording the result", self._record),
            ],
        )

    def result(self) -> RestoreDrillDocument:
        return self._report

    def _describe_other_backups(self, backup: Backup) -> list[str]:
        warnings = []
        passed_over = self._repository.passed_over(backup)
        if passed_over:
            ids = lists.some_of([newer.short_id for newer in reversed(passed_over)], 1)
            warnings.append(f"Newer backups were passed over, because they are incomplete or in the future: {ids}.")
        before = last_before_drop(self._repository.listed, backup)
        if before and before.is_protected:
            warnings.append(f"The protected backup {before.short_id} holds mail that this one lacks.")
        return warnings

    def _choose_place(self) -> Path:
        if self._options.into is None:
            return scratch.choose_place(self._store.mounts, self._needed_bytes)
        into = Path(real_path(self._options.into))
        if self._store.holds(into) or any(into.is_relative_to(mount.resolve()) for mount in self._store.other_mounts):
            raise SetupError(f"{into} is on the storage, where it would get into backups", "Leave --into out")
        for folder in (into, *into.parents):
            if not folder.stat().st_mode & stat.S_IXOTH:
                hint = "Choose a folder such as /var/tmp"
                raise SetupError(f"the owners of the mail cannot pass through {folder}", hint)
        require_fixed_path(into)
        scratch.remove_leftovers(into, PREFIX)
        room = room_in(into)
        if self._needed_bytes > room:
            needed = format_bytes(self._needed_bytes)
            raise SetupError(f"the backup needs {needed}, and {into} has room for {format_bytes(room)}")
        return into

    def _unpack(self) -> None:
        if self._options.into is None:
            folder = scratch.scratch_folder(self._store.mounts, self._needed_bytes)
        else:
            folder = scratch.private_folder(self._options.into.resolve(), PREFIX)
        self._root = self._scratch.enter_context(folder)
        began_s = time.monotonic()
        try:
            with self._guard.watching(self._root):
                self._verifier.fetch([], self._root)
        except RepositoryError as error:
            if error.kind == "full":  # That says nothing about the backup.
                raise
            self._report.problems.append(error.reason)
            return
        sync(self._root)
        self._report.restore_ms = round((time.monotonic() - began_s) * 1000)

    def _read(self) -> None:
        if self._report.restore_ms is None:
            return
        verifier = self._verifier
        verifier.check_outline()
        for dump in self._manifest.dumps:
            verifier.check_dump(dump, self._root)
        unpacked = Unpacked(self._manifest, self._root, self.console.progress)
        for name in self._manifest.mailboxes():
            verifier.check_mailbox(unpacked, name, guids_before={})

    def _record(self) -> None:
        report = self._report
        verifier = self._verifier
        if verifier.has_met_damage:
            verifier.check_repository(None)
        if report.restore_ms is not None:
            verifier.conclude()
        report.users = verifier.users
        report.mails = verifier.mails
        report.databases = verifier.databases
        report.problems += [*verifier.problems, *self._manifest.all_lacking()]
        if report.backup.intact_in and notes.LACKING not in self._manifest.lacking:  # It was found after the saving.
            report.problems.append("the backup has mail that has been overwritten")
        report.warnings += verifier.warnings
        objectives = self.cluster.state().spec.objectives
        self._compare_with_objective("the restore took", report.restore_ms or 0, objectives.restore_time_ms or 0)
        self._compare_with_objective("the backup's age is", report.age_ms, objectives.backup_age_ms or 0)
        report.verdict = FAILED if report.problems else PASSED
        with changing_record(self._store.mounts[0], self._resource) as record:
            record.damage = verifier.damage or record.damage
            if report.restore_ms is not None:
                record.restore_s = report.restore_ms / 1000

    def _compare_with_objective(self, what: str, found_ms: int, limit_ms: int) -> None:
        if limit_ms and found_ms > limit_ms:
            problem = f"{what} {format_elapsed(found_ms)}, and the objective is {format_elapsed(limit_ms)}"
            self._report.problems.append(problem)
