"""Tells from Dovecot's logs which mails clients have deleted, as opposed to lost ones, and which flags have changed.

A client's expunge is first written to the folder's index log as a request. A file that has vanished is only noted there
as a fact, and without its GUID. Deleted folders have a log of their own. Dovecot rotates these logs, and users can
write to them, so whatever is missing or damaged counts as not known. If hamail does not know the version of Dovecot,
nothing in the logs counts as known.
"""

import hashlib
import os
import re
import stat
import time
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol

from msgspec import Struct

from hamail.services.base.places import tops_below
from hamail.services.dovecot import folder_log, index_log, versions
from hamail.services.dovecot.folder_log import FOLDER_LOG
from hamail.services.dovecot.index_log import BYTES_MAX, HEADER, LOG, ROTATED
from hamail.services.dovecot.mailboxes.folders import Folder
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.dovecot.stale_locks import MESSAGE_FOLDERS, OWN_PREFIX
from hamail.system import programs, safe_walk
from hamail.system.open_files import open_descriptor

NO_GUID = bytes(16)  # Dovecot leaves out a GUID that it would have to read from the mail's file.
FIRST_NUMBER_MAX = 2  # The log of a new folder has this number, or 1.
UNKNOWN_UID = 0  # This stands for mails that may have been lost, but whose UIDs are not known.
HEX_GUID = re.compile(r"[0-9a-f]{32}")


class Reader(Protocol):
    """The methods of `mail_reader.Mailbox` that this module uses."""

    @property
    def user(self) -> User: ...

    def run(self, command: str, *arguments: str) -> programs.Result: ...

    def status(self, fields: str, *patterns: str) -> list[Folder]: ...


class Marks(Struct, frozen=True, kw_only=True):
    """How long the logs were at one moment, so that later deletions can be told from earlier ones."""

    time_s: int
    sizes: dict[str, int]  # Each log's size, by a key from `_identity`, which survives a rotation or a renamed folder.


class LogFile(NamedTuple):
    """A log as it was read. `data` may be only the beginning of the file."""

    inode: int
    size: int
    data: bytes


def _read_in(folder: int, name: str, limit: int) -> LogFile | None:
    with suppress(OSError), open_descriptor(name, safe_walk.FILE, dir_fd=folder) as file:
        status = os.fstat(file)
        if stat.S_ISREG(status.st_mode):
            return LogFile(status.st_ino, status.st_size, os.pread(file, min(limit, status.st_size), 0))
    return None


def _read(file: Path) -> LogFile | None:
    with suppress(OSError), safe_walk.open_folder(file.parent) as folder:
        return _read_in(folder, file.name, BYTES_MAX)
    return None


def _usable_log(file: LogFile) -> index_log.Log | None:
    """Return the parsed log, or None if it cannot be parsed or Dovecot has marked it as damaged."""
    log = index_log.parse(file.data)
    return log if log and log.header.index_id else None


def _identity(log: LogFile) -> str:
    """Return a key for a log file: its inode and its first bytes, which never change and include a time."""
    return f"{log.inode}.{log.data[: HEADER.size].hex()}"


def mark_logs(mounts: Iterable[Path]) -> Marks:
    """Note the present length of every log on the storage. Nothing may change the mail meanwhile."""
    time_s = int(time.time())
    names = {name + suffix for name in (LOG, FOLDER_LOG) for suffix in ("", ROTATED)}
    sizes = {}
    for top in filter(os.path.isdir, (top for mount in mounts for top in tops_below(mount))):
        for path, folders, files, descriptor in os.fwalk(top):
            # Do not descend into hamail's own folders, nor into a Maildir's cur, new and tmp, which hold no logs.
            if path == top:
                folders[:] = [name for name in folders if not name.startswith(OWN_PREFIX)]
            if MESSAGE_FOLDERS.issubset(folders):
                folders[:] = [name for name in folders if name not in MESSAGE_FOLDERS]
            for name in names.intersection(files):
                log = _read_in(descriptor, name, HEADER.size)
                if log is not None:
                    sizes[_identity(log)] = log.size
    return Marks(time_s=time_s, sizes=sizes)


