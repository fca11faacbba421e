"""A restic repository with hamail's backups. Only this module and `restic` know restic's options and output."""

import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, unquote

import msgspec
from msgspec import Struct

from hamail.admin.backup import restic
from hamail.admin.backup.manifest import EDITION, FOLDER, MANIFEST, Manifest
from hamail.admin.backup.restic_errors import Outcome, explain, without_password
from hamail.admin.backup.restic_errors import RepositoryError as RepositoryError  # noqa: PLC0414 - Callers use it.
from hamail.admin.mail_store.store import Progress
from hamail.services.backup import secret_format
from hamail.system.errors import SetupError
from hamail.system.programs import CLEAN_ENVIRONMENT
from hamail.system.text.times import format_time
from hamail.system.waiting import wait_until

CACHE = Path("/var/cache/hamail-backup")
# The tags of a backup.
TAG = "hamail"
GOOD = "good"
INCOMPLETE = "incomplete"
NAMED = "named"
NAME = "name="
INSTEAD_OF = "instead-of="

UNREADABLE_FILES = 3  # restic's exit code for a backup that lacks some files.
# How long restic may do nothing, before and after the repository has answered for the first time.
FIRST_ANSWER_S = 45.0
STALLED_S = 600.0
LOCK_WAIT_S = 20.0  # Another group that shares the repository locks it for a moment when its backups expire.
KEEP_ALL = "24h"  # Otherwise a backup made just after a deletion would replace the one from before it.
KEEP_INCOMPLETE_MS = 7 * 86_400_000
ID_CHARACTERS = 8
PATHS_AT_ONCE = 1000
FEW_PACKS = 60  # A pack holds up to about 16 MB, so such a repository has at most 1 GB.
CHECK_SHARES = 30

Result = TypeVar("Result")


class Backup(Struct, frozen=True, kw_only=True):
    id: str
    at_ms: int
    cluster: str
    group: str
    good: bool
    name: str = ""  # A backup with a name never expires.
    paths: list[str]

    @property
    def short_id(self) -> str:
        return self.id[:ID_CHARACTERS]


class Totals(NamedTuple):
    size: int  # The bytes that a whole backup takes when it is unpacked.
    files: int  # Its number of files and folders.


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


def first_and_more(items: Sequence[str]) -> str:
    """Return a phrase such as "a and 2 more"."""
    return items[0] if len(items) == 1 else f"{items[0]} and {len(items) - 1} more"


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


def _pattern(path: str | Path) -> str:
    """Return a pattern of restic that matches only this path."""
    return re.sub(r"([*?\[\\])", r"\\\1", str(path))


def _messages(text: str, kind: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in re.findall(rf'\{{"message_type":"{kind}".*\}}', text)]


def _last_json(outcome: Outcome) -> Any:
    """restic may print other messages before its result."""
    return json.loads(outcome.output.strip().rpartition(b"\n")[2] or "null")


def _unread_files(outcome: Outcome) -> list[str]:
    """Return what a backup lacks. A file outside the snapshot, as in /etc, may be deleted while restic runs."""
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


def _tag_values(snapshot: Mapping[str, Any], prefix: str) -> list[str]:
    return [tag.removeprefix(prefix) for tag in snapshot["tags"] if tag.startswith(prefix)]


