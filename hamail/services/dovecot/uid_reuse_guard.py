"""Raises the next IMAP UID of every mailbox on a file system, so that the UIDs of lost mail are never reused.

If the storage is rolled back to older data, the newest mail is lost, but clients still remember its UIDs. Dovecot would
give the same UIDs to new mail. Raising the next UID by a large amount prevents that. Existing mail keeps its UID,
UIDVALIDITY and POP3 UIDL, so clients download nothing twice.

doveadm is not used, because it would need a list of all users, a running Dovecot and a process for each mailbox.
Instead, this module changes the file from which Dovecot takes a mailbox's next UID, and the counter from which a new
folder gets its UIDVALIDITY. The file formats are the same in Dovecot 2.3 and 2.4. Dovecot must be stopped meanwhile.
"""

import ctypes
import errno
import fcntl
import math
import os
import re
import shutil
import stat
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.services.dovecot.stale_locks import MESSAGE_FOLDERS, OWN_PREFIX

UIDLIST = "dovecot-uidlist"
DRAFT = "dovecot-uidlist.hamail"
DRAFTS_MAX = 200  # This many new lists are synced together, because a sync for each would take too long.
INDEX = "dovecot.index"
LOG = "dovecot.index.log"
# 2026-01-01 as Unix time. A raised UID is at least the number of seconds since then, which fits in 31 bits until 2094.
ORIGIN_S = 1_767_225_600
# The minimum amount by which a mailbox's next UID is raised. No mailbox is assumed to have lost this many mails.
UID_GAP = 1_000_000
STRIDE = 2 * UID_GAP
UID_MAX = 2**32 - UID_GAP
BELIEVED_MAX = 2**30  # A user may have written a higher UID, which must not use up those of all others.
VALIDITY_COUNTER = re.compile(r"dovecot-uidvalidity\.([0-9a-f]{8})")
VALIDITY_GAP = 10_000  # No user is assumed to have lost this many folders.
PROGRESS_S = 1.0
DEPTH_MAX = 200
BYTES_MAX = 64 << 20  # The size limit for reading an index log. Dovecot rotates these logs at 1 MiB.
LIST_BYTES_MAX = 1 << 30
LINE_BYTES = 64 << 10
VALIDITY_OFFSET = 24
NEXT_UID_OFFSET = 28  # The byte offset of the next UID in the header of an index file.
APPEND = 0x2
HEADER_UPDATE = 0x20
BOUNDARY = 0x80000
EXTERNAL = 0x10000000
# The size field of a 16-byte record in Dovecot's index log. Dovecot divides the size by four, and stores the result as
# four bytes with seven bits each.
SIXTEEN_BYTES = b"\x80\x80\x80\x84"


class Draft(NamedTuple):
    """A new dovecot-uidlist that waits for a sync."""

    folder: int  # An open descriptor.
    path: str


def minimum_next_uid(previous: int = 0, *, is_far: bool = False) -> int:
    """Return the lowest value to which a mailbox's next UID is raised. `previous` is the highest that is known.

    Each raise leads to the clock's value plus a multiple of STRIDE, and on a far server to UID_GAP more. So two raises
    give different UIDs even if neither knows of the other, as on two sites, or after a disk was wiped.
    """
    clock = int(time.time()) - ORIGIN_S + (UID_GAP if is_far else 0)
    return _above(previous, clock)


def _above(next_uid: int, lowest: int) -> int:
    strides = math.ceil((next_uid + UID_GAP - lowest) / STRIDE)
    return lowest + max(0, strides) * STRIDE


def _mailbox_folders(root: str, errors: list[str]) -> Iterator[tuple[str, list[str], int]]:
    """Yield the path, the files and a descriptor of each folder that may hold a mailbox's UIDs."""
    device = Path(root).stat().st_dev
    top = os.path.realpath(root)
    for path, folders, files, folder in os.fwalk(top, onerror=lambda error: errors.append(str(error))):
        if os.fstat(folder).st_dev != device or path.count("/") > DEPTH_MAX:
            folders.clear()
            continue
        if path == top:
            folders[:] = [name for name in folders if not name.startswith(OWN_PREFIX)]
        if MESSAGE_FOLDERS.issubset(folders):
            folders[:] = [name for name in folders if name not in MESSAGE_FOLDERS]
        yield path, files, folder


def highest_next_uid(root: str) -> int:
    """Return the highest next UID below `root`, up to BELIEVED_MAX. Dovecot may be running. Raises OSError."""
    highest = 0
    for _, files, folder in _mailbox_folders(root, []):
        if name := _file_with_next_uid(files):
            with suppress(OSError), os.fdopen(_open_regular_file(folder, name, os.O_RDONLY), "rb") as file:
                found = _read_next_uid(folder, name, file.fileno())
                if found and highest < found[1] <= BELIEVED_MAX:
                    highest = found[1]
    return highest


