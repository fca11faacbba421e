"""The procedure `drill restore`, which unpacks a whole backup beside the live mail, reads it, and measures the time."""

import stat
import time
from contextlib import ExitStack
from pathlib import Path

from msgspec import Struct

from hamail.admin.backup import databases, scratch
from hamail.admin.backup.choices import choose_group, choose_resource, command_line, open_repository
from hamail.admin.backup.mailboxes import live_secrets
from hamail.admin.backup.repository import Backup, RepositoryError
from hamail.admin.backup.unpacked import Unpacked
from hamail.admin.backup.whole_backup import OVERHEAD_BYTES, RoomGuard, describe_backup, sync
from hamail.admin.drills.report import FAILED, PASSED
from hamail.admin.mail_store.store import join_store
from hamail.admin.mail_store.users import User, mail_places
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.core.wording.render import format_bytes, format_elapsed
from hamail.services.backup.settings import load_record, save_record
from hamail.system.errors import HamailError, SetupError
from hamail.system.locks import LockBusy

PREFIX = "hamail-drill-"  # The name of the scratch folder in a place that the administrator has chosen.


class DrillOptions(Struct, frozen=True, kw_only=True):
    group: str = ""
    resource: str = ""
    into: Path | None = None


class RestoreDrillDocument(Struct, kw_only=True):
    verdict: str = FAILED
    backup: Backup
    age_ms: int
    size: int
    restore_ms: int | None = None  # The time for unpacking, or None if that has failed.
    users: int = 0
    mails: int = 0
    databases: list[str] = []  # Those whose dumps are intact.
    problems: list[str] = []


class RestoreDrill(Procedure[RestoreDrillDocument]):
    """Its only lasting change is the measured time in the repository's record."""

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
        backup = self._repository.choose(self._store.cluster, self._store.group.name)
        self._manifest = self._repository.manifest(backup)
        totals = self._repository.totals(backup)
        self._needed_bytes = totals.size + totals.files * OVERHEAD_BYTES
        place = self._choose_place()
        age_ms = max(0, round(time.time() * 1000) - backup.at_ms)
        self._report = RestoreDrillDocument(backup=backup, age_ms=age_ms, size=totals.size)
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

    def _choose_place(self) -> Path:
        if self._options.into is None:
            return scratch.choose_place(self._store.mounts, self._needed_bytes)
        into = self._options.into.resolve()
        for mount in (*self._store.mounts, *self._store.other_mounts):
            if into.is_relative_to(mount.resolve()):
                raise SetupError(f"{into} is on the storage, where it would get into backups", "Leave --into out")
        for folder in (into, *into.parents):
            if not folder.stat().st_mode & stat.S_IXOTH:
                hint = "Choose a folder such as /var/tmp"
                raise SetupError(f"the owners of the mail cannot pass through {folder}", hint)
        scratch.remove_leftovers(into, PREFIX)
        room = scratch.room_in(into)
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
                self._repository.restore(self._report.backup, [], self._root)
        except RepositoryError as error:
            if error.kind == "full":  # That says nothing about the backup.
                raise
            self._report.problems.append(error.reason)
            return
        sync(self._root)
        self._report.restore_ms = round((time.monotonic() - began_s) * 1000)

    def _read(self) -> None:
        report = self._report
        if report.restore_ms is None:
            return
        for dump in self._manifest.dumps:
            try:
                databases.verify(dump, self._manifest.dumps_folder(self._root))
            except SetupError as error:
                report.problems.append(error.reason)
            else:
                report.databases.append(dump.resource)
        unpacked = Unpacked(self._manifest, self._root, self.console.progress)
        for name, user in self._manifest.users.items():
            self.console.progress(f"Reading the mail of {name}")
            try:
                self._read_user(unpacked, name, user)
            except HamailError as error:
                report.problems.append(f"{name}: {error}")
        if not report.mails:
            report.problems.append("Dovecot has found no mail in the backup")

    def _read_user(self, unpacked: Unpacked, name: str, user: User) -> None:
        if not any(unpacked.find(str(place)) for place in mail_places(user)):
            raise HamailError("the mailbox is not in the backup")
        with unpacked.mailbox(name, user, live_secrets(self._store, name)) as mailbox:
            mailbox.read()
        if mailbox.contents:
            self._report.users += 1
            self._report.mails += len(mailbox.contents)
        if mailbox.error:
            raise HamailError(mailbox.error)

    def _record(self) -> None:
        report = self._report
        objectives = self.cluster.state().spec.objectives
        self._compare_with_objective("the restore took", report.restore_ms or 0, objectives.restore_time_ms or 0)
        self._compare_with_objective("the backup's age is", report.age_ms, objectives.backup_age_ms or 0)
        report.verdict = FAILED if report.problems else PASSED
        if report.restore_ms is None:
            return
        try:
            with self._store.locked(self.console.progress):
                record = load_record(self._store.mounts[0], self._resource)
                record.restore_s = report.restore_ms / 1000
                save_record(self._store.mounts[0], self._resource, record)
        except LockBusy as busy:
            self.console.warn(f"The measured time was not recorded, because {busy.reason}.")

    def _compare_with_objective(self, what: str, found_ms: int, limit_ms: int) -> None:
        if limit_ms and found_ms > limit_ms:
            problem = f"{what} {format_elapsed(found_ms)}, and the objective is {format_elapsed(limit_ms)}"
            self._report.problems.append(problem)
