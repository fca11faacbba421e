"""A restic repository with hamail's backups. A damaged one still yields all that restic can read."""

import errno
import hashlib
import json
import os
import re
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup.mailboxes import LAST_MANIFEST
from hamail.disaster_recovery.backup.manifest import EDITION, FOLDER, MANIFEST, Dump, Manifest
from hamail.disaster_recovery.backup.repositories import cache, catalogue, expiry
from hamail.disaster_recovery.backup.repositories.catalogue import (
    ID_CHARACTERS,
    Backup,
    Catalogue,
    Counts,
)
from hamail.disaster_recovery.backup.repositories.connection import Connection, pattern_of
from hamail.disaster_recovery.backup.repositories.damage import Damage, overlaps
from hamail.disaster_recovery.backup.repositories.inventory import REBUILD_INDEX, ROOT, Inventory, named_in
from hamail.disaster_recovery.backup.repositories.readers import FileState, ResticReader, Totals
from hamail.disaster_recovery.backup.repositories.restic_errors import (
    Outcome,
    RepositoryError,
    explain,
)
from hamail.disaster_recovery.backup.repositories.survey import Survey
from hamail.services.backup import secret_format
from hamail.system.errors import SetupError
from hamail.system.text import lists
from hamail.system.text.times import format_time
from hamail.system.waiting import wait_until

UNREADABLE_FILES = 3  # restic's exit code for a backup that lacks some files.
LOCK_WAIT_S = 20.0  # Another group that shares the repository locks it for a moment when its backups expire.
FEW_PACKS = 60  # A pack holds up to about 16 MB, so such a repository has at most 1 GB.
CHECK_SHARES = 30  # A routine check reads one of this many parts of the repository's data.
CHECKING = "Checking the repository"
# Extracts the short ID from a line such as "could not load snapshot 1a2b3c4d: ...".
_UNREADABLE_SNAPSHOT = re.compile(r'(?m)^(?:could not load snapshot |Ignoring ")([0-9a-f]{8})')

Result = TypeVar("Result")


class Saved(NamedTuple):
    backup: Backup
    unread: list[str]  # The files that restic could not read.


def read_secret(file: Path) -> dict[str, str]:
    """Return restic's environment variables. Raises RepositoryError."""
    try:
        return secret_format.read(file)
    except secret_format.BadSecret as error:
        hint = "Copy it from the other server or from where you keep it, or run: hamailctl backup setup"
        raise RepositoryError("secret", error.reason, hint) from None


def retry_while_locked(work: Callable[[], Result], limit_s: float, poll_s: float) -> Result:
    """Call `work` until the repository is no longer locked. After `limit_s`, raise the error about the lock."""
    results: list[Result] = []
    refusals: list[RepositoryError] = []

    def attempt() -> bool:
        try:
            results.append(work())
        except RepositoryError as error:
            if error.kind != "locked":
                raise
            refusals.append(error)
        return bool(results)

    if not wait_until(attempt, limit_s, poll_s):
        raise refusals[-1]
    return results[0]


def _messages(text: str, kind: str) -> list[dict[str, Any]]:
    """Return the JSON messages of one `message_type` in restic's output."""
    return [json.loads(line) for line in re.findall(rf'\{{"message_type":"{kind}".*\}}', text)]


def _check_words(turn: int | None) -> list[str]:
    """Return restic's arguments for a check that reads the part of the data numbered `turn`, or all for None."""
    share = "--read-data" if turn is None else f"--read-data-subset={turn % CHECK_SHARES + 1}/{CHECK_SHARES}"
    return ["check", "--no-lock", share]


def _manifest_file(backup: Backup) -> Path:
    mounts = [path.parent for path in map(Path, backup.paths) if path.name == FOLDER]
    return min(mounts, default=ROOT) / FOLDER / MANIFEST


def _unread_files(outcome: Outcome) -> list[str]:
    """Return the files that restic could not read for a backup.

    A file outside the snapshot, as in /etc, may be deleted while restic runs, and then does not count.
    """
    errors = _messages(outcome.errors, "error")
    unread = []
    for error in errors:
        if error["during"] == "scan":
            continue  # The scan only estimates the size.
        is_in_snapshot = FOLDER in Path(error["item"]).parts
        if is_in_snapshot or os.path.lexists(error["item"]):
            unread.append(error["item"])
    unread += re.findall(r"(?m)^(/.*) does not exist, skipping", outcome.errors)
    if outcome.code == UNREADABLE_FILES and not errors and not unread:
        return ["some files"]
    return unread


