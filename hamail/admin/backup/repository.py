"""A restic repository with hamail's backups. Only this module and `restic` know restic's options and output."""

import json
import os
import re
import shlex
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import msgspec
from msgspec import Struct

from hamail.admin.backup import restic
from hamail.admin.backup.manifest import EDITION, FOLDER, MANIFEST, Manifest
from hamail.admin.backup.restic import RepositoryError as RepositoryError  # noqa: PLC0414 - callers import it from here
from hamail.admin.mail_store.store import Progress
from hamail.system.errors import SetupError
from hamail.system.programs import CLEAN_ENVIRONMENT
from hamail.system.text.files import TextError, read_text
from hamail.system.text.times import format_time

CACHE = Path("/var/cache/hamail-backup")
TAG = "hamail"
GOOD = "good"
INCOMPLETE = "incomplete"
NAMED = "named"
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
_SHELL_WORD = re.compile(r"""#[^\n]*|((?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s'"\\])+)|\S""", re.DOTALL)


class Backup(Struct, frozen=True, kw_only=True):
    id: str
    at_ms: int
    cluster: str
    group: str
    good: bool
    name: str = ""  # A backup with a name never expires.
    paths: list[str]


def read_secret(file: Path) -> dict[str, str]:
    """Read restic's environment variables from a file of assignments, which a shell can read too."""
    hint = "Copy it from the other server or from where you keep it, or run: hamailctl backup setup"
    try:
        text, secret = read_text(file, secret=True), dict[str, str]()
    except TextError as error:
        raise RepositoryError("secret", f"the secret {error}", hint) from None
    for word in _SHELL_WORD.finditer(text):
        if re.match(r"[A-Za-z_]\w*=", word[1] or ""):
            name, _, value = shlex.split(word[1])[0].partition("=")
            secret[name] = value
        elif word[0] != "export" and not word[0].startswith("#"):
            line = text.count("\n", 0, word.start()) + 1
            raise RepositoryError("secret", f"line {line} of the secret {file} is not NAME='VALUE'", hint)
    for name in ("RESTIC_REPOSITORY", "RESTIC_PASSWORD"):
        if not any(secret.get(name + way) for way in (("", "_FILE", "_COMMAND") if "PASSWORD" in name else ("",))):
            raise RepositoryError("secret", f"the secret {file} has no {name}", hint)
    return secret


def _pattern(path: str | Path) -> str:
    return re.sub(r"([*?\[\\])", r"\\\1", str(path))


def _messages(text: str, kind: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in re.findall(rf'\{{"message_type":"{kind}".*\}}', text)]


def _unread_files(outcome: restic.Outcome) -> list[str]:
    """Return what a backup lacks. A file outside the snapshot, as in /etc, may be deleted while restic runs."""
    errors = _messages(outcome.errors, "error")
    unread = [
        one["item"]
        for one in errors
        if one["during"] != "scan" and (FOLDER in Path(one["item"]).parts or os.path.lexists(one["item"]))
    ]
    unread += re.findall(r"(?m)^(/.*) does not exist, skipping", outcome.errors)
    return unread or (["some files"] if outcome.code == UNREADABLE_FILES and not errors else [])


