"""Keeps the far server's mail folders, the tree, ready for a takeover. Mail there is a hard link to its object.

The tree is in one of two conditions, and a file in the history says which:

- It follows the history. It is then only a view that may lag behind, and Dovecot must not open it. `make_own`
  ends this.
- It is the far server's own, as after a takeover. Nothing here changes it then, until it has been recorded in the
  history, and `begin_following` is called.

So whatever is removed from the tree is in the history. The caller must hold the history's lock.
"""

import errno
import os
import stat
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Self

from hamail.admin.mail_store import room
from hamail.disaster_recovery.far_copy.history.file_kinds import FileKind, kind_of
from hamail.disaster_recovery.far_copy.history.format import (
    COPIED_ATTRIBUTES,
    KEPT_DAYS,
    Change,
    Entry,
    below_mount,
    mount_of,
    size_of,
    unescape,
)
from hamail.disaster_recovery.far_copy.history.messages import BEFORE_MERGE
from hamail.disaster_recovery.far_copy.history.replay import Replay
from hamail.disaster_recovery.far_copy.history.store import NOT_IN_TREE, PURPOSE, History
from hamail.system import safe_walk
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.open_files import open_descriptor

FOLLOWS = "tree-follows"
VERIFIED_UNTIL = "tree-verified"  # No program has written to an object through the tree before this file's time.
LARGE_BYTES = 1 << 20  # A larger file that is neither mail nor an index is put in place last.


def is_in_tree(unit: str) -> bool:
    return not unit.startswith(BEFORE_MERGE)


def _without_large_files(unit: str, files: Iterable[Change], left_out: list[tuple[str, Change]]) -> Iterator[Change]:
    for file in files:
        is_large = file.entry is not None and len(file.entry.objects) > 1 and file.entry.size > LARGE_BYTES
        if is_large and kind_of(file.path) is FileKind.OTHER:
            left_out.append((unit, file))
        else:
            yield file


class Tree:
    """The methods raise HamailError, OSError or sqlite3.Error."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._follows_file = history.folder / FOLLOWS

    @property
    def follows(self) -> bool:
        return self._follows_file.exists()

    def begin_following(self) -> None:
        """Call this once the newest states of the history are those of the tree, and nothing can change it."""
        write_atomically(RealDisk(), self._follows_file, b"")

    def newest_states(self) -> dict[str, int]:
        """Return the number of the newest state of each unit that belongs into the tree."""
        states = {unit: self._history.newest(unit) for unit in filter(is_in_tree, self._history.units())}
        return {unit: state.number for unit, state in states.items() if state}

    def follow(self, changes: Iterable[Change]) -> None:
        """Apply the changes that need no copy of a file. Whatever fails or is left out is made up for later."""
        assert self.follows
        with TreeWriter(self._history) as writer:
            for change in changes:
                with suppress(OSError):
                    if change.entry is None:
                        writer.remove(change.path)
                    else:
                        writer.place(change.path, change.entry, may_copy=False)

    def refresh(self, files: Iterable[Change]) -> None:
        """Put the files of a newest state in place, so that a takeover has less to do. This keeps the reserve."""
        assert self.follows
        with TreeWriter(self._history, keeps_reserve=True) as writer:
            writer.place_all(files)

    def expire(self, kept_days: int = KEPT_DAYS) -> None:
        """Let the history expire. Files that a crash has left in the tree go first, while the journals name them."""
        if self.follows:
            with Replay(self._history) as replay, TreeWriter(self._history) as writer:
                for unit, number in self.newest_states().items():
                    replay.add(unit, number)
                for path in replay.paths_of_other_states():
                    with suppress(OSError):
                        writer.remove(path)
            self._history.sync()
        self._history.expire(kept_days)

    def complete(self, numbers: Mapping[str, int], untouched: Collection[str] = ()) -> Counter[str]:
        """Fill the tree, and make it the far server's own. A repeated call does nothing."""
        if not self.follows:
            return Counter()
        lacking = self.fill(numbers, untouched)
        self.make_own()
        return lacking

    def fill(self, numbers: Mapping[str, int], untouched: Collection[str] = ()) -> Counter[str]:
        """Make the tree show these states of the units.

        A unit that is left out gets no files. Return how many files each unit lacks because the history is damaged.
        The `untouched` units get only the files that are missing.
        """
        assert self.follows
        lacking: Counter[str] = Counter()
        history = self._history
        newest = {unit: history.newest(unit) for unit in filter(is_in_tree, history.units())}
        # While a mailbox passes from one unit to another, both have its paths. The one that has changed last wins.
        units = sorted(newest, key=lambda unit: state.running_s if (state := newest[unit]) else 0)
        with Replay(history) as replay, TreeWriter(history) as writer:
            for unit in units:
                lacking[unit] = int(not replay.add(unit, numbers.get(unit, 0)))
            for path in replay.paths_of_other_states():
                writer.remove(path)
            large_files: list[tuple[str, Change]] = []
            for unit in units:
                files = replay.files(unit)
                if unit in untouched:
                    files = (file for file in files if not os.path.lexists(unescape(file.path)))
                writer.trusts_copies = (state := newest[unit]) is not None and numbers.get(unit) == state.number
                lacking[unit] += writer.place_all(_without_large_files(unit, files, large_files))
            writer.keeps_reserve = True  # Mail must be served even if these do not fit.
            for unit, file in large_files:
                writer.trusts_copies = (state := newest[unit]) is not None and numbers.get(unit) == state.number
                try:
                    lacking[unit] += writer.place_all([file])
                except room.NoRoom:
                    lacking[unit] += 1
        history.sync()
        return +lacking

    def make_own(self) -> None:
        """Call this after `fill`. It needs no room on the disk."""
        os.utime(self._follows_file)
        self._follows_file.rename(self._history.folder / VERIFIED_UNTIL)
        self._history.sync()


