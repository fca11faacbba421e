"""During a merge, removes the Sieve scripts and ACL entries that users have removed on the other side.

dsync often brings them back, and would so restore a right that a user has revoked. It may also activate the former
script again. What the far server had at its takeover shows which side has changed. The functions raise OSError.
"""

import hashlib
import os
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TypeAlias

from hamail.admin.mail_store.mail_walk import SDBOX
from hamail.disaster_recovery.far_copy import changes
from hamail.services.base.places import recorded, tops_below
from hamail.services.dovecot.mailboxes.users import User, printable
from hamail.services.dovecot.stale_locks import MESSAGE_FOLDERS, OWN_PREFIX
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

ACL = "dovecot-acl"
SCRIPT = ".sieve"
KEPT = ".before-merge"  # A removed script gets this ending, in case the other side has only lost it.
BYTES_MAX = 1 << 20
UNREADABLE = "?"  # In `Files`, this stands for the content of a file that cannot be read.
LINK = "-> "  # In `Files`, this comes before the target of a symbolic link.
# For each path, the text of an ACL file, a script's digest, LINK with a link's target, or "" for a folder.
Files: TypeAlias = Mapping[str, str]


class Removal(NamedTuple):
    """A script or an ACL entry to remove, or a link to the active script that must change."""

    path: str
    line: str  # The entry of an ACL file. It is empty for a script, and for a link it has the target that replaces it.


def read_store(mounts: Sequence[Path]) -> dict[str, str]:
    """Return the scripts and ACLs of all users."""
    paths = []
    for mount in mounts:
        paths += [str(place) for place in recorded(mount) or () if place.name.endswith(SCRIPT)]  # The links in homes.
    for top in (top for mount in mounts for top in tops_below(mount)):
        for parent, folders, names in os.walk(top):
            is_maildir = MESSAGE_FOLDERS.issubset(folders)
            skipped = {SDBOX, *MESSAGE_FOLDERS} if is_maildir else {SDBOX}  # These hold the mail files.
            folders[:] = [name for name in folders if name not in skipped and not name.startswith(OWN_PREFIX)]
            paths += [f"{parent}/{name}" for name in names if name.endswith(SCRIPT)]
            paths += [f"{parent}/{ACL}", f"{parent}/{SDBOX}/{ACL}"]
    return _read_all(paths)


def read_user(user: User) -> dict[str, str]:
    paths = [f"{user.home}/.dovecot{SCRIPT}"]
    for path in changes.files_of(user):
        paths.append(f"{path}/{ACL}" if path.endswith(f"/{SDBOX}") else path)
    folders = [folder for folder in (user.home, *user.paths) if Path(folder).is_dir()]
    return dict.fromkeys(folders, "") | _read_all(path for path in paths if path.endswith((SCRIPT, f"/{ACL}")))


def _read_all(paths: Iterable[str]) -> dict[str, str]:
    """Describe each of these files, as in `Files`. A file that cannot be read is left to dsync."""
    files = {}
    for path in filter(str.isprintable, filter(os.path.lexists, paths)):
        try:
            files[path] = _describe(Path(path))
        except OSError:
            files[path] = UNREADABLE
    return files


def _describe(path: Path) -> str:
    with safe_walk.open_folder(path.parent) as folder:
        if path.name != ACL and stat.S_ISLNK(os.lstat(path.name, dir_fd=folder).st_mode):
            return LINK + printable(os.readlink(path.name, dir_fd=folder))
        with open_descriptor(path.name, safe_walk.FILE, dir_fd=folder) as file:
            status = os.fstat(file)
            if not stat.S_ISREG(status.st_mode) or status.st_size > BYTES_MAX:
                raise OSError(f"{path} is not a small file")
            content = os.pread(file, BYTES_MAX, 0)
    return content.decode(errors="replace") if path.name == ACL else hashlib.sha256(content).hexdigest()


def _identifier(line: str) -> str:
    """Return whom a line of an ACL file is about. A name with spaces is in quotes, and rights have none."""
    return line.rpartition('"')[0] or line.partition(" ")[0]