class Repository:
    """Each method raises RepositoryError if restic fails. `address` can be shown, because it has no password."""

    def __init__(self, secret: Mapping[str, str], progress: Progress = lambda _: None) -> None:
        self.address = restic.without_password(secret["RESTIC_REPOSITORY"])
        self._progress = progress
        self._environment = {**CLEAN_ENVIRONMENT, "RESTIC_CACHE_DIR": str(CACHE), "RESTIC_PROGRESS_FPS": "2", **secret}
        self._patience_s = FIRST_ANSWER_S
        self._overruled: set[str] = set()  # The IDs of the backups that are tagged as good, but lack files.
        self.listed: list[Backup] = []  # The last result of `backups`, without those that have expired since.

    @property
    def folder(self) -> Path | None:
        """Return the real path of a local repository."""
        path = self.address.removeprefix("local:")
        return None if re.match(r"\w+:", path) else Path(os.path.realpath(Path("/", path)))

    def _run(self, *words: str | Path, step: str = "", codes: Sequence[int] = (0,)) -> restic.Outcome:
        outcome = restic.run(words, self._environment, self._patience_s, step, self._progress)
        if outcome.code not in codes:
            raise restic.explain(self.address, outcome)
        self._patience_s = STALLED_S
        return outcome

    def restic(self, *words: str | Path, step: str = "", codes: Sequence[int] = (0,)) -> tuple[int, bytes]:
        """Run restic, and return its exit code and output."""
        code, output, _ = self._run(*words, step=step, codes=codes)
        return code or 0, output

    def create(self) -> bool:
        """Create the repository and return True, or check the password of an existing one and return False."""
        try:
            self._run("cat", "config", "--no-lock", step="Opening the repository")
        except RepositoryError as error:
            if error.kind != "missing":
                raise
            self._run("init", step="Creating the repository")
            return True
        return False

    def unlock(self) -> None:
        """Remove the locks of processes that have died. Those of running processes stay."""
        self._run("unlock", step="Opening the repository")

    def backups(self, cluster: str = "", group: str = "") -> list[Backup]:
        """Return hamail's backups of a group, or of all groups, oldest first."""
        outcome = self._run("snapshots", "--no-lock", "--json", "--tag", TAG)
        listed = json.loads(outcome.output.strip().rpartition(b"\n")[2] or "[]") or []
        tags = (tag for one in listed for tag in one["tags"])
        self._overruled = {tag.removeprefix(INSTEAD_OF) for tag in tags if tag.startswith(INSTEAD_OF)}
        found = []
        for one in listed:
            its_cluster, _, its_group = one.get("hostname", "").rpartition("/")
            good = GOOD in one["tags"] and one["id"] not in self._overruled
            name = next((unquote(tag[5:]) for tag in one["tags"] if good and tag.startswith("name=")), "")
            at_ms = round(datetime.fromisoformat(one["time"]).timestamp() * 1000)
            if its_cluster and cluster in ("", its_cluster) and group in ("", its_group):
                origin = {"cluster": its_cluster, "group": its_group}
                found.append(Backup(id=one["id"], at_ms=at_ms, good=good, name=name, paths=one["paths"], **origin))
        self.listed = sorted(found, key=lambda one: one.at_ms)
        return self.listed

    def choose(self, cluster: str, group: str, at_ms: int | None = None, name: str = "") -> Backup:
        """Return the newest good backup, the newest one up to a time, or the one with this name or ID."""
        listed = self.backups(cluster, group)
        if name:
            found = [one for one in listed if one.name == name]
            found = found or [one for one in listed if len(name) >= ID_CHARACTERS and one.id.startswith(name)]
            wanted = f"backup with the name or ID {name!r}"
        else:
            # Times are shown and typed in whole seconds.
            found = [one for one in listed if one.good and (at_ms is None or one.at_ms // 1000 <= at_ms // 1000)]
            wanted = "good backup" + ("" if at_ms is None else f" from {format_time(at_ms)} or earlier")
        if not found:
            raise SetupError(f"the repository {self.address} has no {wanted}", "See the backups: hamailctl backup list")
        return found[-1]

    def manifest(self, backup: Backup) -> Manifest:
        mount = min((path.parent for path in map(Path, backup.paths) if path.name == FOLDER), default=Path("/"))
        where = f"the manifest of backup {backup.id[:ID_CHARACTERS]}"
        try:
            text = self._run("dump", "--no-lock", backup.id, mount / FOLDER / MANIFEST).output
            manifest = msgspec.json.decode(text, type=Manifest)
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
        earlier = self.backups(manifest.cluster, manifest.group)
        words = [f"--host={manifest.cluster}/{manifest.group}", f"--tag={TAG}", *map(str, paths)]
        words += [f"--exclude={_pattern(path)}" for path in skip]
        # restic would look for a parent with the same paths, and read all mail again after a new key file was added.
        parent = [f"--parent={one.id}" for one in earlier[-1:]]
        tags = [INCOMPLETE] if manifest.problems else [GOOD, *([NAMED, f"name={quote(name, safe='')}"] if name else [])]
        backup, unread = self._back_up(manifest, [*words, *parent, f"--tag={','.join(tags)}"])
        if unread:
            more = f" and {len(unread) - 1} more" if unread[1:] else ""
            manifest.problems.append(f"restic could not read {unread[0]}{more}")
        if unread and backup.good:  # An append-only repository does not let us change the tag, so we overrule it.
            words += [f"--parent={backup.id}", f"--tag={INCOMPLETE},{INSTEAD_OF}{backup.id}"]
            backup, _ = self._back_up(manifest, words)
        return backup

    def _back_up(self, manifest: Manifest, words: Sequence[str]) -> tuple[Backup, list[str]]:
        deadline_s = time.monotonic() + LOCK_WAIT_S
        while True:
            try:
                outcome = self._run("backup", "--json", *words, step="Saving the backup", codes=(0, UNREADABLE_FILES))
                break
            except RepositoryError as error:
                if error.kind != "locked" or time.monotonic() > deadline_s:
                    raise
                time.sleep(LOCK_WAIT_S / 5)
        ids = tuple(one["snapshot_id"] for one in _messages(outcome.output.decode(errors="replace"), "summary"))
        for backup in self.backups(manifest.cluster, manifest.group):
            if backup.id.startswith(ids):
                return backup, _unread_files(outcome)
        raise RepositoryError("damaged", f"the repository {self.address} does not list the backup that was just saved")

    def restore(self, backup: Backup, paths: Sequence[Path], target: Path) -> None:
        """Unpack these paths of a backup, or all if there are none. /a/b becomes TARGET/a/b. A path may be missing."""
        words = [f"--target={target.absolute()}", *(f"--include={_pattern(path)}" for path in paths)]
        try:
            self._run("restore", "--no-lock", "--json", backup.id, *words, step="Fetching from the backup")
        except RepositoryError as error:
            if error.kind == "full":
                raise RepositoryError("full", f"there is no room to unpack the backup in {target}") from None
            raise

    def totals(self, backup: Backup) -> tuple[int, int]:
        """Return the bytes that a whole backup takes when it is unpacked, and its number of files and folders."""
        output = self._run("stats", "--no-lock", "--json", backup.id, step="Measuring the backup").output
        stats = json.loads(output.strip().rpartition(b"\n")[2])
        return stats["total_size"], stats.get("total_file_count", 0)

    def size(self, backup: Backup) -> int:
        return self.totals(backup)[0]

    def files(self, backup: Backup, paths: Sequence[Path], deep: bool = True) -> dict[str, int]:
        """Return the sizes of the files at and below these paths. Without `deep`, return the paths' direct entries."""
        found = {}
        for first in range(0, len(paths), PATHS_AT_ONCE):
            words: list[str | Path] = [*["--recursive"] * deep, backup.id, *paths[first : first + PATHS_AT_ONCE]]
            output = self._run("ls", "--no-lock", "--json", *words, step="Looking through the backup").output
            for node in (json.loads(line) for line in output.splitlines() if line.startswith(b"{")):
                if node.get("type") == "file" or (not deep and "type" in node):
                    found[node["path"]] = node.get("size", 0)
        return found

    def is_small(self) -> bool:
        return len(self._run("list", "packs", "--no-lock").output.split()) <= FEW_PACKS

    def check(self, turn: int | None) -> None:
        """Check the repository's structure, and read the thirtieth of its data that `turn` chooses, or else all."""
        share = "--read-data" if turn is None else f"--read-data-subset={turn % 30 + 1}/30"
        self._run("check", "--no-lock", share, step="Checking the repository")

    def expire(self, newest: Backup, tiers: Mapping[str, int]) -> None:
        """Forget the backups of `newest`'s group that no tier keeps. Call this after `save`."""
        ours = [one for one in self.listed if (one.cluster, one.group) == (newest.cluster, newest.group)]
        overruled = {one.id for one in ours} & self._overruled
        old = {one.id for one in ours if not one.good and newest.at_ms - one.at_ms > KEEP_INCOMPLETE_MS}
        # The overruled ones go first, so that they neither take a place in a tier nor outlive what overrules them.
        for ids in filter(None, (overruled, old - overruled)):
            self._forget(*ids)
        gone = overruled | old
        rules = ["--keep-last=1", f"--keep-within={KEEP_ALL}", f"--keep-tag={NAMED}"]
        rules += [f"--keep-{tier}={number}" for tier, number in tiers.items()]
        output = self._forget(
            f"--host={newest.cluster}/{newest.group}", f"--tag={TAG},{GOOD}", "--group-by=host", *rules
        )
        for line in re.findall(rb"(?m)^\[\{.*", output):
            gone |= {one["id"] for group in json.loads(line) for one in group["remove"] or ()}
        self.listed = [one for one in self.listed if one.id not in gone]

    def _forget(self, *words: str) -> bytes:
        outcome = self._run("forget", "--json", *words, step="Removing old backups", codes=(0, 1, 3))
        if re.search(r"unable to remove|not removed", outcome.errors):  # restic 0.18 ends with 0 in this case.
            reason = f"the repository {self.address} does not let old backups be removed"
            raise RepositoryError("other", reason, "If it is append-only, set expire = false")
        if outcome.code:
            raise restic.explain(self.address, outcome)
        return outcome.output

    def prune(self) -> None:
        """Free the space of forgotten backups."""
        self._run("prune", step="Freeing space in the repository")