class Repository:
    """Each method raises RepositoryError if restic fails. `address` can be shown, because it has no password."""

    def __init__(self, secret: Mapping[str, str], progress: Progress = lambda _: None) -> None:
        self.address = without_password(secret[secret_format.ADDRESS])
        self._progress = progress
        self._environment = {**CLEAN_ENVIRONMENT, "RESTIC_CACHE_DIR": str(CACHE), "RESTIC_PROGRESS_FPS": "2", **secret}
        self._patience_s = FIRST_ANSWER_S
        self._overruled: set[str] = set()  # The IDs of the backups that are tagged as good, but lack files.
        self.listed: list[Backup] = []  # The last result of `backups`, without those that have expired since.

    @property
    def folder(self) -> Path | None:
        """Return the real path of a local repository."""
        path = self.address.removeprefix("local:")
        if re.match(r"\w+:", path):
            return None
        return Path(os.path.realpath(Path("/", path)))

    def restic(self, *words: str | Path, step: str = "", codes: Sequence[int] = (0,)) -> Outcome:
        """Run restic, which must end with one of the `codes`. `step` is shown as progress."""
        outcome = restic.run(words, self._environment, self._patience_s, step, self._progress)
        if outcome.code not in codes:
            raise explain(self.address, outcome)
        self._patience_s = STALLED_S
        return outcome

    def identity(self) -> str:
        """Open the repository, and return its ID, which is the same whatever address leads to it."""
        return str(json.loads(self.restic("cat", "config", "--no-lock", step="Opening the repository").output)["id"])

    def has_other_password(self) -> bool:
        """True if the repository's server accepts the credentials, but the password does not open the repository."""
        words = ["cat", "config", "--no-lock", "--no-cache"]
        return "wrong password" in restic.run(words, self._environment, FIRST_ANSWER_S, "", self._progress).errors

    def create(self) -> bool:
        """Create the repository and return True, or check the password of an existing one and return False."""
        try:
            self.identity()
        except RepositoryError as error:
            if error.kind != "missing":
                raise
            self.restic("init", step="Creating the repository")
            return True
        return False

    def unlock(self) -> None:
        """Remove the locks of processes that have died. Those of running processes stay."""
        self.restic("unlock", step="Opening the repository")

    def backups(self, cluster: str = "", group: str = "") -> list[Backup]:
        """Return hamail's backups of a group, or of all groups, oldest first."""
        snapshots = _last_json(self.restic("snapshots", "--no-lock", "--json", "--tag", TAG)) or []
        self._overruled = set()
        for snapshot in snapshots:
            self._overruled.update(_tag_values(snapshot, INSTEAD_OF))
        backups = []
        for backup in map(self._as_backup, snapshots):
            if backup.cluster and cluster in ("", backup.cluster) and group in ("", backup.group):
                backups.append(backup)
        self.listed = sorted(backups, key=lambda backup: backup.at_ms)
        return self.listed

    def _as_backup(self, snapshot: Mapping[str, Any]) -> Backup:
        cluster, _, group = snapshot.get("hostname", "").rpartition("/")
        is_good = GOOD in snapshot["tags"] and snapshot["id"] not in self._overruled
        names = _tag_values(snapshot, NAME)
        return Backup(
            id=snapshot["id"],
            at_ms=round(datetime.fromisoformat(snapshot["time"]).timestamp() * 1000),
            cluster=cluster,
            group=group,
            good=is_good,
            name=unquote(names[0]) if is_good and names else "",
            paths=snapshot["paths"],
        )

    def choose(self, cluster: str, group: str, at_ms: int | None = None, name: str = "") -> Backup:
        """Return the newest good backup, the newest one up to a time, or the one with this name or ID."""
        listed = self.backups(cluster, group)
        if name:
            wanted = f"backup with the name or ID {name!r}"
            fitting = [backup for backup in listed if backup.name == name]
            if not fitting and len(name) >= ID_CHARACTERS:
                fitting = [backup for backup in listed if backup.id.startswith(name)]
        else:
            wanted = "good backup"
            fitting = [backup for backup in listed if backup.good]
            if at_ms is not None:
                wanted += f" from {format_time(at_ms)} or earlier"
                # Times are shown and typed in whole seconds.
                fitting = [backup for backup in fitting if backup.at_ms // 1000 <= at_ms // 1000]
        if not fitting:
            raise SetupError(f"the repository {self.address} has no {wanted}", "See the backups: hamailctl backup list")
        return fitting[-1]

    def manifest(self, backup: Backup) -> Manifest:
        mounts = [path.parent for path in map(Path, backup.paths) if path.name == FOLDER]
        file = min(mounts, default=Path("/")) / FOLDER / MANIFEST
        where = f"the manifest of backup {backup.short_id}"
        try:
            manifest = msgspec.json.decode(self.restic("dump", "--no-lock", backup.id, file).output, type=Manifest)
        except msgspec.DecodeError as error:
            raise RepositoryError("damaged", f"{where} is damaged: {error}") from None
        except RepositoryError as error:
            if "not found in snapshot" in error.reason:
                raise RepositoryError("damaged", f"{where} is missing") from None
            raise
        if manifest.edition > EDITION:
            raise RepositoryError("other", f"{where} was written by a newer hamail", "Upgrade hamail on this machine")
        return manifest

    def save(self, manifest: Manifest, paths: Sequence[Path], skip: Sequence[Path], name: str = "") -> Backup:
        """Make a backup. It is good, and gets its name, only if the manifest has no problems and restic reads it all.

        Files that restic could not read are added to the manifest's problems.
        """
        words = [f"--host={manifest.cluster}/{manifest.group}", f"--tag={TAG}", *map(str, paths)]
        words += [f"--exclude={_pattern(path)}" for path in skip]
        if manifest.problems:
            tags = [INCOMPLETE]
        elif name:
            tags = [GOOD, NAMED, NAME + quote(name, safe="")]
        else:
            tags = [GOOD]
        # restic would look for a parent with the same paths, and read all mail again after a new key file was added.
        earlier = self.backups(manifest.cluster, manifest.group)
        parent = [f"--parent={earlier[-1].id}"] if earlier else []
        saved = self._back_up(manifest, [*words, *parent, f"--tag={','.join(tags)}"])
        if not saved.unread:
            return saved.backup
        manifest.problems.append(f"restic could not read {first_and_more(saved.unread)}")
        if not saved.backup.good:
            return saved.backup
        # An append-only repository does not let us change the tag, so a second backup overrules it.
        overruling = [f"--parent={saved.backup.id}", f"--tag={INCOMPLETE},{INSTEAD_OF}{saved.backup.id}"]
        return self._back_up(manifest, [*words, *overruling]).backup

    def _back_up(self, manifest: Manifest, words: Sequence[str]) -> Saved:
        outcome = retry_while_locked(
            lambda: self.restic("backup", "--json", *words, step="Saving the backup", codes=(0, UNREADABLE_FILES)),
            limit_s=LOCK_WAIT_S,
            poll_s=LOCK_WAIT_S / 5,
        )
        summaries = _messages(outcome.output.decode(errors="replace"), "summary")
        new_ids = tuple(summary["snapshot_id"] for summary in summaries)
        for backup in self.backups(manifest.cluster, manifest.group):
            if backup.id.startswith(new_ids):
                return Saved(backup, _unread_files(outcome))
        raise RepositoryError("damaged", f"the repository {self.address} does not list the backup that was just saved")

    def restore(self, backup: Backup, paths: Sequence[Path], target: Path) -> None:
        """Unpack these paths of a backup, or all if there are none. /a/b becomes TARGET/a/b. A path may be missing."""
        words = [f"--target={target.absolute()}", *(f"--include={_pattern(path)}" for path in paths)]
        try:
            self.restic("restore", "--no-lock", "--json", backup.id, *words, step="Fetching from the backup")
        except RepositoryError as error:
            if error.kind == "full":
                raise RepositoryError("full", f"there is no room to unpack the backup in {target}") from None
            raise

    def totals(self, backup: Backup) -> Totals:
        statistics = _last_json(self.restic("stats", "--no-lock", "--json", backup.id, step="Measuring the backup"))
        return Totals(size=statistics["total_size"], files=statistics.get("total_file_count", 0))

    def size(self, backup: Backup) -> int:
        return self.totals(backup).size

    def files(self, backup: Backup, paths: Sequence[Path], deep: bool = True) -> dict[str, int]:
        """Return the sizes of the files at and below these paths. Without `deep`, return the paths' direct entries."""
        options = ["--no-lock", "--json", "--recursive"] if deep else ["--no-lock", "--json"]
        sizes = {}
        for first in range(0, len(paths), PATHS_AT_ONCE):
            batch = paths[first : first + PATHS_AT_ONCE]
            output = self.restic("ls", *options, backup.id, *batch, step="Looking through the backup").output
            entries = (json.loads(line) for line in output.splitlines() if line.startswith(b"{"))
            for entry in entries:
                if "type" not in entry:
                    continue  # This line describes the backup itself.
                if entry["type"] == "file" or not deep:
                    sizes[entry["path"]] = entry.get("size", 0)
        return sizes

    def is_small(self) -> bool:
        return len(self.restic("list", "packs", "--no-lock").output.split()) <= FEW_PACKS

    def check(self, turn: int | None) -> None:
        """Check the repository's structure, and read the thirtieth of its data that `turn` chooses, or else all."""
        share = "--read-data" if turn is None else f"--read-data-subset={turn % CHECK_SHARES + 1}/{CHECK_SHARES}"
        self.restic("check", "--no-lock", share, step="Checking the repository")

    def expire(self, newest: Backup, tiers: Mapping[str, int]) -> None:
        """Forget the backups of `newest`'s group that no tier keeps. Call this after `save`."""
        overruled = set()
        old_incomplete = set()
        for backup in self.listed:
            if backup.cluster != newest.cluster or backup.group != newest.group:
                continue
            if backup.id in self._overruled:
                overruled.add(backup.id)
            elif not backup.good and newest.at_ms - backup.at_ms > KEEP_INCOMPLETE_MS:
                old_incomplete.add(backup.id)
        # The overruled ones go first, so that they neither take a place in a tier nor outlive what overrules them.
        if overruled:
            self._forget(*overruled)
        if old_incomplete:
            self._forget(*old_incomplete)
        gone = overruled | old_incomplete | self._forget_by_tiers(newest, tiers)
        self.listed = [backup for backup in self.listed if backup.id not in gone]

    def _forget_by_tiers(self, newest: Backup, tiers: Mapping[str, int]) -> set[str]:
        """Return the IDs of the good backups that were forgotten."""
        selection = [f"--host={newest.cluster}/{newest.group}", f"--tag={TAG},{GOOD}", "--group-by=host"]
        rules = ["--keep-last=1", f"--keep-within={KEEP_ALL}", f"--keep-tag={NAMED}"]
        rules += [f"--keep-{tier}={number}" for tier, number in tiers.items()]
        gone: set[str] = set()
        for line in re.findall(rb"(?m)^\[\{.*", self._forget(*selection, *rules)):
            for decision in json.loads(line):
                gone.update(snapshot["id"] for snapshot in decision["remove"] or ())
        return gone

    def _forget(self, *words: str) -> bytes:
        outcome = self.restic("forget", "--json", *words, step="Removing old backups", codes=(0, 1, 3))
        if re.search(r"unable to remove|not removed", outcome.errors):  # restic 0.18 ends with 0 in this case.
            reason = f"the repository {self.address} does not let old backups be removed"
            raise RepositoryError("other", reason, "If it is append-only, set expire = false")
        if outcome.code:
            raise explain(self.address, outcome)
        return outcome.output

    def prune(self) -> None:
        """Free the space of forgotten backups."""
        self.restic("prune", step="Freeing space in the repository")
