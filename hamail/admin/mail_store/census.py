"""Counts mail from its files, on the storage or in a snapshot. It needs no Dovecot, and follows no link of a user.

Maildir and sdbox have a file for each mail. The mails of mdbox are counted from its indexes, as far as its files still
hold them. An mbox file is read.

Maildir, sdbox, mdbox and mbox are Dovecot's storage formats, which it calls drivers. "dbox" means sdbox and mdbox. A
namespace is a tree of a user's mail folders, and is given here as a dictionary of its settings.
"""

import os
import re
import stat
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias

from hamail.services.dovecot.index_files import FOLDER_INDEX, MAP_INDEX, Index, read_index
from hamail.services.dovecot.mailbox_paths import INDEX_IS_CACHE
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.dovecot.stale_locks import OWN_PREFIX
from hamail.services.mail.drops import NOBODY, Amount
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

ANY_FORMAT = ""  # Use this in place of a Dovecot mail driver to count mail of every format.
DEPTH_MAX = 100  # Folders with a longer path, in components, are not entered.
CHUNK_BYTES = 1 << 20
MBOX_START = b"From "
_MDBOX_FILE = re.compile(r"m\.(\d+)")  # Matches a storage file of mdbox, such as "m.12".
_ATTACHMENT = re.compile(r"[0-9a-f]{32,}-[0-9a-f]{32}")  # Matches a separately stored attachment: HASH-GUID.

Locate: TypeAlias = Callable[[str], Path | None]  # Maps a path on the storage to the path to read, or to None.


@dataclass
class Count:
    """The number and size of the mails in some mailboxes."""

    mails: int = 0
    size_bytes: int = 0
    indexed: int = 0  # The mails that the indexes of dbox list, even if their files are lost.
    has_hidden_mail: bool = False  # True if a dbox has mail that no folder lists, because an index was lost.
    links: list[str] = field(default_factory=list)  # The real paths of the symbolic links among the mail.

    @property
    def amount(self) -> Amount:
        return Amount(mails=self.mails, size_bytes=self.size_bytes)

    def add(self, other: "Count") -> None:
        self.mails += other.mails
        self.size_bytes += other.size_bytes
        self.indexed += other.indexed
        self.has_hidden_mail |= other.has_hidden_mail
        self.links += other.links


def stored_paths(namespace: Mapping[str, str]) -> list[str]:
    """Return the paths without which some mail of a namespace could not be read."""
    keys = ["mail_path", "mail_inbox_path"]
    # Unlike those of Maildir and mbox, the indexes of dbox cannot be rebuilt, so they count as mail.
    if namespace["mail_driver"] not in INDEX_IS_CACHE:
        keys += ["mail_alt_path", "mail_index_path"]
    return list(dict.fromkeys(namespace[key] for key in keys if key in namespace))


def is_mail_file(path: Path) -> bool:
    """True for a file of Maildir, sdbox or mdbox that holds at least one mail."""
    if path.parent.name in safe_walk.MAILDIR_FOLDERS:
        return not path.name.startswith(".")
    return bool(safe_walk.DBOX_MAIL.fullmatch(path.name))


