"""Lets Dovecot read an unpacked backup, and makes sure that no link in it leads to the live mail."""

import os
import stat
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.admin.mail_store.census import Census
from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup.manifest import FOLDER, TREE, Manifest
from hamail.disaster_recovery.mailbox.scratch import config_file
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.reader_config import ReaderConfig
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, ATTRIBUTES, User


def paths_to_fetch(manifest: Manifest, user: User) -> list[Path]:
    """Return the paths in the backup that Dovecot needs to read a user's mail."""
    shared = [user.settings[key] for key in (ATTACHMENTS, ATTRIBUTES) if key in user.settings]
    return [manifest.in_backup(path) for path in (*user.paths, *user.keys, *shared)]


class Unpacked:
    """A backup, or a part of it, that has been restored into `root`. Dovecot changes its files as it reads them.

    The users must be able to enter the folders above `root`, as they can with `scratch_folder`.
    """

    def __init__(self, manifest: Manifest, root: Path, progress: Progress) -> None:
        self._manifest = manifest
        self._root = root.resolve()
        self._progress = progress
        self.removed_links: set[str] = set()  # The names of the symbolic links that led out of the backup.
        self._link_targets: dict[Path, str] = {}
        root.chmod(0o700)
        self._remove_outward_links()
        self._open_way_to_trees()

    def _remove_outward_links(self) -> None:
        for parent, folders, files in os.walk(self._root):
            for name in (*folders, *files):
                path = Path(parent, name)
                if not path.is_symlink():
                    continue
                self._link_targets[path] = str(path.readlink())
                if not self._leads_into_backup(path):
                    self.removed_links.add(name.lstrip("."))
                    path.unlink()

    def _leads_into_backup(self, link: Path) -> bool:
        return Path(os.path.realpath(link)).is_relative_to(self._root) and link.exists()

    def _open_way_to_trees(self) -> None:
        """Let all users pass through the folders that lead to each tree.

        Below a tree, each folder has the permissions that it had on the storage.
        """
        for mount in self._manifest.mounts:
            folder = self.path(Path(mount, FOLDER, TREE))
            while folder != self._root:
                with suppress(FileNotFoundError):
                    folder.chmod(0o711)
                folder = folder.parent

    def _open_way_to_mail(self, user: User) -> None:
        """Let a user pass through the folders above the mail. A container never sees those above its volumes."""
        for place in paths_to_fetch(self._manifest, user):
            for folder in self.path(place).parents:
                is_inside = self._root in folder.parents and folder.is_dir() and folder.resolve() == folder
                if is_inside and folder.stat().st_uid != user.uid:
                    folder.chmod(folder.stat().st_mode | stat.S_IXGRP | stat.S_IXOTH)

    def path(self, in_backup: str | Path) -> Path:
        return self._root / Path(in_backup).relative_to("/")

    def find(self, real_path: str) -> Path | None:
        """Return where a path of the live server has been unpacked, or None if it is not there."""
        unpacked = self.path(self._manifest.in_backup(real_path))
        return unpacked if unpacked.exists() else None

    def link_target(self, real_path: str) -> str:
        """Return where a symbolic link has led, even if it has been removed. Return "" for any other path."""
        return self._link_targets.get(self.path(self._manifest.in_backup(real_path)), "")

    def has_hidden_mail(self, user: User) -> bool:
        """True if the user's dbox has mail that no index lists.

        Dovecot leaves such mail out without an error, until the index is rebuilt.
        """
        return user.has_dbox and Census(self.find).count_user(user).has_hidden_mail

    @contextmanager
    def mailbox(self, name: str, user: User, secrets: Mapping[str, str]) -> Iterator[Mailbox]:
        """Open a user's mail during the block. `secrets` are the passwords and inline keys from the live settings."""
        with tempfile.TemporaryDirectory(prefix="reader-", dir=self._root) as work:
            Path(work).chmod(0o711)  # The user only passes through to the home.
            home = Path(work, "home")
            home.mkdir(0o700)
            os.chown(home, user.uid, user.gid)
            text = ReaderConfig(user, home, secrets, self.find).text()
            self._open_way_to_mail(user)
            os.chown(self._root, -1, user.gid)
            self._root.chmod(0o710)
            try:
                with config_file(Path(work), text) as config:
                    yield Mailbox(name, user, config, self._progress, {"USER": name, "HOME": str(home)})
            finally:
                self._root.chmod(0o700)
