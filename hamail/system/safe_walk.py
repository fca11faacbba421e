"""Lets root read, copy and survey folders that users can write to.

A user could plant a symbolic link to make root read or overwrite any file. So each part of a path is opened relative to
its parent's descriptor, and links that belong to users are never followed.
"""

import contextlib
import ctypes
import errno
import os
import pwd
import re
import shutil
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct

from hamail.system.libc import libc
from hamail.system.open_files import open_descriptor

# The flags for opening a folder or a file without following a link.
FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
FILE = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOATIME
# These errors mean that a directory entry was removed or replaced after it was listed.
GONE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
MAILDIR_FOLDERS = ("cur", "new")
MAILDIR_MAIL = re.compile(r"\d{9,}\..+")  # A mail's name in a Maildir begins with a Unix time.
SDBOX_MAIL = re.compile(r"u\.\d+")  # A mail in Dovecot's sdbox format, such as u.17.
LINKS_MAX = 40  # A path with more symbolic links than this counts as a loop.
BACKUP_FOLDER = ".hamail-backup"  # The folder in which root keeps a snapshot for backups.
BACKUP_FOLDERS = re.compile(r"\.hamail-backup(-\d+)?")  # Matches that name, and also ".hamail-backup-2".


def resolve(path: Path, links_left: int = LINKS_MAX) -> Path:
    """Resolve the symbolic links that belong to root or the current user. Raises OSError for any other link."""
    resolved = ""  # This runs for every file of a survey, and pathlib would cost more than the system calls.
    for part in path.parts[1:]:
        resolved = resolved.rpartition("/")[0] if part == ".." else f"{resolved}/{part}"
        if os.path.islink(resolved):  # noqa: PTH114 - See above.
            link = Path(resolved)
            if link.lstat().st_uid not in (0, os.geteuid()) or not links_left:
                raise OSError(errno.ELOOP, "a user's symbolic link (or a loop), which is not followed", resolved)
            resolved = str(resolve(link.parent / link.readlink(), links_left - 1)).rstrip("/")
    return Path(resolved or "/")


@contextlib.contextmanager
def open_folder(folder: Path) -> Iterator[int]:
    """Yield a descriptor of the folder, opened one part at a time so that no user's link is followed."""
    with open_descriptor("/", FOLDER) as handle:
        for part in resolve(folder).parts[1:]:
            with open_descriptor(part, FOLDER, dir_fd=handle) as inner:
                os.dup2(inner, handle, inheritable=False)
        yield handle


def sync_file_system(folder: int) -> None:
    """Flush the file system that holds the folder. Unlike os.sync, this reports write errors."""
    if libc.syncfs(folder):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), "writing the copy")


def stat_entry(folder: int, name: str) -> os.stat_result | None:
    try:
        return os.stat(name, dir_fd=folder, follow_symlinks=False)
    except FileNotFoundError:
        return None


def is_backup_folder(folder: int, name: str) -> bool:
    """True for a folder with a snapshot for backups. A Maildir folder of that name does not belong to root."""
    status = stat_entry(folder, name) if BACKUP_FOLDERS.fullmatch(name) else None
    return status is not None and status.st_uid == 0


def remove(folder: int, name: str) -> None:
    status = stat_entry(folder, name)
    if status is not None and stat.S_ISDIR(status.st_mode):
        shutil.rmtree(name, dir_fd=folder)
    elif status is not None:
        os.unlink(name, dir_fd=folder)


@contextlib.contextmanager
def atomic_writer(folder: int, name: str, draft: str, set_attributes: Callable[[int], None]) -> Iterator[BinaryIO]:
    """Yield a new file called `draft`, which is synced and replaces `name` at the end of the block.

    `set_attributes` gets the descriptor of the complete file, to set its owner, mode and times. After an error, the old
    file stays and the draft is removed.
    """
    remove(folder, draft)
    try:
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder), "wb") as file:
            yield file
            file.flush()
            set_attributes(file.fileno())
            os.fsync(file)
        os.rename(draft, name, src_dir_fd=folder, dst_dir_fd=folder)
    finally:
        remove(folder, draft)


def make_folder(path: Path, uid: int = 0, gid: int = 0, mode: int = 0o755) -> None:
    """Create a folder if it is missing. The folder appears atomically, already with its owner and mode.

    Missing parent folders are created too, and belong to root.
    """
    if os.path.lexists(path):
        return
    make_folder(path.parent)
    draft = f".{path.name}.hamail-new"
    with open_folder(path.parent) as parent:
        with contextlib.suppress(FileNotFoundError):
            os.rmdir(draft, dir_fd=parent)
        os.mkdir(draft, 0o700, dir_fd=parent)
        with open_descriptor(draft, FOLDER, dir_fd=parent) as made:
            os.fchown(made, uid or -1, gid or -1)  # -1 leaves the owner or the group as it is.
            os.fchmod(made, mode)
        os.rename(draft, path.name, src_dir_fd=parent, dst_dir_fd=parent)


def is_mount_point(folder: int, name: str) -> bool:
    """True if another file system is mounted on this entry of the folder."""
    status = stat_entry(folder, name)
    return status is not None and stat.S_ISDIR(status.st_mode) and status.st_dev != os.fstat(folder).st_dev