class Census:
    """Counts mails and their bytes from the files of mailboxes. Its methods raise OSError if the disk fails.

    `locate` maps a path on the storage to the path to read, such as its copy in a snapshot, or to None to leave it out.
    `mbox_mails` holds the mail counts of mbox files from an earlier census, so that unchanged files are not read again.
    """

    def __init__(self, locate: Locate = Path, mbox_mails: Mapping[str, int] | None = None) -> None:
        self.locate = locate
        self.earlier_mbox_mails = mbox_mails or {}
        self.mbox_mails: dict[str, int] = {}

    def count_user(self, user: User) -> Count:
        total = Count()
        paths = {path for namespace in user.namespaces for path in stored_paths(namespace)}
        for namespace in user.namespaces:
            total.add(self.count_paths(stored_paths(namespace), namespace["mail_driver"], skipped=paths))
        return total

    def count_paths(self, paths: Iterable[str], driver: str, skipped: Container[str] = ()) -> Count:
        """Count the mail in these real paths, which belong together. Below them, the `skipped` paths are left out."""
        walk = _Walk(self, driver, skipped)
        for path in paths:
            walk.begin(path)
        return walk.result()

    def count_store(self, users: Mapping[str, User], places: Iterable[str]) -> dict[str, Count]:
        """Count each user's mail, and under the key NOBODY all other mail in these places of the storage.

        User names that lead to the same mailbox share one Count object.
        """
        by_paths: dict[frozenset[str], Count] = {}
        counts = {}
        for name, user in users.items():
            paths = frozenset(path for namespace in user.namespaces for path in stored_paths(namespace))
            if paths not in by_paths:
                by_paths[paths] = self.count_user(user)
            counts[name] = by_paths[paths]
        skipped = {path for paths in by_paths for path in paths}
        roots = [place for place in places if place not in skipped]
        counts[NOBODY] = self.count_paths(roots, ANY_FORMAT, skipped={*skipped, *roots})
        return counts


