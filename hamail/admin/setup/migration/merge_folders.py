"""Adds the mail of a local Maildir or mbox folder to one on the storage. Functions raise SetupError or OSError."""

import contextlib
import hashlib
import os
import re
import shutil
import stat
import string
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO

from hamail.services.dovecot.mailboxes.mail_files import UID_AND_INDEX_PREFIXES
from hamail.services.dovecot.mailboxes.maildir_files import KEYWORDS
from hamail.system import safe_walk
from hamail.system.errors import SetupError

MERGE_TEMP_NAME = ".hamail-merge"
MBOX_INDEXES = ".imap"
_MBOX_SEPARATOR = re.compile(rb"From .* \d\d:\d\d.* \d{4}")  # Matches "From anna@example.org Mon Jan  4 06:00:00 2027".
_UID_HEADERS = re.compile(rb"(?i)\n(X-UID|X-IMAPbase):.*(\n[ \t].*)*")  # Matches the headers that hold IMAP UIDs.
# Matches the headers that Dovecot changes in an mbox.
_REWRITTEN_HEADERS = re.compile(rb"(?im)^(Status|X-Status|X-Keywords|X-UID|X-IMAPbase|Content-Length):.*\n([ \t].*\n)*")


def merge_folder(source: Path, target: Path) -> None:
    """Add the mail in the local Maildir or mbox folder `source` to the folder `target` on the shared storage.

    The mail services must be stopped. A merge can be repeated, because each file is written atomically and mails that
    `target` already has are skipped. If a file that is not mail exists in both folders, the version in `target` is
    kept.
    """
    with safe_walk.open_folder(source) as source_folder, safe_walk.open_folder(target) as target_folder:
        entries = {entry.name: entry.stat(follow_symlinks=False) for entry in os.scandir(source_folder)}
        files = [name for name, status in entries.items() if stat.S_ISREG(status.st_mode)]
        # In a Maildir's "cur" or "new", each file is one mail. Any other folder may hold mbox files and Dovecot's own
        # files. Of the latter, the lists of UIDs and the indexes are not copied, because they fit only their mailbox.
        if source.name in safe_walk.MAILDIR_FOLDERS and (source.parent / "cur").is_dir():
            for name, new_name in _mails_missing_from_target(source.parent, target.parent, files):
                _copy_file(source_folder, name, target_folder, new_name)
        else:
            for name in files:
                if safe_walk.stat_entry(target_folder, name):
                    _extend_mbox(source_folder, target_folder, name)
                elif name == KEYWORDS or not name.startswith(UID_AND_INDEX_PREFIXES):
                    _copy_file(source_folder, name, target_folder, name)
        for name, status in entries.items():
            if stat.S_ISDIR(status.st_mode) and name != MBOX_INDEXES:
                safe_walk.make_folder(target / name, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
                merge_folder(source / name, target / name)
        os.fsync(target_folder)


def _mails_missing_from_target(source: Path, target: Path, names: list[str]) -> Iterator[tuple[str, str]]:
    """Yield (name in `source`, name in `target`) for each mail file that the Maildir `target` lacks.

    The lower-case flags in a file name stand for IMAP keywords, and each Maildir has its own mapping from flags to
    keywords. If the two mappings differ, the new name has no lower-case flags.
    """
    known: set[str] = set()
    for part in safe_walk.MAILDIR_FOLDERS:
        known |= {path.name.partition(":")[0] for path in (target / part).glob("*")}
    dropped = "" if _read_keywords(source) == _read_keywords(target) else string.ascii_lowercase
    for name in names:
        # A name is like "1700000000.M1P2.host:2,Sab". The part before the colon identifies the mail.
        unique, colon, flags = name.partition(":")
        if unique not in known:
            yield name, unique + colon + flags.rstrip(dropped)


def _read_keywords(maildir: Path) -> bytes:
    with (
        contextlib.suppress(FileNotFoundError),
        safe_walk.open_folder(maildir) as folder,
        _open_for_reading(folder, KEYWORDS) as file,
    ):
        return file.read(1 << 16)
    return b""


def _copy_file(source_folder: int, name: str, target_folder: int, new_name: str) -> None:
    with _open_for_reading(source_folder, name) as source, _atomic_writer(target_folder, new_name, source) as target:
        shutil.copyfileobj(source, target)


def _extend_mbox(source_folder: int, target_folder: int, name: str) -> None:
    """If the source's file is an mbox, append its mails to the target's file, except those already there."""
    with _open_for_reading(source_folder, name) as source:
        if not _is_mbox(source):
            return
        with _open_for_reading(target_folder, name) as present:
            if os.fstat(present.fileno()).st_size and not _is_mbox(present):
                raise SetupError(f"{name} is an mbox file here, but not on the storage", "Rename one of them")
            with _atomic_writer(target_folder, name, present) as target:
                known_digests = set()
                for mail in _split_mbox(present):
                    known_digests.add(_mail_digest(mail))
                    target.write(mail)
                for mail in _split_mbox(source):
                    # Dovecot may begin an mbox with a dummy mail that holds only its own data. That one is not copied.
                    internal = b"\nX-IMAP: " in mail.partition(b"\n\n")[0] and b"FOLDER INTERNAL DATA" in mail
                    if not internal and _mail_digest(mail) not in known_digests:
                        target.write(_without_uids(mail))
        os.utime(name, dir_fd=target_folder, follow_symlinks=False)


def _is_mbox(file: BinaryIO) -> bool:
    return os.pread(file.fileno(), 5, 0) == b"From "


def _split_mbox(mbox: BinaryIO) -> Iterator[bytes]:
    """Yield the mails of an mbox unchanged, except that the last one gets its closing empty line if that is missing."""
    mail = bytearray()
    for line in mbox:
        if mail.endswith(b"\n\n") and _MBOX_SEPARATOR.match(line):
            yield bytes(mail)
            mail.clear()
        mail += line
    if mail:
        yield bytes(mail if mail.endswith(b"\n\n") else mail.rstrip(b"\n") + b"\n\n")


def _without_uids(mail: bytes) -> bytes:
    """Remove the IMAP UID headers from an mbox mail, because the UIDs are valid only in the mail's old mailbox.

    In the new mailbox, a client would skip the mail if it had already seen the same UID there.
    """
    head, gap, body = mail.partition(b"\n\n")
    return _UID_HEADERS.sub(b"", head) + gap + body


def _mail_digest(mail: bytes) -> bytes:
    """Return a hash of the mail that ignores the headers that Dovecot rewrites."""
    head, _, body = mail.partition(b"\n\n")
    return hashlib.sha256(_REWRITTEN_HEADERS.sub(b"", head + b"\n") + body).digest()


def _open_for_reading(folder: int, name: str) -> BinaryIO:
    return os.fdopen(os.open(name, safe_walk.FILE, dir_fd=folder), "rb")


def _atomic_writer(folder: int, name: str, like: BinaryIO) -> contextlib.AbstractContextManager[BinaryIO]:
    """Open a new file that replaces `name` at the end of the block, with the owner, mode and times of `like`."""
    return safe_walk.atomic_writer(folder, name, MERGE_TEMP_NAME, partial(safe_walk.copy_attributes, like.fileno()))
