"""Replaces the contents of a group's storage by those of a backup.

The backup is unpacked into WORK on each file system, and then renamed into place. What it replaces is renamed into WORK
too. A journal exists from just before the first change until mail runs again, and every step can be repeated.
"""

import itertools
import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.admin.backup import databases
from hamail.admin.backup.manifest import CONFIGURATION, DUMPS, FOLDER, TREE, Dump, Manifest
from hamail.admin.backup.repository import Backup, Repository, RepositoryError
from hamail.admin.mail_store.store import Progress, spare_bytes
from hamail.core.wording.render import format_bytes
from hamail.services.backup.settings import make_private_folder
from hamail.services.filesystem import restore_detection
from hamail.system import mounts as mount_table
from hamail.system import programs, safe_walk
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError

WORK = ".hamail-restore"
JOURNAL = "journal.json"
UNPACKED = "unpacked"
FILES = Path("/var/backups/hamail-restore")  # The files from the old node's own disk are unpacked below this folder.
OVERHEAD_BYTES = 3000  # What a file is taken to need beyond its contents, because its last block is partly empty.
INODES_LEFT = 1000
FILE_SYSTEMS_OWN = ("lost+found", "aquota.user", "aquota.group")
QUEUE_FOLDERS = (*safe_walk.QUEUES, "bounce", "corrupt", "defer", "flush", "pid", "private", "public", "saved", "trace")


class Journal(Struct, kw_only=True):
    backup: Backup
    manifest: Manifest
    repository: str  # The name of its resource.
    stamp: str  # The name of the folder in WORK for the data that is set aside.
    queue: bool = False
    untouched: list[str] = []  # The folders of queues and of running databases.
    discarded: bool = False
    unpacked: bool = False
    loading: bool = False
    loaded: bool = False


def read_journal(mount: Path) -> Journal | None:
    file = mount / WORK / JOURNAL
    try:
        return msgspec.json.decode(file.read_bytes(), type=Journal)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise SetupError(f"{file} is damaged: {error}", "Remove it, and start the restore again") from None


def remove(path: Path) -> None:
    with suppress(FileNotFoundError), safe_walk.open_folder(path.parent) as parent:
        safe_walk.remove(parent, path.name)


def sync(path: Path) -> None:
    with safe_walk.open_folder(path) as folder:
        safe_walk.sync_file_system(folder)


def require_room(folders: Sequence[Path], size: int, files: int, reclaimed: int = 0) -> None:
    """`reclaimed` is the number of bytes that will be freed first."""
    needed = size + files * OVERHEAD_BYTES
    where = " and ".join(map(str, folders))
    if needed > (free := max(0, sum(map(spare_bytes, folders)) + reclaimed)):
        reason = f"the backup needs {format_bytes(needed)}, and {where} has room for {format_bytes(free)}"
        raise RepositoryError("full", reason)


def used_bytes(folder: Path) -> int:
    return safe_walk.survey(folder, queue=False).space


def queue_folders(queues: Iterable[Path]) -> list[Path]:
    """A queue in a mount point itself shares its folder with the mail."""
    return [path for one in queues for path in ([one / n for n in QUEUE_FOLDERS] if one.is_mount() else [one])]


def needs_uid_raise(mounts: Iterable[Path]) -> bool:
    return any(restore_detection.needs_uid_raise(str(mount)) for mount in mounts)


