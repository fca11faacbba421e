"""A service's folder on the storage: whether its copy is complete, who owns it, and how it is put in place.

The configuration comes through hamaild, which must not choose what root mounts. So a folder is mounted only if root
has given it a place on the storage, where nobody else can write. The functions raise OSError.
"""

import errno
import fcntl
import grp
import os
import pwd
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from hamail.services.base import covers
from hamail.services.companions import bind_mounts
from hamail.services.companions.bind_mounts import CHANGED_BY_HAND, DATA
from hamail.system import mounts, safe_walk
from hamail.system.disk import RealDisk
from hamail.system.stored_records import EssentialRecord, UnusableRecord

RECORD = "record.json"


class Record(Struct, frozen=True, kw_only=True):
    """The record of a service's folder on the storage. It exists once the folder's copy is complete."""

    # The names of the folder's owner, whose uid and gid may differ between the nodes.
    user: str
    group: str
    # The numbers that stand for that owner in the folder. There are several only while they are being changed.
    uids: list[int]
    gids: list[int]
    # True once it has been mounted. From then on, it is newer than the folder that it was copied from.
    is_used: bool


_RECORD = EssentialRecord(Record, "Put it back from a backup")


class StoredFolder(NamedTuple):
    """A service's folder on the storage.

    For /var/lib/redis, `place` is MOUNT/service-data/var+lib+redis. It holds the folder `data` and the file RECORD.
    """

    mount: Path  # The real path of the storage's mount point.
    folder: str  # The path at which the service looks for it.

    @property
    def place(self) -> Path:
        return self.data.parent

    @property
    def data(self) -> Path:
        return bind_mounts.source_of(self.mount, self.folder)

    @property
    def is_complete(self) -> bool:
        return (self.place / RECORD).exists() and self.data.is_dir()

    @property
    def is_used(self) -> bool:
        return self.is_complete and _read_record(self.place).is_used

    def begin_copy(self) -> None:
        """Create the place, and remove its record, so that the copy counts as incomplete."""
        safe_walk.make_folder(self.place.parent, mode=0o700)
        with self._locked_place() as place:
            place.mkdir(0o700, exist_ok=True)
            (place / RECORD).unlink(missing_ok=True)
            RealDisk().sync_directory(place)

    def finish_copy(self) -> None:
        """Mark the copy as complete, by writing the record with its owner."""
        uid, gid = _owner_ids_of(self.data)
        record = Record(user="", group="", uids=[uid], gids=[gid], is_used=False)
        with suppress(KeyError):
            record = replace(record, user=pwd.getpwuid(uid).pw_name)
        with suppress(KeyError):
            record = replace(record, group=grp.getgrgid(gid).gr_name)
        _write_record(self.place, record)

    def is_mounted(self) -> bool:
        return bind_mounts.is_mounted(self.mount, self.folder)

    def mount_in_place(self, prepare: Callable[[Path], None] | None = None) -> None:
        """Bind-mount the stored data at the service's usual path, unless it is mounted there already.

        The mount stays for as long as the storage's does, so that the service's own tools see its real data. `prepare`
        gets the path of the data before any other process can reach it.
        """
        with self._locked_place() as place:
            if self.is_mounted():
                return
            _change_to_local_ids(place)
            if prepare is not None:
                prepare(place / DATA)
            # An earlier bind mount may still be there, and show a folder that a restore has since replaced.
            outdated = mounts.mounted_at(self.folder)
            if outdated is not None and bind_mounts.is_service_mount(outdated):
                bind_mounts.unmount(self.folder, bind_mounts.MNT_DETACH)
            bind_in_place(place / DATA, Path(self.folder))

    @contextmanager
    def _locked_place(self) -> Iterator[Path]:
        """Yield a path to the place that stays valid even if the owner of the mount point renames its parent."""
        with safe_walk.open_folder(self.place.parent) as top:
            status = os.fstat(top)
            if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                raise OSError(errno.EPERM, f"{self.place.parent} must belong to root, and be writable only by root")
            fcntl.flock(top, fcntl.LOCK_EX)
            yield Path(f"/proc/self/fd/{top}", self.place.name)


def find(mount_points: Iterable[str | Path], folder: str) -> StoredFolder | None:
    """Return the complete copy of `folder` on one of these mount points, or None."""
    candidates = (StoredFolder(Path(point).resolve(), folder) for point in mount_points)
    return next((candidate for candidate in candidates if candidate.is_complete), None)


def _owner_ids_of(top: Path) -> tuple[int, int]:
    """Return the first user and the first group other than root. The folder itself may belong to root."""
    uid = gid = 0
    for _, _, files, folder in os.fwalk(top):
        for name in (".", *files):
            status = os.lstat(name, dir_fd=folder)
            uid = uid or status.st_uid
            gid = gid or status.st_gid
            if uid and gid:
                return uid, gid
    return uid, gid


def bind_in_place(source: Path, folder: Path) -> None:
    if folder.resolve() != folder:
        raise OSError(errno.ELOOP, "a symbolic link leads elsewhere on this node", str(folder))
    covers.lift(folder)
    owner = source.stat()
    safe_walk.make_folder(folder, owner.st_uid, owner.st_gid, stat.S_IMODE(owner.st_mode))
    with safe_walk.open_folder(folder) as target:
        bind_mounts.bind(source, Path(f"/proc/self/fd/{target}"))


def _read_record(place: Path) -> Record:
    try:
        return _RECORD.require(place.resolve() / RECORD)
    except UnusableRecord as error:
        raise OSError(errno.EBADMSG, error.reason) from None


def _write_record(place: Path, record: Record) -> None:
    _RECORD.write(place / RECORD, record)


def _change_to_local_ids(place: Path) -> None:
    """Give the files the numbers that their owner has on this node. Any node can finish that after a power cut."""
    record = _read_record(place)
    if (place / CHANGED_BY_HAND).exists():
        uid, gid = _owner_ids_of(place / DATA)
        record = replace(record, uids=[*record.uids, uid], gids=[*record.gids, gid])
        _write_record(place, record)
        (place / CHANGED_BY_HAND).unlink()
    uid = record.uids[-1]
    gid = record.gids[-1]
    with suppress(KeyError):
        uid = pwd.getpwnam(record.user).pw_uid
    with suppress(KeyError):
        gid = grp.getgrnam(record.group).gr_gid
    final_record = replace(record, uids=[uid], gids=[gid], is_used=True)
    if record.uids != final_record.uids or record.gids != final_record.gids:
        _write_record(place, replace(record, uids=[*record.uids, uid], gids=[*record.gids, gid]))
        _change_owner(place / DATA, record, uid, gid)
    if record != final_record:
        _write_record(place, final_record)


def _change_owner(top: Path, former: Record, uid: int, gid: int) -> None:
    for _, _, files, folder in os.fwalk(top):
        for name in (".", *files):
            status = os.lstat(name, dir_fd=folder)
            new_uid = uid if status.st_uid in former.uids else -1
            new_gid = gid if status.st_gid in former.gids else -1
            os.chown(name, new_uid, new_gid, dir_fd=folder, follow_symlinks=False)
    with safe_walk.open_folder(top.resolve()) as folder:
        safe_walk.sync_file_system(folder)
