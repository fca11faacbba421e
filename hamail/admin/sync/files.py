"""Reads files with their owners, modes and ACLs, and replaces a set of them either completely or not at all.

Some of the files lie in folders that users can write to, so no user's link is ever followed.

Each new file is first written as a hidden "draft" beside its place. A journal then lists the renames that are due, so
that they can be completed after a power cut.
"""

import grp
import os
import pwd
import signal
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from hamail.system import acls, safe_walk
from hamail.system.disk import RealDisk
from hamail.system.errors import SetupError
from hamail.system.open_files import open_descriptor
from hamail.system.private_folders import former_ownership
from hamail.system.stored_records import EssentialRecord

DRAFT = ".{}.hamail-sync"  # The name of a new file until it is renamed to its real name, which is {}.
PATH_CHARS_MAX = 4096


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A file, link or folder. The mode includes the type, and is 0 if nothing is there."""

    mode: int = 0
    content: bytes = b""  # For a link, its target.
    owner: str = "0"  # A name, or a number that has no name.
    group: str = "0"
    mtime_s: float = 0
    acl: str = ""  # The access ACL as `acls.read_text` gives it. With one, the mode's group bits are only its mask.


Entries = dict[str, Entry]  # The keys are paths.
# For each path, whether a draft takes its place. Otherwise the file is deleted. The journal is this, as JSON.
Steps = dict[str, bool]

_JOURNAL = EssentialRecord(Steps, "Remove it, and run: hamailctl sync")


def is_plain_path(path: str) -> bool:
    """True for a printable, absolute path without detours such as "..". Only those can be compared with rules."""
    if len(path) > PATH_CHARS_MAX or not path.isprintable() or not path.startswith("/"):
        return False
    return not any(part in ("", ".", "..") for part in path[1:].split("/"))


def read(name: str) -> Entry:
    """Read a file, link or folder. If nothing is at that path, the entry's mode is 0."""
    path = Path(name)
    content = b""
    acl = ""
    with suppress(FileNotFoundError), safe_walk.open_folder(path.parent) as folder:
        status = os.lstat(path.name, dir_fd=folder)
        if stat.S_ISLNK(status.st_mode):
            content = os.readlink(os.fsencode(path.name), dir_fd=folder)
        elif stat.S_ISREG(status.st_mode):
            with os.fdopen(os.open(path.name, safe_walk.FILE, dir_fd=folder), "rb") as file:
                status = os.fstat(file.fileno())
                content = file.read()
                acl = acls.read_text(file.fileno())
        elif stat.S_ISDIR(status.st_mode):
            with safe_walk.open_folder(path) as handle:
                acl = acls.read_text(handle)
        owner = _name(pwd.getpwuid, status.st_uid)
        group = _name(grp.getgrgid, status.st_gid)
        return Entry(status.st_mode, content, owner, group, status.st_mtime, acl)
    return Entry()


def read_folder_as_given(folder: Path) -> Entry:
    """Like `read`, but a mount point that root has taken over has its former owner, and no ACL."""
    entry = read(str(folder))
    if not stat.S_ISDIR(entry.mode):
        return entry
    former = former_ownership(folder)
    if former.mode == entry.mode:
        return entry
    return msgspec.structs.replace(entry, owner=_name(pwd.getpwuid, former.uid), mode=former.mode, acl="")


def _name(find: Callable[[int], Sequence[Any]], number: int) -> str:
    """Return the name that `find` has for a user or group ID, or else the number as text."""
    try:
        return str(find(number)[0])
    except KeyError:
        return str(number)


def ids_of(path: str, entry: Entry) -> tuple[int, int]:
    """Return the user and group IDs of the entry's owners. Raises SetupError if this server lacks one of them."""
    try:
        uid = int(entry.owner) if entry.owner.isdigit() else pwd.getpwnam(entry.owner).pw_uid
        gid = int(entry.group) if entry.group.isdigit() else grp.getgrnam(entry.group).gr_gid
    except (KeyError, ValueError):
        raise SetupError(f"{path} belongs to {entry.owner}:{entry.group}: create that user and group first") from None
    return uid, gid