def has_content(path: Path) -> bool:
    return os.path.lexists(path) and (path.is_symlink() or not path.is_dir() or any(path.iterdir()))


def same_attributes(source: int, target: int) -> bool:
    return _attributes(source) == _attributes(target)


def copy_attributes(source: int, target: int) -> None:
    """Copy the owner, the mode, the extended attributes (including ACLs) and the times."""
    status = os.fstat(source)
    source_attributes = _extended_attributes(source)
    os.fchown(target, status.st_uid, status.st_gid)
    for name in _extended_attributes(target).keys() - source_attributes.keys():
        os.removexattr(target, name)
    for name, value in source_attributes.items():
        os.setxattr(target, name, value)
    os.fchmod(target, stat.S_IMODE(status.st_mode))
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))


def _attributes(handle: int) -> tuple[object, ...]:
    """Return a file's attributes for comparison. The mtime is in whole seconds, as some file systems store no more."""
    status = os.fstat(handle)
    return status.st_uid, status.st_gid, status.st_mode, status.st_mtime_ns // 10**9, _extended_attributes(handle)


def _extended_attributes(handle: int) -> dict[str, bytes]:
    try:
        names = os.listxattr(handle)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return {}
    # A container's image needs the last two: they hide the folders of lower layers, and give programs their rights.
    kept = ("user.", "system.posix_acl", "trusted.overlay.", "security.capability")
    return {name: os.getxattr(handle, name) for name in names if name.startswith(kept)}


BLOCK = 4096  # The block size assumed for a copy.
QUEUES = ("incoming", "active", "deferred", "hold", "maildrop")
HUMAN_UIDS = range(1000, 65534)  # The user ids of people on Debian.
DBOX_MAIL = re.compile(r"[um]\.\d+")  # A file with mail in the sdbox (u.17) or mdbox (m.3) format.


class FolderSurvey(Struct, kw_only=True):
    """A summary of a folder's contents: their size, their owners, and whether they include mail."""

    files: int = 0
    size: int = 0
    space: int = 0  # The bytes that a copy of the folder would occupy on disk.
    inodes: int = 0
    # The number of folders and files that the running mail services may change while this folder is being copied. These
    # entries must be checked again after the services have been stopped.
    changing: int = 0
    largest: int = 0  # The size of the largest file that the running mail services may change.
    mail: str = ""  # The path of one file that holds mail.
    # The path of one file that holds a person's mail, or "" if there is none. The inboxes of system accounts do not
    # count, because they only collect reports from cron.
    personal: str = ""
    uids: set[int] = set()
    gids: set[int] = set()
    links: list[Path] = []


def survey(path: Path, queue: bool, *, one_file_system: bool = False) -> FolderSurvey:
    """Summarise a folder's contents, read-only. Set `queue` if the folder is a Postfix queue. Raises OSError."""
    top = resolve(path)
    total = FolderSurvey()
    hard_linked: set[int] = set()
    queues = tuple(f"{top}/{name}/" for name in QUEUES)
    for where, folder, name in _entries(top, one_file_system=one_file_system):
        status = stat_entry(folder, name)
        if status is None:
            continue
        if status.st_ino not in hard_linked:
            total.inodes += 1
            # st_blocks counts units of 512 bytes. Round up to whole blocks.
            total.space += -(-status.st_blocks * 512 // BLOCK) * BLOCK
        if stat.S_ISLNK(status.st_mode):
            total.links.append(Path(where, name))
        regular = stat.S_ISREG(status.st_mode)
        if stat.S_ISDIR(status.st_mode) or (regular and not queue):
            total.uids.add(status.st_uid)
            total.gids.add(status.st_gid)
        maildir = where.rpartition("/")[2] in MAILDIR_FOLDERS
        if not (maildir or SDBOX_MAIL.fullmatch(name)):
            total.changing += 1
            total.largest = max(total.largest, status.st_size)
        if not regular:
            continue
        if status.st_nlink > 1:
            hard_linked.add(status.st_ino)
        total.files += 1
        total.size += status.st_size
        if not total.personal and (f"{where}/".startswith(queues) if queue else maildir or _holds_mail(folder, name)):
            total.mail = f"{where}/{name}"
            total.personal = "" if where.endswith("/var/mail") and _is_system_account(name) else total.mail
    return total


def _is_system_account(name: str) -> bool:
    try:
        return pwd.getpwnam(name).pw_uid not in HUMAN_UIDS
    except KeyError:
        return False


def _entries(top: Path, *, one_file_system: bool) -> Iterator[tuple[str, int, str]]:
    if not top.exists():
        return
    with open_folder(top.parent) as parent:
        yield str(top.parent), parent, top.name
    if top.is_dir():
        for where, folders, files, handle in os.fwalk(top):
            folders[:] = [name for name in folders if not is_backup_folder(handle, name)]
            if one_file_system:
                folders[:] = [name for name in folders if not is_mount_point(handle, name)]
            yield from ((where, handle, name) for name in (*folders, *files))


def _holds_mail(folder: int, name: str) -> bool:
    if DBOX_MAIL.fullmatch(name):
        return True
    try:
        with open_descriptor(name, FILE, dir_fd=folder) as file:
            return os.read(file, 5) == b"From "
    except FileNotFoundError:
        return False
