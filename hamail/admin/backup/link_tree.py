"""Mirrors one file system in a tree on that file system: mail files are linked, and all other files are copied.

A link is current if it has its original's inode. A copy is current if it has a mark, which is a hash of the inodes,
sizes and change times of both files. Any other copy is compared with its original. The marks are on disk only between
runs, so nothing that an interrupted run has left is trusted. What is already current is not touched, because restic
would read it again.

Users own these folders, so each entry is opened relative to its parent's descriptor, and no link is followed.
"""

import errno
import fcntl
import os
import re
import stat
import time
from array import array
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from hamail.admin.backup.manifest import TREE, Manifest
from hamail.admin.mail_store.store import Progress, spare_bytes
from hamail.admin.mail_store.users import printable
from hamail.services.backup.snapshot_folder import MARKS, open_own_folder
from hamail.services.dovecot.stale_locks import DOVECOT_LOCK, HEAD_BYTES, LOCK_SUFFIXES
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

MAILDIR_MAIL = re.compile(r"\d{9,}\.|.*:2,")
# The files that are never rewritten, by the name of their folder. mdbox only appends to its files.
LINKED = {
    "cur": MAILDIR_MAIL,
    "new": MAILDIR_MAIL,
    "storage": re.compile(r"m\.\d+$"),
    "dbox-Mails": re.compile(r"u\.\d+$"),
}
ATTACHMENT = re.compile(r"[0-9a-f]{32,}(-[0-9a-f]{32}|$)")
# One of these is in the top folder of a user's mail or indexes.
MAIL_ROOT_SIGNS = (".imap", ".subscriptions", "dovecot-uidvalidity", "dovecot.list.index.log", "dovecot.mailbox.log")
FILE_CLOCK = 5  # CLOCK_REALTIME_COARSE, from which the kernel takes the times of files.
TICK_S = 0.02  # Two changes within this time can leave the same timestamp.
# Older lock files are taken to be abandoned.
LOCK_S = 15
MBOX_LOCK_S = 300
# restic needs paths below 4,096 bytes, even in the folder of a restore.
DEPTH_MAX = 100
PATH_BYTES_MAX = 3500
CHUNK = 1 << 20
# A twentieth of the inodes is left for new mail, up to this limit.
RESERVE_SHARE = 20
RESERVE_INODES = 500_000


def _stamp(found: os.stat_result) -> int | None:
    """Return a value that each later change alters, or None if the last change is too recent to be sure of that."""
    if abs(time.clock_gettime(FILE_CLOCK) - found.st_ctime) < TICK_S + found.st_ctime.is_integer():
        return None
    return hash((found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns))


def _is_held(lock: os.stat_result | None, limit_s: float) -> bool:
    if lock is None or not stat.S_ISREG(lock.st_mode):
        return False
    return lock.st_size < HEAD_BYTES and abs(time.time() - lock.st_mtime) < limit_s


