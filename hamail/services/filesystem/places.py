"""The paths at which a storage is seen, and what other programs find there while it is on another node.

Those paths are the storage's mount point, the mail folders, and the folders of the services that move. A job that
mirrors one of them must fail, because it would otherwise replace its copy with nothing. So the folders get a cover. The
mount point is removed instead, because guards such as `mountpoint -q` take any mount there for the storage.

The agent saves the places of each storage, so that they can be covered early at the next boot.
"""

import errno
import os
import re
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from msgspec import Struct

from hamail.ocf import saved_state
from hamail.services.base import covers, flag_files, mountpoint
from hamail.services.companions import bind_mounts
from hamail.services.filesystem import mail_folders, rsync_runs
from hamail.services.filesystem.mail_folders import MailFolder
from hamail.system import mounts, real_paths
from hamail.system.errors import SetupError
from hamail.system.packages.package_manager import is_package_manager_running
from hamail.system.stored_records import HintRecord

PAUSE_NOTE = "places-paused"
# The node itself needs what is below these folders, such as the settings in /etc/redis, so nothing there is covered.
_OF_THE_SYSTEM = re.compile(r"/(s?bin|boot|dev|etc|lib\w*|proc|root|run|sys|usr|var/lib/(dpkg|hamail[^/]*))(/.*)?")


class Places(Struct, frozen=True):
    """The places of one storage. The methods return their errors as phrases, and need `mail_folders.locked`."""

    mount_point: str
    service_folders: tuple[str, ...] = ()

    @classmethod
    def of(cls, mount_point: str, moved_folders: list[str]) -> "Places":
        plain = (folder for folder in moved_folders if not bind_mounts.folder_problem(folder))
        return cls(mount_point, tuple(folder for folder in plain if not _OF_THE_SYSTEM.fullmatch(folder)))

    @property
    def is_storage_here(self) -> bool:
        return mounts.mounted_at(self.mount_point) is not None

    def is_closed(self) -> bool:
        """True if `save` and `close` have nothing to do. This looks at no mail folder, so it cannot hang there."""
        covered = {mount.point: mount.is_cover for mount in mounts.mounts()}  # The topmost mount comes last.
        mail = (str(folder.path) for folder in mail_folders.of_storage(self.mount_point))
        are_covered = all(map(covered.get, (*mail, *self.service_folders)))
        return are_covered and not os.path.lexists(self.mount_point) and self in saved()

    def save(self) -> list[str]:
        """Save the places for the next boot, and uncover the folders of services that no longer move."""
        earlier = next((places for places in saved() if places.mount_point == self.mount_point), None)
        if earlier == self:
            return []
        former = set(earlier.service_folders if earlier else ()).difference(self.service_folders)
        if problems := _for_paths(sorted(former), covers.lift):
            return problems
        try:
            _saved_folder().mkdir(0o700, parents=True, exist_ok=True)
            _PLACES.write(self._file, self)
        except OSError as error:
            return [f"{self._file}: {error.strerror}"]
        return []

    def open(self) -> list[str]:
        """Mount the mail folders from the storage, which has just been mounted. Each service mounts its own folders."""
        resume()
        problems = self._for_mail(MailFolder.make_mount_point) + self._for_mail(MailFolder.mount)
        return problems + self.save()

    def close(self, *, after_packages: bool = False) -> list[str]:
        """Make each place fail for its readers, unless the storage is here."""
        if self.is_storage_here:
            return []
        problems = self._for_mail(MailFolder.make_mount_point) + self._for_mail(MailFolder.cover)
        if after_packages or not is_package_manager_running():
            problems += _for_paths(self.service_folders, covers.cover)
        return problems + _for_paths([self.mount_point], _remove_mount_point)

    def end_rsync_runs(self) -> None:
        """End the runs of rsync that read any of the places. Call this before the storage is unmounted."""
        mail = (str(folder.path) for folder in mail_folders.of_storage(self.mount_point))
        rsync_runs.end([self.mount_point, *mail, *self.service_folders])

    def cover_at_once(self, folder: str) -> None:
        """Close a place that has just been unmounted, without waiting for `close`. Raises OSError."""
        if folder == self.mount_point and not is_paused() and not self.is_storage_here:
            _remove_mount_point(Path(folder))
        elif folder in self.service_folders or folder in real_paths.mail_folders():
            covers.cover(Path(folder))

    def uncover_services(self) -> list[str]:
        return _for_paths(self.service_folders, covers.lift)

    def give_up(self) -> list[str]:
        """Prepare for a life without hamail. If the storage is here, the mail folders are mounted from it.

        systemd would take a cover that a boot has left for the mount in /etc/fstab, and start mail without its folders.

        Without the storage, nothing will cover the mail folders after the next boot. So their mount points are removed,
        and a job that mirrors one still fails.
        """
        problems = self.uncover_services()
        if self.is_storage_here:
            self._for_mail(MailFolder.mount)  # As at a start, one user's folder must not keep all mail down.
        else:
            problems += self._for_mail(MailFolder.remove_mount_point)
        return problems or self._forget()

    def go_back_to_links(self) -> list[str]:
        """Prepare for hamail 0.5.0, which needs links, and would not lift a cover."""
        problems = self.uncover_services() + self._for_mail(MailFolder.make_link)
        return problems or self._forget()

    def _forget(self) -> list[str]:
        self._file.unlink()
        with suppress(OSError):  # Another storage may still have a file there.
            self._file.parent.rmdir()
        return []

    def _for_mail(self, work: Callable[[MailFolder], None]) -> list[str]:
        return mail_folders.for_each(mail_folders.of_storage(self.mount_point), work)

    @property
    def _file(self) -> Path:
        return _saved_folder() / quote(self.mount_point, safe="")


