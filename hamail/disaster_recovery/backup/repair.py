"""The procedure `backup repair`, which lets restic repair a damaged repository.

restic stores data in files that are called packs, and calls each saved state a snapshot. It first replaces the damaged
packs and rebuilds its index. Saving the live mail then gives the old backups back whatever the server still has.
Only what is still lost after that is taken out of them, and only if the plan has named it.

The procedure records no progress: each run finds out what is still damaged.
"""

import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.disaster_recovery.backup import turns
from hamail.disaster_recovery.backup.choices import choose_group, choose_resource, command_line, open_repository
from hamail.disaster_recovery.backup.manifest import FOLDER, TREE, Manifest
from hamail.disaster_recovery.backup.repositories import catalogue, restic_repairs
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.connection import PATHS_AT_ONCE
from hamail.disaster_recovery.backup.repositories.damage import Damage
from hamail.disaster_recovery.backup.repositories.inventory import ROOT, Inventory
from hamail.disaster_recovery.backup.repositories.restic_errors import MAY_BE_DAMAGE, RepositoryError
from hamail.services.backup import restic_versions
from hamail.services.backup.settings import changing_record, load_record
from hamail.system.text.shell import shell_words

LOSSES_IN_PLAN_MAX = 20
PASSING_TAGS = (catalogue.TAG, catalogue.PASSING)
APPEND_ONLY = (
    "The repository may not let its damaged files be removed. If it is append-only, let its server accept deletions "
    "for a moment, and run this command again. Otherwise check its disk. Do not prune before it is repaired."
)
NOT_IN_PLAN = (
    "The repair has found losses that its plan could not name, and has not taken them out of the backups. "
    "Run this command again."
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
    lost_snapshots: list[str] = []  # The IDs of the snapshots that had lost everything, and were removed.
    has_lost_more: bool = False  # True if this run has had to give something up.
    remains: list[str] = []  # The IDs of the snapshots in which hamail 0.5.0 or earlier has kept leftovers.


class BackupRepair(Procedure[RepairResult]):
    name = "backup repair"

    def __init__(self, context: Context, options: RepairOptions) -> None:
        super().__init__(context)
        self._options = options
        self._advice = ""
        self._copies: Path | None = None  # The folder with restic's copies of the packs that it has removed.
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
        self._repository = open_repository(self._resource, self._turn.progress)
        self.resources.enter_context(turns.reading_backups())
        survey = self._repository.examine(None)
        self._found_damage = survey.damage() if survey else Damage()
        self._remaining_damage = self._found_damage
        self._repository.backups(self._store.cluster, self._store.group.name)
        if survey is None:
            return self._plan_without_damage()
        self._survey = survey
        self._version = self._repository.restic_version()
        self._can_repair = restic_versions.can_repair(self._version)
        self._planned_losses = {} if survey.inventory.damaged_indexes else self._own_losses()
        self._planned_packs = set(survey.inventory.damaged_packs)
        heading = f"The repository {self._repository.address} is damaged ({self._found_damage.text}). The repair will:"
        note_damage = [
            Step("Waiting for other backups", self._take_turn, changes=False),
            Step("Noting the damage", self._record_result),
        ]
        self._advice = self._obstacle()
        if self._advice:  # Even then, no backup that has the damage may go on counting as good.
            return Plan(steps=note_damage, heading=heading, actions=["only note the damage"], warnings=[self._advice])
        steps = [
            *note_damage,
            Step("Letting restic repair", self._let_restic_repair),
            Step("Saving the live mail again", self._save_live_files),
            Step("Taking lost files out of the backups", self._give_up_losses),
            Step("Checking the result", self._check_result),
            Step("Recording the result", self._record_result),
        ]
        warnings = self._warnings()
        return Plan(steps=steps, heading=heading, actions=self._actions(), warnings=warnings, question="Repair it?")

    def _obstacle(self) -> str:
        """Return why restic must not or cannot repair now, and what to do about it, or ""."""
        survey = self._survey
        inventory = survey.inventory
        if inventory.unavailable_packs:  # restic would give up their data, although the fault may pass.
            return (
                f"The repository's server cannot read the pack {min(inventory.unavailable_packs)}. "
                "Check its disk and its permissions. If the file is beyond help, move it out of the repository."
            )
        if copies := inventory.cached_copies_of_lost_packs():
            return (
                "restic's cache still has intact copies of lost packs, which a repair would discard. Copy each to the "
                "same place below `data` in the repository, and run this command again: " + shell_words(*copies)
            )
        if survey.unreadable and not survey.lost and not survey.has_damaged_files:
            return self._advice_on_unreadable()
        # Rebuilding the index would give up the readable part of a pack that is cut off. But nothing can be read while
        # an index file is damaged.
        if inventory.damaged_packs and not inventory.damaged_indexes and not self._can_repair:
            return self._advice_on_version()
        return restic_repairs.lack_of_room_for_copies(self._repository, inventory.damaged_packs)

    def _advice_on_unreadable(self) -> str:
        names = ", ".join(self._survey.unreadable)
        return (
            "restic can neither repair nor remove a snapshot whose own file is damaged, and that backup is lost. "
            f"In the repository's folder `snapshots`, delete the files whose names begin with: {names}"
        )

    def _actions(self) -> list[str]:
        survey = self._survey
        actions = []
        if survey.inventory.damaged_packs and self._can_repair:
            actions.append("let restic save what it can read of the damaged packs, and remove them")
        if survey.has_damaged_files:
            actions.append("let restic rebuild its index")
        actions.append("save the lost files again, as far as this server still has them")
        if self._planned_losses and self._can_repair:
            actions.append("permanently take the other lost files out of the backups, which then get new IDs")
        return actions

    def _warnings(self) -> list[str]:
        if self._survey.inventory.damaged_indexes:
            warnings = ["What is lost is known only once the index is rebuilt. This run changes no backup."]
            if self._survey.inventory.damaged_packs:
                warnings.append("Rebuilding the index gives up all data in a damaged pack that is cut off.")
            return warnings
        backups = [backup for backup in self._repository.listed if backup.id in self._planned_losses]
        losses = self._losses(backups, self._found_damage)
        warnings = []
        for loss in losses[:LOSSES_IN_PLAN_MAX]:
            owner = f" of {loss.user}" if loss.user else ""
            what = "Everything" if loss.path == str(ROOT) else f"{loss.path!r}{owner}"
            warnings.append(f"{what} is lost from {len(loss.backups)} of the backups, unless this server still has it.")
        if len(losses) > LOSSES_IN_PLAN_MAX:
            warnings.append(f"{len(losses):,} files and folders are affected. --dry-run lists them all.")
        if losses and self._survey.has_faulty_index:
            warnings.append("The index lacks some intact data, so rebuilding it may bring these files back.")
        if losses and not self._can_repair:
            warnings.append(self._advice_on_version())
        return warnings

    def _advice_on_version(self) -> str:
        too_old = restic_versions.describe_too_old(self._version)
        return f"Removing damaged packs and lost files {too_old}. {restic_versions.HOW_TO_UPGRADE}."

    def _plan_without_damage(self) -> Plan:
        if self._repository.has_noted_damage or load_record(self._store.mounts[0], self._resource).damage:
            step = Step("Recording the result", self._record_result)
            return Plan(steps=[step], actions=["record that the repository is no longer damaged"])
        return Plan(steps=[])

    def _own_losses(self) -> dict[str, list[Path]]:
        """Return the lost paths of the group's backups and of hamail's notes, by the IDs of those snapshots."""
        hosts = (f"{self._store.cluster}/{self._store.group.name}", catalogue.NOTE_HOST)
        snapshots = self._survey.snapshots
        return {key: lost for key, lost in self._survey.lost.items() if snapshots[key].get("hostname") in hosts}

    def _take_turn(self) -> None:
        self.resources.enter_context(self._turn.taken())
        self._repository.unlock()

    def _survey_again(self) -> None:
        """Read every pack that is not known to be intact, such as one that a rebuilt index lists for the first time."""
        before = self._survey.inventory
        intact = before.stored_packs - before.packs_outside_index - before.damaged_packs - before.unavailable_packs
        inventory = Inventory(self._repository, " ".join(before.damaged_indexes))
        inventory.examine(inventory.stored_packs - intact)
        self._survey = self._repository.survey(inventory)

    def _let_restic_repair(self) -> None:
        try:
            self._replace_damaged_files()
        except RepositoryError as error:
            if error.kind not in MAY_BE_DAMAGE:
                raise
            self.console.warn(f"restic could not finish its repair, because {error.reason}.")
            self._survey_again()

    def _replace_damaged_files(self) -> None:
        if self._survey.inventory.damaged_indexes:  # No other command of restic works before this.
            restic_repairs.rebuild_index(self._repository)
            self._survey_again()
        inventory = self._survey.inventory
        if inventory.damaged_indexes or self._obstacle():
            return
        if inventory.damaged_packs:
            self._copies = restic_repairs.new_folder_for_copies(self._repository)
            restic_repairs.repair_packs(self._repository, inventory.damaged_packs, self._copies)
        if self._survey.has_damaged_files or (self._survey.lost and inventory.packs_outside_index):
            restic_repairs.rebuild_index(self._repository)
            self._survey_again()

    def _save_live_files(self) -> None:
        """Save the lost files again. restic finds data by its checksum, so that makes the old backups whole too.

        A folder that comes back may show further lost files.
        """
        saved: set[Path] = set()
        while not self._survey.has_damaged_files:
            lost = {path for paths in self._own_losses().values() for path in paths}
            sources = sorted({source for path in lost for source in self._live_sources(path)} - saved)
            if not sources:
                return
            for first in range(0, len(sources), PATHS_AT_ONCE):
                batch = sources[first : first + PATHS_AT_ONCE]
                self._repository.save_without_backup(PASSING_TAGS, *batch, step="Saving the live mail again")
            saved.update(sources)
            self._survey_again()

    def _live_sources(self, lost: Path) -> list[Path]:
        """Return the files and folders of this server that may have the data of a lost path."""
        is_in_snapshot = any(lost.is_relative_to(mount / FOLDER) for mount in self._store.mounts)
        if not is_in_snapshot:  # A folder such as /etc has files that no backup may hold.
            return [lost] if lost.is_file() else []
        live = _live_path(lost)
        if live.is_file():
            sources = [lost, live]
        elif live.parent.name in ("new", "cur"):  # A Maildir's mail gets another name with new flags, or in a restore.
            sources = [lost, live.parent.with_name("new"), live.parent.with_name("cur")]
        else:
            sources = [lost]
        return [source for source in sources if source.exists()]

    def _give_up_losses(self) -> None:
        losses = self._own_losses()
        damaged_packs = self._survey.inventory.damaged_packs
        if not self._can_repair and (losses or damaged_packs):
            self._advice = self._advice_on_version()
        elif damaged_packs - self._planned_packs:
            self._advice = NOT_IN_PLAN
        elif self._survey.has_damaged_files or (losses and not self._may_remove_snapshots()):
            self._advice = APPEND_ONLY
        else:
            for snapshot_id, lost in losses.items():
                self._give_up(self._survey.snapshots[snapshot_id], lost)

    def _may_remove_snapshots(self) -> bool:
        """Find out with a snapshot that nobody needs. In an append-only repository, changing a backup would copy it."""
        self._repository.save_without_backup(PASSING_TAGS, os.devnull)
        return self._repository.forget_outdated_notes()

    def _give_up(self, snapshot: catalogue.Snapshot, lost: Sequence[Path]) -> None:
        planned = set(self._planned_losses.get(snapshot["id"], ()))
        if snapshot["hostname"] == catalogue.NOTE_HOST:  # Only its tags matter.
            self._repository.save_without_backup(snapshot["tags"], os.devnull)
            self._repository.forget(snapshot["id"])
        elif any(planned.isdisjoint([path, *path.parents]) for path in lost):
            self._advice = NOT_IN_PLAN
        elif ROOT in lost:
            self._repository.forget(snapshot["id"])
            self._lost_snapshots.append(snapshot["id"])
            self._has_lost_more = True
        else:
            restic_repairs.remove_from_backup(self._repository, snapshot["id"], lost)
            self._has_lost_more = True

    def _check_result(self) -> None:
        self._survey_again()
        self._remaining_damage = self._survey.damage()
        if not self._remaining_damage.text:
            # restic must agree. All data has been read by now, so checking one part of it is enough.
            self._remaining_damage = self._repository.find_damage(0)
        snapshots = self._survey.snapshots
        self._remains = [key for key, snapshot in snapshots.items() if catalogue.REMAINS in snapshot.get("tags", ())]
        if self._survey.unreadable:
            self._advice = f"{self._advice} {self._advice_on_unreadable()}".lstrip()
        if self._copies and (self._has_lost_more or self._remaining_damage.text):
            self.console.say(f"restic has left copies of the damaged packs in {self._copies}.")
        elif self._copies:
            shutil.rmtree(self._copies)

    def _record_result(self) -> None:
        self._repository.note_damage(self._remaining_damage)
        with changing_record(self._store.mounts[0], self._resource) as record:
            record.damage = self._remaining_damage.text
        self._repository.backups(self._store.cluster, self._store.group.name)

    def result(self) -> RepairResult:
        backups = self._repository.listed
        advice = self._advice
        if not advice and self._remaining_damage.text and not any(map(self._remaining_damage.touches, backups)):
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
            live_path = bytes(_live_path(path)).decode(errors="replace")
            losses.append(Loss(path=live_path, user=user, backups=[backup.id for backup in affected_backups]))
        return losses


def _live_path(in_backup: Path) -> Path:
    return Path(str(in_backup).replace(f"/{FOLDER}/{TREE}/", "/", 1))


def _owners(manifest: Manifest) -> dict[Path, str]:
    """Map the folders of mailboxes, as they are named in a backup, to their users."""
    return {manifest.in_backup(path): name for name, user in manifest.mailboxes().items() for path in user.paths}
