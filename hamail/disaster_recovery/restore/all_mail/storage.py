"""Replaces the contents of a group's storage by those of a backup.

The backup is unpacked into WORK on each file system, and then renamed into place. What it replaces is renamed into a
set-aside entry. Every method can be repeated.

The swap goes place by place. A pair's places are its mount points. On a plain disk they are the mail folders, to which
users may control the way, so no link of theirs is followed.
"""

import itertools
import os
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from hamail.core.model.unfinished_work import RESTORE
from hamail.disaster_recovery.backup.manifest import DUMPS, FOLDER, TREE, translated
from hamail.disaster_recovery.backup.overwritten.notes import note_full_restore
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.whole_backup import RoomGuard, remove, sync
from hamail.disaster_recovery.restore.all_mail.journal import JOURNAL, UNPACKED, WORK, Journal, read_journal
from hamail.disaster_recovery.restore.all_mail.kept_files import (
    NewerFiles,
    attachment_folders,
    mail_roots,
    mailbox_places,
)
from hamail.disaster_recovery.restore.all_mail.newer_mail import StoredFile
from hamail.disaster_recovery.set_aside import entries
from hamail.disaster_recovery.set_aside.entries import Entry
from hamail.services.backup import snapshot_folder
from hamail.services.base import places as place_records
from hamail.services.base.places import Places
from hamail.services.base.records import make_private_folder
from hamail.services.base.setup_host import Machine
from hamail.services.companions import bind_mounts
from hamail.services.dovecot.mailboxes.users import User, printable
from hamail.services.postfix import commands as postfix_commands
from hamail.services.storage_safety import restore_detection
from hamail.system import mounts as mount_table
from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.host import is_below
from hamail.system.private_folders import protect_entries

# These names in a mount point belong to the file system itself, so a restore leaves them alone.
FILE_SYSTEMS_OWN = ("lost+found", "aquota.user", "aquota.group")
QUEUE_FOLDERS = (*safe_walk.QUEUES, "bounce", "corrupt", "defer", "flush", "pid", "private", "public", "saved", "trace")
SAVED_QUEUES = ("deferred", "hold")  # The queues of the backup whose mail --queue puts on hold.
DUPLICATES = "twins"  # The stored name of the file in WORK that lists the files which --overwrite has deleted.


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


def remove_snapshots(mounts: Iterable[Path]) -> None:
    """Remove the backups' snapshots, whose hard links keep replaced or deleted mail on the disk.

    The next backup makes a new snapshot.
    """
    for mount in mounts:
        snapshot_folder.discard(mount)


def remove_journal(mount: Path) -> None:
    (mount / WORK / DUPLICATES).unlink(missing_ok=True)
    (mount / RESTORE_JOURNAL).unlink(missing_ok=True)
    sync(mount)


def _paths_in_backup(journal: Journal) -> dict[str, str]:
    """Map each place that the backup covers to its path in the backup."""
    manifest = journal.manifest
    if journal.places is None:
        # The backup has each mount point under its name in cluster.toml, which may lead through a link.
        return {os.path.realpath(mount): str(Path(mount, FOLDER, TREE)) for mount in manifest.mounts}
    return {place: str(saved) for place in journal.places if (saved := manifest.in_tree(place))}


