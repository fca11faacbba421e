"""Estimates from the files alone how much mail a store has that a backup lacks. It works while Dovecot is down."""

import os
import re
import stat
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from hamail.services.dovecot.mailboxes.mail_files import ATTACHMENT
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

READ_BYTES_MAX = 256 << 20  # At most this much of one file is searched for mails.
LARGE_BYTES = 64 << 10  # Deleting a smaller file that holds no mail would free too little.
BLOCK_BYTES = 512  # The unit of `st_blocks`.
# In dbox, these lines follow each mail. R is the time of arrival, and G is the GUID.
_DBOX_METADATA = re.compile(rb"\n\x01\x03\n((?:[A-Z].*\n)+)")
_ARRIVAL = re.compile(rb"(?m)^R([0-9a-f]{1,8})$")
# Captures the second four bytes of a GUID, which are the time at which Dovecot made it.
_GUID_TIME = re.compile(rb"(?m)^G[0-9a-f]{8}([0-9a-f]{8})")
# Matches the start of a mail in an mbox, such as "From bob@example.org  Mon Jan ".
_MBOX_MAIL = re.compile(rb"(?m)^From \S+ +\w{3} \w{3} ")


class StoredFile(NamedTuple):
    """A file that a walk through the storage has found."""

    path: str  # Its real path on the storage, even if it has been set aside.
    folder: int  # A descriptor of its folder, which is valid until the walk yields the next file.
    name: str
    status: os.stat_result

    @property
    def used_bytes(self) -> int:
        return self.status.st_blocks * BLOCK_BYTES


def maildir_name(path: str) -> str:
    """Return the part of a Maildir mail's name that stays when it is moved or flagged, or "" for any other file."""
    *_, parent, name = path.split("/")
    is_maildir_mail = parent in ("cur", "new") and not name.startswith(".")
    return name.partition(":")[0] if is_maildir_mail else ""


def files_below(top: str, real_path: str) -> Iterator[StoredFile]:
    """Yield the regular files below `top`, which holds what belongs at `real_path`. No link is followed."""
    real_path = real_path.rstrip("/")
    with suppress(FileNotFoundError, NotADirectoryError):
        for where, _, names, folder in os.fwalk(top):
            for name in names:
                status = safe_walk.stat_entry(folder, name)
                if status and stat.S_ISREG(status.st_mode):
                    yield StoredFile(f"{real_path}{where.removeprefix(top)}/{name}", folder, name, status)


class SavedFiles:
    """Compares files on the storage with those of a backup, to find the newer mail.

    `sizes` has the size of each file in the backup by its real path, and `at_ms` is the time of the backup.
    """

    def __init__(self, sizes: Mapping[str, int], at_ms: int) -> None:
        self._sizes = sizes
        self._at_s = at_ms // 1000

    def _seems_saved(self, file: StoredFile) -> bool:
        """True if the backup seems to have this file unchanged.

        This is good enough for a count. Only `duplicates` decides what may be deleted.
        """
        if self._sizes.get(file.path) != file.status.st_size:
            return False
        is_old = file.status.st_mtime < self._at_s  # An emptied dbox uses the names of its files again.
        return is_old or bool(ATTACHMENT.match(file.name))

    def count_newer(self, files: Iterable[StoredFile]) -> int:
        """Count the mails in these files that the backup lacks.

        Mail that has been deleted from an mdbox counts until it is purged.
        """
        unmatched = Counter(filter(None, map(maildir_name, self._sizes)))
        count = 0
        for file in files:
            name = maildir_name(file.path)
            if name:
                unmatched[name] -= 1
                if unmatched[name] < 0:  # The storage has more files of this name than the backup.
                    count += 1
            else:
                count += self.count_newer_in(file)
        return count

    def newer_bytes(self, files: Iterable[StoredFile]) -> int:
        """Return the size of the newer mail of dbox and mbox. Unlike Maildir's, it has to be copied."""
        total = 0
        for file in files:
            if not maildir_name(file.path) and self.count_newer_in(file):
                saved_bytes = self._sizes.get(file.path, 0)
                has_grown = saved_bytes < file.status.st_size  # Otherwise, all of the file counts as new.
                total += file.status.st_size - saved_bytes if has_grown else file.status.st_size
        return total

    def count_newer_in(self, file: StoredFile) -> int:
        """Count the mails that the backup lacks in a file of dbox or mbox."""
        if stat.S_ISREG(file.status.st_mode) and not self._seems_saved(file):
            with suppress(OSError):  # A file may be deleted meanwhile, or be unreadable.
                return self._read_and_count_newer(file)
        return 0

    def _read_and_count_newer(self, file: StoredFile) -> int:
        saved_bytes = self._sizes.get(file.path, 0)
        is_dbox = safe_walk.DBOX_MAIL.fullmatch(file.name)
        # A file that is not of dbox has newer mail only if it has grown, and if it is an mbox, which begins with "From
        # ".
        if not is_dbox and file.status.st_size <= saved_bytes:
            return 0
        with open_descriptor(file.name, safe_walk.FILE, dir_fd=file.folder) as handle:
            if not is_dbox and os.pread(handle, len(b"From "), 0) != b"From ":
                return 0
            # Of a file that has grown, only the new part is read. Any other has been rewritten, and is read from its
            # start.
            start = saved_bytes if saved_bytes < file.status.st_size else 0
            data = os.pread(handle, min(file.status.st_size - start, READ_BYTES_MAX), start)
        if not is_dbox:
            return len(_MBOX_MAIL.findall(data))
        records = _DBOX_METADATA.findall(data)
        if start:  # All that was appended to a saved file is newer.
            return len(records)
        return sum(map(self._is_newer, records))

    def _is_newer(self, metadata: bytes) -> bool:
        """True if a dbox mail has arrived, or has got its GUID, since the backup.

        A moved or purged mail is in a new file too. An uploaded one has an old date, but a new GUID.
        """
        times = [int(digits, 16) for digits in _ARRIVAL.findall(metadata)]
        times += [int.from_bytes(bytes.fromhex(digits.decode()), "little") for digits in _GUID_TIME.findall(metadata)]
        return any(self._at_s <= time_s <= time.time() for time_s in times)
