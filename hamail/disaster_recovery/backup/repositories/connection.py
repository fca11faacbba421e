"""Runs restic on one repository, and looks after its cache."""

import json
import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup.repositories import cached_trees, restic
from hamail.disaster_recovery.backup.repositories.cache import CACHE
from hamail.disaster_recovery.backup.repositories.cached_trees import CachedTrees
from hamail.disaster_recovery.backup.repositories.restic_errors import (
    Outcome,
    RepositoryError,
    explain,
    without_password,
)
from hamail.disaster_recovery.backup.repositories.sealing import Key
from hamail.disaster_recovery.backup.salvage import snapshot_files
from hamail.disaster_recovery.backup.salvage.backends import Backend, open_backend
from hamail.disaster_recovery.backup.salvage.reader import Reader, Source
from hamail.services.backup import restic_versions, secret_format
from hamail.system.programs import CLEAN_ENVIRONMENT

# How long restic may do nothing, before and after the repository has answered for the first time.
FIRST_ANSWER_S = 45.0
STALLED_S = 600.0
UPGRADE_OR_USE_RESTIC = "Upgrade hamail, or use restic's own commands: hamailctl backup restic help"


class Connection:
    """Runs restic on one repository.

    Each method raises RepositoryError if restic fails. `address` can be shown, because it has no password.
    """

    has_met_damage = False  # True once something could be read only in spite of damage, or not at all.

    def __init__(self, secret: Mapping[str, str], progress: Progress) -> None:
        self.address = without_password(secret[secret_format.ADDRESS])
        self._progress = progress
        self._environment = {**CLEAN_ENVIRONMENT, "RESTIC_CACHE_DIR": str(CACHE), "RESTIC_PROGRESS_FPS": "2", **secret}
        self._patience_s = FIRST_ANSWER_S
        self._is_full = False  # True once restic has reported that the repository is full.
        self._cached_trees: CachedTrees | None = None

    @property
    def folder(self) -> Path | None:
        """The real path of a local repository, or None for an address with a scheme such as "sftp:"."""
        path = self.address.removeprefix("local:")
        if re.match(r"\w+:", path):
            return None
        return Path(os.path.realpath(Path("/", path)))

    @property
    def environment(self) -> Mapping[str, str]:
        """The variables with which restic runs. They include the secret."""
        return self._environment

    @property
    def _cache(self) -> Path:
        return Path(self._environment["RESTIC_CACHE_DIR"])

    def restic(self, *words: str | Path, step: str = "", codes: Sequence[int] = (0,)) -> Outcome:
        """Run restic, which must end with one of the `codes`. `step` is shown as progress."""
        outcome = self._run(words, step)
        if outcome.code not in codes:
            error = explain(self.address, outcome)
            self._is_full = self._is_full or error.kind == "full"
            raise error
        self._patience_s = STALLED_S
        return outcome

    def _run(self, words: Sequence[str | Path], step: str) -> Outcome:
        return restic.run(words, self._environment, self._patience_s, step, self._progress)

    def _with_sound_cache(self, *words: str | Path, step: str = "", codes: Sequence[int] = (0,)) -> Outcome:
        """Run restic. If it reports damage, remove its cache and try once more.

        restic 0.14 takes a damaged file in its cache for damage in the repository.
        """
        try:
            return self.restic(*words, step=step, codes=codes)
        except RepositoryError as error:
            if error.kind != "damaged" or not self.drop_cache():
                raise
        return self.restic(*words, step=step, codes=codes)

    def drop_cache(self) -> bool:
        """Remove restic's copies of this repository's files, and return whether there were any."""
        if not self._cache.is_dir():
            return False
        folder = self._cache / self.identity()
        was_there = folder.is_dir()
        shutil.rmtree(folder, ignore_errors=True)
        return was_there

    def cached_trees(self, snapshot_id: str) -> CachedTrees | None:
        """Return the trees in restic's cache, or None if it lacks this snapshot, or if hamail does not know its format.

        The version of restic decides that, because a known one opens only repositories of a known version.
        """
        if self._cached_trees is None:
            folder = cached_trees.folder_with(self._cache, snapshot_id)
            if folder is None or not restic_versions.is_known(self.restic_version()):
                return None
            self._cached_trees = CachedTrees(folder, Key(self._ask("cat", "masterkey")))
        self._cached_trees.read_new_indexes()
        return self._cached_trees

    def backend(self) -> Backend:
        return open_backend(self._environment, self.folder)

    def _ask(self, *words: str) -> bytes:
        """Run restic without a lock and without the cache, and return its output."""
        return self.restic(*words, "--no-lock", "--no-cache").output

    def _unknown_format(self) -> str:
        """Return why hamail's own code must neither read nor write this repository, or "" if it may."""
        version = json.loads(self._ask("cat", "config")).get("version")
        is_known = version in restic_versions.REPOSITORY_VERSIONS
        return "" if is_known else f"hamail does not know version {version} of its format"

    def restic_version(self) -> str:
        return restic_versions.version_in(self.restic("version").output.decode(errors="replace"))

    @property
    def copies_folder(self) -> Path:
        """The folder in which restic's repair leaves a copy of each pack that it removes."""
        return self._cache / f"repair-{self.identity()}"

    def let_restic_repair(self, words: Sequence[str], folder: Path) -> None:
        """Run one of restic's repairs in an emptied folder. Only a new survey shows what that has achieved."""
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(0o700, parents=True)
        restic.run(
            [*words, "--no-cache"], self._environment, STALLED_S, "Letting restic repair", self._progress, folder
        )

    def _corrected_snapshots(self, id_prefixes: Sequence[str]) -> dict[str, dict[str, Any]]:
        """Return those of the snapshots that restic cannot load whose damage can be corrected."""
        if self._unknown_format():
            return {}
        ids = [name for name in self._ask("list", "snapshots").decode().split() if name.startswith(tuple(id_prefixes))]
        return snapshot_files.all_corrected(self.backend, Key(self._ask("cat", "masterkey")), ids)

    @contextmanager
    def reader(self) -> Iterator[Reader]:
        """Read the repository with hamail's own code, which is slower than restic but goes on after damage."""
        if unknown := self._unknown_format():
            reason = f"restic has failed on the repository {self.address}, and {unknown}"
            raise RepositoryError("damaged", reason, UPGRADE_OR_USE_RESTIC)
        with closing(Reader(Source(self._ask, self.backend, self.folder, self._cache, self._progress))) as reader:
            yield reader
            self.has_met_damage = self.has_met_damage or reader.has_met_damage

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