class StorageSwap:
    """Unpacks a backup on the storage, swaps it with the present data, and records the progress in the journal.

    The caller holds the store's lock, and stops the services where noted.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        manifest = journal.manifest
        self.mounts = [Path(mount).resolve() for mount in journal.mounts or manifest.mounts]
        self.places = Places(self.mounts if journal.places is None else journal.places)
        self._saved = _paths_in_backup(journal)
        self._places_by_saved_path = {saved: place for place, saved in self._saved.items()}
        # The folders of the backup that are unpacked on each disk. The very first has the dumps.
        self.saved_folders: dict[Path, list[Path]] = {mount: [] for mount in self.mounts}
        self.saved_folders[self.mounts[0]].append(Path(manifest.mounts[0], FOLDER))
        for folder in (Path(mount, FOLDER) for mount in manifest.mounts):
            users = (place for place, saved in self._saved.items() if Path(saved).is_relative_to(folder))
            for mount in filter(None, {self._mount_of(Path(place)) for place in users}):
                self.saved_folders[mount] = list(dict.fromkeys([*self.saved_folders[mount], folder]))
        self.dumps = self.unpacked(self.mounts[0]) / DUMPS
        self.present_users: Mapping[str, User] = {}  # A new entry notes them, so that their mail can be opened.
        self._untouched = {Path(path) for path in journal.untouched}
        self._untouched |= {mount / name for mount in self.mounts for name in FILE_SYSTEMS_OWN}
        self._untouched |= {mount / bind_mounts.TOP for mount in self.mounts}  # `service_data` restores these.
        self._untouched |= {Path(mount.point) for mount in mount_table.mounts()}

    def unpacked(self, mount: Path) -> Path:
        """Return the folder into which the backup of a mount point is unpacked."""
        return mount / WORK / UNPACKED / self.saved_folders[mount][0].relative_to("/")

    def unpacked_path(self, path: Path) -> Path:
        """Return where the backup has a real path on the storage, once it is unpacked."""
        mount = self._mount_of(path) or self.mounts[0]
        return mount / WORK / UNPACKED / translated(path, self._saved).relative_to("/")

    def real_path(self, in_backup: str) -> str:
        """Return the real path that a path in the backup mirrors, or "" if the restore does not put it in place."""
        top = in_backup
        while top and top not in self._places_by_saved_path:
            top = top.rpartition("/")[0]
        return self._places_by_saved_path[top] + in_backup.removeprefix(top) if top else ""

    def real_paths(self, in_backup: Iterable[Path]) -> list[str]:
        """Return the real paths of those paths in the backup that mirror the storage, or hold whole places."""
        paths = []
        for path in map(str, in_backup):
            if real := self.real_path(path):
                paths.append(real)
            else:
                paths += [place for place, saved in self._saved.items() if is_below(saved, path)]
        return paths

    def entries(self) -> list[Entry]:
        """Return what this restore, and those whose place it has taken, have set aside. The oldest comes first."""
        beginnings = tuple(f"{stamp}-" for stamp in (*self.journal.earlier_stamps, self.journal.stamp))
        return [entry for entry in reversed(entries.list_entries(self.mounts)) if entry.name.startswith(beginnings)]

    def entry_name(self, number: int = 1) -> str:
        return f"{self.journal.stamp}-{number}"

    def _begin_entry(self, name: str) -> Entry:
        users = {**self.journal.manifest.users, **self.present_users}
        return entries.begin_tree(self.mounts, RESTORE, users, name)

    def in_entry(self, entry: Entry, path: Path) -> Path | None:
        """Return where a set-aside entry keeps a real path, or None if the path is not on the storage."""
        mount = self._mount_of(path)
        return entry.tree(mount) / path.relative_to(mount) if mount else None

    def former_paths(self, path: Path) -> list[Path]:
        return list(filter(None, (self.in_entry(entry, path) for entry in self.entries())))

    def adopt_folders_of_0_3_0(self) -> None:
        """Make entries of what an unfinished restore of hamail 0.3.0 has set aside in WORK."""
        for stamp in (*self.journal.earlier_stamps, self.journal.stamp):
            for mount in self.mounts:
                old = mount / WORK / stamp
                if not old.is_dir():
                    continue
                entry = self._begin_entry(f"{stamp}-1")
                for name, target in ((entries.RELEASED_TREE, entry.tree(mount)), (DUMPS, entry.folder(mount) / DUMPS)):
                    with suppress(FileNotFoundError):
                        (old / name).rename(target)
                with suppress(OSError):
                    old.rmdir()

    def make_folders(self) -> None:
        for mount in self.mounts:
            make_private_folder(mount / WORK)

    def flush(self) -> None:
        for mount in self.mounts:
            sync(mount)

    def save(self, **changes: Any) -> None:
        """Record progress, after all that was written before has reached the disk."""
        self.journal = msgspec.structs.replace(self.journal, **changes)
        self.flush()
        JOURNAL.write(self.mounts[0] / RESTORE_JOURNAL, self.journal)

    def unpack(self, repository: Repository, guard: RoomGuard) -> None:
        """Unpack the backup, and note what it has lost. Mail may be running."""
        earlier = read_journal(self.mounts[0])
        if earlier:  # What an unfinished restore has unpacked is about to be replaced.
            StorageSwap(earlier).save(
                unpacked=False, surplus=None, swapped=False, kept_newer=False, losses=None, loaded=False, carried=None
            )
        lost = []
        try:
            for mount, folders in self.saved_folders.items():
                if folders:
                    lost += guard.unpack(repository, self.journal.backup, folders, mount / WORK / UNPACKED)
                    _require_trees(mount, folders)
        except BaseException:
            remove_unpacked(self.mounts)
            raise
        self.journal.damaged = sorted(set(self.real_paths([*lost, *map(Path, self.journal.backup.lost)])))

    def _places_on(self, mount: Path) -> list[Path]:
        """Return the places on one disk that the restore may replace."""
        own = (place for place in self.places if self._mount_of(place) == mount)
        return [place for place in own if place == mount or not self._is_left_alone(place)]

    def present_files(self, mounts: Iterable[Path] = ()) -> Iterator[StoredFile]:
        """Yield each file that a restore replaces in these mount points, or in all."""
        for mount in mounts or self.mounts:
            for place in self._places_on(mount):
                with _unless_gone(), safe_walk.open_folder(place.parent) as parent:
                    status = os.lstat(place.name, dir_fd=parent)
                    if stat.S_ISDIR(status.st_mode):
                        yield from self._files_in(place, parent)
                    else:
                        yield StoredFile(str(place), parent, place.name, status)

    def _files_in(self, place: Path, parent: int) -> Iterator[StoredFile]:
        for inner, folders, files, descriptor in os.fwalk(place.name, dir_fd=parent):
            where = place.parent / inner
            folders[:] = [name for name in folders if not self._is_left_alone(where / name)]
            for name in files:
                if inner == place.name and self._is_left_alone(place / name):
                    continue
                try:
                    status = os.lstat(name, dir_fd=descriptor)
                except OSError:
                    continue  # It has just been deleted, or the file system is damaged.
                yield StoredFile(f"{where}/{name}", descriptor, name, status)

    def _is_left_alone(self, path: Path) -> bool:
        """True for a path that a restore neither replaces nor sets aside, such as a queue or hamail's own folders."""
        is_hamails_own = path.parent in self.mounts and path.name.startswith(".hamail")
        return is_hamails_own or path in self._untouched

    def _holds_untouched(self, path: Path) -> bool:
        return _is_folder(path) and any(path in kept.parents for kept in self._untouched)

    def swap(self) -> None:
        """With the services stopped, put the unpacked data in place. Top folders without mail stay if it lacks them."""
        if self.journal.swapped:
            return
        if self.journal.is_before_swap:
            self.save(surplus=[str(path) for mount in self.mounts for path in self._surplus_on(mount)])
        self._make_queues()
        for mount in self.mounts:
            if self.journal.is_plain or self.journal.manifest.stack:  # The UIDs are raised only in the recorded places.
                place_records.record(mount, (place for place in self._places_on(mount) if self._is_saved(place)))
            restore_detection.record_lost_writes(str(mount))  # Dovecot's agent then raises the UIDs before it starts.
            restore_detection.flag_restored_on_storage(str(mount))
            for place in filter(self._is_saved, self._places_on(mount)):
                if place == mount:
                    self._replace_whole_disk(mount)
                else:
                    self._replace_place(place)
        for path in self.journal.surplus or ():
            with _unless_gone():
                self.set_aside(Path(path))
        self.recreate(set(self.journal.surplus or ()).intersection(self.journal.places or ()))
        note_full_restore(self.mounts[0], self.journal.backup)
        self.save(swapped=True)

    def _is_saved(self, place: Path) -> bool:
        """True if the backup's copy of a place is unpacked. A link in the backup could lead anywhere, and is none."""
        unpacked = self.unpacked_path(place)
        return str(place) in self._saved and unpacked.exists() and unpacked.resolve() == unpacked

    def _replace_whole_disk(self, mount: Path) -> None:
        unpacked = self.unpacked_path(mount)
        protect_entries(unpacked)  # In an older backup, a user may own the mount point.
        with safe_walk.open_folder(unpacked) as tree, safe_walk.open_folder(mount) as top:
            safe_walk.copy_attributes(tree, top)
        self._move_in(unpacked, mount)

    def _replace_place(self, place: Path) -> None:
        """Replace a mail folder or an mbox. What one user has put in its way must not keep everybody's mail down."""
        try:
            self._make_like_saved(place.parent, self.unpacked_path(place).parent)
            self._put_in_place(self.unpacked_path(place), place)
        except OSError as error:
            if error.errno not in safe_walk.GONE:
                raise
            problem = printable(f"{place} is not restored, because a link or a file is in its way: {error}")
            self.journal.problems = [*self.journal.problems, problem]

    def _make_like_saved(self, folder: Path, unpacked: Path) -> None:
        """Create a missing folder and those above it, with the owners and modes that the backup has."""
        if not os.path.lexists(folder) and _is_folder(unpacked):
            self._make_like_saved(folder.parent, unpacked.parent)
            status = unpacked.lstat()
            safe_walk.make_folder(folder, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))

    def _surplus_on(self, mount: Path) -> Iterator[Path]:
        """Yield the mail on a disk that the backup lacks. A new user's place stays, unless the restore is exact."""
        manifest = self.journal.manifest
        of_saved_users = Places(mailbox_places(manifest) | attachment_folders(manifest))
        for place in self._places_on(mount):
            if place == mount or self._holds_untouched(place):
                yield from self._surplus_in(place) if self._is_saved(place) else ()
            elif _is_folder(place) and not self._is_saved(place):
                is_users_place = of_saved_users.holds(place) or of_saved_users.are_below(place)
                if is_users_place or (self.journal.exact and any(mail_roots(place))):
                    yield place

    def _surplus_in(self, folder: Path) -> Iterator[Path]:
        """Yield the folders with mail that the backup lacks, so that nothing would replace them."""
        places = mailbox_places(self.journal.manifest) | attachment_folders(self.journal.manifest)
        omitted = set(map(Path, self.journal.manifest.omitted))
        for path in sorted(folder.iterdir()):
            if self._is_left_alone(path) or path in omitted or not _is_folder(path):
                continue
            if self._holds_untouched(path):
                yield from self._surplus_in(path)
            elif not os.path.lexists(self.unpacked_path(path)):
                is_users_place = any(place.is_relative_to(path) for place in places)
                if is_users_place or any(mail_roots(path)):
                    yield path

    def _move_in(self, source: Path, target: Path) -> None:
        for new in sorted(source.iterdir()):
            self._put_in_place(new, target / new.name)

    def _put_in_place(self, new: Path, path: Path) -> None:
        if self._is_left_alone(path):
            return
        if not self._holds_untouched(path):
            self.set_aside(path)
            _rename(new, path)
        elif _is_folder(new):
            self._move_in(new, path)

    def set_aside(self, path: Path) -> None:
        """Rename a path into a set-aside entry of this restore.

        If the services have run since an earlier attempt, the path is there a second time, and needs another entry.
        """
        if not os.path.lexists(path):
            return
        known = {entry.name: entry for entry in self.entries()}
        for number in itertools.count(1):
            name = self.entry_name(number)
            target = self.in_entry(known.get(name) or self._begin_entry(name), path)
            assert target is not None
            if not os.path.lexists(target):
                target.parent.mkdir(0o700, parents=True, exist_ok=True)
                _rename(path, target)
                return

    def keep_newer_files(self) -> None:
        """With the services stopped, bring back the mailboxes and files that are newer than the backup."""
        if self.journal.kept_newer or self.journal.exact:
            return
        trees = [(entry.tree(mount), mount) for entry in self.entries() for mount in self.mounts]
        parts = [NewerFiles(self.journal.manifest, tree, mount) for tree, mount in trees if tree.is_dir()]
        if attachment_folders(self.journal.manifest) and any(part.has_new_mailbox() for part in parts):
            for part in parts:
                part.link_attachments()
            self.flush()
        stack = self.journal.manifest.stack
        for part in parts:
            places = Places(self._places_on(part.mount))
            # A newer file of a container's database would not fit the restored ones.
            part.bring_back(places.common_with(Places(stack.mail_folders)) if stack else places)
        problems = [problem for part in parts for problem in part.problems]
        left_files = [printable(path) for part in parts for path in part.left]
        self.save(kept_newer=True, left_files=left_files, problems=[*self.journal.problems, *map(printable, problems)])

    def recreate(self, link_targets: Iterable[str]) -> None:
        """Give the users whose mail is all set aside an empty mail folder, because a link leads there."""
        set_aside = self.entries()
        for target in map(Path, link_targets):
            mount = self._mount_of(target)
            if mount is None:
                continue
            for entry in set_aside:
                _copy_folders(entry.tree(mount), mount, target.relative_to(mount))

    def _make_queues(self) -> None:
        """On a new or emptied disk, create each queue's own folder, and those above it."""
        for queue in map(Path, self.journal.manifest.queues):
            if self._mount_of(queue):
                self._make_like_saved(queue, self.unpacked_path(queue))
                self._make_like_saved(queue / "hold", self.unpacked_path(queue / "hold"))

    def _mount_of(self, path: Path) -> Path | None:
        """Return the mount point of a path in one of the places, and None for any other."""
        if not self.places.holds(path):
            return None
        return max((mount for mount in self.mounts if path.is_relative_to(mount)), default=None)

    def hold_queued_mail(self, machine: Machine, instances: Iterable[str]) -> None:
        """With Postfix stopped, put the backup's queued mail on hold, except what is still in the queue."""
        for queue in map(Path, self.journal.manifest.queues):
            if self._mount_of(queue) and (queue / "hold").is_dir():
                _move_to_hold(self.unpacked_path(queue), queue)
        for folder in instances:  # A queue file's name must match its inode, and postsuper renames it accordingly.
            machine.run_checked(*postfix_commands.repair_hold_queue(folder))

    def kept_dumps(self) -> Path:
        """Return the folder for the dumps of the databases that are replaced."""
        folder = self._begin_entry(self.entry_name()).folder(self.mounts[0]) / DUMPS
        folder.mkdir(0o700, exist_ok=True)
        return folder


def _require_trees(mount: Path, saved_folders: Iterable[Path]) -> None:
    for folder in saved_folders:
        if not _is_folder(mount / WORK / UNPACKED / folder.relative_to("/") / TREE):
            raise SetupError(f"the backup lacks the contents of {folder.parent}", "Choose another with --backup")


@contextmanager
def _unless_gone() -> Iterator[None]:
    """Ignore that a path is missing, or that a user's link is on the way to it."""
    try:
        yield
    except OSError as error:
        if error.errno not in safe_walk.GONE:
            raise


def _rename(old: Path, new: Path) -> None:
    with safe_walk.open_folder(old.parent) as source, safe_walk.open_folder(new.parent) as target:
        os.rename(old.name, new.name, src_dir_fd=source, dst_dir_fd=target)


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
