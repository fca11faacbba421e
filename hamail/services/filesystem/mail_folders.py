"""Shows the mail on the storage at its old paths, such as /var/vmail, by bind mounts.

The storage keeps a mail folder at the same path below its mount point. On the node, the folder is an empty mount point
with the mode 000, which has a cover while the storage is elsewhere. Mail folders may lie in users' homes, so no user's
link is followed here. Every function can be repeated, and raises OSError.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from hamail.services.base import covers
from hamail.services.companions import bind_mounts
from hamail.services.filesystem import rsync_runs
from hamail.system import locks, mounts, real_paths, safe_walk
from hamail.system.open_files import open_descriptor
from hamail.system.real_paths import ROOT

ACTIVE_SCRIPT = ".dovecot.sieve"  # The link in a user's home that points to the active Sieve script.
LOCK_WAIT_S = 10.0


class MailFolder(NamedTuple):
    """A folder of the node (`path`) that shows a folder on the storage (`stored`)."""

    path: Path
    stored: Path
    storage: Path  # The storage's mount point.

    @property
    def is_link(self) -> bool:
        """True if the folder is still a symbolic link to the storage, as hamail 0.5.0 has made it."""
        return self.path.is_symlink() and self.path.readlink() == self.stored

    @property
    def is_in_place(self) -> bool:
        """True if the path shows the stored mail whenever the storage is here."""
        return self.is_link or real_paths.leads_to(self.path, self.stored)

    def make_mount_point(self) -> None:
        """Put a mount point in the place of a link or an empty folder, or where the folder is missing.

        A folder with content stays, so that its mail is reported and not hidden. Mail must not be running here.
        """
        if not self.path.parent.is_dir():
            return  # The user has been deleted.
        if self.is_link:
            with safe_walk.open_folder(self.path.parent) as parent:
                os.unlink(self.path.name, dir_fd=parent)
        elif self._is_ordinary_folder() and not safe_walk.has_content(self.path):
            self._remove_folder()
        safe_walk.make_folder(self.path, mode=0)
        if self.is_in_place:
            redirect_active_script(self.path.parent, old=self.stored, new=Path(self.path.name))

    def mount(self) -> None:
        """Mount the stored folder on the mount point, in place of a cover or of a folder that has been replaced."""
        if self.path.is_symlink() or not self.path.is_dir():
            return
        if not self.stored.is_dir():
            self.cover()
            return
        with safe_walk.open_folder(self.stored) as source, safe_walk.open_folder(self.path.parent) as parent:
            if self._shows(parent, os.fstat(source)):
                return
            self._detach_mounts(parent)
            with open_descriptor(self.path.name, safe_walk.FOLDER, dir_fd=parent) as target:
                if real_paths.is_closed(os.fstat(target)):
                    bind_mounts.bind(Path(f"/proc/self/fd/{source}"), Path(f"/proc/self/fd/{target}"))

    def cover(self) -> None:
        """Cover the mount point, in place of what is mounted from the storage."""
        if not self._is_closed():
            self.unmount()
        if self._is_closed():
            covers.cover(self.path)

    def unmount(self) -> None:
        """Leave the bare mount point. A process that has files open there keeps them."""
        if self.path.parent.is_dir():
            with safe_walk.open_folder(self.path.parent) as parent:
                self._detach_mounts(parent)

    def remove_mount_point(self) -> None:
        self.unmount()
        if self._is_closed():
            self._remove_folder()

    def make_link(self) -> None:
        """Put a link in the place of the mount point, because hamail 0.5.0 mounts no mail folders."""
        self.remove_mount_point()
        if self.path.parent.is_dir() and not os.path.lexists(self.path):
            with safe_walk.open_folder(self.path.parent) as parent:
                os.symlink(self.stored, self.path.name, dir_fd=parent)
                os.fsync(parent)
        if self.is_link:
            redirect_active_script(self.path.parent, old=self.path, new=self.stored)

    def _is_ordinary_folder(self) -> bool:
        return self.path.is_dir() and not self._is_closed() and not os.path.ismount(self.path)

    def _is_closed(self) -> bool:
        return self.path.is_dir() and real_paths.is_closed(self.path.lstat())

    def _shows(self, parent: int, stored: os.stat_result) -> bool:
        status = safe_walk.stat_entry(parent, self.path.name)
        return status is not None and os.path.samestat(status, stored)

    def _detach_mounts(self, parent: int) -> None:
        """Remove the covers and the storage's folders from the path. Another file system stays."""
        while safe_walk.is_mount_point(parent, self.path.name):
            status = os.lstat(self.path.name, dir_fd=parent)
            is_of_storage = os.path.ismount(self.storage) and status.st_dev == self.storage.stat().st_dev
            if not (is_of_storage or real_paths.is_closed(status)):
                return
            covers.detach(parent, self.path.name)

    def _remove_folder(self) -> None:
        with safe_walk.open_folder(self.path.parent) as parent:
            os.rmdir(self.path.name, dir_fd=parent)


