"""Runs restic. No other module knows its options, its output, or the differences between its versions."""

import json
import os
import re
import shlex
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.admin.backup.manifest import FOLDER, MANIFEST, Manifest
from hamail.admin.backup.store import Progress
from hamail.system.errors import SetupError
from hamail.system.programs import CLEAN_ENVIRONMENT
from hamail.system.text.files import read_text

CACHE = Path("/var/cache/hamail-backup")
TAG, GOOD, INCOMPLETE, NAMED = "hamail", "good", "incomplete", "named"
UNREADABLE_FILES = 3  # restic's exit code for a backup that lacks some files.


class RepositoryError(SetupError):
    """`kind` is one of password, missing, unreachable, locked, full, damaged and other."""

    def __init__(self, kind: str, reason: str, hint: str = "") -> None:
        super().__init__(reason, hint)
        self.kind = kind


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
    return dict(word.partition("=")[::2] for word in shlex.split(read_text(file, secret=True), comments=True))


def _pattern(path: str | Path) -> str:
    return re.sub(r"([*?\[\\])", r"\\\1", str(path))


class Repository:
    def __init__(self, secret: Mapping[str, str], progress: Progress = lambda _: None) -> None:
        self.address, self._progress = secret["RESTIC_REPOSITORY"], progress
        self._environment = {**CLEAN_ENVIRONMENT, "RESTIC_CACHE_DIR": str(CACHE), **secret}

    def restic(self, *words: str | Path, step: str = "", codes: Sequence[int] = (0,)) -> tuple[int, bytes]:
        """Run restic, and return its exit code and output. Raises RepositoryError."""
        if step:
            self._progress(step)
        with tempfile.TemporaryFile() as errors:
            done = subprocess.run(
                ["restic", *words],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                check=False,
            )
            errors.seek(0)
            if done.returncode not in codes:
                raise RepositoryError("other", f"restic {words[0]}: {errors.read().decode(errors='replace')[-400:]}")
        return done.returncode, done.stdout

    def backups(self, cluster: str = "", group: str = "") -> list[Backup]:
        """Return hamail's backups of a group, or of all groups, oldest first."""
        listed = json.loads(self.restic("snapshots", "--no-lock", "--json", "--tag", TAG)[1]) or []
        spoilt = {tag.removeprefix("instead-of=") for one in listed for tag in one["tags"]}
        found = [
            Backup(
                id=one["id"],
                at_ms=round(datetime.fromisoformat(one["time"]).timestamp() * 1000),
                cluster=one["hostname"].rpartition("/")[0],
                group=one["hostname"].rpartition("/")[2],
                good=GOOD in one["tags"] and one["id"] not in spoilt,
                name=next((tag.removeprefix("name=") for tag in one["tags"] if tag.startswith("name=")), ""),
                paths=one["paths"],
            )
            for one in listed
        ]
        wanted = (one for one in found if cluster in ("", one.cluster) and group in ("", one.group))
        return sorted(wanted, key=lambda one: one.at_ms)

    def choose(self, cluster: str, group: str, at_ms: int | None = None, name: str = "") -> Backup:
        """Return the newest good backup, the newest one up to a time, or the one with this name or ID."""
        for one in reversed(self.backups(cluster, group)):
            if name == one.name or one.id.startswith(name) if name else one.good and one.at_ms <= (at_ms or one.at_ms):
                return one
        raise SetupError("there is no such backup", "See the backups: hamailctl backup list")

    def manifest(self, backup: Backup) -> Manifest:
        folder = min(Path(path).parent for path in backup.paths if os.path.basename(path) == FOLDER) / FOLDER
        return msgspec.json.decode(self.restic("dump", "--no-lock", backup.id, folder / MANIFEST)[1], type=Manifest)

    def save(self, manifest: Manifest, paths: Sequence[Path], skip: Sequence[Path], name: str = "") -> Backup:
        """Make a backup. It is tagged as good only if the manifest has no problems, and restic has read every file."""
        earlier = self.backups(manifest.cluster, manifest.group)
        words: list[str | Path] = [
            "backup",
            "--json",
            "--host",
            f"{manifest.cluster}/{manifest.group}",
            "--tag",
            TAG,
            *paths,
        ]
        words += [f"--exclude={_pattern(path)}" for path in skip] + [f"--parent={one.id}" for one in earlier[-1:]]
        words += [f"--tag={NAMED}", f"--tag=name={name}"] if name else []
        self.restic(*words, "--tag", INCOMPLETE if manifest.problems else GOOD, step="Saving the backup")
        return self.backups(manifest.cluster, manifest.group)[-1]

    def restore(self, backup: Backup, paths: Sequence[Path], target: Path) -> None:
        """Unpack these paths of a backup, or all if there are none. /a/b becomes TARGET/a/b. A path may be missing."""
        only = [f"--include={_pattern(path)}" for path in paths]
        self.restic("restore", "--no-lock", backup.id, "--target", target, *only, step="Fetching from the backup")

    def size(self, backup: Backup) -> int:
        """Return the bytes that a whole backup takes when it is unpacked."""
        return int(json.loads(self.restic("stats", "--no-lock", "--json", backup.id)[1])["total_size"])

    def check(self, turn: int) -> None:
        """Check the repository's structure, and read a thirtieth of its data, which `turn` chooses."""
        self.restic("check", "--no-lock", f"--read-data-subset={turn % 30 + 1}/30", step="Checking the repository")
