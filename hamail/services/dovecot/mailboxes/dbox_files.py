"""Reads which external attachments a dbox mail file refers to, and finds files that must stay out of a repair.

This is hamail's only reader of these files, and it knows their version 2. Users can write to them.
"""

import hashlib
import mmap
import os
import re
import stat
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from hamail.services.dovecot.mailboxes.users import User
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor
from hamail.system.text.shell import shell_words

GARBLED = "hamail-garbled-"  # The name of a file that was overwritten gets this prefix.
# How many bytes are read to find a header, and a mail's metadata.
HEAD_BYTES = 256
METADATA_BYTES = 1 << 16
_FILE_HEADER = re.compile(rb"2 M.*\n")  # The first line of a file of version 2, such as "2 M1e C5f3a1b2c".
_MAIL_HEADER = re.compile(rb"\x01\x02N +(?P<size>[0-9a-fA-F]{16})\n")  # It has the mail's size in hexadecimal.
_METADATA = re.compile(rb"\n\x01\x03\n(?:.+\n)*\n")  # The lines after a mail's text, up to an empty line.
# The path of an attachment, such as "ab/cd/HASH-GUID", in a metadata line that begins with X.
_REFERENCE = re.compile(rb"\b\w\w/\w\w/\w+-[0-9a-f]{32}")


def attachments_in(path: str, start: int = 0) -> list[str]:
    """Return the paths of a file's attachments within their own folder. A file of an unknown version has none.

    Each mail has a header with its size, its text, and then its metadata. If a mail begins at the offset `start`, the
    earlier ones are skipped.
    """
    attachments: list[str] = []
    with (
        suppress(OSError, OverflowError),
        safe_walk.open_folder(Path(path).parent) as folder,
        open_descriptor(Path(path).name, safe_walk.FILE, dir_fd=folder) as file,
    ):
        header = _FILE_HEADER.match(os.pread(file, HEAD_BYTES, 0))
        if header is None:
            return []
        position = start if _MAIL_HEADER.match(os.pread(file, HEAD_BYTES, start)) else header.end()
        while mail := _MAIL_HEADER.match(os.pread(file, HEAD_BYTES, position)):
            position += mail.end() + int(mail["size"], 16)
            metadata = _METADATA.match(os.pread(file, METADATA_BYTES, position))
            if metadata is None:
                break
            position += metadata.end()
            for line in re.findall(rb"(?m)^X.*", metadata[0]):
                attachments += map(bytes.decode, _REFERENCE.findall(line))
    return attachments


def repair_command(user: str) -> str:
    return shell_words("doveadm", "force-resync", "-u", user, "*")


def garbled_files(user: User) -> list[Path]:
    """Return the files of a user's mdbox in which no mail is left. Dovecot may crash when it repairs them."""
    spaces = (space for space in user.namespaces if space["mail_driver"] == "mdbox")
    storages = [
        Path(space[key], "storage") for space in spaces for key in space.keys() & {"mail_path", "mail_alt_path"}
    ]
    garbled = []
    for storage in filter(Path.is_dir, storages):
        with safe_walk.open_folder(storage) as folder:
            garbled += [file for file in storage.glob("m.*") if _is_garbled(folder, file.name)]
    return sorted(garbled)


def rename_garbled_files(user: User) -> bool:
    """Hide `garbled_files` from Dovecot, and return True if there were any. Raises OSError."""
    garbled = garbled_files(user)
    for file in garbled:
        with safe_walk.open_folder(file.parent) as folder:
            os.rename(file.name, f"{GARBLED}{file.name}.{os.urandom(4).hex()}", src_dir_fd=folder, dst_dir_fd=folder)
    return bool(garbled)


def _is_garbled(folder: int, name: str) -> bool:
    with suppress(FileNotFoundError), open_descriptor(name, safe_walk.FILE, dir_fd=folder) as file:
        head = os.pread(file, HEAD_BYTES, 0)
        if safe_walk.DBOX_MAIL.fullmatch(name) and head and not _FILE_HEADER.match(head):
            with mmap.mmap(file, 0, prot=mmap.PROT_READ) as content:
                return _MAIL_HEADER.search(content) is None
    return False


def remove_unlisted_copies(place: Path, user: User, listed_among: Callable[[list[int]], Collection[int]]) -> None:
    """Remove each file of an sdbox folder that Dovecot does not list, if it lists the same bytes under a higher UID.

    Dovecot can leave the old file behind if a mail gets a new UID while another one is saved. A repair would then show
    that mail twice. A file that is just being saved is safe, because no higher UID is listed before it.
    """
    with suppress(OSError), safe_walk.open_folder(place) as folder:
        for uids in _equal_files(folder, user):
            listed = listed_among(uids)
            for uid in uids:
                if uid not in listed and uid < max(listed, default=0):
                    os.unlink(f"u.{uid}", dir_fd=folder)


def _equal_files(folder: int, user: User) -> list[list[int]]:
    """Return the UIDs of each set of equal files. They are hard links, except in an unpacked far copy."""
    by_stamp = defaultdict(list)
    for name in filter(safe_walk.SDBOX_MAIL.fullmatch, os.listdir(folder)):
        status = safe_walk.stat_entry(folder, name)
        if status and stat.S_ISREG(status.st_mode) and status.st_uid == user.uid and status.st_size:
            by_stamp[status.st_size, status.st_mtime_ns].append(name)
    by_content = defaultdict(list)
    for name in (name for names in by_stamp.values() if len(names) > 1 for name in names):
        with suppress(FileNotFoundError), open(os.open(name, safe_walk.FILE, dir_fd=folder), "rb") as file:
            by_content[hashlib.file_digest(file, "sha256").digest()].append(int(name.removeprefix("u.")))
    return [uids for uids in by_content.values() if len(uids) > 1]
