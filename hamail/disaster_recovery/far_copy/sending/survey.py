"""Looks at the files of one unit, brings the sender's list up to date, and tells whether the unit was at rest.

If a look finds no change since the look before, the files were all as they are listed at one instant between the two.
That is the state which a crash would have left, and Dovecot recovers from it as it does after a failover. Only what
Dovecot's mail depends on must rest, so a growing log file in a user's home holds nothing up.
"""

import errno
import os
import stat
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Protocol

import msgspec
from msgspec.structs import replace

from hamail.disaster_recovery.far_copy.history.file_kinds import FileKind, kind_of
from hamail.disaster_recovery.far_copy.history.format import (
    COPIED_ATTRIBUTES,
    NOT_IN_ANY_UNIT,
    PATH_CHARACTERS_MAX,
    TIME_NS_MAX,
    Entry,
    escape,
    mount_of,
    unescape,
)
from hamail.disaster_recovery.far_copy.sending.file_list import Seen, UnitFiles, signed
from hamail.disaster_recovery.far_copy.sending.outbox import Content
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor
from hamail.system.real_paths import real_path

TICK_S = 0.02  # The kernel's clock for files moves in steps. A file that is younger may change and keep its times.
DEPTH_MAX = 100
READING_S = 1.0  # A look reads new files for this long, or else READING_SHARE times as long as it took to find one.
READING_SHARE = 4
LARGE_BYTES = 1 << 20  # A larger file that holds no mail is read at most once in a second for each of these.
MAIL_FOLDERS = ("cur", "new", "dbox-Mails", "storage")
SEARCH_INDEX = "iamglass"  # Each folder of Xapian has this file. Dovecot builds such an index again.
DATABASE_FILES = ("PG_VERSION", "aria_log_control", "ibdata1")  # A database server's data travels as a dump.

_encode = msgspec.json.Encoder().encode


class OutOfTime(Exception):
    """The unit has had its share of this turn. The next look goes on from here."""


class Reader(Protocol):
    def __call__(
        self, path: str, kind: FileKind, descriptor: int, size: int, mount: int, sent: Entry | None
    ) -> Content:
        """Return the objects of a file, and see to it that the history gets them."""


def _is_fresh(status: os.stat_result) -> bool:
    return abs(time.time_ns() - status.st_ctime_ns) < TICK_S * 1e9


def _attributes(descriptor: int) -> dict[str, bytes]:
    try:
        names = sorted(os.listxattr(descriptor))
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return {}
    copied = (name for name in names if name.startswith(COPIED_ATTRIBUTES) and name.isprintable())
    return {name: os.getxattr(descriptor, name) for name in copied}


def _stamp_of(name: str, status: os.stat_result) -> str:
    """Return a file's stamp. It has no time of the last change, because a backup's hard link would change that.

    A deleted mail's inode may go to another mail of the same size and second, so the name counts, without its flags.
    """
    owner = zlib.crc32(f"{name.partition(':')[0]} {status.st_mode} {status.st_uid} {status.st_gid}".encode())
    return f"{status.st_ino:x} {status.st_size:x} {status.st_mtime_ns:x} {owner:x}"