class LinkTree:
    """The tree of one mount point. Its methods raise OSError if the disk is too full."""

    def __init__(self, mount: str, manifest: Manifest, skip: Collection[str], progress: Progress) -> None:
        self.mount = mount
        self._manifest = manifest
        self._skip = skip
        self._progress = progress
        self._real = os.path.realpath(mount)
        self._device = Path(mount).stat().st_dev
        self._old_marks = set[int]()
        self._marks = set[int]()
        # For each folder that was listed: its stamp at that time, and its entries other than links.
        self.listed: dict[str, tuple[int | None, list[str]]] = {}
        self._changed = self._only_adding = False
        self._left_for_later: Collection[str] | None = None
        self._found: list[str] = []

    @contextmanager
    def opened(self) -> Iterator["LinkTree"]:
        with (
            open_own_folder(Path(self.mount)) as self._folder,
            open(os.open(MARKS, os.O_RDWR | os.O_CREAT, 0o600, dir_fd=self._folder), "r+b", buffering=0) as file,
        ):
            data = file.read()
            self._old_marks = set(array("q", data[: len(data) // 8 * 8]))
            file.truncate(0)
            os.fsync(file)
            yield self
            safe_walk.sync_file_system(self._folder)
            os.pwrite(file.fileno(), array("q", self._marks), 0)

    def sweep_common_part(self, users_paths: Collection[str]) -> list[str]:
        """Go once over everything but these paths. Return the other mail folders and busy mbox files, which it left."""
        self._left_for_later = users_paths
        self._found = []
        with safe_walk.open_folder(Path(self.mount)) as source:
            self._sync_folder(source, self._folder, TREE, self._real)
        self._left_for_later = None
        return self._found

    def sweep(self, path: str, only_adding: bool = False) -> bool:
        """Go once over a real path. Return False if nothing in it has changed since the last sweep."""
        self._changed = False
        self._only_adding = only_adding
        *parents, name = Path(path).relative_to(self._real).parts
        with ExitStack() as stack:
            source = stack.enter_context(safe_walk.open_folder(Path(self.mount)))
            tree = stack.enter_context(open_descriptor(TREE, safe_walk.FOLDER, dir_fd=self._folder))
            with self._noting_errors(path):
                for part in parents:
                    if not (_is_folder(tree, part) and _is_folder(source, part)):
                        return False  # The folder is left out, or has come or gone since the snapshot began.
                    source = stack.enter_context(open_descriptor(part, safe_walk.FOLDER, dir_fd=source))
                    tree = stack.enter_context(open_descriptor(part, safe_walk.FOLDER, dir_fd=tree))
                self._sync_entry(source, tree, name, path)
                if not safe_walk.same_attributes(source, tree):
                    safe_walk.copy_attributes(source, tree)
        return self._changed

    def holds(self, path: str) -> bool:
        return path.startswith(f"{self._real}/")

    @contextmanager
    def _noting_errors(self, path: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise
            if error.errno in (*safe_walk.GONE, errno.ENXIO):
                self._changed = True
            elif (problem := f"{printable(path)} cannot be copied: {error.strerror}") not in self._manifest.problems:
                self._manifest.problems.append(problem)

    def _need_room(self, size: int = 0) -> None:
        if size > spare_bytes(Path(self.mount)):
            raise OSError(errno.ENOSPC, "too little space would be left for new mail")
        disk = os.fstatvfs(self._folder)
        if disk.f_favail < min(disk.f_files // RESERVE_SHARE, RESERVE_INODES):
            raise OSError(errno.ENOSPC, "too few inodes would be left for new mail")

    def _is_left_out(self, path: str, found: os.stat_result) -> bool:
        parent, _, name = path.rpartition("/")
        if path in self._skip or (parent == self._real and name.startswith((".hamail", "lost+found"))):
            return True
        if parent in self._manifest.queues and name not in ("deferred", "hold"):
            return parent != self._real  # A queue in the mount point itself shares its folder with the mail.
        if found.st_dev != self._device or path.count("/") > DEPTH_MAX or len(os.fsencode(path)) > PATH_BYTES_MAX:
            if (
                path not in map(os.path.realpath, self._manifest.mounts)
                and printable(path) not in self._manifest.omitted
            ):
                self._manifest.omitted.append(printable(path))
            return True
        return stat.S_IFMT(found.st_mode) not in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK)

    def _sync_entry(self, source: int, tree: int, name: str, path: str) -> None:
        found = safe_walk.stat_entry(source, name)
        if found is None or self._is_left_out(path, found):
            self._changed |= found is None and safe_walk.stat_entry(tree, name) is not None
            safe_walk.remove(tree, name)
        elif self._left_for_later is not None and path in self._left_for_later:
            return
        elif stat.S_ISLNK(found.st_mode):
            if (copy := safe_walk.stat_entry(tree, name)) is None or copy.st_ino != found.st_ino:
                self._link(source, tree, name)
        elif stat.S_ISREG(found.st_mode):
            self._sync_file(source, tree, name, path, found)
        else:
            with open_descriptor(name, safe_walk.FOLDER, dir_fd=source) as inner:
                if self._left_for_later is not None and _is_mail_root(inner):
                    self._found.append(path)
                else:
                    self._sync_folder(inner, tree, name, path)

    def _sync_folder(self, source: int, parent: int, name: str, path: str) -> None:
        if not _is_folder(parent, name):
            safe_walk.remove(parent, name)
            self._need_room()
            os.mkdir(name, 0o700, dir_fd=parent)
            self.listed.pop(path, None)
        with open_descriptor(name, safe_walk.FOLDER, dir_fd=parent) as tree:
            stamp = _stamp(os.fstat(source))
            (before, others) = self.listed.pop(path, (None, []))
            if changed := stamp is None or stamp != before:
                self._changed, others = True, self._sync_links(source, tree, LINKED.get(name, ATTACHMENT))
            self.listed[path] = stamp, others
            for other in others:
                with self._noting_errors(f"{path}/{other}"):
                    self._sync_entry(source, tree, other, f"{path}/{other}")
            if changed and not safe_walk.same_attributes(source, tree):
                safe_walk.copy_attributes(source, tree)

    def _sync_links(self, source: int, tree: int, linked: re.Pattern[str]) -> list[str]:
        """Link a folder's new mail files, remove what has gone, and return the names of the other entries."""
        self._progress("Taking the snapshot")
        with os.scandir(tree) as entries:
            inodes = {entry.name: entry.inode() for entry in entries}
            others = []
        with os.scandir(source) as entries:
            for entry in entries:
                inode = inodes.pop(entry.name, None)
                if not (linked.match(entry.name) and entry.is_file(follow_symlinks=False)):
                    others.append(entry.name)
                elif inode != entry.inode():
                    try:
                        self._link(source, tree, entry.name)
                    except OSError:  # The file has gone, is immutable or has too many links, or the disk is full.
                        others.append(entry.name)
        for name in () if self._only_adding else inodes:
            safe_walk.remove(tree, name)
        return others

    def _link(self, source: int, tree: int, name: str) -> None:
        safe_walk.remove(tree, name)
        self._need_room()
        os.link(name, name, src_dir_fd=source, dst_dir_fd=tree, follow_symlinks=False)

    def _sync_file(self, source: int, tree: int, name: str, path: str, found: os.stat_result) -> None:
        copy = safe_walk.stat_entry(tree, name)
        stamp = _stamp(found)
        if copy and stamp is not None:
            mark = hash((stamp, copy.st_ino, copy.st_size, copy.st_ctime_ns))
            if mark in self._marks or mark in self._old_marks:
                self._marks.add(mark)
                return
        with open_descriptor(name, safe_walk.FILE, dir_fd=source) as file:
            if not stat.S_ISREG(os.fstat(file).st_mode):
                raise FileNotFoundError(errno.ENOENT, name)
            mbox = os.pread(file, 5, 0) == b"From "
            if not mbox and _is_transient(source, path, found):
                # While Dovecot holds a lock, it may be halfway through a change such as renaming a folder.
                self._changed |= name.endswith(LOCK_SUFFIXES) and _is_held(found, LOCK_S)
                safe_walk.remove(tree, name)
                return
            self._changed = True
            if copy and (not stat.S_ISREG(copy.st_mode) or copy.st_nlink > 1):
                safe_walk.remove(tree, name)  # Writing to a link would change the mail itself.
            with open_descriptor(name, safe_walk.FILE | os.O_RDWR | os.O_CREAT, 0o600, dir_fd=tree) as target:
                stamp = self._copy(file, target)
                if mbox:
                    stamp = self._finish_mbox(file, target, stamp, safe_walk.stat_entry(source, f"{name[:250]}.lock"))
                if stamp is not None:
                    copy = os.fstat(target)
                    self._marks.add(hash((stamp, copy.st_ino, copy.st_size, copy.st_ctime_ns)))
                elif mbox and self._left_for_later is not None:
                    self._found.append(path)

    def _finish_mbox(self, file: int, target: int, stamp: int | None, dotlock: os.stat_result | None) -> int | None:
        """Correct the copy of an mbox under its locks, which closing `file` releases. Return None if it is in use.

        The file was copied without them, so deliveries wait only if it has changed meanwhile. A lock file is respected
        but never created, because it would hold up deliveries if this process were killed.
        """
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            return None
        if stamp is None or _is_held(dotlock, MBOX_LOCK_S):
            return None
        return stamp if stamp == _stamp(os.fstat(file)) else self._copy(file, target)

    def _copy(self, file: int, target: int) -> int | None:
        """Write the chunks that differ, and return the stamp that the original had before. Holes stay holes."""
        found = os.fstat(file)
        copy = os.fstat(target)
        stamp = _stamp(found)
        if found.st_blocks > copy.st_blocks:
            self._need_room((found.st_blocks - copy.st_blocks) * 512)
        if found.st_size != copy.st_size:
            os.ftruncate(target, found.st_size)
        for offset in range(0, found.st_size, CHUNK):
            self._progress("Taking the snapshot")
            data = os.pread(file, min(CHUNK, found.st_size - offset), offset)
            if data != os.pread(target, len(data), offset):
                self._need_room(len(data))
                if os.pwrite(target, data, offset) != len(data):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if os.fstat(target).st_mtime_ns != found.st_mtime_ns or not safe_walk.same_attributes(file, target):
            safe_walk.copy_attributes(file, target)
        return stamp


def _is_folder(parent: int, name: str) -> bool:
    found = safe_walk.stat_entry(parent, name)
    return found is not None and stat.S_ISDIR(found.st_mode)


def _is_mail_root(folder: int) -> bool:
    maildir = all(_is_folder(folder, name) for name in safe_walk.MAILDIR_FOLDERS)
    return maildir or any(safe_walk.stat_entry(folder, name) for name in MAIL_ROOT_SIGNS)


def _is_transient(folder: int, path: str, found: os.stat_result) -> bool:
    """True for a lock, an index cache, or a mail that is still being written to a Maildir."""
    *_, parent, name = path.split("/")
    if name.endswith(LOCK_SUFFIXES):
        return found.st_size < HEAD_BYTES or bool(DOVECOT_LOCK.fullmatch(name))
    if parent == "tmp" and MAILDIR_MAIL.match(name):
        return safe_walk.stat_entry(folder, "../cur") is not None
    return name == "dovecot.index.cache"
