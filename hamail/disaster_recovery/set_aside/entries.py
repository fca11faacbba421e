"""Creates, lists and removes the entries of set-aside mail.

A command that removes mail, such as a full restore or a merge, first sets it aside, so that it can still be restored
for KEPT_DAYS. What one command has set aside is an entry.

Each mount point has a folder FOLDER, which only root can enter. An entry is a subfolder of it, with a description and a
tree that mirrors the mount point. A backup takes only the entries with lost mail, and a full restore leaves FOLDER
alone.

The days are running time, so no wall clock decides an expiry. Each entry has its own count, which lies in its folder
and moves with the mail. It begins at zero when `expire` first sees the entry. A count that is lost, or replaced by an
earlier state, is therefore too low, and the entry only stays longer.
"""

import os
import secrets
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.services.base.records import make_private_folder
from hamail.services.dovecot.mailboxes.users import User, with_paths
from hamail.services.mail import losses
from hamail.system import safe_walk
from hamail.system.disk import RealDisk
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.running_time import DAY_S, RunningTime
from hamail.system.stored_records import RebuildableRecord

FOLDER = losses.SET_ASIDE
DESCRIPTION = "entry.json"
AGE = "age.json"
TREE = "tree"
KEPT_DAYS = 30
KEPT_MS = KEPT_DAYS * DAY_S * 1000
# The entries of hamail 0.3.0 have these two names in place of FOLDER and TREE.
RELEASED_FOLDER = losses.RELEASED_SET_ASIDE
RELEASED_TREE = "storage"


class Entry(Struct, frozen=True, kw_only=True):
    """The description of the mail that one command has set aside: a whole tree of files, or single mails."""

    name: str
    time_ms: int
    reason: str  # What has set the mail aside, such as "restore --all".
    users: dict[str, User] = {}  # Their paths are those that the tree mirrors.
    mails: int | None = None  # The number of single mails, or None for a whole tree.
    # A forecast, which decides nothing. It is None for an entry of hamail 0.3.0, which only the administrator removes.
    expires_ms: int | None = None
    mount: str = ""  # The mount point in which this description was written, if that is known.

    @property
    def is_tree(self) -> bool:
        return self.mails is None

    def folder(self, mount: Path) -> Path:
        return mount / (RELEASED_FOLDER if self.expires_ms is None else FOLDER) / self.name

    def tree(self, mount: Path) -> Path:
        return self.folder(mount) / (RELEASED_TREE if self.expires_ms is None else TREE)


_DESCRIPTION = RebuildableRecord(Entry)  # `_describe` makes one up for a folder that has lost it.


def new_name() -> str:
    """Return a unique name from the time in UTC, such as "20260131-120000-a1b2c3"."""
    return f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{secrets.token_hex(3)}"


def new_entry(reason: str, users: Mapping[str, User], *, mails: int | None = None, name: str = "") -> Entry:
    """Return the description of an entry that is not stored yet."""
    now_ms = int(time.time() * 1000)
    return Entry(
        name=name or new_name(),
        time_ms=now_ms,
        reason=reason,
        users=dict(users),
        mails=mails,
        expires_ms=now_ms + KEPT_MS,
    )


def begin_tree(mounts: Sequence[Path], reason: str, users: Mapping[str, User], name: str = "") -> Entry:
    """Create an entry into whose trees the caller renames files. If it exists already, it is returned as it is."""
    entry = _read(mounts[0] / FOLDER / name) if name else None
    entry = entry or new_entry(reason, users, name=name)
    for mount in mounts:
        for folder in (mount / FOLDER, entry.folder(mount), entry.tree(mount)):
            make_private_folder(folder)
            RealDisk().sync_directory(folder.parent)
        _DESCRIPTION.write(entry.folder(mount) / DESCRIPTION, replace(entry, mount=str(mount)))
    return entry


def publish(mount: Path, entry: Entry, draft: Path) -> None:
    """Make an entry of a folder on the same file system that holds its tree. It appears whole and durably."""
    (draft / DESCRIPTION).write_bytes(_DESCRIPTION.encode(replace(entry, mount=str(mount))))
    draft.chmod(0o700)
    make_private_folder(mount / FOLDER)
    with safe_walk.open_folder(draft) as descriptor:
        safe_walk.sync_file_system(descriptor)
    draft.rename(entry.folder(mount))
    RealDisk().sync_directory(mount / FOLDER)