def of_storage(mount_point: str, root: Path = ROOT) -> list[MailFolder]:
    """Return the mail folders that are mounted from this storage.

    The record may also have links that the administrator has made to other places on it. Those stay links.
    """
    folders = []
    for path, stored in sorted(real_paths.mail_folders(root).items()):
        if stored == mount_point + path:
            folders.append(MailFolder(*(root / name.lstrip("/") for name in (path, stored, mount_point))))
    return folders


def unmounted(storage: mounts.Mount) -> list[MailFolder]:
    """Return the mail folders that do not show their place on the storage. This reads only the mount table."""
    shown = {mount.point: mount.root for mount in mounts.mounts() if mount.device == storage.device}
    return [folder for folder in of_storage(storage.point) if shown.get(str(folder.path)) != str(folder.path)]


def mount_all(mount_point: str, root: Path = ROOT, *, only: str = "") -> None:
    """Mount the mail folders, or `only` one of them, if the storage is mounted.

    A folder that cannot be mounted is skipped. The storage's monitor tries it again, and reports it.
    """
    folders = of_storage(mount_point, root)
    if only:
        folders = [folder for folder in folders if folder.path == root / only.lstrip("/")]
    _change_if_mounted(root / mount_point.lstrip("/"), folders, MailFolder.mount)


def cover_all(mount_point: str, root: Path = ROOT) -> None:
    """Replace the mounts of the mail folders with covers, before the storage is unmounted or its folders move."""
    storage = root / mount_point.lstrip("/")
    folders = of_storage(mount_point, root)
    rsync_runs.end([str(storage), *(str(folder.path) for folder in folders)])
    _change_if_mounted(storage, folders, MailFolder.cover)


def _change_if_mounted(storage: Path, folders: list[MailFolder], work: Callable[[MailFolder], None]) -> None:
    if folders and os.path.ismount(storage):
        with locked(str(storage)):
            for_each(folders, work)


def for_each(folders: Iterable[MailFolder], work: Callable[[MailFolder], None]) -> list[str]:
    """Do the work for all folders, and return the errors. One user's folder must not hold up the others."""
    problems = []
    for folder in folders:
        try:
            work(folder)
        except OSError as error:
            problems.append(f"{folder.path}: {error.strerror}")
    return problems


def locked(mount_point: str, wait_s: float = LOCK_WAIT_S) -> AbstractContextManager[int]:
    """Keep other processes from mounting or covering the folders of this storage meanwhile. Raises LockBusy."""
    safe_walk.make_folder(covers.RUN)
    return locks.locked(covers.RUN / quote(mount_point, safe=""), wait_s=wait_s)


def redirect_active_script(home: Path, *, old: Path, new: Path) -> None:
    """Point the link to a user's active Sieve script from the folder `old` to the folder `new`.

    Dovecot treats the script as inactive unless its link names the folder of the scripts without any further link.
    """
    link = home / ACTIVE_SCRIPT
    if not link.is_symlink() or Path(os.path.normpath(home / link.readlink())).parent != old:
        return
    draft = f"{ACTIVE_SCRIPT}.hamail"
    owner = link.lstat()
    with safe_walk.open_folder(home) as folder:
        safe_walk.remove(folder, draft)
        os.symlink(new / link.readlink().name, draft, dir_fd=folder)
        os.chown(draft, owner.st_uid, owner.st_gid, dir_fd=folder, follow_symlinks=False)
        os.rename(draft, ACTIVE_SCRIPT, src_dir_fd=folder, dst_dir_fd=folder)
        os.fsync(folder)