def set_rights(handle: int, path: str, entry: Entry) -> None:
    """Give an open file or folder the entry's owners, ACL and mode. Raises SetupError if a name is unknown here."""
    acl = _acl_of(path, entry)
    os.fchown(handle, *ids_of(path, entry))
    acls.replace(handle, acl)
    os.fchmod(handle, stat.S_IMODE(entry.mode))


def _acl_of(path: str, entry: Entry) -> acls.Acl:
    try:
        return acls.from_text(entry.acl)
    except (KeyError, ValueError):
        raise SetupError(f"{path} has the ACL {entry.acl}: create its users and groups first") from None


def write_drafts(entries: Entries) -> Steps:
    """Create missing folders, and write each file durably beside its place. Return the steps for `put_in_place`."""
    steps = {name: bool(entry.mode) for name, entry in sorted(entries.items()) if not stat.S_ISDIR(entry.mode)}
    try:
        for name, entry in sorted(entries.items()):
            if name not in steps:  # It is a folder.
                _make_missing_folder(Path(name), entry)
            elif entry.mode:
                _write_draft(Path(name), entry)
    except BaseException:
        _discard_drafts(steps)
        raise
    return steps


def _make_missing_folder(path: Path, entry: Entry) -> None:
    needs_acl = bool(_acl_of(str(path), entry)) and not path.exists()
    safe_walk.make_folder(path, *ids_of(str(path), entry), stat.S_IMODE(entry.mode))
    if needs_acl:
        with safe_walk.open_folder(path) as handle:
            set_rights(handle, str(path), entry)


def _write_draft(path: Path, entry: Entry) -> None:
    draft = DRAFT.format(path.name)
    ids = ids_of(str(path), entry)
    safe_walk.make_folder(path.parent)
    with safe_walk.open_folder(path.parent) as folder:
        safe_walk.remove(folder, draft)
        if stat.S_ISLNK(entry.mode):
            os.symlink(entry.content, draft, dir_fd=folder)
            os.chown(draft, *ids, dir_fd=folder, follow_symlinks=False)
        else:
            with open_descriptor(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, folder) as handle:
                with os.fdopen(handle, "wb", closefd=False) as file:
                    file.write(entry.content)
                set_rights(handle, str(path), entry)
                os.utime(handle, (entry.mtime_s, entry.mtime_s))
                os.fsync(handle)
        os.fsync(folder)


def _discard_drafts(steps: Steps) -> None:
    for path in map(Path, steps):
        with suppress(OSError), safe_walk.open_folder(path.parent) as folder:
            os.unlink(DRAFT.format(path.name), dir_fd=folder)


def put_in_place(steps: Steps) -> None:
    """Rename each draft, and delete each file whose step is False. Steps that were done before are skipped."""
    for name, has_draft in steps.items():
        path = Path(name)
        with suppress(FileNotFoundError), safe_walk.open_folder(path.parent) as folder:
            if has_draft:
                os.rename(DRAFT.format(path.name), path.name, src_dir_fd=folder, dst_dir_fd=folder)
            else:
                os.unlink(path.name, dir_fd=folder)
    for parent in {Path(name).parent for name in steps}:
        with suppress(FileNotFoundError):
            RealDisk().sync_directory(parent)


def replace_all(entries: Entries, journal: Path) -> None:
    """Install all entries, or raise and leave the old files. After a power cut, `finish` completes the change."""
    old = {name: read(name) for name in entries}
    steps = write_drafts(entries)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGHUP, signal.SIGINT, signal.SIGTERM))
    try:
        _JOURNAL.write(journal, steps)
        finish(journal)
    except OSError:
        journal.unlink(missing_ok=True)
        _discard_drafts(steps)
        replaced = {name: old[name] for name in steps if read(name) != old[name]}
        put_in_place(write_drafts(replaced))
        raise
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def finish(journal: Path) -> None:
    """Complete the replacement that the journal describes, if there is one, and delete the journal."""
    if (steps := _JOURNAL.read(journal)) is not None:
        put_in_place(steps)
        journal.unlink()
        RealDisk().sync_directory(journal.parent)