def _read(folder: Path) -> Entry | None:
    entry = _DESCRIPTION.read(folder / DESCRIPTION)
    if entry is None:
        return None
    return replace(entry, name=folder.name, users=_users_today(entry, folder), mount="")


def _users_today(entry: Entry, folder: Path) -> dict[str, User]:
    """Return the users of an entry, which may have moved to another mount point as a single server became a pair."""
    mount = folder.parent.parent
    if not entry.mount or Path(entry.mount).resolve() == mount.resolve():
        return entry.users

    def moved(path: str) -> str:
        inner = os.path.relpath(path, entry.mount)
        is_in_tree = Path(path).is_relative_to(entry.mount) and os.path.lexists(folder / TREE / inner)
        return str(mount / inner) if is_in_tree else path

    return {name: with_paths(user, moved) for name, user in entry.users.items()}


def _describe(folder: Path) -> Entry:
    """Return a folder's entry. If its description is lost, make one up, because the folder may still hold mail."""
    entry = _read(folder)
    if entry is not None:
        return entry
    unchanged = folder / TREE if (folder / TREE).is_dir() else folder  # Each count of the age changes the folder.
    time_ms = unchanged.stat().st_mtime_ns // 1_000_000
    return Entry(name=folder.name, time_ms=time_ms, reason="an unknown command", expires_ms=time_ms + KEPT_MS)


def list_entries(mounts: Sequence[Path]) -> list[Entry]:
    """Return the entries, the newest first."""
    entries_by_name = {}
    for mount in reversed(mounts):
        for folder in losses.own_subfolders(mount / RELEASED_FOLDER):
            if (folder / RELEASED_TREE).is_dir():
                time_ms = (folder / RELEASED_TREE).stat().st_mtime_ns // 1_000_000
                entries_by_name[folder.name] = Entry(name=folder.name, time_ms=time_ms, reason="restore --all")
        for folder in losses.own_subfolders(mount / FOLDER):
            entries_by_name[folder.name] = _describe(folder)
    return sorted(entries_by_name.values(), key=lambda entry: (entry.time_ms, entry.name), reverse=True)


def _folders(mounts: Sequence[Path], entry: Entry) -> list[Path]:
    """Return the folders of an entry, in the order of the mount points."""
    folders = (entry.folder(mount) for mount in mounts)
    return [folder for folder in folders if folder in losses.own_subfolders(folder.parent)]


def remove_entry(mounts: Sequence[Path], entry: Entry) -> None:
    """Remove an entry from all mount points.

    The description and the age go last, so that an interrupted removal does not make the entry younger.
    """
    for folder in reversed(_folders(mounts, entry)):
        with safe_walk.open_folder(folder) as descriptor:
            for path in sorted(folder.iterdir(), key=lambda path: path.name in (DESCRIPTION, AGE)):
                safe_walk.remove(descriptor, path.name)
        folder.rmdir()


def stranded_mail(mounts: Sequence[Path]) -> list[str]:
    """Describe the mail that belongs in a mailbox, but is only set aside."""
    return losses.sentences(mounts[0])


def holds_last_copy(mounts: Sequence[Path], entry: Entry) -> bool:
    """True if the entry has lost mail. It must then stay until that is restored, or the loss is accepted."""
    return bool(losses.kept_in(mounts[0], entry.name))


def folders_with_last_copies(mounts: Sequence[Path]) -> list[Path]:
    """Return the folders of the entries that have lost mail, for a backup."""
    needed = (entry for entry in list_entries(mounts) if holds_last_copy(mounts, entry))
    return [folder for entry in needed for folder in _folders(mounts, entry)]


def expire(mounts: Sequence[Path]) -> list[Entry]:
    """Remove the entries whose time is over, and return them. Call this regularly, because it also counts their age.

    An unfinished restore may still need its entry, or add to it.
    """
    if (mounts[0] / RESTORE_JOURNAL).exists():
        return []
    expired = []
    running_ages = []
    for entry in list_entries(mounts):
        folders = _folders(mounts, entry)
        if entry.expires_ms is None or not folders:
            continue
        age = RunningTime(folders[0] / AGE)
        if age.seconds() >= KEPT_DAYS * DAY_S and not holds_last_copy(mounts, entry):
            remove_entry(mounts, entry)
            expired.append(entry)
        else:
            running_ages.append(age)
    for age in running_ages:  # This comes last, because it fails on a full disk, which an expiry must still relieve.
        age.tick()
    return expired