def due(at_takeover: Files, own: Files, other: Files) -> Iterator[Removal]:
    """Yield the scripts and ACL entries to remove from the side `own`, because the side `other` has removed them.

    They must be unchanged since the takeover. The other side must still have the script's folder or the ACL file,
    because it may otherwise have lost them.
    """
    for path, content in own.items():
        if path not in at_takeover or UNREADABLE in (content, other.get(path)):
            continue
        if path.endswith(SCRIPT):
            is_removed_there = path not in other and str(Path(path).parent) in other
            if content == at_takeover[path] and is_removed_there:
                yield Removal(path, "")
        elif path in other:  # This is an ACL file, which has one entry in each line.
            remaining = set(map(_identifier, other[path].splitlines()))
            for line in set(content.splitlines()) & set(at_takeover[path].splitlines()):
                if line and _identifier(line) not in remaining:
                    yield Removal(path, line)


def activations(at_takeover: Files, one: Files, other: Files) -> Iterator[Removal]:
    """Yield the link to the active script, if only one of the sides has changed it."""
    for path in one.keys() & other.keys() & at_takeover.keys():
        new_values = {one[path], other[path]} - {at_takeover[path]}
        if path.endswith(SCRIPT) and len(new_values) == 1:
            (new_value,) = new_values
            if new_value.startswith(LINK):
                yield Removal(path, new_value)


def activate(user: User, removals: Iterable[tuple[str, str]]) -> None:
    """Point the link to the active script at the target that `removals` names.

    Call this after the sync, which brings the script. A link leads only to one of this user's own scripts.
    """
    for path, line in removals:
        user_files = read_user(user) if line.startswith(LINK) else {}
        link = Path(path)
        target = line.removeprefix(LINK)
        is_own_script = target.endswith(SCRIPT) and os.path.normpath(link.parent / target) in user_files
        if is_own_script and user_files.get(path, "").startswith(LINK) and user_files[path] != line:
            draft = f"{OWN_PREFIX}link"
            with safe_walk.open_folder(link.parent) as folder:
                safe_walk.remove(folder, draft)
                os.symlink(target, draft, dir_fd=folder)
                os.chown(draft, user.uid, user.gid, dir_fd=folder, follow_symlinks=False)
                os.rename(draft, link.name, src_dir_fd=folder, dst_dir_fd=folder)


def carry_out(user: User, removals: Iterable[tuple[str, str]]) -> None:
    """Remove these scripts and ACL entries.

    Only this user's own scripts and ACL files are touched, whatever the paths are.
    """
    user_files = read_user(user)
    for path, line in removals:
        file = Path(path)
        if user_files.get(path, "") in ("", UNREADABLE) or line.startswith(LINK):
            continue
        with suppress(FileNotFoundError), safe_walk.open_folder(file.parent) as folder:
            if file.name == ACL:
                _remove_line(folder, line, user)
            else:
                os.rename(file.name, file.name + KEPT, src_dir_fd=folder, dst_dir_fd=folder)


def _remove_line(folder: int, line: str, user: User) -> None:
    """Remove one entry from a folder's ACL file. The file keeps its time, by which dsync judges its other entries."""
    with open_descriptor(ACL, safe_walk.FILE, dir_fd=folder) as file:
        status = os.fstat(file)
        lines = os.pread(file, BYTES_MAX, 0).splitlines(keepends=True)
    if status.st_uid != user.uid:  # An administrator has written it.
        return

    def keep_attributes(new: int) -> None:
        os.fchown(new, status.st_uid, status.st_gid)
        os.fchmod(new, status.st_mode & 0o666)
        os.utime(new, ns=(status.st_atime_ns, status.st_mtime_ns))

    with safe_walk.atomic_writer(folder, ACL, f"{OWN_PREFIX}{ACL}", keep_attributes) as draft:
        draft.writelines(kept for kept in lines if kept.rstrip(b"\n") != line.encode())
