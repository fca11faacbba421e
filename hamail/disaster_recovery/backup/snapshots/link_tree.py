"""Mirrors one file system in a tree on that file system: mail files are linked, and all other files are copied.

A link is current if it has its original's inode. A copy is current if it has a mark, which is a hash of the inodes,
sizes and change times of both files. Any other copy is compared with its original. The marks are on disk only between
runs, so nothing that an interrupted run has left is trusted. What is already current is not touched, because restic
would read it again. restic tells that by the inode, the size and the modification time, because each new or removed
link alters the change time of a mail.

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
from typing import NamedTuple

from hamail.admin.mail_store.room import Allowance
from hamail.admin.mail_store.store import Progress
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.services.backup.snapshot_folder import FOLDER, MARKS, TREE, open_own_folder
from hamail.services.base.places import Places
from hamail.services.dovecot.mailboxes import mail_files
from hamail.services.dovecot.mailboxes.users import printable
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

STEP = "Taking the snapshot"
FILE_CLOCK = 5  # CLOCK_REALTIME_COARSE, from which the kernel takes the times of files.
TICK_S = 0.02  # Two changes within this time can leave the same timestamp.
# restic needs paths below 4,096 bytes, even in the folder of a restore.
DEPTH_MAX = 100
PATH_BYTES_MAX = 3500
CHUNK = 1 << 20  # Files are compared and copied in pieces of this many bytes.
MARK_BYTES = 8
STAT_BLOCK_BYTES = 512  # The unit of st_blocks.
NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
SAVED_QUEUES = ("deferred", "hold")  # The parts of Postfix's queue that are backed up.
NAMED_MAX = 100  # The most failed files that the manifest names. A failing disk could otherwise fill it.
SECOND_NS = 10**9


class Listing(NamedTuple):
    """What a folder held when it was last listed."""

    stamp: int | None  # The folder's `_stamp` at that time.
    unlinked: list[str]  # The names of its entries other than linked mail files.


def _stamp(original: os.stat_result) -> int | None:
    """Return a value that each later change alters, or None if the last change is too recent to be sure of that."""
    uncertain_s = TICK_S
    if original.st_ctime.is_integer():  # The file system may keep only whole seconds.
        uncertain_s += 1
    if abs(time.clock_gettime(FILE_CLOCK) - original.st_ctime) < uncertain_s:
        return None
    return hash((original.st_ino, original.st_size, original.st_mtime_ns, original.st_ctime_ns))


def _mark(original_stamp: int, copy: os.stat_result) -> int:
    """Return the value which records that this copy matches this version of its original."""
    return hash((original_stamp, copy.st_ino, copy.st_size, copy.st_ctime_ns))


def _time_of_copy_ns(original: os.stat_result, stamp: int | None) -> int:
    """Return the modification time for a copy.

    It must differ whenever the content does, because restic skips a file whose size and time are unchanged.
    """
    # The original may change again and keep its time. One more nanosecond makes this copy differ from the next one.
    if stamp is None:
        return original.st_mtime_ns + 1
    # A whole second shows that a program has set the time, as Dovecot does after it has changed an mbox. Two
    # versions may then have the same time, so the nanoseconds of the change time are added to tell them apart.
    if original.st_mtime_ns % SECOND_NS == 0:
        return original.st_mtime_ns + original.st_ctime_ns % SECOND_NS
    return original.st_mtime_ns


@contextmanager
def _opened_copy(tree: int, name: str) -> Iterator[int]:
    """Open or create a copy for writing. If the block fails, remove the copy, because it may be incomplete."""
    try:
        with open_descriptor(name, safe_walk.FILE | os.O_RDWR | os.O_CREAT, 0o600, dir_fd=tree) as target:
            yield target
    except OSError:
        safe_walk.remove(tree, name)
        raise


def _places_on(mount: str, manifest: Manifest) -> Places:
    """Return the places that belong into the tree of this mount point, and not into that of one below it."""
    tree = Path(mount, FOLDER, TREE)
    return Places(place for place in manifest.storage if manifest.in_backup(place).is_relative_to(tree))


class Target(NamedTuple):
    """Where a tree is kept, and what it does if the reserve of the disk is in its way."""

    folder: str = FOLDER  # The name of the snapshot's folder in the mount point.
    borrows: bool = False  # Take half of what is free, and leave out what does not fit, instead of raising OSError.


class LinkTree:
    """The tree of one mount point. What it cannot mirror is named in the manifest.

    In the private methods, `source` and `tree` are descriptors of a live folder and of its mirror, and `path` is the
    real path of the live entry `name`.
    """

    def __init__(
        self, mount: str, manifest: Manifest, skip: Collection[str], progress: Progress, target: Target
    ) -> None:
        self._mount = Path(mount)
        self._target = target
        self._allowance = Allowance(self._mount, borrow=target.borrows)
        self._failures: set[str] = set()
        self._manifest = manifest
        self._skip = skip
        self._progress = progress
        self._real = os.path.realpath(mount).rstrip("/")  # It is empty for the root of the machine.
        # What is mirrored of a plain disk, unless all of the mount point is mail.
        self._places = None if manifest.storage.holds(mount) else _places_on(mount, manifest)
        self._device = self._mount.stat().st_dev
        self._old_marks: set[int] = set()  # The marks that the last run has saved.
        self._marks: set[int] = set()  # The marks of the copies that this run has found or made current.
        self._listings: dict[str, Listing] = {}  # By the real path of the folder.
        self._has_changed = False  # True once the present sweep has found a change.
        self._is_only_adding = False  # True during a sweep that keeps the links to files that have gone.
        self._is_in_common_part = False  # True during `sweep_common_part`.
        self._users_paths: Collection[str] = ()  # The paths that `sweep_common_part` skips.
        self._postponed: list[str] = []  # The other mail folders and busy mbox files that it has met.

    @contextmanager
    def opened(self) -> Iterator["LinkTree"]:
        """Open the tree for the block. The marks are read and erased now, and written again only after a success."""
        with (
            open_own_folder(self._mount, self._target.folder) as self._folder,
            open(os.open(MARKS, os.O_RDWR | os.O_CREAT, 0o600, dir_fd=self._folder), "r+b", buffering=0) as file,
        ):
            data = file.read()
            whole_bytes = len(data) - len(data) % MARK_BYTES
            self._old_marks = set(array("q", data[:whole_bytes]))
            file.truncate(0)
            os.fsync(file)
            yield self
            safe_walk.sync_file_system(self._folder)
            os.pwrite(file.fileno(), array("q", self._marks), 0)

    def holds(self, path: str) -> bool:
        return path.startswith(f"{self._real}/") and (self._places is None or self._places.holds(path))

    def forget_listings(self) -> None:
        """Make the next sweep list each folder again."""
        self._listings.clear()

    def sweep_common_part(self, users_paths: Collection[str]) -> list[str]:
        """Mirror everything except `users_paths` once. Each such pass over a path is called a sweep.

        Return the other mail folders and the busy mbox files, which are left for later sweeps.
        """
        self._is_in_common_part = True
        self._users_paths = users_paths
        self._postponed = []
        with safe_walk.open_folder(self._mount) as source:
            if self._places is None:
                self._sync_folder(source, self._folder, TREE, self._real)
            else:
                self._sync_way(self._places, source, self._folder, TREE, self._real)
        self._is_in_common_part = False
        return self._postponed

    def sweep(self, path: str, only_adding: bool = False) -> bool:
        """Mirror a real path once. Return False if nothing in it has changed since the last sweep."""
        self._has_changed = False
        self._is_only_adding = only_adding
        *parents, name = Path(path).relative_to(self._real or "/").parts
        with ExitStack() as stack:
            source = stack.enter_context(safe_walk.open_folder(self._mount))
            tree = stack.enter_context(open_descriptor(TREE, safe_walk.FOLDER, dir_fd=self._folder))
            with self._noting_errors(path):
                for part in parents:
                    if not mail_files.is_folder(tree, part) or not mail_files.is_folder(source, part):
                        return False  # The folder is left out, or has come or gone since the snapshot began.
                    source = stack.enter_context(open_descriptor(part, safe_walk.FOLDER, dir_fd=source))
                    tree = stack.enter_context(open_descriptor(part, safe_walk.FOLDER, dir_fd=tree))
                self._sync_entry(source, tree, name, path)
                if not safe_walk.same_attributes(source, tree):
                    safe_walk.copy_attributes(source, tree)
        return self._has_changed

    @contextmanager
    def _noting_errors(self, path: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in NO_ROOM and not self._target.borrows:
                raise
            if error.errno in (*safe_walk.GONE, errno.ENXIO):
                self._has_changed = True
                return
            self._note_failure(path, error)

    def _note_failure(self, path: str, error: OSError) -> None:
        self._failures.add(path)
        if len(self._failures) <= NAMED_MAX:
            self._manifest.note_lacking("", f"{printable(path)} cannot be copied: {error.strerror}")
        else:
            self._manifest.note_lacking("", f"more than {NAMED_MAX} files in {self._mount} cannot be copied")
        problem = f"{self._mount} has no room for the whole snapshot, so free some space or make the storage larger"
        if error.errno in NO_ROOM and problem not in self._manifest.problems:
            self._manifest.problems.append(problem)

    def _need_room(self, size: int = 0) -> None:
        if not self._allowance.covers(size):
            raise OSError(errno.ENOSPC, "too little room would be left for new mail")

    def _is_left_out(self, path: str, original: os.stat_result) -> bool:
        parent, _, name = path.rpartition("/")
        is_at_top = parent == self._real
        if path in self._skip:
            return True
        if is_at_top and name.startswith((".hamail", "lost+found")):
            return True
        if parent in self._manifest.queues and name not in SAVED_QUEUES:
            return not is_at_top  # A queue in the mount point itself shares its folder with the mail.
        is_too_deep = path.count("/") > DEPTH_MAX or len(os.fsencode(path)) > PATH_BYTES_MAX
        if is_too_deep or original.st_dev != self._device:
            self._note_omitted(path)
            return True
        return stat.S_IFMT(original.st_mode) not in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK)

    def _note_omitted(self, path: str) -> None:
        has_own_tree = path in map(os.path.realpath, self._manifest.mounts)
        if not has_own_tree and printable(path) not in self._manifest.omitted:
            self._manifest.omitted.append(printable(path))

    def _sync_entry(self, source: int, tree: int, name: str, path: str) -> None:
        if path in self._failures:
            return  # Each further attempt would count as a change, and the user's mail would never come to rest.
        original = safe_walk.stat_entry(source, name)
        if original is None:
            if safe_walk.stat_entry(tree, name) is not None:
                self._has_changed = True
            safe_walk.remove(tree, name)
        elif self._is_left_out(path, original):
            safe_walk.remove(tree, name)
        elif self._is_in_common_part and path in self._users_paths:
            return
        elif stat.S_ISLNK(original.st_mode):
            copy = safe_walk.stat_entry(tree, name)
            if copy is None or copy.st_ino != original.st_ino:
                self._link(source, tree, name)
        elif stat.S_ISREG(original.st_mode):
            self._sync_file(source, tree, name, path, original)
        else:
            with open_descriptor(name, safe_walk.FOLDER, dir_fd=source) as folder:
                if self._is_in_common_part and mail_files.is_mail_root(folder):
                    self._postponed.append(path)
                else:
                    self._sync_folder(folder, tree, name, path)

    def _make_folder(self, tree_parent: int, name: str) -> bool:
        """Create a folder in the tree, and return False if it was there already."""
        if mail_files.is_folder(tree_parent, name):
            return False
        safe_walk.remove(tree_parent, name)
        self._need_room()
        os.mkdir(name, 0o700, dir_fd=tree_parent)
        return True

    def _sync_way(self, places: Places, source: int, tree_parent: int, name: str, path: str) -> None:
        """Mirror the places below a folder of a plain disk. The folder is not listed, because the rest is no mail."""
        self._make_folder(tree_parent, name)
        names = places.names_in(path or "/")
        with open_descriptor(name, safe_walk.FOLDER, dir_fd=tree_parent) as tree:
            for gone in set(os.listdir(tree)) - names:  # noqa: PTH208 - It is a descriptor.
                safe_walk.remove(tree, gone)
            for entry in sorted(names):
                inner = f"{path}/{entry}"
                with self._noting_errors(inner):
                    if places.holds(inner):
                        self._sync_entry(source, tree, entry, inner)
                    elif mail_files.is_folder(source, entry):
                        with open_descriptor(entry, safe_walk.FOLDER, dir_fd=source) as folder:
                            self._sync_way(places, folder, tree, entry, inner)
                    else:
                        safe_walk.remove(tree, entry)
            if not safe_walk.same_attributes(source, tree):
                safe_walk.copy_attributes(source, tree)

    def _sync_folder(self, source: int, tree_parent: int, name: str, path: str) -> None:
        listing = self._listings.pop(path, None)
        if self._make_folder(tree_parent, name):
            listing = None
        with open_descriptor(name, safe_walk.FOLDER, dir_fd=tree_parent) as tree:
            stamp = _stamp(os.fstat(source))
            is_listed_again = False
            if listing is None or stamp is None or stamp != listing.stamp:
                is_listed_again = True
                self._has_changed = True
                listing = Listing(stamp, self._sync_links(source, tree, path, mail_files.never_rewritten_in(name)))
            self._listings[path] = listing
            for entry in listing.unlinked:
                with self._noting_errors(f"{path}/{entry}"):
                    self._sync_entry(source, tree, entry, f"{path}/{entry}")
            if is_listed_again and not safe_walk.same_attributes(source, tree):
                safe_walk.copy_attributes(source, tree)

    def _sync_links(self, source: int, tree: int, path: str, linkable: re.Pattern[str]) -> list[str]:
        """Link a folder's new mail files, remove what has gone, and return the names of the other entries."""
        self._progress(STEP)
        with os.scandir(tree) as entries:
            inodes_in_tree = {entry.name: entry.inode() for entry in entries}
        unlinked = []
        with os.scandir(source) as entries:
            for entry in entries:
                inode_in_tree = inodes_in_tree.pop(entry.name, None)
                if not linkable.match(entry.name) or not entry.is_file(follow_symlinks=False):
                    unlinked.append(entry.name)
                elif inode_in_tree != entry.inode():
                    try:
                        self._link(source, tree, entry.name)
                    except OSError:  # The file has gone, is immutable or has too many links, or the disk is full.
                        unlinked.append(entry.name)
        if not self._is_only_adding:
            for gone in inodes_in_tree:
                with self._noting_errors(f"{path}/{gone}"):
                    safe_walk.remove(tree, gone)
        return unlinked

    def _link(self, source: int, tree: int, name: str) -> None:
        safe_walk.remove(tree, name)
        self._need_room()
        os.link(name, name, src_dir_fd=source, dst_dir_fd=tree, follow_symlinks=False)

    def _keep_if_current(self, original: os.stat_result, copy: os.stat_result | None) -> bool:
        """Return whether a copy has a mark, and keep that mark for the next run."""
        stamp = _stamp(original)
        if copy is None or stamp is None:
            return False
        mark = _mark(stamp, copy)
        if mark not in self._marks and mark not in self._old_marks:
            return False
        self._marks.add(mark)
        return True

    def _sync_file(self, source: int, tree: int, name: str, path: str, original: os.stat_result) -> None:
        copy = safe_walk.stat_entry(tree, name)
        if self._keep_if_current(original, copy):
            return
        with open_descriptor(name, safe_walk.FILE, dir_fd=source) as file:
            if not stat.S_ISREG(os.fstat(file).st_mode):
                raise FileNotFoundError(errno.ENOENT, name)
            is_mbox = mail_files.is_mbox(file)
            if not is_mbox and mail_files.is_transient(source, path, original):
                if mail_files.is_held_lock(name, original):
                    self._has_changed = True  # Dovecot may be halfway through a change such as renaming a folder.
                safe_walk.remove(tree, name)
                return
            self._has_changed = True
            if copy and (not stat.S_ISREG(copy.st_mode) or copy.st_nlink > 1):
                safe_walk.remove(tree, name)  # Writing to a link would change the mail itself.
            self._need_room()
            with _opened_copy(tree, name) as target:
                stamp = self._copy(file, target)
                if is_mbox and mail_files.has_held_dotlock(source, name):
                    stamp = None
                elif is_mbox:
                    stamp = self._finish_mbox(file, target, stamp)
                if stamp is not None:
                    self._marks.add(_mark(stamp, os.fstat(target)))
                elif is_mbox and self._is_in_common_part:
                    self._postponed.append(path)

    def _finish_mbox(self, file: int, target: int, stamp: int | None) -> int | None:
        """Correct the copy of an mbox under its locks, which closing `file` releases. Return None if it is in use.

        The file was copied without them, so deliveries wait only if it has changed meanwhile. These are the locks of
        the mail services, and they are never waited for. No lock file is created, because it would hold up deliveries
        if this process were killed.
        """
        if stamp is None:
            return None
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            return None
        if stamp == _stamp(os.fstat(file)):
            return stamp
        return self._copy(file, target)

    def _copy(self, file: int, target: int) -> int | None:
        """Write the chunks that differ, and return the stamp that the original had before. Holes stay holes."""
        original = os.fstat(file)
        copy = os.fstat(target)
        stamp = _stamp(original)
        if original.st_blocks > copy.st_blocks:
            self._need_room((original.st_blocks - copy.st_blocks) * STAT_BLOCK_BYTES)
        if original.st_size != copy.st_size:
            os.ftruncate(target, original.st_size)
        for offset in range(0, original.st_size, CHUNK):
            self._progress(STEP)
            data = os.pread(file, min(CHUNK, original.st_size - offset), offset)
            if data != os.pread(target, len(data), offset):
                self._need_room(len(data))
                if os.pwrite(target, data, offset) != len(data):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        time_ns = _time_of_copy_ns(original, stamp)
        if os.fstat(target).st_mtime_ns != time_ns or not safe_walk.same_attributes(file, target):
            safe_walk.copy_attributes(file, target)
            os.utime(target, ns=(original.st_atime_ns, time_ns))
        return stamp