def _file_with_next_uid(files: list[str]) -> str:
    return next((name for name in (UIDLIST, LOG) if name in files), "")


def _read_next_uid(folder: int, name: str, handle: int) -> tuple[int, int] | None:
    if name == UIDLIST:
        return _read_uidlist(handle)
    validity, next_uid = _header_of_index(folder)
    return _read_log(handle, next_uid, has_validity=validity > 0)


def raise_next_uids(root: str, progress: Callable[[str], None], lowest: int = 0) -> tuple[int, list[str]]:
    """Raise the next UID of every mailbox below `root`, and sync the changes to disk. Raises OSError.

    Return the number of changed mailboxes and a list of error messages.
    """
    lowest = lowest or minimum_next_uid()
    reported_s = time.monotonic()
    count = 0
    errors = list[str]()
    drafts: list[Draft] = []
    for path, files, folder in _mailbox_folders(root, errors):
        try:
            _raise_uid_validity(folder, files, lowest)
            if UIDLIST in files and _draft_uidlist(folder, lowest):
                drafts.append(Draft(os.dup(folder), path))
                count += 1
            elif name := _file_with_next_uid(files):
                count += _append_record(folder, name, lowest)
        except OSError as error:
            errors.append(f"{path}: {error.strerror}")
        if len(drafts) >= DRAFTS_MAX:
            errors.extend(_put_in_place(root, drafts))
        if time.monotonic() - reported_s >= PROGRESS_S:
            reported_s = time.monotonic()
            progress(f"raising the next IMAP UIDs: {count} mailboxes so far")
    if drafts:
        errors.extend(_put_in_place(root, drafts))
    _sync(root)
    return count, errors


def _sync(root: str) -> None:
    handle = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(handle):
            raise OSError(ctypes.get_errno(), f"{root} cannot be synced")
    finally:
        os.close(handle)


def _raise_uid_validity(folder: int, files: Iterable[str], lowest: int) -> None:
    """Keep a folder that is created again from getting the UIDVALIDITY of a lost one, whose UIDs it would reuse.

    The counter is in the name of a file. If that name is not the one that Dovecot expects, it takes the highest.
    """
    counters = sorted(name for name in files if VALIDITY_COUNTER.fullmatch(name))
    if not counters:
        return
    stem, _, digits = counters[-1].partition(".")
    raised = max(int(digits, 16), ORIGIN_S + lowest) + VALIDITY_GAP
    if raised <= UID_MAX:
        for name in counters:
            os.rename(name, f"{stem}.{raised:08x}", src_dir_fd=folder, dst_dir_fd=folder)


def _raised(next_uid: int, lowest: int) -> int:
    uid = _above(next_uid, lowest)
    if uid > UID_MAX:
        raise OSError(errno.EOVERFLOW, "no UIDs are left")
    return uid


