"""Brings back what is newer than the backup and needs no Dovecot: whole mailboxes, Sieve scripts and other files.

A mailbox that the backup has too is left to `carry_over`. Mail must be stopped, and everything can be repeated. No
link is followed, because users may have a shell.
"""

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.snapshots.mail_files import is_folder, is_mail_root
from hamail.admin.mail_store.users import ATTACHMENTS, PLACES
from hamail.services.companions import bind_mounts
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

DEPTH_MAX = 100
DRAFT = ".hamail-draft"


def mailbox_places(manifest: Manifest) -> set[Path]:
    """Return the paths of the mail and the indexes of the backup's users and public folders."""
    spaces = [space for user in manifest.mailboxes().values() for space in user.namespaces]
    return {Path(space[key]) for space in spaces for key in space.keys() & PLACES.values()}


def attachment_folders(manifest: Manifest) -> set[Path]:
    return {Path(user.settings[ATTACHMENTS]) for user in manifest.users.values() if ATTACHMENTS in user.settings}


def mail_roots(top: Path, skipped: Iterable[Path] = ()) -> Iterator[Path]:
    """Yield the top folders of the mailboxes and of their separate indexes, at or below `top`."""
    left_out = set(skipped)
    with suppress(FileNotFoundError, NotADirectoryError):
        for where, folders, _, descriptor in os.fwalk(top):
            if Path(where) in left_out or where.count("/") > DEPTH_MAX:
                folders.clear()
            elif is_mail_root(descriptor):
                folders.clear()
                yield Path(where)


class NewerFiles:
    """`tree` has what was at `mount` before the restore. `problems` names what could not be brought back."""

    def __init__(self, manifest: Manifest, tree: Path, mount: Path) -> None:
        self.problems: list[str] = []
        self._tree = tree
        self._mount = mount
        self._services = mount / bind_mounts.TOP  # Their newer files would not fit the restored ones.
        self._places = mailbox_places(manifest)
        self._attachments = attachment_folders(manifest)
        self._above_places = {parent for path in self._places | self._attachments for parent in path.parents}

    def has_new_mailbox(self) -> bool:
        skipped = [self._in_tree(path) for path in self._places | self._attachments if path.is_relative_to(self._mount)]
        roots = mail_roots(self._tree, skipped)
        return any(not os.path.lexists(self._mount / root.relative_to(self._tree)) for root in roots)

    def link_attachments(self) -> None:
        """A mailbox that is brought back as a whole needs its files in the folder that all users share."""
        for folder in self._attachments:
            if folder.is_relative_to(self._mount):
                for where, folders, _ in os.walk(self._in_tree(folder)):
                    folders[:] = [name for name in folders if name != "hashes"]
                    self._link_missing(Path(where))

    def _link_missing(self, source: Path) -> None:
        target = self._mount / source.relative_to(self._tree)
        status = source.lstat()
        safe_walk.make_folder(target, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
        with safe_walk.open_folder(source) as former, safe_walk.open_folder(target) as live:
            for name in (path.name for path in source.iterdir()):
                if not is_folder(former, name) and safe_walk.stat_entry(live, name) is None:
                    link_file(former, live, name)

    def bring_back(self) -> None:
        with safe_walk.open_folder(self._tree) as former, safe_walk.open_folder(self._mount) as live:
            self._merge(former, live, self._mount)

    def _in_tree(self, path: Path) -> Path:
        return self._tree / path.relative_to(self._mount)

    def _merge(self, former: int, live: int, path: Path) -> None:
        names = sorted(os.listdir(former))
        is_mailbox = path in self._places or is_mail_root(former) or is_mail_root(live)
        # Newer files would not fit those that only the backup has, as with a database and its log.
        has_lost_files = any(not is_folder(live, name) for name in set(os.listdir(live)) - set(names))
        for name in names:
            is_sieve = _is_sieve(former, path / name)
            if (is_mailbox and not is_sieve) or path / name in self._attachments or path / name == self._services:
                continue
            try:
                if is_folder(former, name):
                    self._merge_folder(former, live, path / name)
                elif path / name not in self._places and (is_sieve or path == self._mount or not has_lost_files):
                    _keep_newer_file(former, live, name)
            except OSError as error:
                self.problems.append(f"{path / name} was not carried over: {error.strerror}")

    def _merge_folder(self, former: int, live: int, path: Path) -> None:
        name = path.name
        if safe_walk.stat_entry(live, name) is None:
            if path in self._places:
                return
            if path not in self._above_places:
                os.rename(name, name, src_dir_fd=former, dst_dir_fd=live)
                return
            status = os.lstat(name, dir_fd=former)
            safe_walk.make_folder(path, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
        if is_folder(live, name) and len(path.parts) <= DEPTH_MAX:
            with (
                open_descriptor(name, safe_walk.FOLDER, dir_fd=former) as inner_former,
                open_descriptor(name, safe_walk.FOLDER, dir_fd=live) as inner_live,
            ):
                self._merge(inner_former, inner_live, path)


def _is_sieve(folder: int, path: Path) -> bool:
    """Scripts may lie among the mail, if that is directly in the user's home."""
    if is_folder(folder, path.name):
        return path.name in ("sieve", ".sieve") and not is_folder(folder, f"{path.name}/cur")
    return path.suffix in (".sieve", ".svbin")


def _keep_newer_file(former: int, live: int, name: str) -> None:
    """An empty file is more likely damaged than newer."""
    ours = os.lstat(name, dir_fd=former)
    saved = safe_walk.stat_entry(live, name)
    if stat.S_ISLNK(ours.st_mode):
        is_newer = saved is None or stat.S_ISLNK(saved.st_mode) or name.endswith(".sieve")
    elif not stat.S_ISREG(ours.st_mode) or (saved and stat.S_ISDIR(saved.st_mode)):
        is_newer = False
    else:
        is_newer = saved is None or (ours.st_size > 0 and ours.st_mtime_ns > saved.st_mtime_ns)
    if is_newer and not (saved and os.path.samestat(ours, saved)):
        link_file(former, live, name)


def link_file(source: int, target: int, name: str) -> None:
    """Give a file its name in the folder `target` too, in the place of any file there."""
    with suppress(FileNotFoundError):
        os.unlink(DRAFT, dir_fd=target)
    os.link(name, DRAFT, src_dir_fd=source, dst_dir_fd=target, follow_symlinks=False)
    os.rename(DRAFT, name, src_dir_fd=target, dst_dir_fd=target)
