"""After a full restore, brings back the newer mailboxes and users' files from the set-aside data, without Dovecot.

The mail and the folders of a mailbox that the backup has too are left to `carry_over`. Of any other file, the newer
version counts. The mail services must be stopped, and everything can be repeated. No link is followed, because users
may have a shell.

`former` and `live` are descriptors of the same folder in the set-aside data and on the restored storage.
"""

import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.services.companions import bind_mounts
from hamail.services.dovecot import record_files
from hamail.services.dovecot.mailbox_paths import PLACES
from hamail.services.dovecot.mailboxes import user_files
from hamail.services.dovecot.mailboxes.mail_files import is_folder, is_mail_root, is_mbox
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

DEPTH_MAX = user_files.DEPTH_MAX
RECORDS_BYTES_MAX = 64 << 20  # A larger file is never read, so its records are not merged with the restored ones.
DRAFT = ".hamail-draft"  # The temporary name of a file until it is renamed into place.


def mailbox_places(manifest: Manifest) -> set[Path]:
    """Return the paths of the mail and the indexes of the backup's users and public folders."""
    namespaces = [namespace for user in manifest.mailboxes().values() for namespace in user.namespaces]
    return {Path(namespace[key]) for namespace in namespaces for key in namespace.keys() & PLACES.values()}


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
    """Brings back the newer mailboxes and files from what a restore has set aside on one disk.

    `tree` has what was at `mount` before the restore.

    `problems` names what could not be brought back, and `left` the newer files that would not fit the restored ones.
    """

    def __init__(self, manifest: Manifest, tree: Path, mount: Path) -> None:
        self.problems: list[str] = []
        self.left: list[str] = []
        self._tree = tree
        self.mount = mount
        # The newer files of other services would not fit the restored ones.
        self._of_services = {
            mount / bind_mounts.TOP,
            *map(Path, manifest.stack.data_folders() if manifest.stack else ()),
        }
        self._places = mailbox_places(manifest)  # The folders with the backup's mail and indexes.
        self._attachment_folders = attachment_folders(manifest)
        self._homes = {Path(user.home) for user in manifest.users.values()} - {mount}
        self._above_places = {parent for path in self._places | self._attachment_folders for parent in path.parents}

    def has_new_mailbox(self) -> bool:
        """True if the set-aside data has a mailbox that the restored storage lacks."""
        known_paths = self._places | self._attachment_folders
        skipped = [self._in_tree(path) for path in known_paths if path.is_relative_to(self.mount)]
        roots = mail_roots(self._tree, skipped)
        return any(not os.path.lexists(self.mount / root.relative_to(self._tree)) for root in roots)

    def link_attachments(self) -> None:
        """Link the set-aside attachments that the restored storage lacks into the folder that all users share.

        A mailbox that is brought back as a whole needs them there.
        """
        for folder in self._attachment_folders:
            if folder.is_relative_to(self.mount):
                for where, folders, _ in os.walk(self._in_tree(folder)):
                    folders[:] = [name for name in folders if name != "hashes"]
                    self._link_missing(Path(where))

    def _link_missing(self, source: Path) -> None:
        target = self.mount / source.relative_to(self._tree)
        status = source.lstat()
        safe_walk.make_folder(target, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
        with safe_walk.open_folder(source) as former, safe_walk.open_folder(target) as live:
            for name in (path.name for path in source.iterdir()):
                if not is_folder(former, name) and safe_walk.stat_entry(live, name) is None:
                    link_file(former, live, name)

    def bring_back(self, places: Iterable[Path]) -> None:
        """Bring back what is newer in these places of the storage. The folders around them are left alone."""
        for place in places:
            kept = self._in_tree(place)
            are_folders = all(path.is_dir() and path.resolve() == path for path in (kept, place))
            if are_folders and place not in self._attachment_folders:
                with safe_walk.open_folder(kept) as former, safe_walk.open_folder(place) as live:
                    self._merge(former, live, place, is_in_mailbox=False)

    def _in_tree(self, path: Path) -> Path:
        return self._tree / path.relative_to(self.mount)

    def _merge(self, former: int, live: int, path: Path, *, is_in_mailbox: bool) -> None:
        """Bring back the newer files and subfolders of the folder at `path`, except mail."""
        names = set(os.listdir(former))
        is_in_mailbox = is_in_mailbox or path in self._places or is_mail_root(former) or is_mail_root(live)
        belongs_to_user = is_in_mailbox or not self._homes.isdisjoint((path, *path.parents))
        # These are the files, other than mail, that the backup has brought and that the set-aside data lacks.
        only_saved = [name for name in set(os.listdir(live)) - names if not _is_mail(live, name, is_in_mailbox)]
        only_in_backup = [name for name in only_saved if not is_folder(live, name)]
        for name in sorted(names):
            if path / name in self._attachment_folders or path / name in self._of_services:
                continue
            try:
                if _is_mail(former, name, is_in_mailbox) or _is_mail(live, name, is_in_mailbox):
                    continue
                if is_folder(former, name):
                    self._merge_folder(former, live, path / name, is_in_mailbox=is_in_mailbox)
                elif path / name not in self._places and _is_newer(former, live, name):
                    # A newer file would not fit those that only the backup has, as with a database and its log.
                    related = [other for other in only_in_backup if not belongs_to_user or _are_related(name, other)]
                    # Files directly in the mount point count as independent of each other.
                    self._keep(former, live, path / name, fits=not related or path == self.mount)
            except OSError as error:
                self.problems.append(f"{path / name} was not carried over: {error.strerror}")
        for name in only_in_backup:
            if self._is_deactivated_script(live, path / name):
                os.unlink(name, dir_fd=live)

    def _keep(self, former: int, live: int, path: Path, *, fits: bool) -> None:
        """Merge a newer file with the restored one, put it in that one's place, or note that it stays set aside."""
        name = path.name
        saved = _content(live, name)
        newer = _content(former, name) if saved else None
        records = None  # The records of both versions, if this is a kind of file that can be merged.
        if saved and newer is not None:
            records = record_files.joined(name, saved, newer)
        if records is not None:
            _write_like(former, live, name, records)
        elif name == user_files.ACL and not record_files.is_text(_content(former, name) or b""):
            self.left.append(str(path))  # A garbled ACL file must not replace the restored one.
        elif fits or path.suffix in (".sieve", ".svbin"):  # A Sieve script does not depend on the files beside it.
            link_file(former, live, name)
        elif not user_files.is_derived(name):  # An index or the like is of no use, so it is not reported.
            self.left.append(str(path))

    def _is_deactivated_script(self, live: int, path: Path) -> bool:
        """True for the link to the active script, if the user has removed it since and has kept that script."""
        if path.suffix != ".sieve" or not stat.S_ISLNK(os.lstat(path.name, dir_fd=live).st_mode):
            return False
        script = Path(os.path.normpath(path.parent / os.readlink(path.name, dir_fd=live)))
        return script.is_relative_to(self.mount) and os.path.lexists(self._in_tree(script))

    def _merge_folder(self, former: int, live: int, path: Path, *, is_in_mailbox: bool) -> None:
        name = path.name
        if safe_walk.stat_entry(live, name) is None:
            if path in self._places or (is_in_mailbox and user_files.is_mail_folder(former, name)):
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
                self._merge(inner_former, inner_live, path, is_in_mailbox=is_in_mailbox)


def _is_mail(folder: int, name: str, is_in_mailbox: bool) -> bool:
    if is_in_mailbox:
        return user_files.is_mail_or_derived(folder, name)
    return name in (*user_files.SEARCH_INDEXES, user_files.QUOTA)


def _are_related(name: str, other: str) -> bool:
    """True for the parts of one database, such as `notes.db` and `notes.db-wal`."""
    return name.startswith(other) or other.startswith(name)


def _is_newer(former: int, live: int, name: str) -> bool:
    """True if the set-aside file should replace the restored one.

    An empty file is more likely damaged than newer, but an empty ACL shows that all rights have been revoked.
    """
    set_aside = os.lstat(name, dir_fd=former)
    restored = safe_walk.stat_entry(live, name)
    if restored is None:
        return stat.S_ISLNK(set_aside.st_mode) or stat.S_ISREG(set_aside.st_mode)
    if os.path.samestat(set_aside, restored):
        return False
    if stat.S_ISLNK(set_aside.st_mode):
        return stat.S_ISLNK(restored.st_mode) or name.endswith(".sieve")
    if not stat.S_ISREG(set_aside.st_mode) or stat.S_ISDIR(restored.st_mode):
        return False
    return (set_aside.st_size > 0 or name == user_files.ACL) and set_aside.st_mtime_ns > restored.st_mtime_ns


def _content(folder: int, name: str) -> bytes | None:
    """Return the content of a regular file of moderate size, or else None."""
    status = safe_walk.stat_entry(folder, name)
    if status is None or not stat.S_ISREG(status.st_mode) or status.st_size > RECORDS_BYTES_MAX:
        return None
    with open_descriptor(name, safe_walk.FILE, dir_fd=folder) as file:
        return os.read(file, RECORDS_BYTES_MAX)


def _write_like(former: int, live: int, name: str, content: bytes) -> None:
    """Replace a restored file by one with this content, and with the owner, the mode and the times of the former."""
    with (
        open_descriptor(name, safe_walk.FILE, dir_fd=former) as model,
        safe_walk.atomic_writer(live, name, DRAFT, partial(safe_walk.copy_attributes, model)) as draft,
    ):
        draft.write(content)


def link_file(source: int, target: int, name: str) -> None:
    """Give a file its name in the folder `target` too, in the place of any file there.

    An mbox is copied, because Postfix bounces the mail for one that has a second hard link.
    """
    if stat.S_ISREG(os.lstat(name, dir_fd=source).st_mode):
        with os.fdopen(os.open(name, safe_walk.FILE, dir_fd=source), "rb") as file:
            if is_mbox(file.fileno()) or not file.peek():  # An empty file may be an mbox too.
                copy_attributes = partial(safe_walk.copy_attributes, file.fileno())
                with safe_walk.atomic_writer(target, name, DRAFT, copy_attributes) as draft:
                    shutil.copyfileobj(file, draft)
                return
    with suppress(FileNotFoundError):
        os.unlink(DRAFT, dir_fd=target)
    os.link(name, DRAFT, src_dir_fd=source, dst_dir_fd=target, follow_symlinks=False)
    os.rename(DRAFT, name, src_dir_fd=target, dst_dir_fd=target)
