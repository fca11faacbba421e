"""Removes the stale dotlocks that the sticky bit of a mount point keeps the mail programs from removing.

Postfix and Dovecot break an old lock with the rights of the mailbox's owner. In a sticky folder, that fails if another
user has left the lock, and the mailbox would get no more mail. hamail makes mount points sticky (ADR 76).

A dotlock is a file such as john.lock, which locks the mbox file john beside it.
"""

import os
import pwd
import stat
import time
from contextlib import suppress
from pathlib import Path

from hamail.services.base import places
from hamail.system import safe_walk
from hamail.system.open_files import open_descriptor

SUFFIX = ".lock"
STALE_S = 500.0  # This is Postfix's default for stale_lock_time. Dovecot breaks a lock sooner.
LOCK_BYTES_MAX = 80  # A lock is empty, or names a process and a host.


def remove_stale(mount: str, *, is_plain: bool = False) -> str:
    """Remove other users' stale dotlocks directly in a sticky mount point, and return their names as text.

    The mount point of a plain disk is searched only if it is a mail folder itself.
    """
    if is_plain and not (places.recorded(Path(mount)) or places.Places()).holds(mount):
        return ""
    removed = []
    with open_descriptor(mount, os.O_RDONLY | os.O_DIRECTORY) as top:
        if not os.fstat(top).st_mode & stat.S_ISVTX:
            return ""
        for name in os.listdir(top):  # noqa: PTH208 - It is a descriptor.
            with suppress(FileNotFoundError):
                if name.endswith(SUFFIX) and _is_stale_lock_of_another_user(top, name):
                    os.unlink(name, dir_fd=top)
                    removed.append(name)
    return ", ".join(sorted(removed))


def _is_stale_lock_of_another_user(folder_descriptor: int, name: str) -> bool:
    mailbox = safe_walk.stat_entry(folder_descriptor, name.removesuffix(SUFFIX))
    if mailbox is None or not stat.S_ISREG(mailbox.st_mode) or _is_account(name):
        return False
    lock = os.lstat(name, dir_fd=folder_descriptor)
    is_lock = stat.S_ISREG(lock.st_mode) and lock.st_size <= LOCK_BYTES_MAX
    return is_lock and lock.st_uid != mailbox.st_uid and time.time() - lock.st_ctime > STALE_S


def _is_account(name: str) -> bool:
    """True if a system user has this name. The empty mailbox of a user such as john.lock looks like a lock."""
    with suppress(KeyError):
        return bool(pwd.getpwnam(name))
    return False