def _draft_uidlist(folder: int, lowest: int) -> bool:
    """Write DRAFT, a copy of dovecot-uidlist with a higher next UID in its header. Return False if that fails."""
    try:
        with suppress(FileNotFoundError):
            os.unlink(DRAFT, dir_fd=folder)
        with os.fdopen(_open_regular_file(folder, UIDLIST, os.O_RDONLY), "rb") as source:
            status = os.fstat(source.fileno())
            found = _read_uidlist(source.fileno())
            if found is None or status.st_size > LIST_BYTES_MAX:
                return False
            end, next_uid = found
            old_header = source.readline(LINE_BYTES)
            header = re.sub(rb" N\d+", b" N%d" % _raised(next_uid, lowest), old_header, count=1)
            handle = os.open(DRAFT, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
            with os.fdopen(handle, "wb") as draft:
                draft.write(header)
                shutil.copyfileobj(source, draft)
                draft.truncate(_end_without_gaps(source.fileno(), end) + len(header) - len(old_header))
                os.fchown(handle, status.st_uid, status.st_gid)
                os.fchmod(handle, status.st_mode & 0o666)
    except OSError:
        with suppress(OSError):
            os.unlink(DRAFT, dir_fd=folder)
        return False
    return True


def _end_without_gaps(handle: int, end: int) -> int:
    """Return where a list ends without the entries that `_append_record` has added."""
    start = max(0, end - LINE_BYTES)
    gaps = re.search(rb"(?<=\n)(?:\d+ :hamail-gap-\d+\n)+\Z", os.pread(handle, end - start, start))
    return start + gaps.start() if gaps else end


def _put_in_place(root: str, drafts: list[Draft]) -> list[str]:
    """Replace the lists by their drafts, empty `drafts`, and return error messages."""
    errors = []
    _sync(root)
    while drafts:
        draft = drafts.pop()
        try:
            os.rename(DRAFT, UIDLIST, src_dir_fd=draft.folder, dst_dir_fd=draft.folder)
        except OSError as error:
            errors.append(f"{draft.path}: {error.strerror}")
        os.close(draft.folder)
    return errors


def _open_regular_file(folder: int, name: str, mode: int) -> int:
    """Open a regular file. Links and special files are treated as missing, because users control these folders."""
    if not stat.S_ISREG(os.lstat(name, dir_fd=folder).st_mode):
        raise FileNotFoundError(name)
    return os.open(name, mode | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)


def _append_record(folder: int, name: str, lowest: int) -> bool:
    """Append a record that raises the mailbox's next UID to the file `name`.

    A half-written record at the end of the file is overwritten. Return False if the file's format is unknown.
    """
    try:
        handle = _open_regular_file(folder, name, os.O_RDWR)
    except FileNotFoundError:
        return False
    try:
        # Lock the file, because dovecot-lda can write even while Dovecot is stopped.
        fcntl.lockf(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        found = _read_next_uid(folder, name, handle)
        if found is None:
            return False
        uid = _raised(found[1], lowest)
        # If there is no room to copy dovecot-uidlist, it gets an entry with a high UID and no message file. Clients
        # may briefly see that entry as an empty mail, which is better than a UID that is used twice.
        if name == UIDLIST:
            record = f"{uid - 1} :hamail-gap-{uid}\n".encode()
        else:
            record = SIXTEEN_BYTES + struct.pack("=IHHI", HEADER_UPDATE | EXTERNAL, NEXT_UID_OFFSET, 4, uid)
        os.ftruncate(handle, found[0])
        if os.pwrite(handle, record, found[0]) != len(record):
            os.ftruncate(handle, found[0])
            raise OSError(errno.ENOSPC, "no space left")
        return True
    finally:
        os.close(handle)


def _read_uidlist(handle: int) -> tuple[int, int] | None:
    """Parse dovecot-uidlist, and return (offset just after the last complete line, the mailbox's next UID)."""
    header = re.match(rb"3 (?:\S+ )*?N(\d{1,10})\b.*\n", os.pread(handle, LINE_BYTES, 0))
    start = max(0, os.fstat(handle).st_size - LINE_BYTES)
    lines = os.pread(handle, LINE_BYTES, start).rpartition(b"\n")[0]
    if header is None or not lines:
        return None
    uids = (int(uid) + 1 for uid in re.findall(rb"\n(\d{1,10}) ", lines))
    return start + len(lines) + 1, max([int(header[1]), *uids])


def _header_of_index(folder: int) -> tuple[int, int]:
    """Return the UIDVALIDITY and the next UID."""
    with suppress(FileNotFoundError), os.fdopen(_open_regular_file(folder, INDEX, os.O_RDONLY), "rb") as index:
        header = index.read(NEXT_UID_OFFSET + 4)
        if len(header) == NEXT_UID_OFFSET + 4:
            validity, next_uid = struct.unpack_from("=II", header, VALIDITY_OFFSET)
            return validity, next_uid
    return 0, 1


def _sets_validity(updates: bytes) -> bool:
    """Each update has an offset, a length, and that many bytes, padded to a multiple of four."""
    at = 0
    while at + 4 <= len(updates):
        offset, length = struct.unpack_from("=HH", updates, at)
        if offset <= VALIDITY_OFFSET < offset + length:
            return True
        at += 4 + math.ceil(length / 4) * 4
    return False


def _read_log(handle: int, next_uid: int, *, has_validity: bool) -> tuple[int, int] | None:
    """Parse Dovecot's index log, and return (offset after the last complete transaction, the mailbox's next UID)."""
    data = os.pread(handle, min(os.fstat(handle).st_size, BYTES_MAX), 0)
    if not 24 <= len(data) < BYTES_MAX or data[0] != 1:
        return None
    (at,) = struct.unpack_from("=H", data, 2)
    if not 24 <= at <= len(data):
        return None
    while at + 8 <= len(data) and min(data[at : at + 4]) >= 0x80:
        size = sum((byte & 0x7F) << shift for byte, shift in zip(data[at : at + 4], (23, 16, 9, 2), strict=True))
        kind = struct.unpack_from("=I", data, at + 4)[0] % EXTERNAL
        body = data[at + 8 : at + size]
        whole = struct.unpack("=I", body)[0] if kind == BOUNDARY and len(body) == 4 else size
        if size < 8 or at + max(size, whole) > len(data):
            break
        if kind == APPEND and len(body) >= 8:
            next_uid = max(next_uid, struct.unpack("=I4x", body[-8:])[0] + 1)
        elif kind == HEADER_UPDATE and len(body) >= 8 and struct.unpack_from("=HH", body) == (NEXT_UID_OFFSET, 4):
            next_uid = max(next_uid, struct.unpack_from("=I", body, 4)[0])
        has_validity = has_validity or (kind == HEADER_UPDATE and _sets_validity(body))
        at += size
    # A folder that was never opened has no UIDVALIDITY, and Dovecot would take a higher next UID for damage.
    return (at, next_uid) if has_validity or next_uid > 1 else None