class _Walk:
    """One walk over the folders of a namespace. Call `begin` for each of its paths, and then `result`."""

    def __init__(self, census: Census, driver: str, skipped: Container[str]) -> None:
        self._census = census
        self._driver = driver
        self._skipped = skipped
        self._count = Count()
        self._mdbox_sizes: dict[int, int] = {}  # The size of each mdbox file, by the number in its name.
        self._mdbox_bytes = 0
        self._map: Index | None = None  # mdbox's map index, which shows where in these files each mail lies.

    def begin(self, path: str) -> None:
        place = self._census.locate(path)
        if place is None:
            return
        try:
            with safe_walk.open_folder(place.parent) as parent:
                self._visit(parent, place.name, path)
        except OSError as error:
            if error.errno not in safe_walk.GONE:
                raise

    def result(self) -> Count:
        """Return the count, completed from the indexes for dbox.

        The size of an mdbox leaves out the deleted mails, so that a purge does not change it.
        """
        count = self._count
        if self._driver == "mdbox" and self._map:
            stored_mails = 0
            # The map has a record for each stored mail: its place (file number, offset and size), and how often mail
            # folders refer to it. A mail without references is deleted.
            for uid in self._map.uids:
                place = self._map.places.get(uid)
                references = self._map.references.get(uid, 0)
                is_in_its_file = place and place.offset < self._mdbox_sizes.get(place.file_number, 0)
                if place and is_in_its_file and references > 0:
                    stored_mails += references
                    count.size_bytes += place.size
            count.mails += min(count.indexed, stored_mails)
            known_files = {self._map.places[uid].file_number for uid in self._map.uids & self._map.places.keys()}
            has_unknown_files = not self._mdbox_sizes.keys() <= known_files
            count.has_hidden_mail = stored_mails > count.indexed or has_unknown_files
        elif self._mdbox_bytes:  # There are files of mdbox, but no map to count them by.
            count.mails += count.indexed
            count.size_bytes += self._mdbox_bytes
            count.has_hidden_mail = self._driver == "mdbox"
        elif self._driver == "sdbox":
            count.has_hidden_mail = count.mails > count.indexed
        return count

    def _visit(self, parent: int, name: str, path: str) -> None:
        status = safe_walk.stat_entry(parent, name)
        try:
            if status is None:
                return
            if stat.S_ISLNK(status.st_mode):
                self._count.links.append(path)
            elif stat.S_ISREG(status.st_mode):
                self._count_file(parent, name, status)
            elif stat.S_ISDIR(status.st_mode) and path.count("/") <= DEPTH_MAX:
                with open_descriptor(name, safe_walk.FOLDER, dir_fd=parent) as folder:
                    self._count_folder(folder, name, path)
        except OSError as error:
            if error.errno not in safe_walk.GONE:
                raise

    def _count_folder(self, folder: int, name: str, path: str) -> None:
        names = os.listdir(folder)
        if self._driver in ("maildir", ANY_FORMAT) and name in safe_walk.MAILDIR_FOLDERS:
            names = self._count_maildir_files(folder, names)
        if self._driver.endswith("dbox"):
            self._read_indexes(folder, names)
        for entry in names:
            if f"{path}/{entry}" not in self._skipped and not _is_hamails_own(folder, entry):
                self._visit(folder, entry, f"{path}/{entry}")

    def _count_maildir_files(self, folder: int, names: list[str]) -> list[str]:
        """Count the mails in a Maildir folder, and return the names of the entries that are not regular files."""
        others = []
        for name in names:
            status = safe_walk.stat_entry(folder, name)
            if status and not stat.S_ISREG(status.st_mode):
                others.append(name)
            elif not name.startswith("."):  # A mail that has gone since the listing has most likely got new flags.
                self._count.mails += 1
                self._count.size_bytes += status.st_size if status else 0
        return others

    def _read_indexes(self, folder: int, names: list[str]) -> None:
        if f"{MAP_INDEX}.log" in names:
            self._map = read_index(folder, MAP_INDEX)
        if f"{FOLDER_INDEX}.log" in names or FOLDER_INDEX in names:
            index = read_index(folder, FOLDER_INDEX)
            self._count.indexed += len(index.uids) if index else 0

    def _count_file(self, folder: int, name: str, status: os.stat_result) -> None:
        count = self._count
        if self._driver in ("sdbox", ANY_FORMAT) and safe_walk.SDBOX_MAIL.fullmatch(name):
            count.mails += 1
            count.size_bytes += status.st_size
        elif self._driver in ("mdbox", ANY_FORMAT) and (numbered := _MDBOX_FILE.fullmatch(name)):
            self._mdbox_sizes[int(numbered[1])] = status.st_size
            self._mdbox_bytes += status.st_size
        elif _ATTACHMENT.match(name):
            count.size_bytes += status.st_size
        elif self._driver in ("mbox", ANY_FORMAT) and (mails := self._mails_in_mbox(folder, name, status)):
            count.mails += mails
            count.size_bytes += status.st_size

    def _mails_in_mbox(self, folder: int, name: str, status: os.stat_result) -> int:
        stamp = f"{status.st_ino}:{status.st_size}:{status.st_ctime_ns}"
        mails = self._census.earlier_mbox_mails.get(stamp)
        if mails is None:
            with open_descriptor(name, safe_walk.FILE, dir_fd=folder) as file:
                mails = _read_mbox(file) if stat.S_ISREG(os.fstat(file).st_mode) else 0
        if mails:
            self._census.mbox_mails[stamp] = mails
        return mails


def _is_hamails_own(folder: int, name: str) -> bool:
    """True for the snapshot, set-aside mail and the like. A user's folder of such a name does not belong to root."""
    status = safe_walk.stat_entry(folder, name) if name.startswith(OWN_PREFIX) else None
    return status is not None and status.st_uid == os.geteuid()


def _read_mbox(file: int) -> int:
    """Return the number of mails in an open mbox file, or 0 if it is not an mbox."""
    if os.pread(file, len(MBOX_START), 0) != MBOX_START:
        return 0
    separator = b"\n" + MBOX_START
    data = os.read(file, CHUNK_BYTES)
    is_placeholder = b"\nX-IMAP: " in data.partition(b"\n\n")[0]  # Dovecot keeps a folder's UIDs in such a mail.
    mails = 0 if is_placeholder else 1
    while True:
        mails += data.count(separator)
        more = os.read(file, CHUNK_BYTES)
        if not more:
            return mails
        data = data[1 - len(separator) :] + more  # A separator may span two chunks.