class Survey:
    """The looks at one unit in one turn. Paths are escaped. The methods raise HamailError, sqlite3.Error or OutOfTime.

    `foreign` has the paths below the unit's tops that are not its own. With `only_known`, no path is added that the
    history lacks. `read_again_s` is the sender's record of the large files that were read recently. With
    `all_must_rest`, any file counts, and not only those of Dovecot. `may_miss_changes` means that the kernel may not
    have named each changed file. `is_copied` tells whether any unit has a path.
    """

    def __init__(
        self,
        files: UnitFiles,
        mounts: Sequence[str],
        foreign: Collection[str],
        read: Reader,
        *,
        is_mailbox: bool,
        only_known: bool,
        is_copied: Callable[[str], bool],
        read_again_s: dict[str, float],
        all_must_rest: bool,
        may_miss_changes: bool,
        has_dumps: bool = True,
    ) -> None:
        self._files = files
        self._mounts = list(mounts)
        self._foreign = foreign
        self._read = read
        self._is_mailbox = is_mailbox
        self._only_known = only_known
        self._is_copied = is_copied
        self._all_must_rest = all_must_rest
        self._may_miss_changes = may_miss_changes
        self._has_dumps = has_dumps  # False if nothing else brings a database server's data to the history.
        self._read_again_s = read_again_s
        self.has_put_off = False  # True if a large file has been left for later.
        self._began_s = 0.0
        self._reading_ends_s: float | None = None
        self._is_thorough = False
        self._is_paused = False
        self._is_at_rest = True
        self.has_met_fresh = False  # True if the last look has met something that may still change unnoticed.
        self.busy_logs: set[str] = set()  # Dovecot's logs that the last look has found changed.
        self.unreadable: dict[str, str] = {}  # The cause for each path that keeps its earlier content, if it had any.

    def look(self, paths: Iterable[str], *, thorough: bool = False, is_paused: bool = False) -> bool:
        """Look at these paths and all below them. Return True if nothing has changed that must rest.

        A `thorough` look also checks the size and time of each mail. `is_paused` says that Dovecot is kept from
        writing, so that mail which another program delivers to a Maildir cannot be half of a move.
        """
        self._began_s = time.monotonic()
        self._reading_ends_s = None
        self._is_thorough = thorough
        self._is_paused = is_paused
        self._is_at_rest = True
        self.has_met_fresh = False
        self.busy_logs = set()
        for path in paths:
            parent, _, _ = path.rpartition("/")
            seen = self._files.get(path)
            try:
                with safe_walk.open_folder(Path(unescape(parent) or "/")) as folder:
                    self._look_at(folder, path, seen)
            except OSError as error:
                self._note_error(path, error)
        return self._is_at_rest

    def _look_at(self, folder: int, path: str, seen: Seen | None) -> None:
        parent, _, name = path.rpartition("/")
        if self._only_known and seen is None and self._files.sent(path) is None:
            return
        try:
            status = os.lstat(unescape(name), dir_fd=folder)
            if path in self._foreign or (name.startswith(NOT_IN_ANY_UNIT) and parent in self._mounts):
                self._remove(path, seen)
            elif len(path) > PATH_CHARACTERS_MAX or path.count("/") > DEPTH_MAX:
                self.unreadable[path[:200]] = os.strerror(errno.ENAMETOOLONG)
            elif stat.S_ISDIR(status.st_mode):
                with open_descriptor(unescape(name), safe_walk.FOLDER, dir_fd=folder) as inner:
                    self._look_into(inner, path, seen)
            elif stat.S_ISLNK(status.st_mode):
                self._look_at_link(folder, path, status, seen)
            elif stat.S_ISREG(status.st_mode):
                self._look_at_file(folder, path, status, seen)
            else:
                self._remove(path, seen)
        except OSError as error:
            self._note_error(path, error)

    def _note_error(self, path: str, error: OSError) -> None:
        seen = self._files.get(path)
        if error.errno in safe_walk.GONE:
            self._remove(path, seen)
            return
        self.unreadable[path] = error.strerror or str(error)
        self._keep_as_it_was(path, seen)

    def _keep_as_it_was(self, path: str, seen: Seen | None) -> None:
        unread = seen or Seen(path.rpartition("/")[2], 0, "", None, False, True)
        self._files.set(path, unread._replace(is_doubtful=True), seen)

    def _remove(self, path: str, seen: Seen | None) -> None:
        if seen is not None:
            self._files.remove(path)
            entry = seen.entry
            if self._all_must_rest or kind_of(path) is not FileKind.OTHER or (entry and entry.kind == "folder"):
                self._is_at_rest = False

    def _set(self, path: str, status: os.stat_result, stamp: str, entry: Entry, seen: Seen | None, doubt: bool) -> Seen:
        is_mail = entry.kind == "file" and kind_of(path) is FileKind.MAIL
        now = Seen(path.rpartition("/")[2], signed(status.st_ino), stamp, _encode(entry), is_mail, doubt)
        if now != seen:
            if seen is not None and entry.kind != "folder" and (before := seen.entry) and before.kind == "folder":
                self._files.remove(path, only_below=True)
                self._is_at_rest = False
            self._files.set(path, now, seen)
        return now

    def _look_into(self, folder: int, path: str, seen: Seen | None) -> None:
        status = os.fstat(folder)
        stamp = f"{status.st_ino:x} {status.st_ctime_ns:x}"
        if seen is not None and seen.stamp == stamp and not seen.is_doubtful and not self._is_thorough:
            self._look_at_watched(folder, path, self._files.watched_in(path))
            return
        if self._is_left_out(folder, path):
            self._remove(path, seen)
            return
        is_fresh = _is_fresh(status)
        self.has_met_fresh |= is_fresh
        name = path.rpartition("/")[2]
        may_have_changed = seen is None or seen.stamp != stamp
        if name in MAIL_FOLDERS and may_have_changed and not (name == "new" and self._is_paused):
            self._is_at_rest = False
        mode = stat.S_IMODE(status.st_mode) & 0o3777
        entry = Entry(kind="folder", mode=mode, uid=status.st_uid, gid=status.st_gid, attributes=_attributes(folder))
        if seen is not None and seen.encoded_entry != _encode(entry):
            self._files.doubt_all_in(path)  # A chown of many files is more than the kernel can report.
        # sdbox uses the names of a deleted folder's mails again, and the file system their inodes.
        is_thorough = self._is_thorough or (self._may_miss_changes and name == "dbox-Mails")
        seen = self._set(path, status, "", entry, seen, doubt=True)  # It gets its stamp once all in it is listed.
        watched = self._files.watched_in(path)
        with os.scandir(folder) as listing:
            named = ((escape(one.name), signed(one.inode())) for one in listing)
            for inner in self._files.compare_listing(path, named, thorough=is_thorough):
                self._look_at(folder, f"{path}/{inner}", self._files.get(f"{path}/{inner}"))
        self._look_at_watched(folder, path, watched)
        self._set(path, status, "" if is_fresh else stamp, entry, seen, doubt=False)

    def _look_at_watched(self, folder: int, path: str, watched: list[Seen]) -> None:
        for seen in watched:
            self._look_at(folder, f"{path}/{seen.name}", seen)

    def _is_left_out(self, folder: int, path: str) -> bool:
        """True for a search index, or a database server's folder. They are told by their files, not by their names."""
        if path in self._mounts:
            return False
        if not self._is_mailbox and any(safe_walk.stat_entry(folder, name) for name in DATABASE_FILES):
            if not self._has_dumps:
                self.unreadable[path] = "it is a database that shares its volume with the mail"
            return True
        if not safe_walk.stat_entry(folder, SEARCH_INDEX):
            return False
        with os.scandir(folder) as listing:
            return not any(one.is_dir() or kind_of(f"{path}/{one.name}") is not FileKind.OTHER for one in listing)

    def _look_at_link(self, folder: int, path: str, status: os.stat_result, seen: Seen | None) -> None:
        name = unescape(path.rpartition("/")[2])
        target = escape(os.readlink(name, dir_fd=folder))
        entry = Entry(kind="link", mode=0o777, uid=status.st_uid, gid=status.st_gid, target=target)
        self._set(path, status, "", entry, seen, doubt=False)
        real = Path(real_path(unescape(path)))
        if self._is_mailbox and not self._is_copied(escape(str(real))):
            is_mail = kind_of(path).holds_mail or name in MAIL_FOLDERS
            is_among_mail = "/mailboxes/" in path or safe_walk.stat_entry(folder, "cur")
            signs = [real] if is_among_mail else [real / inner for inner in MAIL_FOLDERS]
            if is_mail or any(map(os.path.isdir, signs)):
                self.unreadable[path] = "it is a link to mail outside the storage"

    def _look_at_file(self, folder: int, path: str, status: os.stat_result, seen: Seen | None) -> None:
        parent, _, name = path.rpartition("/")
        stamp = _stamp_of(name, status)
        if seen is not None and seen.stamp == stamp and not seen.is_doubtful:
            return
        kind = kind_of(path)
        is_unfinished = parent.rpartition("/")[2] == "tmp" and safe_walk.stat_entry(folder, "../cur")
        if kind is FileKind.LEFT_OUT or is_unfinished:
            self._remove(path, seen)
            return
        is_renamed = seen is None and kind.holds_mail
        entry = self._files.all.mail_with_stamp(signed(status.st_ino), stamp) if is_renamed else None
        if entry is not None:
            self._set(path, status, stamp, entry, seen, doubt=False)
            self._is_at_rest &= kind is not FileKind.MDBOX
            return
        if kind is FileKind.OTHER and not self._all_must_rest and self._must_wait(path, status):
            self._keep_as_it_was(path, seen)
            return
        if seen is None or kind is FileKind.MAIL:  # A file that keeps changing must not keep a look from ending.
            self._require_time()
        self._read_file(folder, path, kind, seen)

    def _must_wait(self, path: str, status: os.stat_result) -> bool:
        """True for a large file beside the mail that has only just been read, or for which clients would wait."""
        if status.st_size < LARGE_BYTES or path.split("/")[-2] in MAIL_FOLDERS:
            return False
        now_s = time.monotonic()
        if self._is_paused or now_s < self._read_again_s.get(path, 0):
            self.has_put_off = True
            return True
        self._read_again_s[path] = now_s + status.st_size / LARGE_BYTES
        return False

    def _require_time(self) -> None:
        now_s = time.monotonic()
        if self._reading_ends_s is None:
            self._reading_ends_s = now_s + max(READING_S, READING_SHARE * (now_s - self._began_s))
        if now_s > self._reading_ends_s:
            raise OutOfTime

    def _read_file(self, folder: int, path: str, kind: FileKind, seen: Seen | None) -> None:
        name = path.rpartition("/")[2]
        with open_descriptor(unescape(name), safe_walk.FILE, dir_fd=folder) as file:
            status = os.fstat(file)
            if not stat.S_ISREG(status.st_mode):
                raise FileNotFoundError(errno.ENOENT, "it has been replaced")
            is_fresh = _is_fresh(status)
            mount = self._mounts.index(mount_of(path, self._mounts) or "")
            content = self._read(path, kind, file, status.st_size, mount, self._files.sent(path))
            entry = Entry(kind="file", mode=status.st_mode & 0o777, uid=status.st_uid, gid=status.st_gid)
            mtime_ns = max(-TIME_NS_MAX, min(status.st_mtime_ns, TIME_NS_MAX))
            entry = replace(entry, mtime_ns=mtime_ns, objects=content.objects, attributes=_attributes(file))
        now = self._set(path, status, _stamp_of(name, status), entry, seen, doubt=is_fresh)
        self.has_met_fresh |= is_fresh
        if kind is FileKind.MDBOX:
            self._files.note_growth(path, content.has_grown)
        must_rest = self._all_must_rest or kind in (FileKind.MDBOX, FileKind.INDEX)
        if must_rest and (seen is None or seen.encoded_entry != now.encoded_entry):
            self._is_at_rest = False
            if name.endswith(".log"):
                self.busy_logs.add(path)
