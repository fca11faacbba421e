"""Replaces the contents of a group's storage by those of a backup.

The backup is unpacked into WORK on each file system, and then renamed into place. What it replaces is renamed into WORK
too. Every method can be repeated.
"""

import itertools
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from hamail.admin.backup import databases
from hamail.admin.backup.manifest import DUMPS, FOLDER, TREE, Dump
from hamail.admin.backup.repository import Repository
from hamail.admin.backup.whole_backup import RoomGuard, remove, sync
from hamail.admin.mail_store import databases as live_databases
from hamail.admin.mail_store.store import Progress
from hamail.admin.restore.journal import UNPACKED, WORK, Journal, read_journal
from hamail.services.backup.settings import make_private_folder
from hamail.services.base.setup_host import Machine
from hamail.services.filesystem import restore_detection
from hamail.system import mounts as mount_table
from hamail.system import safe_walk
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.holds import RESTORE_JOURNAL

FILE_SYSTEMS_OWN = ("lost+found", "aquota.user", "aquota.group")
QUEUE_FOLDERS = (*safe_walk.QUEUES, "bounce", "corrupt", "defer", "flush", "pid", "private", "public", "saved", "trace")
SAVED_QUEUES = ("deferred", "hold")
BLOCK_BYTES = 512


def queue_folders(queues: Iterable[Path]) -> list[Path]:
    """Return the folders that belong to these queues. A queue in a mount point shares its folder with the mail."""
    folders: list[Path] = []
    for queue in queues:
        if queue.is_mount():
            folders += [queue / name for name in QUEUE_FOLDERS]
        else:
            folders.append(queue)
    return folders


def used_bytes(folder: Path) -> int:
    return safe_walk.survey(folder, queue=False).space


def remove_unpacked(mounts: Iterable[Path]) -> None:
    for mount in mounts:
        remove(mount / WORK / UNPACKED)


def remove_journal(mount: Path) -> None:
    (mount / RESTORE_JOURNAL).unlink(missing_ok=True)
    sync(mount)


class StorageSwap:
    """The changes to the storage. The caller holds the store's lock, and stops the services where noted."""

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

    def flush(self) -> None:
        for mount in self.mounts:
            sync(mount)

    def save(self, **changes: bool) -> None:
        """Record progress, after all that was written before has reached the disk."""
        self.journal = msgspec.structs.replace(self.journal, **changes)
        self.flush()
        write_atomically(RealDisk(), self.mounts[0] / RESTORE_JOURNAL, msgspec.json.encode(self.journal))

    def unpack(self, repository: Repository, guard: RoomGuard) -> None:
        """Unpack and check the backup. Mail may be running."""
        earlier = read_journal(self.mounts[0])
        if earlier:  # What an unfinished restore has unpacked is about to be replaced.
            StorageSwap(earlier).save(unpacked=False, loaded=False)
        try:
            for mount in self.mounts:
                guard.unpack(repository, self.journal.backup, [self._in_backup[mount]], mount / WORK / UNPACKED)
            self._verify()
        except BaseException:
            remove_unpacked(self.mounts)
            raise

    def _verify(self) -> None:
        for mount in self.mounts:
            if not _is_folder(self.unpacked(mount) / TREE):
                raise SetupError(f"the backup lacks the contents of {mount}")
        for dump in self.journal.manifest.dumps:
            databases.verify(dump, self.dumps)

    def _present_files(self) -> Iterator[tuple[int, str]]:
        """Yield each file that a restore replaces, as the descriptor of its folder and its name."""
        for mount in self.mounts:
            for where, folders, files, descriptor in os.fwalk(mount):
                folders[:] = [name for name in folders if not self._stays(Path(where, name))]
                for name in files:
                    if not self._stays(Path(where, name)):
                        yield descriptor, name

    def _stays(self, path: Path) -> bool:
        is_hamails_own = path.parent in self.mounts and path.name.startswith(".hamail")
        return is_hamails_own or path in self._untouched

    def present_bytes(self) -> int:
        bytes_by_inode = {}
        for folder, name in self._present_files():
            if status := safe_walk.stat_entry(folder, name):
                bytes_by_inode[status.st_dev, status.st_ino] = status.st_blocks * BLOCK_BYTES
        return sum(bytes_by_inode.values())

    def discard(self) -> None:
        """With the services stopped, delete the present files. Their folders stay, so that services can still start."""
        for mount in self.mounts:
            remove(mount / FOLDER)  # Its hard links would keep the mail's blocks in use.
        for folder, name in self._present_files():
            os.unlink(name, dir_fd=folder)
        self.save(discarded=True)  # From now on, a second run sets aside whatever has arrived in between.

    def swap(self, link_targets: Iterable[str]) -> None:
        """With the services stopped, put the unpacked data in place. Top folders that the backup lacks stay."""
        self._make_queues()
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

    def _make_queues(self) -> None:
        """On a new or emptied disk, create each queue's own folder, and those above it."""
        for queue in map(Path, self.journal.manifest.queues):
            if mount := self._mount_of(queue):
                _copy_folders(self.unpacked(mount) / TREE, mount, queue.relative_to(mount))

    def _mount_of(self, path: Path) -> Path | None:
        return max((mount for mount in self.mounts if path.is_relative_to(mount)), default=None)

    def hold_queued_mail(self, machine: Machine, instances: Iterable[str]) -> None:
        """With Postfix stopped, put the backup's queued mail on hold, except what is still in the queue."""
        for queue in map(Path, self.journal.manifest.queues):
            mount = self._mount_of(queue)
            if mount is not None and (queue / "hold").is_dir():
                _move_to_hold(self.unpacked(mount) / TREE / queue.relative_to(mount), queue)
        for folder in instances:  # A queue file's name must match its inode, and postsuper renames it accordingly.
            machine.run_checked("postsuper", "-c", folder, "-s", "hold")

    def kept_dump(self, dump: Dump) -> Path:
        return self.aside(self.mounts[0]) / DUMPS / dump.file

    def keep_present_database(self, dump: Dump, progress: Progress) -> None:
        self.aside(self.mounts[0]).mkdir(0o700, exist_ok=True)
        live_databases.dump(dump.kind, dump.parameters, self.kept_dump(dump), progress)


def _move_to_hold(saved_queue: Path, queue: Path) -> None:
    owner = (queue / "hold").stat()
    present = {file.name for name in safe_walk.QUEUES for file in (queue / name).rglob("*")}
    saved = [file for name in SAVED_QUEUES for file in (saved_queue / name).rglob("*")]
    for file in saved:
        if stat.S_ISREG(file.lstat().st_mode) and file.name not in present:
            os.chown(file, owner.st_uid, owner.st_gid)  # Postfix may have another number on a new machine.
            file.rename(queue / "hold" / file.name)


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _copy_folders(source: Path, target: Path, path: Path) -> None:
    """Create what is missing of `path` below `target`, with the owners and modes that it has below `source`."""
    for part in (*reversed(path.parents), path):
        if not _is_folder(source / part):
            return
        status = (source / part).lstat()
        safe_walk.make_folder(target / part, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))


def _rename_to_new_name(path: Path, target: Path) -> None:
    """Rename a path if it exists. If an earlier run has used the name `target`, add a number to it."""
    if not os.path.lexists(path):
        return
    target.parent.mkdir(0o700, parents=True, exist_ok=True)
    numbered = (Path(f"{target}.{number}") for number in itertools.count(2))
    path.rename(next(name for name in itertools.chain([target], numbered) if not os.path.lexists(name)))
