"""Brings back the other files of a lost mailbox and its home, such as virtual folders and the memory of auto-replies.

It overwrites nothing, and follows no link, because the user owns these folders.
"""

import os
import shutil
import stat
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store import room
from hamail.admin.mail_store.room import space_for
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.restore.one_user.saved_mail import SavedMail
from hamail.services.dovecot.mailbox_paths import PLACES
from hamail.services.dovecot.mailboxes import user_files
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, ATTRIBUTES, User, printable
from hamail.services.dovecot.record_files import SUBSCRIPTIONS
from hamail.system import safe_walk
from hamail.system.errors import HamailError

DRAFT = ".hamail-draft"  # The temporary name of a file until it is complete.
# `folder_settings` restores what these files hold.
RESTORED_BY_DOVEADM = (*SUBSCRIPTIONS, user_files.ACL, f"{user_files.ACL}-list")


class LostFile(NamedTuple):
    """A file to bring back: where its saved copy is, and where it belongs."""

    saved: Path
    live: Path


class HomeFiles:
    """The files that were saved with a lost mailbox, and that it and its home lack, apart from mail.

    `user` is the live one, and `scripts` are the places of the Sieve scripts, which come back in their own way.
    """

    def __init__(self, store: Store, saved: SavedMail, user: User, scripts: Collection[Path]) -> None:
        self.files: list[LostFile] = []
        self.problems: list[str] = []
        self._store = store
        self._user = user
        self._saved_user = saved.mailbox.user
        # The folders with the user's mail and indexes.
        self._places = {Path(space[key]) for space in user.namespaces for key in space.keys() & PLACES.values()}
        shared = [user.settings[key] for key in (ATTACHMENTS, ATTRIBUTES) if key in user.settings]
        self._left_out = {*scripts, *map(Path, shared)}
        self._add_from_mailbox(saved)
        self._add_from_home(saved)

    def _add_from_mailbox(self, saved: SavedMail) -> None:
        assert saved.unpacked is not None
        for place in sorted(self._places):
            saved_folder = saved.unpacked.find(str(place))
            is_outermost = self._places.isdisjoint(place.parents)
            if saved_folder and is_outermost:
                self._add(saved_folder, place, is_in_mailbox=True)

    def _add_from_home(self, saved: SavedMail) -> None:
        home = Path(self._user.home)
        is_home_in_mailbox = not self._places.isdisjoint((home, *home.parents))
        if is_home_in_mailbox or not self._store.holds(home):
            return
        try:
            if self._is_own(home, saved.home.users()):
                saved_folder, problems = saved.home.unpack(home, self._places)
                self.problems += problems
                if saved_folder:
                    self._add(saved_folder, home, is_in_mailbox=False)
        except (HamailError, OSError) as error:
            self.problems.append(f"the other files in {home} cannot be read from {saved.origin}: {error}")

    def _is_own(self, home: Path, users: Collection[User]) -> bool:
        """True if the home is no mount point, and holds no mail of any other of these users."""
        others = [user for user in users if self._places.isdisjoint(map(Path, user.paths))]
        is_shared = any(Path(path).is_relative_to(home) for user in others for path in user.paths)
        return not is_shared and home not in self._store.mounts

    def _add(self, saved: Path, live: Path, *, is_in_mailbox: bool) -> None:
        with suppress(FileNotFoundError, NotADirectoryError):
            self.files += self._missing(saved, live, is_in_mailbox)

    def _missing(self, saved: Path, live: Path, is_in_mailbox: bool) -> Iterator[LostFile]:
        with safe_walk.open_folder(saved) as folder:
            names = sorted(path.name for path in saved.iterdir() if live / path.name not in self._left_out)
            if is_in_mailbox:
                names = [name for name in names if not user_files.is_mail_or_derived(folder, name)]
                names = [name for name in names if name not in RESTORED_BY_DOVEADM]
        for name in names:
            status = (saved / name).lstat()
            if user_files.is_derived(name) or (live / name in self._places and not is_in_mailbox):
                continue
            if stat.S_ISDIR(status.st_mode):
                if len(live.parts) < user_files.DEPTH_MAX:
                    yield from self._missing(saved / name, live / name, is_in_mailbox)
            elif not os.path.lexists(live / name):
                # An empty file in a mailbox may be a folder of mbox, which Dovecot creates itself.
                is_file = stat.S_ISREG(status.st_mode) and (status.st_size or not is_in_mailbox)
                if is_file or stat.S_ISLNK(status.st_mode):
                    yield LostFile(saved / name, live / name)

    def restore(self) -> list[str]:
        """Write the planned files, and return a sentence for each that could not be written."""
        problems = []
        for file in self.files:
            try:
                self._write(file)
            except (HamailError, OSError) as error:
                problems.append(printable(f"{file.live} could not be written: {error}"))
        return problems

    def _write(self, file: LostFile) -> None:
        """Copy one file or link into place, and create its missing parents.

        The saved folders may be open to the user too. So the file must be reached without a link there as well.
        """
        for model, parent in reversed(list(zip(file.saved.parents, file.live.parents, strict=False))):
            if not os.path.lexists(parent):
                status = model.lstat()
                safe_walk.make_folder(parent, *self._owner(status), stat.S_IMODE(status.st_mode))
        with safe_walk.open_folder(file.saved.parent) as source, safe_walk.open_folder(file.live.parent) as target:
            name = file.live.name
            status = os.lstat(name, dir_fd=source)
            room.require(file.live.parent, space_for([status.st_size]), "to restore a file", files=1)
            safe_walk.remove(target, DRAFT)
            if stat.S_ISLNK(status.st_mode):
                os.symlink(os.readlink(name, dir_fd=source), DRAFT, dir_fd=target)
                os.chown(DRAFT, *self._owner(status), dir_fd=target, follow_symlinks=False)
            else:
                self._copy_to_draft(source, name, target)
            with suppress(FileExistsError):
                os.link(DRAFT, name, src_dir_fd=target, dst_dir_fd=target, follow_symlinks=False)
            os.unlink(DRAFT, dir_fd=target)

    def _owner(self, saved: os.stat_result) -> tuple[int, int]:
        """Return the UID and the GID for a restored file.

        The user may have other numbers by now. A file of anybody else does not become the user's.
        """
        uid = self._user.uid if saved.st_uid == self._saved_user.uid else saved.st_uid
        gid = self._user.gid if saved.st_gid == self._saved_user.gid else saved.st_gid
        return uid, gid

    def _copy_to_draft(self, source: int, name: str, target: int) -> None:
        with (
            open(os.open(name, safe_walk.FILE, dir_fd=source), "rb") as saved,
            open(os.open(DRAFT, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=target), "wb") as draft,
        ):
            status = os.fstat(saved.fileno())
            shutil.copyfileobj(saved, draft)
            draft.flush()
            os.fchown(draft.fileno(), *self._owner(status))
            os.fchmod(draft.fileno(), status.st_mode & 0o777)
            os.utime(draft.fileno(), ns=(status.st_atime_ns, status.st_mtime_ns))
            os.fsync(draft)