_PLACES = HintRecord(Places)  # The agent writes it again.


def _for_paths(folders: Iterable[str], work: Callable[[Path], None]) -> list[str]:
    problems = []
    for folder in folders:
        try:
            work(Path(folder))
        except OSError as error:
            problems.append(f"{folder}: {error.strerror}")
    return problems


def _remove_mount_point(path: Path) -> None:
    """Remove an empty mount point, unless a user could then create it, and store mail on the node's own disk."""
    if path.is_symlink() or not path.is_dir():
        return
    if any(path.iterdir()):
        raise OSError(errno.ENOTEMPTY, "it has files on this node's own disk")
    above = path.parent.stat()
    if above.st_uid == os.geteuid() and not above.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        mountpoint.remove(str(path))


def saved() -> list[Places]:
    """Return the places of all storages that this node has had, or has been a spare for."""
    return [places for file in sorted(_saved_folder().glob("%2F*")) if (places := _PLACES.read(file)) is not None]


def for_all_saved(work: Callable[[Places], list[str]]) -> list[str]:
    """Do the work for each storage, and return the problems. Raises LockBusy or OSError."""
    problems = []
    for places in saved():
        with mail_folders.locked(places.mount_point):
            problems += work(places)
    return problems


def give_up_all() -> None:
    """Call `give_up` for each storage, once hamail has stopped here permanently. Raises SetupError or OSError."""
    if problems := for_all_saved(Places.give_up):
        raise SetupError("hamail cannot remove its covers and mount points", reasons=tuple(problems))


def pause() -> None:
    """Keep the agent from closing any place, until a storage is mounted, hamail is installed, or the node boots."""
    saved_state.write_note(PAUSE_NOTE)


def resume() -> None:
    saved_state.delete_note(PAUSE_NOTE)


def is_paused() -> bool:
    return bool(saved_state.read_note(PAUSE_NOTE))


def _saved_folder() -> Path:
    return flag_files.PERSISTENT_FOLDER / "places"