class RoomGuard:
    """A `Progress` that ends restic before it has filled a disk, because sizes are only estimates."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._folder: Path | None = None

    def __call__(self, step: str) -> None:
        if self._folder:
            room = os.statvfs(self._folder)
            if spare_bytes(self._folder) < 0 or room.f_favail < min(INODES_LEFT, room.f_files // 20):
                raise RepositoryError("full", f"there is no room to unpack the backup in {self._folder}")
        self._progress(step)

    @contextmanager
    def watching(self, folder: Path) -> Iterator[None]:
        self._folder = folder
        try:
            yield
        finally:
            self._folder = None

    def unpack(self, repository: Repository, backup: Backup, paths: Sequence[Path], target: Path) -> None:
        """Unpack into a new folder that only root can enter. After a failure, the folder is removed."""
        remove(target)
        target.mkdir(0o700)
        try:
            with self.watching(target):
                repository.restore(backup, paths, target)
        except BaseException:
            remove(target)
            raise


def dumps_in(root: Path, manifest: Manifest) -> Path:
    return root / Path(manifest.mounts[0], FOLDER, DUMPS).relative_to("/")


def unpack_files(repository: Repository, guard: RoomGuard, journal: Journal, *, everything: bool) -> Path:
    """Unpack /etc, cluster.toml and the dumps onto this node's own disk. `everything` adds keys and `also`."""
    manifest = journal.manifest
    dumps = dumps_in(Path("/"), journal.manifest)
    paths = [dumps, dumps.parent / CONFIGURATION, *map(Path, manifest.files if everything else ["/etc"])]
    FILES.mkdir(0o700, parents=True, exist_ok=True)
    guard.unpack(repository, journal.backup, paths, FILES / journal.stamp)
    return FILES / journal.stamp


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


