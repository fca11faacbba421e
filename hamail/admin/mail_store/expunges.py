"""Tells from Dovecot's logs which mails clients have deleted, as opposed to mails that were lost.

A client's expunge is first written to the folder's index log as a request. A file that has vanished is only noted there
as a fact, and without its GUID. Deleted folders have a log of their own. The formats are the same in Dovecot 2.3 and
2.4. Dovecot rotates these logs, and users can write to them, so whatever is missing or damaged counts as not known.
"""

import hashlib
import os
import re
import stat
import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, Protocol

from msgspec import Struct

from hamail.admin.mail_store.users import User
from hamail.services.dovecot.stale_locks import MESSAGE_FOLDERS, OWN_PREFIX
from hamail.services.dovecot.uid_reuse_guard import APPEND, BYTES_MAX, EXTERNAL, LOG
from hamail.system import programs, safe_walk
from hamail.system.open_files import open_descriptor

FOLDER_LOG = "dovecot.mailbox.log"
ROTATED = ".2"
# The version, the header's size, the index's id, the file's number, its predecessor's number, and its creation time.
HEADER = struct.Struct("=BxHIII4xI")
RECORD_HEAD = struct.Struct("=4sI")  # The size, in four bytes with seven bits each, and the type.
EXPUNGE = 0x2000 | 0xCD90
APPENDED_MAIL = struct.Struct("=I4x")
EXPUNGED_MAIL = struct.Struct("=I16s")
NO_GUID = bytes(16)  # Dovecot leaves out a GUID that it would have to read from the mail's file.
FIRST_NUMBER_MAX = 2  # The log of a new folder has this number, or 1.
UNKNOWN_UID = 0
FOLDER_RECORD = struct.Struct("=B3x16s4x")
FOLDER_DELETED = 1
HEX_GUID = re.compile(r"[0-9a-f]{32}")


class Reader(Protocol):
    """What is needed of a `Mailbox`."""

    @property
    def user(self) -> User: ...

    def run(self, command: str, *arguments: str) -> programs.Result: ...


class Marks(Struct, frozen=True, kw_only=True):
    """How long the logs were at one moment, so that later deletions can be told from earlier ones."""

    time_s: int
    sizes: dict[str, int]  # The key is the identity of a log, which stays if it is rotated or its folder is renamed.


class Log(NamedTuple):
    inode: int
    size: int
    data: bytes


class IndexHeader(NamedTuple):
    version: int
    size: int
    index_id: int
    number: int
    previous_number: int
    created_s: int


def _read_in(folder: int, name: str, limit: int) -> Log | None:
    with suppress(OSError), open_descriptor(name, safe_walk.FILE, dir_fd=folder) as file:
        status = os.fstat(file)
        if stat.S_ISREG(status.st_mode):
            return Log(status.st_ino, status.st_size, os.pread(file, min(limit, status.st_size), 0))
    return None


def _read(file: Path) -> Log | None:
    with suppress(OSError), safe_walk.open_folder(file.parent) as folder:
        return _read_in(folder, file.name, BYTES_MAX)
    return None


def _header(log: Log | None) -> IndexHeader | None:
    if log is None or len(log.data) < HEADER.size:
        return None
    header = IndexHeader(*HEADER.unpack_from(log.data))
    is_usable = header.version == 1 and header.size >= HEADER.size and header.index_id != 0
    return header if is_usable else None


def _identity(log: Log) -> str:
    """The first bytes of both kinds of log never change, and they include a time."""
    return f"{log.inode}.{log.data[: HEADER.size].hex()}"


def mark_logs(mounts: Iterable[Path]) -> Marks:
    """Note the present length of every log on the storage. Nothing may change the mail meanwhile."""
    time_s = int(time.time())
    names = {name + suffix for name in (LOG, FOLDER_LOG) for suffix in ("", ROTATED)}
    sizes = {}
    for mount in mounts:
        for path, folders, files, descriptor in os.fwalk(mount):
            if path == str(mount):
                folders[:] = [name for name in folders if not name.startswith(OWN_PREFIX)]
            if MESSAGE_FOLDERS.issubset(folders):
                folders[:] = [name for name in folders if name not in MESSAGE_FOLDERS]
            for name in names.intersection(files):
                log = _read_in(descriptor, name, HEADER.size)
                if log is not None:
                    sizes[_identity(log)] = log.size
    return Marks(time_s=time_s, sizes=sizes)


def _start_of_news(log: Log, created_s: int, since: Marks | None) -> int:
    """Return the offset from which a log counts. An old one without a mark was copied, and tells nothing."""
    if since is None:
        return 0
    return since.sizes.get(_identity(log), 0 if created_s >= since.time_s else log.size)


