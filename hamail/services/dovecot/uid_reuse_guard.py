"""Increases the next IMAP UID of every mailbox on a file system, so that no UID of lost mail is ever reused.

If the storage is rolled back to older data, the newest mail is lost, but clients still remember its UIDs. Dovecot would
give the same UIDs to new mail. Raising the next UID by a large amount prevents that. Existing mail keeps its UID,
UIDVALIDITY and POP3 UIDL, so clients download nothing twice.

doveadm is not used, because it would need a list of all users, a running Dovecot and a process for each mailbox.
Instead, this module changes the file from which Dovecot takes a mailbox's next UID, and the counter from which a new
folder gets its UIDVALIDITY. Dovecot must be stopped meanwhile. A mailbox is left alone, with an error, if hamail does
not know the version of Dovecot or of its files.
"""

import ctypes
import errno
import fcntl
import math
import os
import re
import shutil
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from hamail.services.base.places import tops_below
from hamail.services.dovecot import index_files, index_log, uidlist, versions
from hamail.services.dovecot.index_files import NEXT_UID_OFFSET, VALIDITY_OFFSET
from hamail.services.dovecot.stale_locks import MESSAGE_FOLDERS, OWN_PREFIX
from hamail.system.libc import libc

UIDLIST = uidlist.UIDLIST
INDEX = index_files.FOLDER_INDEX
LOG = index_log.LOG
DRAFT = "dovecot-uidlist.hamail"
DRAFTS_MAX = 200  # This many new lists are synced together, because a sync for each would take too long.
# 2026-01-01 as Unix time. A raised UID is at least the number of seconds since then, which fits in 31 bits until 2094.
ORIGIN_S = 1_767_225_600
# The minimum amount by which a mailbox's next UID is raised. No mailbox is assumed to have lost this many mails.
UID_GAP = 1_000_000
STRIDE = 2 * UID_GAP  # Raised UIDs lie a multiple of this above the clock's value; see `minimum_next_uid`.
UID_MAX = 2**32 - UID_GAP
BELIEVED_MAX = 2**30  # Higher UIDs are ignored, so that one user's forged file cannot use up everybody's UIDs.
# The file whose name holds Dovecot's last UIDVALIDITY in hexadecimal.
VALIDITY_COUNTER = re.compile(r"dovecot-uidvalidity\.([0-9a-f]{8})")
VALIDITY_GAP = 10_000  # No user is assumed to have lost this many folders.
PROGRESS_S = 1.0
DEPTH_MAX = 200
LIST_BYTES_MAX = 1 << 30
HEAD_BYTES = 4096  # This holds the header of any of these files.
# For each file's name, the function that returns the file's version if hamail does not know it, and otherwise None.
UNKNOWN_VERSION_OF = {
    UIDLIST: uidlist.unknown_version,
    INDEX: index_files.unknown_version,
    LOG: index_log.unknown_version,
}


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
    """Return the first of `lowest`, `lowest` + STRIDE, ... that is at least UID_GAP above `next_uid`."""
    strides = math.ceil((next_uid + UID_GAP - lowest) / STRIDE)
    return lowest + max(0, strides) * STRIDE


def _mailbox_folders(root: str, errors: list[str]) -> Iterator[tuple[str, list[str], int]]:
    """Yield the path, the files and a descriptor of each folder that may hold a mailbox's UIDs."""
    device = Path(root).stat().st_dev
    for top in filter(os.path.isdir, tops_below(root)):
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
                end_and_uid = _read_next_uid(folder, name, file.fileno())
                if end_and_uid:
                    _, next_uid = end_and_uid
                    if highest < next_uid <= BELIEVED_MAX:
                        highest = next_uid
    return highest


def private_indexes(root: str) -> Iterator[index_files.Index]:
    """Yield the readable private indexes below `root` whose next UID is at most BELIEVED_MAX. Raises OSError."""
    for _, files, folder in _mailbox_folders(root, []):
        if f"{index_files.PRIVATE_INDEX}.log" in files:
            index = index_files.read_index(folder, index_files.PRIVATE_INDEX)
            if index and index.validity and index.next_uid <= BELIEVED_MAX:
                yield index


def _file_with_next_uid(files: list[str]) -> str:
    return next((name for name in (UIDLIST, LOG) if name in files), "")


def _read_next_uid(folder: int, name: str, handle: int) -> tuple[int, int] | None:
    """Return the offset at which the open file's valid content ends, and the mailbox's next UID, or None."""
    if name == UIDLIST:
        return uidlist.read(handle)
    index = index_files.parse_header(_head_of(folder, INDEX))
    if index is None:
        return _read_log(handle, 1, has_validity=False)
    return _read_log(handle, index.next_uid, has_validity=index.validity > 0)