class TreeWriter:
    """Writes files into the tree, and follows no link there. Paths are escaped, and the methods raise OSError."""

    def __init__(self, history: History, *, keeps_reserve: bool = False, may_link: bool = True) -> None:
        self._history = history
        self.keeps_reserve = keeps_reserve
        self.trusts_copies = True  # False if a file with the right size and time may be that of another state.
        self._may_link = may_link
        self._open_folder = ExitStack()
        self._folder_path = ""
        self._folder = -1
        self._growing: set[tuple[int, int]] = set()  # The files of mdbox that have a path. None may have two.

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._open_folder.close()

    def _enter(self, path: str, *, create: bool) -> tuple[int, str]:
        """Return the open folder of a path, and the name in it. For a mount point, that name is "."."""
        parent, _, name = (f"{path}/." if path in self._history.mounts else path).rpartition("/")
        parent = parent or "/"
        if parent != self._folder_path:
            self._folder_path = ""
            self._open_folder.close()
            mount = mount_of(parent, self._history.mounts)
            assert mount is not None
            self._folder = self._open_folder.enter_context(open_descriptor(mount, os.O_RDONLY | os.O_DIRECTORY))
            for part in filter(None, below_mount(parent, mount).split("/")):
                if create:
                    with suppress(FileExistsError):
                        os.mkdir(part, 0o755, dir_fd=self._folder)
                with open_descriptor(part, safe_walk.FOLDER, dir_fd=self._folder) as inner:
                    os.dup2(inner, self._folder, inheritable=False)
            self._folder_path = parent
        return self._folder, name

    def remove(self, path: str) -> None:
        """Remove a file, or a folder that has nothing in it that would be copied."""
        try:
            folder, name = self._enter(unescape(path), create=False)
            if name != ".":
                _remove(folder, name)
        except OSError as error:
            if error.errno not in (*safe_walk.GONE, errno.ENOTEMPTY, errno.EBUSY, errno.ENAMETOOLONG):
                raise

    def place_all(self, files: Iterable[Change]) -> int:
        """Put files in place, and return how many of them have failed. A lack of room is raised instead."""
        failed = [file for file in files if not self._try_to_place(file)]
        return sum(not self._try_to_place(file) for file in failed)  # An error of the disk may have passed.

    def _try_to_place(self, file: Change) -> bool:
        assert file.entry is not None
        try:
            self.place(file.path, file.entry)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EROFS):
                raise
            return False
        return True

    def place(self, path: str, entry: Entry, *, may_copy: bool = True) -> None:
        path = unescape(path)
        kind = kind_of(path)
        folder, name = self._enter(path, create=True)
        present = safe_walk.stat_entry(folder, name)
        if entry.kind == "folder":
            _place_folder(folder, name, entry, present)
        elif entry.kind == "link":
            _remove(folder, name)
            os.symlink(unescape(entry.target), name, dir_fd=folder)
            os.chown(name, entry.uid, entry.gid, dir_fd=folder, follow_symlinks=False)
        elif self._link(folder, name, entry, kind, present):
            return
        elif may_copy:
            self._copy(folder, name, entry)
        elif kind.holds_mail or _looks_like(present, entry):
            _remove(folder, name)  # `_copy` could take these bytes for the new ones.

    def _link(self, folder: int, name: str, entry: Entry, kind: FileKind, present: os.stat_result | None) -> bool:
        """Make a file of mail a hard link to its object, and return False if it needs a copy instead."""
        can_link = self._may_link and kind.holds_mail and len(entry.objects) == 1
        located = self._history.locate(entry.objects[0]) if can_link else None
        if located is None:
            return False
        source, status = located
        is_here = present is not None and os.path.samestat(present, status)
        # The further names of a file of mdbox are those of its earlier objects.
        is_nowhere_else = status.st_nlink == 1 or (is_here and (status.st_nlink == 2 or kind is FileKind.MDBOX))
        is_new = status.st_mode & NOT_IN_TREE
        fits = _has_owner_of(status, entry) and (kind is FileKind.MDBOX or status.st_mtime_ns == entry.mtime_ns)
        identity = (status.st_dev, status.st_ino)
        if status.st_size != size_of(entry.objects[0]) or identity in self._growing:
            return False
        if is_new or not fits:
            if not (is_new or is_nowhere_else):
                return False
            with open_descriptor(source, safe_walk.FILE) as file:
                _set_attributes(file, entry)
        if not is_here:
            _remove(folder, name)
            try:
                os.link(source, name, dst_dir_fd=folder)
            except OSError as error:
                if error.errno not in (errno.EXDEV, errno.EMLINK):
                    raise
                return False
        if kind is FileKind.MDBOX:
            self._growing.add(identity)
        return True

    def _copy(self, folder: int, name: str, entry: Entry) -> None:
        """Write a private copy of a file, unless one with the same size and time is there."""
        present = safe_walk.stat_entry(folder, name)
        is_private = present is not None and present.st_nlink == 1 and _has_owner_of(present, entry)
        if self.trusts_copies and is_private and _looks_like(present, entry):
            return
        if not all(map(self._history.find, entry.objects)):
            raise OSError(errno.ENODATA, "the history lacks an object", name)
        if self.keeps_reserve:
            room.require(Path(self._folder_path), entry.size, PURPOSE)
        _remove(folder, name)
        with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder), "wb") as file:
            try:
                for piece in entry.objects:
                    file.writelines(self._history.read(piece))
                file.flush()
                _set_attributes(file.fileno(), entry)
            except OSError:
                _remove(folder, name)
                raise