def _records_in(log: Log, header: IndexHeader, since: Marks | None) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each record."""
    first = _start_of_news(log, header.created_s, since)
    position = header.size
    while position + RECORD_HEAD.size <= len(log.data):
        size_bytes, kind = RECORD_HEAD.unpack_from(log.data, position)
        size = sum((byte & 0x7F) << shift for byte, shift in zip(size_bytes, (23, 16, 9, 2), strict=True))
        if min(size_bytes) < 0x80 or size < RECORD_HEAD.size or position + size > len(log.data):
            return
        if position >= first:
            yield kind, log.data[position + RECORD_HEAD.size : position + size]
        position += size


@dataclass
class IndexChanges:
    """What the logs of one folder's index show."""

    expunged: set[tuple[int, bytes]] = field(default_factory=set)  # By clients. Each has its UID and hashed GUID.
    arrived: set[int] = field(default_factory=set)
    gone: set[int] = field(default_factory=set)  # For whatever reason.
    is_rebuilt: bool = False  # dbox does that when it misses a file, and begins a new log.

    def read(self, log: Log, header: IndexHeader, since: Marks | None) -> None:
        for kind, body in _records_in(log, header, since):
            if kind % EXTERNAL == APPEND and len(body) % APPENDED_MAIL.size == 0:
                self.arrived.update(uid for (uid,) in APPENDED_MAIL.iter_unpack(body))
            if kind % EXTERNAL == EXPUNGE and len(body) % EXPUNGED_MAIL.size == 0:
                for uid, guid in EXPUNGED_MAIL.iter_unpack(body):
                    self.gone.add(uid)
                    if guid != NO_GUID or not kind & EXTERNAL:
                        self.expunged.add((uid, guid))

    @property
    def lost_arrivals(self) -> set[int]:
        lost = (self.arrived & self.gone) - {uid for uid, _ in self.expunged}
        return lost | {UNKNOWN_UID} if self.is_rebuilt else lost


def changes_in_index(folder: Path, since: Marks | None = None) -> IndexChanges:
    """`folder` holds the index."""
    changes = IndexChanges()
    log = _read(folder / LOG)
    header = _header(log)
    if log is None or header is None:
        return changes
    changes.read(log, header, since)
    is_new = _start_of_news(log, header.created_s, since) == 0
    changes.is_rebuilt = is_new and header.previous_number == 0 and header.number > FIRST_NUMBER_MAX
    older = _read(folder / (LOG + ROTATED))
    older_header = _header(older)
    if older is None or older_header is None:
        return changes
    if (older_header.index_id, older_header.number) == (header.index_id, header.previous_number):
        changes.read(older, older_header, since)  # Otherwise its UIDs may have named other mails.
    return changes


def deleted_in_folder_log(file: Path, since: Marks | None = None) -> set[str]:
    """Return the GUIDs of the deleted folders."""
    log = _read(file)
    if log is None or len(log.data) < FOLDER_RECORD.size:
        return set()
    created_s = int.from_bytes(log.data[FOLDER_RECORD.size - 4 : FOLDER_RECORD.size], "big")
    found = set()
    for position in range(_start_of_news(log, created_s, since), len(log.data), FOLDER_RECORD.size):
        with suppress(struct.error):
            kind, guid = FOLDER_RECORD.unpack_from(log.data, position)
            if kind == FOLDER_DELETED:
                found.add(guid.hex())
    return found


def hashed_guid(guid: str) -> bytes:
    """Return a mail's GUID as the index log has it."""
    if HEX_GUID.fullmatch(guid):
        return bytes.fromhex(guid)
    return hashlib.sha1(guid.encode(errors="surrogateescape"), usedforsecurity=False).digest()[-16:]


def folder_patterns(user: User) -> list[str]:
    """Return the patterns for all of a user's own folders. A star stays within one namespace."""
    prefixes = [space["prefix"] for space in user.namespaces if space.get("prefix")]
    return ["*", "INBOX", *(f"{prefix}*" for prefix in prefixes)]


class Deletions:
    """What clients have deleted in one user's mailbox. Each log is read once, when it is first needed."""

    def __init__(self, mailbox: Reader, since: Marks | None) -> None:
        self._mailbox = mailbox
        self._since = since
        self._names: dict[str, str] | None = None
        self._folders: set[str] | None = None
        self._changes: dict[str, IndexChanges] = {}

    @property
    def folders(self) -> set[str]:
        """The GUIDs of the folders that clients have deleted, and that do not exist now."""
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

    def lost_arrivals(self) -> set[tuple[str, int]]:
        """Return the folder and UID of each mail that has arrived and was then lost, or UNKNOWN_UID in doubt.

        It may have been moved there. Its expunge from its old folder was then no deletion. This reads all logs.
        """
        return {(folder, uid) for folder in self._folder_names() for uid in self._changes_in(folder).lost_arrivals}

    def _changes_in(self, folder_guid: str) -> IndexChanges:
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
            listing = self._mailbox.run("mailbox status", "guid", *folder_patterns(self._mailbox.user)).stdout
            self._names = {guid: name for name, guid in re.findall(r"(?m)^(.*) guid=([0-9a-f]{32})$", listing)}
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
    """With `since`, only what was deleted after that moment counts."""
    return Deletions(mailbox, since)
