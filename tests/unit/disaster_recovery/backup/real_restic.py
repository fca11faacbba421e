"""The fake pair of `pair.py` with the real restic. `suite` chooses the Debian release that restic comes from."""

import atexit
import os
import shutil
import tempfile
from functools import cache
from pathlib import Path

from hamail.disaster_recovery.backup.manifest import FOLDER, TREE
from hamail.disaster_recovery.backup.repair import BackupRepair, RepairOptions
from hamail.disaster_recovery.backup.repositories import restic
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.setting_up import secret as secret_files
from hamail.services.backup import restic_versions
from hamail.system.programs import SYSTEM_PATH
from tests.unit.disaster_recovery.backup.pair import Pair
from tests.unit.disaster_recovery.backup.room import SUITE, suite_layers, weaken_key
from tests.unit.disaster_recovery.backup.spoil import locate, spoil
from tests.unit.procedures.kit import files_in

REAL_RUN = restic.run
REPAIRING_SUITE = "trixie"  # Its restic can replace a damaged pack, and that of Debian 12 cannot.


@cache
def _prepared(suite: str) -> Path:
    """Return a folder with an empty repository, and with a link to restic."""
    folder = Path(tempfile.mkdtemp(prefix="hamail-restic-"))
    atexit.register(shutil.rmtree, folder)
    layers = [f"{layer}/bin" for layer in suite_layers(suite).split(":") if layer]
    (folder / "restic").symlink_to(shutil.which("restic", path=":".join([*layers, SYSTEM_PATH])))
    assert REAL_RUN(["init", "--no-cache"], _secret(folder / "empty", folder), 60, "", lambda _: None).code == 0
    weaken_key(folder / "empty", "canary")
    for unused in (folder / "empty/data").iterdir():
        unused.rmdir()  # restic makes them when it needs them, and has less to list until then.
    return folder


def _secret(address: object, programs: Path) -> dict[str, str]:
    return {"RESTIC_REPOSITORY": str(address), "RESTIC_PASSWORD": "canary", "PATH": f"{programs}:{SYSTEM_PATH}"}


def without(files: dict, *paths: Path) -> dict:
    """Leave out the files with the names of these paths."""
    return {name: content for name, content in files.items() if not any(name.endswith(path.name) for path in paths)}


class RealPair(Pair):
    def __init__(self, folder, patch, suite: str = SUITE):
        super().__init__(folder, patch)
        self._prepared = _prepared(suite)
        patch.setattr(restic, "run", REAL_RUN)
        self.with_backups()
        self.vault_folder = folder / "vault"
        shutil.copytree(self._prepared / "empty", self.vault_folder)
        patch.setattr("hamail.admin.mail_store.store.mount_table.mount_of", lambda _: None)
        self.use_address(self.vault_folder)

    def use_address(self, address, programs: Path | None = None):
        self.secret = _secret(address, programs or self._prepared) | {"RESTIC_CACHE_DIR": str(self.folder / "cache")}
        secret_files.write(self.secrets["n1"] / "backup", self.secret)

    @property
    def repository(self) -> Repository:
        return Repository(self.secret)

    def backups(self) -> list[Backup]:
        return self.repository.backups("example", "mail")

    def in_backup(self, path: Path) -> Path:
        return self.mount / FOLDER / TREE / path.relative_to(self.mount)

    def spoil(self, backup: Backup, path: Path, **options) -> Path:
        return spoil(self.repository, backup, self.in_backup(path), folder=self.vault_folder, **options)

    @property
    def can_repair(self) -> bool:
        return restic_versions.can_repair(self.repository.restic_version())

    def locate(self, backup: Backup, path: Path):
        return locate(self.repository, backup, self.in_backup(path), self.vault_folder)

    def break_pack(self, backup: Backup, path: Path, fault: str) -> None:
        """Damage the pack that holds a path. It gets a "wrong byte", is "cut off" there, "empty" or "missing"."""
        if fault == "wrong byte":
            self.spoil(backup, path, one_bit=True)
            return
        pack, entry = self.locate(backup, path)
        if fault == "missing":
            pack.unlink()
        else:
            pack.chmod(0o600)
            os.truncate(pack, {"cut off": entry.offset + 1, "empty": 0}[fault])
        shutil.rmtree(self.folder / "cache")

    def only_file(self, kind: str) -> Path:
        """Return the repository's only index or snapshot, and remove the cache, which has a copy of it."""
        (file,) = (self.vault_folder / kind).iterdir()
        shutil.rmtree(self.folder / "cache", ignore_errors=True)
        return file

    def restored(self, backup: Backup) -> tuple[dict[str, bytes], list[Path]]:
        """Return the mailboxes' files as `live_files` does, and the paths that the restore has named as lost."""
        target = Path(tempfile.mkdtemp(dir=self.folder))
        home = self.in_backup(self.mount / "home")
        lost = self.repository.restore(backup, [home], target)
        files = files_in(target / home.relative_to("/"))
        shutil.rmtree(target)
        return files, lost

    def repair(self):
        return self.run(lambda context: BackupRepair(context, RepairOptions()))
