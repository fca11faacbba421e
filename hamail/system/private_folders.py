"""Protects root's folders inside a folder that another user may write to, such as a mount point owned by vmail.

That user could rename such a folder, and put another in its place while root, doveadm or restic uses its path. So root
takes over the parent and makes it sticky, like /tmp. The former owner keeps all rights in it through an ACL, but can
no longer rename or remove what belongs to root.

Where that would open new mailboxes to other users, the parent stays as it is, and doctor warns (ADR 76).
"""

import errno
import grp
import os
import pwd
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.system import acls, safe_walk
from hamail.system.errors import SetupError
from hamail.system.open_files import open_descriptor
from hamail.system.text.shell import shell_words

# The storage's agent opens these with O_CREAT. In a sticky folder, fs.protected_regular allows that only to the owner.
FILES_OF_THE_AGENT = (".hamail-claim", ".hamail-probe")
_WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
SPOOL_GROUP = "mail"  # Setgid programs get this group, although it lists no members.


class Ownership(NamedTuple):
    uid: int
    mode: int


def make_private_folder(folder: Path, mode: int = 0o700) -> None:
    """Create a folder of root's whose path stays valid. Raises SetupError if another user has put something there."""
    protect_entries(folder.parent)
    with suppress(FileExistsError):
        folder.mkdir(mode)
    if not is_own_folder(folder):
        raise SetupError(f"{folder} is not a folder that belongs to root", "Move it away")
    folder.chmod(mode)


def is_private_folder(folder: Path) -> bool:
    """True if this is a folder of root's. From then on, no other user can put another in its place."""
    if not is_own_folder(folder):
        return False
    protect_entries(folder.parent)
    return is_own_folder(folder)


def has_fixed_path(folder: Path) -> bool:
    """True if only root can rename the folder, its parents, and root's entries in it."""
    return all(_protects_root_entries(place.lstat()) for place in (folder, *folder.parents))


def require_fixed_path(folder: Path) -> None:
    """Raise SetupError if a user other than root could rename the folder, one of its parents, or a folder in it."""
    for place in (folder, *folder.parents):
        if not _protects_root_entries(place.lstat()):
            raise SetupError(f"users other than root can rename what is in {place}", "Choose a folder such as /var/tmp")


def protect_entries(parent: Path) -> None:
    """Make sure that only root can rename or remove root's entries in this folder, unless that would harm mail."""
    if _protects_root_entries(parent.stat()):
        return
    with open_descriptor(parent, os.O_RDONLY | os.O_DIRECTORY) as folder:
        status = os.fstat(folder)
        if not can_be_protected(status):
            return
        if _would_open_new_mailboxes(status):  # Without setgid, Dovecot does not copy this folder's mode.
            os.fchmod(folder, stat.S_IMODE(status.st_mode) & ~stat.S_ISGID)
        if not _is_root(status.st_uid):
            _keep_rights(folder, status.st_uid, parent)  # This gives the former owner an entry in the ACL.
            os.fchown(folder, os.geteuid(), -1)
        for name in FILES_OF_THE_AGENT:
            _take_file(folder, name)
        os.fchmod(folder, stat.S_IMODE(os.fstat(folder).st_mode) | stat.S_ISVTX)


def can_be_protected(status: os.stat_result) -> bool:
    """False if the folder must lose its setgid bit, and other users rely on that bit to read new mailboxes."""
    if not _would_open_new_mailboxes(status) or not status.st_mode & stat.S_IRWXG:
        return True
    return _is_only_member(status.st_uid, status.st_gid)


def former_ownership(folder: Path) -> Ownership:
    """Return the owner and the mode that the folder had before `protect_entries` took it over, or else its own."""
    with open_descriptor(folder, os.O_RDONLY | os.O_DIRECTORY) as descriptor:
        status = os.fstat(descriptor)
        acl = acls.read(descriptor, status.st_mode)
    writers = _writers_in(acl)
    if not writers or not _is_root(status.st_uid) or not status.st_mode & stat.S_ISVTX:
        return Ownership(status.st_uid, status.st_mode)
    # The former owner is the user who may write through the ACL. The ACL also has the group's former rights.
    other_bits = status.st_mode & ~(stat.S_ISVTX | stat.S_IRWXG)
    group_bits = acl[acls.OWN_GROUP] << 3
    return Ownership(writers[0], other_bits | group_bits)


