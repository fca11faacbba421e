"""The procedure `backup repair`, which saves what it can from a damaged repository and removes the damaged files.

It records no progress: each run finds out what is still damaged.

restic stores data in files that are called packs, and calls each saved state a snapshot. A survey is the result of
examining them (see `salvage`). A gap is a file or folder of a backup whose data can be found nowhere.
"""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec import Struct

from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.disaster_recovery.backup import turns
from hamail.disaster_recovery.backup.choices import choose_group, choose_resource, command_line, open_repository
from hamail.disaster_recovery.backup.manifest import FOLDER, TREE, Manifest
from hamail.disaster_recovery.backup.repositories import catalogue
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.connection import UPGRADE_OR_USE_RESTIC
from hamail.disaster_recovery.backup.repositories.damage import Damage
from hamail.disaster_recovery.backup.repositories.formats import DATA
from hamail.disaster_recovery.backup.repositories.repository import PATHS_AT_ONCE, first_and_more
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.salvage import restic_first
from hamail.disaster_recovery.backup.salvage.backends import RemovalRefused
from hamail.disaster_recovery.backup.salvage.live_files import LiveSearch
from hamail.disaster_recovery.backup.salvage.mending import REMAINS, Mending
from hamail.disaster_recovery.backup.salvage.survey import Survey
from hamail.disaster_recovery.backup.salvage.writer import Lock, Writer
from hamail.services.backup import restic_versions
from hamail.services.backup.settings import changing_record, load_record

APPEND_ONLY = (
    "All data that could be found has been saved again, but the repository does not let its damaged files be removed. "
    "Let its server accept deletions for a moment, and run this command again. "
    "Do not prune before that, because restic might keep the damaged copies."
)
NOT_OURS = (
    "The remaining damage is not in this group's backups. Run this command for the other groups that use the "
    "repository, and remove any other damaged snapshot with: hamailctl backup restic forget ID"
)


class RepairOptions(Struct, frozen=True, kw_only=True):
    group: str = ""
    resource: str = ""


class Loss(Struct, frozen=True, kw_only=True):
    """A file or folder that some backups have lost."""

    path: str  # Where the file was on the server. A folder may have lost anything in it.
    user: str  # This is empty if the path is in nobody's mailbox.
    backups: list[str]  # The IDs of the backups that lack it.


class RepairResult(Struct, frozen=True, kw_only=True):
    repository: str
    found: str  # A description of the damage that was found, or "" if there was none.
    remaining: str = ""  # What is still damaged.
    advice: str = ""
    losses: list[Loss] = []  # What the group's backups lack, also because of earlier repairs.
    lost_snapshots: list[str] = []  # The IDs of the snapshots that could not be read, and were removed.
    has_lost_more: bool = False  # True if this run has had to give something up.
    remains: list[str] = []  # The IDs of the snapshots with readable data that belongs to no backup any longer.