def _offset_after_marks(log: LogFile, created_s: int, since: Marks | None) -> int:
    """Return the offset of a log's first record after the marks.

    A log without a mark is read from its start if it was created after the marks. An older one must have been copied
    here since then, so all of it is skipped.
    """
    if since is None:
        return 0
    return since.sizes.get(_identity(log), 0 if created_s >= since.time_s else log.size)


@dataclass
class IndexChanges:
    """What the logs of one folder's index show."""

    # The UID and the hashed GUID of each mail that a client has expunged.
    expunged: set[tuple[int, bytes]] = field(default_factory=set)
    arrived: set[int] = field(default_factory=set)  # The UIDs of new mails.
    gone: set[int] = field(default_factory=set)  # The UIDs of the mails that have left, for whatever reason.
    # For each flag or keyword, the ranges of UIDs in which it was set or removed.
    flagged: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    # True if any mail may have arrived and vanished unseen. dbox begins a new log when it misses a file.
    has_gap: bool = False

    def read(self, file: LogFile, log: index_log.Log, since: Marks | None) -> None:
        first = _offset_after_marks(file, log.header.created_s, since)
        for record in log.records():
            if record.start < first:
                continue
            self.arrived.update(record.appended_uids())
            for flag, first_uid, last_uid in record.changed_flags():
                self.flagged.setdefault(flag, []).append((first_uid, last_uid))
            for uid, guid in record.expunged_mails():
                self.gone.add(uid)
                # A request (which is not external) or a record with a GUID comes from a client, and not from a lost
                # file.
                if guid != NO_GUID or not record.is_external:
                    self.expunged.add((uid, guid))

    @property
    def lost_arrivals(self) -> set[int]:
        """The UIDs of the mails that have arrived and left again, although no client has expunged them."""
        lost = (self.arrived & self.gone) - {uid for uid, _ in self.expunged}
        return lost | {UNKNOWN_UID} if self.has_gap else lost


def changes_in_index(folder: Path, since: Marks | None = None) -> IndexChanges:
    """Return what the logs of a folder's index show. `folder` holds the index."""
    file = _read(folder / LOG)
    older_file = _read(folder / (LOG + ROTATED))
    if any(log_file and index_log.unknown_version(log_file.data) is not None for log_file in (file, older_file)):
        return IndexChanges(has_gap=True)
    changes = IndexChanges()
    log = _usable_log(file) if file else None
    if file is None or log is None:
        return changes
    changes.read(file, log, since)
    header = log.header
    is_new = _offset_after_marks(file, header.created_s, since) == 0
    changes.has_gap = is_new and header.previous_number == 0 and header.number > FIRST_NUMBER_MAX
    older = _usable_log(older_file) if older_file else None
    if older_file is None or older is None:
        return changes
    if (older.header.index_id, older.header.number) == (header.index_id, header.previous_number):
        changes.read(older_file, older, since)  # Otherwise its UIDs may have named other mails.
    return changes


def deleted_in_folder_log(file: Path, since: Marks | None = None) -> set[str]:
    """Return the GUIDs of the deleted folders."""
    log = _read(file)
    if log is None:
        return set()
    return folder_log.deleted_folders(log.data, _offset_after_marks(log, folder_log.created_s(log.data), since))


def hashed_guid(guid: str) -> bytes:
    """Return a mail's GUID as the index log has it."""
    if HEX_GUID.fullmatch(guid):
        return bytes.fromhex(guid)
    return hashlib.sha1(guid.encode(errors="surrogateescape"), usedforsecurity=False).digest()[-16:]