def give_back(folder: Path) -> None:
    """Return a folder that `protect_entries` has taken from a user. If several users may write to it, it stays."""
    former = former_ownership(folder)
    with open_descriptor(folder, os.O_RDONLY | os.O_DIRECTORY) as descriptor:
        status = os.fstat(descriptor)
        acl = acls.read(descriptor, status.st_mode)
        if former.uid == status.st_uid or len(_writers_in(acl)) > 1:
            return
        os.fchown(descriptor, former.uid, -1)  # This comes first, so that the user can write at any time.
        del acl[acls.USER_TAG, former.uid]
        if acl.keys() == {acls.OWNER, acls.OWN_GROUP, acls.MASK, acls.OTHERS}:
            del acl[acls.MASK]  # The kernel stores the other three as the mode, and drops the ACL.
        acls.write(descriptor, acl)
        os.fchmod(descriptor, stat.S_IMODE(os.fstat(descriptor).st_mode) & ~stat.S_ISVTX)


def _writers_in(acl: acls.Acl) -> list[int]:
    return [uid for (tag, uid), rights in acl.items() if tag == acls.USER_TAG and rights & acls.WRITE]


def _is_root(uid: int) -> bool:
    return uid in (0, os.geteuid())


def is_own_folder(path: Path) -> bool:
    """True if this is a folder of root's right now. This changes nothing, so a monitor may ask it."""
    try:
        status = path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


def _protects_root_entries(status: os.stat_result) -> bool:
    """True if only root can rename or remove root's entries in a folder with this status.

    With an ACL, the group's bits show the most that any of its users and groups may do.
    """
    is_open = status.st_mode & _WRITABLE_BY_OTHERS and not status.st_mode & stat.S_ISVTX
    return _is_root(status.st_uid) and not is_open


def _would_open_new_mailboxes(status: os.stat_result) -> bool:
    """True if taking the folder over would give its group more rights on new mailboxes.

    Dovecot gives new mailboxes the mode of a setgid parent. With the ACL, its group's bits would be the owner's.
    """
    owner_bits_as_group = (status.st_mode & stat.S_IRWXU) >> 3
    gained = owner_bits_as_group & ~status.st_mode  # The rights that the owner has and the group lacks.
    return bool(status.st_mode & stat.S_ISGID and gained) and not _is_root(status.st_uid)


def _is_only_member(uid: int, gid: int) -> bool:
    """True if this is the user's own group, and no other account is in it. Virtual users may have only numbers."""
    names = {user.pw_name for user in pwd.getpwall() if user.pw_gid == gid}
    with suppress(KeyError):
        group = grp.getgrgid(gid)
        if group.gr_name == SPOOL_GROUP:
            return False
        names.update(group.gr_mem)
    try:
        owner = pwd.getpwuid(uid)
    except KeyError:
        return uid == gid and not names
    return owner.pw_gid == gid and names <= {owner.pw_name}


def _keep_rights(folder: int, owner: int, path: Path) -> None:
    """Give the owner an entry of their own in the ACL. Nobody else gains a right, although the mask grows."""
    acl = acls.read(folder, os.fstat(folder).st_mode)
    mask = acl.pop(acls.MASK, acl[acls.OWN_GROUP])
    for entry in acl.keys() - {acls.OWNER, acls.OTHERS}:
        acl[entry] &= mask
    acl[acls.USER_TAG, owner] = acl[acls.OWNER]
    acl[acls.MASK] = mask | acl[acls.OWNER]
    try:
        acls.write(folder, acl)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        problem = f"the owner of {path} could replace hamail's folders in it, and its file system has no ACLs"
        hint = f"Mount it without noacl, or run: chown root {shell_words(path)} && chmod g+w,+t {shell_words(path)}"
        raise OSError(errno.EOPNOTSUPP, f"{problem}. {hint}") from None


def _take_file(folder: int, name: str) -> None:
    """Give a plain file to root, unless it has other hard links."""
    with suppress(OSError), open_descriptor(name, safe_walk.FILE, dir_fd=folder) as file:
        status = os.fstat(file)
        if stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
            os.fchown(file, os.geteuid(), -1)