class BackupRepair(Procedure[RepairResult]):
    name = "backup repair"

    def __init__(self, context: Context, options: RepairOptions) -> None:
        super().__init__(context)
        self._options = options
        self._lock: Lock | None = None
        self._is_append_only = False
        self._has_gaps = False  # True while the group's backups refer to data that has not been found.
        self._has_lost_more = False
        self._lost_snapshots: list[str] = []
        self._remains: list[str] = []

    @property
    def command(self) -> str:
        return command_line("backup", "repair", group=self._options.group, repository=self._options.resource)

    @property
    def lock_name(self) -> str:
        return ""  # It takes its turn among the backups to this repository instead.

    def check(self) -> Plan:
        self._store = join_store(self.cluster, choose_group(self.cluster.state(), self._options.group))
        self._resource, _ = choose_resource(self._store.group, self._options.resource)
        self._turn = turns.Turn(self._store, self._resource, self.console.progress)
        self._repository = open_repository(self._resource, self._progress)
        self.resources.enter_context(turns.reading_backups())
        self._found_damage, survey = self.resources.enter_context(self._repository.examined(None))
        self._remaining_damage = self._found_damage
        self._repository.backups(self._store.cluster, self._store.group.name)
        if survey is None:
            return self._plan_without_damage()
        unavailable = sorted(survey.reader.unavailable_packs)
        if unavailable:
            reason = f"the repository's server cannot read the pack {first_and_more(unavailable)}"
            hint = "Check its disk and its permissions. If the file is beyond help, move it out of the repository"
            raise RepositoryError("damaged", reason, hint)
        self._restic_version = self._repository.restic_version()
        if not restic_versions.is_known(self._restic_version):
            reason = f"nothing is repaired, because {restic_versions.describe_unknown(self._restic_version)}"
            raise RepositoryError("restic", reason, UPGRADE_OR_USE_RESTIC)
        self._survey = survey
        self._backend = self._repository.backend()
        actions = [
            "save the intact parts of the damaged files again, and take what they have lost from the live mail",
            "then remove the damaged files from the repository",
        ]
        if self._found_damage.lost or survey.reader.bad_snapshots:
            actions.append("take whatever is found nowhere out of the backups, which then get new IDs")
        steps = [
            Step("Locking the repository", self._lock_repository, changes=False),
            Step("Letting restic repair what it can", self._let_restic_repair),
            Step("Saving the intact data again", self._replace_damaged_files),
            Step("Reading the live mail again", self._save_live_files),
            Step("Taking lost files out of the backups", self._close_gaps),
            Step("Checking the result", self._check_result),
            Step("Recording the result", self._record_result),
        ]
        heading = f"The repository {self._repository.address} is damaged ({self._found_damage.text}). The repair will:"
        return Plan(steps=steps, heading=heading, actions=actions, question="Repair it?")

    def _plan_without_damage(self) -> Plan:
        if self._repository.has_noted_damage or load_record(self._store.mounts[0], self._resource).damage:
            step = Step("Recording the result", self._record_result)
            return Plan(steps=[step], actions=["record that the repository is no longer damaged"])
        return Plan(steps=[])

    def _progress(self, step: str) -> None:
        self._turn.progress(step)
        if self._lock:
            self._lock.renew()

    def _lock_repository(self) -> None:
        self.resources.enter_context(self._turn.taken())
        self._take_lock()
        if not self._survey.reader.has_same_indexes():
            raise RepositoryError("locked", "the repository was changed while it was being examined", "Try again")

    def _take_lock(self) -> Lock:
        self._repository.unlock()
        lock = Lock(self._backend, self._survey.reader.key)
        self._lock = lock
        self.resources.callback(lock.release)
        lock.renew()
        self._repository.restic("cat", "config", "--no-cache")  # This fails if somebody has the repository alone.
        return lock

    def _let_restic_repair(self) -> None:
        before = self._survey.reader
        repair = restic_first.plan(self._survey, restic_versions.series_of(self._restic_version), self._store.mounts)
        if repair is None:
            return
        assert self._lock
        self._lock.release()  # restic must have the repository alone.
        self._lock = None
        copies = self._repository.copies_folder
        self._repository.let_restic_repair(repair.words, copies)
        writer = Writer(self._backend, before.key, self._take_lock())
        for content in repair.dropped:
            writer.add(DATA, content)
        writer.flush()
        after = self.resources.enter_context(self._repository.reader())
        new_packs = after.stored_packs - before.stored_packs
        self._survey = Survey(after, new_packs | (before.bad_packs & after.stored_packs))
        if after.bad_packs & new_packs:
            reason = "the repository has not stored the repaired data correctly"
            raise RepositoryError("damaged", reason, f"Check its disk. Copies of the removed packs are in {copies}")
        shutil.rmtree(copies, ignore_errors=True)

    def _mending(self, survey: Survey) -> Mending:
        assert self._lock
        return Mending(survey, Writer(self._backend, survey.reader.key, self._lock))

    @contextmanager
    def _new_survey(self) -> Iterator[Survey]:
        with self._repository.reader() as reader:
            yield Survey(reader, self._survey.reader.bad_packs & reader.stored_packs)

    def _own_snapshots(self, survey: Survey) -> list[str]:
        hosts = (f"{self._store.cluster}/{self._store.group.name}", catalogue.NOTE_HOST)
        return [key for key, snapshot in survey.reader.snapshots.items() if snapshot.get("hostname") in hosts]

    def _replace_damaged_files(self) -> None:
        mending = self._mending(self._survey)
        try:
            mending.replace_damaged_files(self._store.mounts)
            mending.correct_snapshots()
        except RemovalRefused:
            self._is_append_only = True
        self._repository.drop_cache()

    def _save_live_files(self) -> None:
        """Have restic save lost data again from the live mail, where only it can split it into the same blobs.

        That applies to folders and to large files.
        """
        if self._is_append_only:
            return
        with self._new_survey() as survey:
            flaws = self._mending(survey).unsaved(self._own_snapshots(survey))
            self._has_gaps = bool(flaws or survey.reader.bad_snapshots)
            sources = set(LiveSearch(survey.reader, flaws, self._store.mounts).uncharted_files())
        for flaw in flaws:
            is_in_snapshot = any(flaw.path.is_relative_to(mount / FOLDER) for mount in self._store.mounts)
            if flaw.node.subtree and is_in_snapshot and flaw.path.is_dir():
                sources.add(flaw.path)
        ordered = sorted(sources)
        for first in range(0, len(ordered), PATHS_AT_ONCE):
            batch = ordered[first : first + PATHS_AT_ONCE]
            self._repository.save_without_backup([catalogue.TAG, catalogue.PASSING], *batch, step="Reading live mail")

    def _close_gaps(self) -> None:
        """Remove from the group's backups the files whose data was found nowhere."""
        if not self._has_gaps:
            return
        with self._new_survey() as survey:
            mending = self._mending(survey)
            own = self._own_snapshots(survey)
            try:
                mending.close_gaps(own)
            except RemovalRefused:
                self._is_append_only = True
                return
            self._lost_snapshots = sorted(survey.reader.bad_snapshots)
            backups = [backup.id for backup in survey.backups if backup.id in own]
            self._has_lost_more = bool(self._lost_snapshots or mending.unsaved(backups))

    def _check_result(self) -> None:
        with self._new_survey() as survey:
            self._remaining_damage = survey.damage()
            for key, snapshot in survey.reader.snapshots.items():
                if REMAINS in (snapshot.get("tags") or ()):
                    self._remains.append(key)
        if not self._remaining_damage.text:
            # restic must agree. All data was read at the start, so checking one part of it is enough.
            self._remaining_damage = self._repository.find_damage(0)

    def _record_result(self) -> None:
        self._repository.note_damage(self._remaining_damage)
        with changing_record(self._store.mounts[0], self._resource) as record:
            record.damage = self._remaining_damage.text
        self._repository.backups(self._store.cluster, self._store.group.name)

    def result(self) -> RepairResult:
        backups = self._repository.listed
        advice = ""
        if self._remaining_damage.text and self._is_append_only:
            advice = APPEND_ONLY
        elif self._remaining_damage.text and not any(map(self._remaining_damage.touches, backups)):
            advice = NOT_OURS
        return RepairResult(
            repository=self._repository.address,
            found=self._found_damage.text,
            remaining=self._remaining_damage.text,
            advice=advice,
            losses=self._losses(backups, self._remaining_damage),
            lost_snapshots=self._lost_snapshots,
            has_lost_more=self._has_lost_more,
            remains=self._remains,
        )

    def _losses(self, backups: Sequence[Backup], damage: Damage) -> list[Loss]:
        lacking: dict[Path, list[Backup]] = {}
        for backup in backups:
            for path in damage.lost_in(backup):
                lacking.setdefault(path, []).append(backup)
        owners: dict[Path, str] = {}
        newest_by_id = {affected_backups[-1].id: affected_backups[-1] for affected_backups in lacking.values()}
        for backup in newest_by_id.values():
            with suppress(RepositoryError):
                owners.update(_owners(self._repository.manifest(backup)))
        losses = []
        for path, affected_backups in sorted(lacking.items()):
            user = next((owners[folder] for folder in (path, *path.parents) if folder in owners), "")
            live_path = bytes(path).decode(errors="replace").replace(f"/{FOLDER}/{TREE}/", "/", 1)
            losses.append(Loss(path=live_path, user=user, backups=[backup.id for backup in affected_backups]))
        return losses


def _owners(manifest: Manifest) -> dict[Path, str]:
    """Map the folders of mailboxes, as they are named in a backup, to their users."""
    return {manifest.in_backup(path): name for name, user in manifest.mailboxes().items() for path in user.paths}