class Repository(Connection):
    """A restic repository, in which hamail saves, lists, restores and removes backups.

    Each method raises RepositoryError if restic fails.
    """

    unreadable: Sequence[str] = ()  # The IDs of the snapshots that `backups` could not read, of whatever group.

    def __init__(self, secret: Mapping[str, str], progress: Progress = lambda _: None) -> None:
        super().__init__(secret, progress)
        self._catalogue = Catalogue([], 0)
        self.listed: list[Backup] = []  # The last result of `backups`, without those that have expired since.

    def _snapshots(self, *options: str) -> list[catalogue.Snapshot]:
        """Return the snapshots that restic can read, and note the others in `unreadable`."""
        words = ("snapshots", "--no-lock", "--json", *options)
        outcome = self.restic(*words)
        if _UNREADABLE_SNAPSHOT.search(outcome.errors):
            self.remove_damaged_copies()
            outcome = self.restic(*words)
        self.unreadable = sorted(set(_UNREADABLE_SNAPSHOT.findall(outcome.errors)))
        self.has_met_damage = self.has_met_damage or bool(self.unreadable)
        return outcome.last_json() or []

    def backups(self, cluster: str = "", group: str = "") -> list[Backup]:
        """Return hamail's backups of a group, or of all groups, oldest first."""
        self._catalogue = Catalogue(self._snapshots("--tag", catalogue.TAG), round(time.time() * 1000))
        self.listed = []
        for backup in self._catalogue.backups:
            if cluster in ("", backup.cluster) and group in ("", backup.group):
                self.listed.append(backup)
        return self.listed

    def choose(self, cluster: str, group: str, at_ms: int | None = None, name: str = "") -> Backup:
        """Return the newest usable backup, the newest one up to a time, or the one with this name or ID."""
        listed = self.backups(cluster, group)
        if name:
            description = f"backup with the name or ID {name!r}"
            fitting = [backup for backup in listed if backup.name == name]
            if not fitting and len(name) >= ID_CHARACTERS:
                fitting = [backup for backup in listed if backup.has_id(name)]
        else:
            description = "good backup"
            fitting = [backup for backup in listed if backup.is_usable]
            if not fitting and any(backup.is_in_future for backup in listed):
                description += " that is not dated in the future, according to this machine's clock"
            if at_ms is not None:
                description += f" from {format_time(at_ms)} or earlier"
                # Times are shown and typed in whole seconds.
                fitting = [backup for backup in fitting if backup.at_ms // 1000 <= at_ms // 1000]
        if not fitting:
            reason = f"the repository {self.address} has no {description}"
            raise SetupError(reason, "See the backups: hamailctl backup list")
        return fitting[-1]

    def passed_over(self, chosen: Backup, at_ms: int | None = None) -> list[Backup]:
        """Return the incomplete backups after `chosen`, up to a time, and those in the future. Call `choose` first."""
        passed = []
        for backup in self.listed:
            is_newer = backup.host == chosen.host and backup.at_ms > chosen.at_ms
            is_in_time = at_ms is None or backup.at_ms // 1000 <= at_ms // 1000
            if is_newer and is_in_time and not backup.is_usable:
                passed.append(backup)
        return passed

    def manifest(self, backup: Backup) -> Manifest:
        manifest = self._own_manifest(backup) or self._borrowed_manifest(backup)
        if manifest.edition > EDITION:
            reason = f"the manifest of backup {backup.short_id} was written by a newer hamail"
            raise RepositoryError("other", reason, "Upgrade hamail on this machine")
        return manifest

    def _own_manifest(self, backup: Backup) -> Manifest | None:
        """Return the manifest that a backup holds, or None if restic cannot read it."""
        content = self.read("dump", backup.id, _manifest_file(backup))
        if content is None:
            self.remove_damaged_copies()
            content = self.read("dump", backup.id, _manifest_file(backup))
        if content is None:
            return None
        try:
            return msgspec.json.decode(content, type=Manifest)
        except msgspec.DecodeError as error:
            raise RepositoryError("damaged", f"the manifest of backup {backup.short_id} is damaged: {error}") from None

    def _borrowed_manifest(self, backup: Backup) -> Manifest:
        """Return the manifest of the nearest backup that has one, for a backup that has lost this one file."""
        file = _manifest_file(backup)
        missing = RepositoryError("damaged", f"the manifest of backup {backup.short_id} is missing")
        if str(file) not in backup.lost and str(file) not in self.files(backup, [file]):
            if self.has_met_damage:
                missing.hint = f"Choose another backup with --backup, or repair the repository.\n{REBUILD_INDEX}"
            raise missing
        self.has_met_damage = True
        others = [other for other in self._catalogue.backups if other.host == backup.host and other.id != backup.id]
        for other in sorted(others, key=lambda other: abs(other.at_ms - backup.at_ms)):
            if manifest := self._own_manifest(other):
                manifest.problems = [f"its manifest is lost, so that of backup {other.short_id} is used"]
                manifest.dumps = [self._with_own_checksum(backup, manifest, dump) for dump in manifest.dumps]
                return manifest
        raise missing

    def _with_own_checksum(self, backup: Backup, manifest: Manifest, dump: Dump) -> Dump:
        """Give the dump of a borrowed manifest the checksum of this backup's file, if that can be read."""
        with tempfile.TemporaryDirectory(dir=self._cache) as root:
            self.restore(backup, [manifest.dumps_folder() / dump.file], Path(root))
            with suppress(FileNotFoundError), (manifest.dumps_folder(Path(root)) / dump.file).open("rb") as file:
                return replace(dump, sha256=hashlib.file_digest(file, "sha256").hexdigest())
        return dump

    def save(
        self,
        manifest: Manifest,
        paths: Sequence[Path],
        skip: Sequence[Path],
        name: str = "",
        *,
        counts: Counts | None = None,
        protects: Sequence[str] = (),
        intact_in: Sequence[str] = (),
        unconfirmed_since_ms: int = 0,
    ) -> Backup:
        """Make a backup. It is good, and gets its name, only if the manifest has no problems.

        A file that restic could not read is added to the manifest's problems, or to what it lacks if it is mail. The
        backups whose IDs are in `protects` do not expire until a later backup with `counts` leaves them out.
        Those in `intact_in` have mail that is known to be overwritten in this one.

        A run that is killed just after restic has ended cannot overrule its backup. So if a file cannot be read now,
        the backups from `unconfirmed_since_ms` on are overruled too.
        """
        cache.tidy(self._cache)
        facts = [catalogue.TAG, *catalogue.fact_tags(counts, protects, intact_in)]
        if manifest.lacking:
            facts.append(catalogue.LACKS_MAIL)
        words = [f"--host={manifest.cluster}/{manifest.group}", f"--tag={','.join(facts)}"]
        words += [str(path) for path in paths if not any(path.is_relative_to(skipped) for skipped in skip)]
        words.append("--ignore-ctime")  # Each new link to a file changes that time.
        words += [f"--exclude={pattern_of(path)}" for path in skip]
        tags = catalogue.verdict_tags(is_good=not manifest.problems, name=name)
        # restic would look for a parent with the same paths, and read all mail again after a new key file was added.
        earlier = [backup for backup in self.backups(manifest.cluster, manifest.group) if not backup.is_in_future]
        has_parent = earlier and not self._catalogue.is_unfit_as_parent(earlier[-1])
        parent = f"--parent={earlier[-1].id}" if has_parent else "--force"
        words.append(f"--tag={','.join(tags)}")
        try:
            saved = self._back_up(manifest, [*words, parent])
        except RepositoryError as error:
            if error.kind != "damaged" or not earlier:
                raise
            saved = self._back_up(manifest, [*words, "--force"])  # The parent is damaged.
        if saved.unread and unconfirmed_since_ms:
            for unconfirmed in earlier:
                if unconfirmed.at_ms >= unconfirmed_since_ms:
                    self._overrule(unconfirmed)
        backup = self._account_for_unread(manifest, saved, words) if saved.unread else saved.backup
        if backup.is_damaged:
            manifest.problems.append("it shares damaged data with earlier backups. Run: hamailctl backup repair")
        return backup

    def _account_for_unread(self, manifest: Manifest, saved: Saved, words: Sequence[str]) -> Backup:
        """Overrule the backup. If it lacks only mail, replace it with a good one whose manifest names that mail."""
        others = [path for path in saved.unread if not manifest.note_unread(path)]
        backup = self._overrule(saved.backup)
        if saved.backup.was_complete and not others:
            LAST_MANIFEST.write(Path(manifest.mounts[0], FOLDER, MANIFEST), manifest)
            tags = f"--tag={catalogue.LACKS_MAIL},{catalogue.INSTEAD_OF}{backup.id}"
            again = self._back_up(manifest, [*words, f"--parent={backup.id}", tags])
            others = [path for path in again.unread if path not in saved.unread]
            backup = self._overrule(again.backup) if others else again.backup
        if others:
            manifest.problems.append(f"restic could not read {lists.some_of(others, 1)}")
        return backup

    def _overrule(self, backup: Backup) -> Backup:
        """Save a note which declares that a backup is not good after all, and return the backup as it now counts.

        restic tags a snapshot as it saves it, and an append-only repository does not let the tags be changed.
        """
        if backup.was_complete:
            self.save_without_backup([catalogue.TAG, catalogue.INSTEAD_OF + backup.id], os.devnull)
            self.backups(backup.cluster, backup.group)
        return replace(backup, good=False, is_damaged=False, name="")

    def note_overwritten_mail(self, backups: Sequence[Backup], intact_in: Backup) -> None:
        """Save a note which declares that these backups of one group have overwritten mail."""
        subjects = [catalogue.ABOUT + backup.id for backup in backups]
        self.save_without_backup([catalogue.TAG, catalogue.INTACT_IN + intact_in.id, *subjects], os.devnull)
        self.backups(intact_in.cluster, intact_in.group)

    def root_tree(self, backup: Backup) -> str:
        """Return the ID of the tree that lists the top folder of a listed backup."""
        return self._catalogue.root_trees[backup.id]

    def _back_up(self, manifest: Manifest, words: Sequence[str]) -> Saved:
        step = "Saving the backup"
        outcome = retry_while_locked(
            lambda: self._with_sound_cache("backup", "--json", *words, step=step, codes=(0, UNREADABLE_FILES)),
            limit_s=LOCK_WAIT_S,
            poll_s=LOCK_WAIT_S / 5,
        )
        summaries = _messages(outcome.output.decode(errors="replace"), "summary")
        new_ids = tuple(summary["snapshot_id"] for summary in summaries)
        for backup in self.backups(manifest.cluster, manifest.group):
            if backup.id.startswith(new_ids):
                return Saved(backup, _unread_files(outcome))
        raise RepositoryError("damaged", f"the repository {self.address} does not list the backup that was just saved")

    def restore(self, backup: Backup, paths: Sequence[Path], target: Path) -> list[Path]:
        """Unpack these paths of a backup, or all if there are none. /a/b becomes TARGET/a/b. A path may be missing.

        Return the paths in the backup that damage has cost: files, which are then absent, and folders, which may lack
        anything. Each file that is left in `target` is intact.
        """
        no_room = RepositoryError("full", f"there is no room to unpack the backup in {target}")
        try:
            lost = ResticReader(self, backup.id).unpack(paths, target)
        except RepositoryError as error:
            if error.kind == "full":
                raise no_room from None
            raise
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise no_room from None
            raise
        return sorted({*lost, *(path for path in map(Path, backup.lost) if overlaps(path, paths))})

    def totals(self, backup: Backup) -> Totals:
        return ResticReader(self, backup.id).totals()

    def size(self, backup: Backup) -> int:
        return self.totals(backup).size

    def files(self, backup: Backup, paths: Sequence[Path], deep: bool = True) -> dict[str, int]:
        """Return the sizes of the files at and below these paths. Without `deep`, return the paths' direct entries."""
        return {path: state.size for path, state in ResticReader(self, backup.id).entries(paths, deep=deep)}

    def file_states(self, backup: Backup, paths: Sequence[Path]) -> dict[str, FileState]:
        """Like `files`, but with the time of each file's last change."""
        return dict(ResticReader(self, backup.id).entries(paths, deep=True))

    def is_small(self) -> bool:
        return len(self.restic("list", "packs", "--no-lock").output.split()) <= FEW_PACKS

    def check(self, turn: int | None) -> None:
        """Check the repository's structure, and read the thirtieth of its data that `turn` chooses, or else all."""
        self.restic(*_check_words(turn), step=CHECKING)

    def find_damage(self, turn: int | None) -> Damage:
        """Like `check`, but return what is damaged instead of raising an error for it."""
        try:
            survey = self.examine(turn)
        except RepositoryError as error:
            if error.kind != "damaged":
                raise
            everything = {backup.id: [Path("/")] for backup in self._catalogue.backups}  # Nothing more exact is known.
            return Damage(text=error.reason, touched=list(everything), lost=everything)
        return survey.damage() if survey else Damage()

    def examine(self, turn: int | None) -> Survey | None:
        """Like `check`, but return a survey if there is damage."""
        outcome = self.attempt(*_check_words(turn), step=CHECKING)
        if outcome.code == 0:
            return None
        inventory = Inventory(self, outcome.errors)
        has_stopped_early = outcome.code != 1 or bool(inventory.damaged_indexes)
        if turn is None and has_stopped_early:
            inventory.examine(inventory.stored_packs)
        inventory.examine(named_in(outcome.errors, inventory.stored_packs))
        survey = self.survey(inventory)
        if survey.damage().text:
            return survey
        self.check(turn)  # The check takes no lock, so another group's prune can look like damage.
        return None

    def survey(self, inventory: Inventory) -> Survey:
        """Work out what all snapshots have lost. They are read without the cache, which would hide their damage."""
        snapshots = self._snapshots("--no-cache")
        return Survey(inventory, snapshots, self.unreadable)

    def note_damage(self, damage: Damage) -> None:
        """Note in the repository which backups are damaged, so that they and their successors are not good.

        Nothing can be noted while an index file is damaged, but no backup can be made then either.
        """
        listed_ids = {backup.id for backup in self.listed}
        self.backups()
        if tags := self._catalogue.note_tags(damage.touched, spreads=damage.spreads):
            try:
                self.save_without_backup(tags, os.devnull)
            except RepositoryError as error:
                if error.kind != "damaged":
                    raise
            self.backups()
        self.listed = [backup for backup in self.listed if backup.id in listed_ids]

    @property
    def has_noted_damage(self) -> bool:
        """True if the repository had a note about damage at the last call of `backups`."""
        return self._catalogue.notes_damage

    def save_without_backup(self, tags: Sequence[str], *sources: str | Path, step: str = "") -> None:
        """Make a snapshot that is no backup."""
        words = ("backup", "--json", "--force", f"--host={catalogue.NOTE_HOST}", f"--tag={','.join(tags)}", *sources)
        retry_while_locked(
            lambda: self._with_sound_cache(*words, step=step, codes=(0, UNREADABLE_FILES)), LOCK_WAIT_S, LOCK_WAIT_S / 5
        )

    def expire(self, newest: Backup, tiers: Mapping[str, int]) -> None:
        """Forget the backups of `newest`'s group that no rule keeps. Call this after `save`."""
        own = [backup for backup in self.listed if backup.host == newest.host]
        replaced = [backup.id for backup in own if self._catalogue.is_replaced(backup)]
        expired = [backup.id for backup in expiry.expired(own, tiers) if backup.id not in replaced]
        # The replaced ones go first, so that they do not outlive what overrules them.
        for ids in (replaced, [*expired, *self._catalogue.outdated_notes]):
            if ids:
                self.forget(*ids)
                self.listed = [backup for backup in self.listed if backup.id not in ids]
        self._catalogue.outdated_notes = []

    def forget_outdated_notes(self) -> bool:
        """Remove the snapshots that are no backups and are no longer needed. Return False if that is not allowed."""
        self.backups()
        outdated = self._catalogue.outdated_notes
        self.attempt("forget", "--json", *outdated)
        self.backups()
        return set(outdated).isdisjoint(self._catalogue.outdated_notes)

    def forget(self, *ids: str) -> None:
        outcome = self.restic("forget", "--json", *ids, step="Removing old backups", codes=(0, 1, 3))
        if re.search(r"unable to remove|not removed", outcome.errors):  # restic 0.18 ends with 0 in this case.
            reason = f"the repository {self.address} does not let old backups be removed"
            raise RepositoryError("other", reason, "If it is append-only, set expire = false")
        if outcome.code:
            raise explain(self.address, outcome)

    def prune(self) -> None:
        """Free the space of forgotten backups. A full repository has no room to repack partly used files."""
        step = "Freeing space in the repository"
        if not self._is_full:
            try:
                self._with_sound_cache("prune", step=step)
            except RepositoryError as error:
                if error.kind != "full":
                    raise
        if self._is_full:
            self._with_sound_cache("prune", "--max-repack-size=0", step=step)