class Deletions:
    """What clients have deleted in one user's mailbox. Each log is read once, when it is first needed."""

    def __init__(self, mailbox: Reader, since: Marks | None) -> None:
        self._mailbox = mailbox
        self._since = since
        self._can_read = not versions.doubt()
        self._names: dict[str, str] | None = None
        self._folders: set[str] | None = None
        self._changes: dict[str, IndexChanges] = {}

    @property
    def folders(self) -> set[str]:
        """The GUIDs of the folders that clients have deleted, and that do not exist now."""
        if not self._can_read:
            return set()
        if self._folders is None:
            deleted = set()
            for file in self._folder_logs():
                deleted |= deleted_in_folder_log(file, self._since)
            self._folders = deleted - self._folder_names().keys()
        return self._folders

    def is_expunged(self, folder_guid: str, uid: int, mail_guid: str) -> bool:
        """True if a client has expunged this mail from a folder that still exists, or has moved it away."""
        return not self._changes_in(folder_guid).expunged.isdisjoint({(uid, hashed_guid(mail_guid)), (uid, NO_GUID)})

    def names_as_expunged(self, folder_guid: str, uid: int, mail_guid: str) -> bool:
        """Like `is_expunged`, but the log must have the GUID, because that UID may have belonged to another mail."""
        return (uid, hashed_guid(mail_guid)) in self._changes_in(folder_guid).expunged

    def changed_flags(self, folder_guid: str, wanted: Iterable[int]) -> dict[int, list[str]]:
        """Return the flags and keywords that were set or removed, for the `wanted` UIDs of a folder."""
        uids = sorted(wanted)
        changed = defaultdict(list)
        for flag, ranges in self._changes_in(folder_guid).flagged.items():
            end = 0  # The UIDs before this position are done, however many ranges overlap.
            for first, last in sorted(ranges):
                start = max(end, bisect_left(uids, first))
                end = max(end, bisect_right(uids, last))
                for uid in uids[start:end]:
                    changed[uid].append(flag)
        return changed

    def lost_arrivals(self) -> set[tuple[str, int]]:
        """Return the folder and UID of each mail that has arrived and was then lost, or UNKNOWN_UID in doubt.

        It may have been moved there. Its expunge from its old folder was then no deletion. This reads all logs but
        those of foreign folders, because each deleted mail seems to get lost in a virtual one.
        """
        own = [folder for folder, name in self._folder_names().items() if self._mailbox.user.owns(name)]
        return {(folder, uid) for folder in own for uid in self._changes_in(folder).lost_arrivals}

    def _changes_in(self, folder_guid: str) -> IndexChanges:
        if not self._can_read:
            return IndexChanges(has_gap=True)
        if folder_guid not in self._changes:
            name = self._folder_names().get(folder_guid)
            index = self._index_folder(name) if name is not None else None
            self._changes[folder_guid] = changes_in_index(index, self._since) if index else IndexChanges()
        return self._changes[folder_guid]

    def covers(self, folder_guid: str, uid: int, mail_guid: str) -> bool:
        """True if a client has expunged this mail, or has deleted its folder. False if it is lost, or in doubt."""
        if folder_guid in self._folder_names():
            return self.is_expunged(folder_guid, uid, mail_guid)
        return folder_guid in self.folders

    def _folder_names(self) -> dict[str, str]:
        if self._names is None:
            folders = self._mailbox.status("guid", *self._mailbox.user.folder_patterns())
            self._names = {folder.guid: folder.name for folder in folders}
        return self._names

    def _index_folder(self, name: str) -> Path | None:
        path = self._mailbox.run("mailbox path", name).stdout.removesuffix("\n")
        return Path(path) if path.startswith("/") else None

    def _folder_logs(self) -> Iterator[Path]:
        """Each namespace has its log at the top of its indexes, which is above the index of any folder."""
        tops: set[Path] = set()
        for number, space in enumerate(self._mailbox.user.namespaces):
            index = self._index_folder(space.get("prefix", "") + f"hamail-{number}")
            if index is not None:
                tops.update(index.parents[:3])
        for top in tops:
            yield top / FOLDER_LOG
            yield top / (FOLDER_LOG + ROTATED)


def read_deletions(mailbox: Reader, since: Marks | None = None) -> Deletions:
    """Return what clients have deleted in a mailbox. With `since`, only what was deleted after that moment counts."""
    return Deletions(mailbox, since)