def _looks_like(status: os.stat_result | None, entry: Entry) -> bool:
    if status is None or not stat.S_ISREG(status.st_mode):
        return False
    return (status.st_size, status.st_mtime_ns) == (entry.size, entry.mtime_ns)


def _has_owner_of(status: os.stat_result, entry: Entry) -> bool:
    return (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (entry.uid, entry.gid, entry.mode)


def _set_attributes(descriptor: int, entry: Entry) -> None:
    """Set the owner, the extended attributes, the time and the mode. The mode is last, and shows that all are set."""
    os.fchown(descriptor, entry.uid, entry.gid)
    with suppress(OSError):  # The far server's file system may have no extended attributes.
        for name in set(os.listxattr(descriptor)) - entry.attributes.keys():
            if name.startswith(COPIED_ATTRIBUTES):
                os.removexattr(descriptor, name)
        for name, value in entry.attributes.items():
            os.setxattr(descriptor, name, value)
    if entry.kind == "file":
        os.utime(descriptor, ns=(entry.mtime_ns, entry.mtime_ns))
    os.fchmod(descriptor, entry.mode)


def _place_folder(folder: int, name: str, entry: Entry, present: os.stat_result | None) -> None:
    if name == ".":
        return  # The mount point's owner and mode protect the history, so no sender may change them.
    if present is None or not stat.S_ISDIR(present.st_mode):
        _remove(folder, name)
        os.mkdir(name, 0o700, dir_fd=folder)
    with open_descriptor(name, safe_walk.FOLDER, dir_fd=folder) as inner:
        _set_attributes(inner, entry)
        if name not in safe_walk.MAILDIR_FOLDERS:
            _remove_left_out_files(inner)


def _remove_left_out_files(folder: int) -> None:
    """Remove the caches and locks from an earlier takeover. They do not fit the indexes that have arrived since."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if kind_of(entry.name) is FileKind.LEFT_OUT and entry.is_file(follow_symlinks=False):
                os.unlink(entry.name, dir_fd=folder)


def _remove(folder: int, name: str) -> None:
    try:
        os.unlink(name, dir_fd=folder)
    except FileNotFoundError:
        pass
    except IsADirectoryError:
        with open_descriptor(name, safe_walk.FOLDER, dir_fd=folder) as inner:
            _remove_left_out_files(inner)
        os.rmdir(name, dir_fd=folder)