class Restore:
    """The steps that change the storage. The caller holds the store's lock, and stops the services where noted."""

    def __init__(self, journal: Journal) -> None:
        # The backup has each mount point under its name in cluster.toml, which may lead through a link.
        self._in_backup = {Path(mount).resolve(): Path(mount, FOLDER) for mount in journal.manifest.mounts}
        self.journal = journal
        self.mounts = list(self._in_backup)
        self.dumps = self.unpacked(self.mounts[0]) / DUMPS
        self._untouched = {Path(path) for path in journal.untouched}
        self._untouched |= {mount / name for mount in self.mounts for name in FILE_SYSTEMS_OWN}
        self._untouched |= {Path(mount.point) for mount in mount_table.mounts()}

    def unpacked(self, mount: Path) -> Path:
        return mount / WORK / UNPACKED / self._in_backup[mount].relative_to("/")

    def aside(self, mount: Path) -> Path:
        return mount / WORK / self.journal.stamp

    def make_folders(self) -> None:
        for mount in self.mounts:
            make_private_folder(mount / WORK)

    def save(self, **changes: bool) -> None:
        """Record progress, after all that was written before has reached the disk."""
        self.journal = msgspec.structs.replace(self.journal, **changes)
        for mount in self.mounts:
            sync(mount)
        write_atomically(RealDisk(), self.mounts[0] / WORK / JOURNAL, msgspec.json.encode(self.journal))

    def unpack(self, repository: Repository, guard: RoomGuard) -> None:
        """Unpack and check the backup. Mail may be running."""
        if earlier := read_journal(self.mounts[0]):  # What an unfinished restore has unpacked is about to be replaced.
            Restore(earlier).save(unpacked=False, loaded=False)
        try:
            for mount in self.mounts:
                guard.unpack(repository, self.journal.backup, [self._in_backup[mount]], mount / WORK / UNPACKED)
            self._verify()
        except BaseException:
            for mount in self.mounts:
                remove(mount / WORK / UNPACKED)
            raise

    def _verify(self) -> None:
        for mount in self.mounts:
            if not _is_folder(self.unpacked(mount) / TREE):
                raise SetupError(f"the backup lacks the contents of {mount}")
        for dump in self.journal.manifest.dumps:
            databases.verify(dump, self.dumps)

    def _present_files(self) -> Iterator[tuple[int, str]]:
        for mount in self.mounts:
            for where, folders, files, handle in os.fwalk(mount):
                for names in (folders, files):
                    names[:] = [name for name in names if not self._stays(Path(where, name))]
                yield from ((handle, name) for name in files)

    def _stays(self, path: Path) -> bool:
        return path in self._untouched or (path.parent in self.mounts and path.name.startswith(".hamail"))

    def present_bytes(self) -> int:
        found = filter(None, itertools.starmap(safe_walk.stat_entry, self._present_files()))
        return sum({(one.st_dev, one.st_ino): one.st_blocks * 512 for one in found}.values())

    def discard(self) -> None:
        """With the services stopped, delete the present files. Their folders stay, so that services can still start."""
        for mount in self.mounts:
            remove(mount / FOLDER)  # Its hard links would keep the mail's blocks in use.
        for folder, name in self._present_files():
            os.unlink(name, dir_fd=folder)
        self.save(discarded=True)  # From now on, a second run sets aside whatever has arrived in between.

    def swap(self, link_targets: Iterable[str]) -> None:
        """With the services stopped, put the unpacked data in place. Top folders that the backup lacks stay."""
        for mount in self.mounts:
            restore_detection.record_lost_writes(str(mount))  # Dovecot's agent then raises the UIDs before it starts.
            restore_detection.flag_restored_on_storage(str(mount))
            self._move_in(self.unpacked(mount) / TREE, mount, self.aside(mount) / "storage")
            # The snapshot shows the replaced data. It is deleted later, together with the rest of UNPACKED.
            _rename_to_new_name(mount / FOLDER, mount / WORK / UNPACKED / "snapshot")
        for target in map(Path, link_targets):
            self._recreate(target)

    def _move_in(self, source: Path, target: Path, aside: Path) -> None:
        for new in sorted(source.iterdir()):
            path = target / new.name
            if self._stays(path):
                continue
            if _is_folder(path) and any(path in kept.parents for kept in self._untouched):
                if _is_folder(new):
                    self._move_in(new, path, aside / new.name)
                continue
            _rename_to_new_name(path, aside / new.name)
            new.rename(path)

    def _recreate(self, target: Path) -> None:
        """Give a user who is newer than the backup an empty mail folder, because a link leads there."""
        if mount := self._mount_of(target):
            _copy_folders(self.aside(mount) / "storage", mount, target.relative_to(mount))

    def make_queues(self) -> None:
        """On a new disk, create each queue's own folder, and those above it."""
        for queue in map(Path, self.journal.manifest.queues):
            if mount := self._mount_of(queue):
                _copy_folders(self.unpacked(mount) / TREE, mount, queue.relative_to(mount))

    def _mount_of(self, path: Path) -> Path | None:
        return max((mount for mount in self.mounts if path.is_relative_to(mount)), default=None)

    def hold_queued_mail(self, instances: Iterable[str]) -> None:
        """With Postfix stopped, put the backup's queued mail on hold, except what is still in the queue."""
        for queue in map(Path, self.journal.manifest.queues):
            if (mount := self._mount_of(queue)) is None or not (queue / "hold").is_dir():
                continue
            saved = self.unpacked(mount) / TREE / queue.relative_to(mount)
            owner = (queue / "hold").stat()
            present = {file.name for name in safe_walk.QUEUES for file in (queue / name).rglob("*")}
            for file in [file for name in ("deferred", "hold") for file in (saved / name).rglob("*")]:
                if stat.S_ISREG(file.lstat().st_mode) and file.name not in present:
                    os.chown(file, owner.st_uid, owner.st_gid)  # Postfix may have another number on a new machine.
                    file.rename(queue / "hold" / file.name)
        for folder in instances:  # A queue file's name must match its inode, and postsuper renames it accordingly.
            programs.run(["postsuper", "-c", folder, "-s", "hold"], None).check()

    def keep_present_database(self, dump: Dump, progress: Progress) -> None:
        self.aside(self.mounts[0]).mkdir(0o700, exist_ok=True)
        databases.dump(dump.kind, dump.parameters, self.aside(self.mounts[0]) / DUMPS / dump.file, progress)

    def clean_up(self) -> None:
        (self.mounts[0] / WORK / JOURNAL).unlink(missing_ok=True)
        for mount in self.mounts:
            remove(mount / WORK / UNPACKED)
            sync(mount)


def _copy_folders(source: Path, target: Path, path: Path) -> None:
    """Create what is missing of `path` below `target`, with the owners and modes that it has below `source`."""
    for step in itertools.takewhile(lambda step: _is_folder(source / step), (*reversed(path.parents), path)):
        found = (source / step).lstat()
        safe_walk.make_folder(target / step, found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode))


def _rename_to_new_name(path: Path, target: Path) -> None:
    """Rename a path if it exists. If an earlier run has used the name `target`, add a number to it."""
    if os.path.lexists(path):
        target.parent.mkdir(0o700, parents=True, exist_ok=True)
        names = itertools.chain([target], (Path(f"{target}.{number}") for number in itertools.count(2)))
        path.rename(next(name for name in names if not os.path.lexists(name)))