def _head_of(folder: int, name: str) -> bytes:
    with suppress(FileNotFoundError), os.fdopen(_open_regular_file(folder, name, os.O_RDONLY), "rb") as file:
        return file.read(HEAD_BYTES)
    return b""


def _unknown_format(folder: int, names: Iterable[str]) -> str:
    """Return a clause about the first of these files whose version hamail does not know, or "". Raises OSError."""
    for name in names:
        version = UNKNOWN_VERSION_OF[name](_head_of(folder, name))
        if version is not None:
            return f"hamail does not know version {version} of {name}"
    return ""


def find_unknown_format(root: str, folders_max: int) -> str:
    """Describe a file in the first folders below `root` whose version hamail does not know. Raises OSError."""
    for path, files, folder in islice(_mailbox_folders(root, []), folders_max):
        if unknown := _unknown_format(folder, sorted(UNKNOWN_VERSION_OF.keys() & files)):
            return f"{path}: {unknown}"
    return ""


def raise_next_uids(root: str, progress: Callable[[str], None], lowest: int = 0) -> tuple[int, list[str]]:
    """Raise the next UID of every mailbox below `root`, and sync the changes to disk. Raises OSError.

    Return the number of changed mailboxes and a list of error messages.
    """
    if doubt := versions.doubt():
        has_mailbox = any(_file_with_next_uid(files) for _, files, _ in _mailbox_folders(root, []))
        return 0, [f"all mailboxes in {root}: {doubt}"] if has_mailbox else []
    lowest = lowest or minimum_next_uid()
    reported_s = time.monotonic()
    count = 0
    errors = list[str]()
    drafts: list[Draft] = []
    for path, files, folder in _mailbox_folders(root, errors):
        name = _file_with_next_uid(files)
        try:
            _raise_uid_validity(folder, files, lowest)
            if name and (unknown := _unknown_format(folder, [name] if name == UIDLIST else [name, INDEX])):
                errors.append(f"{path}: {unknown}")
            elif name == UIDLIST and _draft_uidlist(folder, lowest):
                drafts.append(Draft(os.dup(folder), path))
                count += 1
            elif name:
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
        if libc.syncfs(handle):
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
            summary = uidlist.read(source.fileno())
            if summary is None or status.st_size > LIST_BYTES_MAX:
                return False
            end, next_uid = summary
            old_header = source.readline(uidlist.LINE_BYTES)
            header = uidlist.with_next_uid(old_header, _raised(next_uid, lowest))
            handle = os.open(DRAFT, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
            with os.fdopen(handle, "wb") as draft:
                draft.write(header)
                shutil.copyfileobj(source, draft)
                draft.truncate(uidlist.end_without_gaps(source.fileno(), end) + len(header) - len(old_header))
                os.fchown(handle, status.st_uid, status.st_gid)
                os.fchmod(handle, status.st_mode & 0o666)
    except OSError:
        with suppress(OSError):
            os.unlink(DRAFT, dir_fd=folder)
        return False
    return True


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

    A half-written record at the end of the file is overwritten. Return False if the file cannot be parsed.
    """
    try:
        handle = _open_regular_file(folder, name, os.O_RDWR)
    except FileNotFoundError:
        return False
    try:
        # Lock the file, because dovecot-lda can write even while Dovecot is stopped.
        fcntl.lockf(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        end_and_uid = _read_next_uid(folder, name, handle)
        if end_and_uid is None:
            return False
        end, next_uid = end_and_uid
        uid = _raised(next_uid, lowest)
        # If there is no room to copy dovecot-uidlist, it gets an entry with a high UID and no message file. Clients
        # may briefly see that entry as an empty mail, which is better than a UID that is used twice.
        record = uidlist.gap_entry(uid) if name == UIDLIST else index_log.header_update(NEXT_UID_OFFSET, uid)
        os.ftruncate(handle, end)
        if os.pwrite(handle, record, end) != len(record):
            os.ftruncate(handle, end)
            raise OSError(errno.ENOSPC, "no space left")
        return True
    finally:
        os.close(handle)


def _read_log(handle: int, next_uid: int, *, has_validity: bool) -> tuple[int, int] | None:
    """Return the offset after the last whole transaction of an index's log, and the mailbox's next UID."""
    log = index_log.parse(os.pread(handle, min(os.fstat(handle).st_size, index_log.BYTES_MAX), 0))
    if log is None:
        return None
    end = log.header.size
    for record in log.records():
        after_appended = max(record.appended_uids(), default=0) + 1
        next_uid = max(next_uid, after_appended, record.header_number(NEXT_UID_OFFSET) or 0)
        has_validity = has_validity or record.header_number(VALIDITY_OFFSET) is not None
        end = record.end
    # A folder that was never opened has no UIDVALIDITY, and Dovecot would take a higher next UID for damage.
    return (end, next_uid) if has_validity or next_uid > 1 else None
