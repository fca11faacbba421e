"""Finds out cheaply whose mail has changed, which mail belongs to no user, and what waits in Postfix's queue.

It reads no mail, but compares digests, which are hashes of the files' inodes, sizes and times.
"""

import hashlib
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store import mail_walk
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import known_accounts
from hamail.disaster_recovery.far_copy.protocol import FileDigests
from hamail.services.docker import inside
from hamail.services.dovecot import folder_log
from hamail.services.dovecot.mailboxes.users import User, mail_places
from hamail.services.dovecot.uid_reuse_guard import LOG, UIDLIST
from hamail.services.postfix import settings as postfix
from hamail.services.postfix.diagnose import arrival_time, queue_files
from hamail.system import programs, safe_walk
from hamail.system.processes import boottime_s

MAILDIR = mail_walk.MAILDIR
MESSAGE_FOLDERS = mail_walk.MESSAGE_FOLDERS
MDBOX = mail_walk.MDBOX
# The endings of the paths of Sieve scripts and subscription lists.
SCRIPTS = (".sieve", "/subscriptions")
DELETION_LOGS = ("/dovecot.mailbox.log", "/dovecot.mailbox.log.2")  # These record deleted folders.
# A mail passes these folders of a queue in this order.
MOVING = ("maildrop", "incoming", "active")
RESTING = ("deferred", "hold")  # A mail waits in these folders of a queue.
FRESH_NS = 1_000_000_000  # A folder that is younger may change again without getting another time.
EARLIEST_S = 0.001  # The lowest value of `settled_s`, because 0 would mean that no time is known.


class QueueSurvey(NamedTuple):
    settled_s: float  # The boot time before which all mail was delivered, deferred or held.
    resting: int  # The number of deferred and held mails.


def files_of(user: User) -> Iterator[str]:
    """Yield the paths in a user's folders whose times and sizes show whether the mail has changed."""
    for top in user.paths:
        yield from mail_walk.walk(top)


def digest(paths: Iterable[str]) -> str:
    """Return a hash of the inodes, sizes and modification times of these paths. A very recent folder always differs."""
    fingerprints = []
    now_ns = time.time_ns()
    for path in sorted(paths):
        with suppress(FileNotFoundError, NotADirectoryError):
            status = os.lstat(path)
            is_fresh = stat.S_ISDIR(status.st_mode) and abs(now_ns - status.st_mtime_ns) < FRESH_NS
            changed_ns = now_ns if is_fresh else status.st_mtime_ns
            fingerprints.append((path, status.st_ino, status.st_size, changed_ns))
    return hashlib.blake2b(ascii(fingerprints).encode(), digest_size=8).hexdigest()


def is_script(path: str) -> bool:
    """True for a Sieve script, the usual link to the active one, and the list of subscriptions."""
    return path.endswith(SCRIPTS)


def active_script(user: User) -> str:
    return f"{user.home}/.dovecot.sieve"


def digests_of(user: User) -> FileDigests:
    logs = []
    files = []
    scripts = [active_script(user)]
    for path in files_of(user):
        if path.endswith((LOG, UIDLIST)):
            logs.append(path)
        elif is_script(path):
            scripts.append(path)
        else:
            files.append(path)
    return FileDigests(logs=digest(logs), files=digest(files), sieve=digest(scripts))


def have_maildirs_scanned(user: User) -> None:
    """Touch each folder `cur`, so that Dovecot scans the user's Maildirs again.

    Dovecot may not notice that a file has vanished from a Maildir's folder `new`, until `cur` changes.
    """
    for path in files_of(user):
        if path.endswith("/cur"):
            with suppress(OSError), safe_walk.open_folder(Path(path)) as folder:  # It may just have been deleted.
                os.utime(folder)


def has_mailbox(user: User) -> bool:
    return any(map(os.path.exists, mail_places(user)))


def is_empty_maildir(user: User) -> bool:
    folders = [path for path in files_of(user) if path.endswith(MESSAGE_FOLDERS)]
    for folder in folders:
        if any(files for _, _, files in os.walk(folder)):
            return False
    return bool(folders)


def forget_deleted_folders(user: User) -> None:
    """Hide the deletions of folders from dsync, which would delete them on the other side, even with new mail.

    The same log shows dsync which side has last renamed a folder or changed a subscription, so it stays if it can.
    """
    for log in (Path(path) for path in files_of(user) if path.endswith(DELETION_LOGS)):
        with suppress(FileNotFoundError), safe_walk.open_folder(log.parent) as folder:
            status = os.lstat(log.name, dir_fd=folder)
            if stat.S_ISREG(status.st_mode) and status.st_uid == user.uid:
                folder_log.forget_deletions(log, user.uid)
            else:
                os.unlink(log.name, dir_fd=folder)


def has_place_in_store(store: Store, user: User) -> bool:
    return any(map(store.holds, mail_places(user)))


def all_users(store: Store) -> dict[str, User]:
    """Return the users who have a mailbox anywhere. Raises ProgramError if Dovecot answers no lookups."""
    return known_accounts.find(store).users


def list_users(store: Store) -> dict[str, User]:
    """Return the users who have mail on the storage, even if they are suspended. Raises ProgramError."""
    return {name: user for name, user in all_users(store).items() if has_place_in_store(store, user)}


def queue_parts(queues: Iterable[str]) -> list[str]:
    """Return the folders of these queues that hold mail."""
    return [f"{queue}/{name}" for queue in queues for name in (*MOVING, *RESTING, "defer")]


def ownerless(store: Store, users: Iterable[User], queues: Iterable[str]) -> list[str]:
    """Return the paths that show mail on the storage outside the folders of these users."""
    return mail_walk.signs_of_other_mail(store.places, users, queue_parts(queues))


def queue_folders(store: Store, ask: Callable[..., str] = programs.output) -> list[str]:
    def find() -> str:
        all_settings = (postfix.read_main(ask, folder, "queue_directory") for folder in store.configs("postfix"))
        return "\n".join(os.path.realpath(settings["queue_directory"]) for settings in all_settings)

    return inside.remembered("queues", find).splitlines()


def _queued_paths(queue: str, folders: Iterable[str]) -> Iterator[str]:
    for folder in folders:
        yield from queue_files(f"{queue}/{folder}")


def survey_queues(queues: list[str]) -> QueueSurvey:
    """Find out how long the oldest mail in Postfix's queues has been on its way, and count the waiting mails."""
    began_s = boottime_s()
    now = time.time()
    oldest_arrival = now
    resting = 0
    for queue in queues:
        # The folder "defer" has a file for each mail whose delivery has been put off before.
        tried = {Path(path).name for path in _queued_paths(queue, ["defer"])}
        for path in _queued_paths(queue, MOVING):
            if Path(path).name in tried:
                resting += 1
            else:
                oldest_arrival = min(oldest_arrival, _arrival_of(path) or now)
        resting += sum(1 for _ in _queued_paths(queue, RESTING))
    return QueueSurvey(settled_s=max(EARLIEST_S, began_s - (now - oldest_arrival)), resting=resting)


def is_settled(store: Store, ask: Callable[..., str]) -> bool:
    """True if Postfix has delivered, deferred or held all mail that it has accepted."""
    queues = queue_folders(store, ask)
    began_s = boottime_s()
    return survey_queues(queues).settled_s >= began_s


def _arrival_of(path: str) -> float | None:
    """Return the Unix time at which a queued mail has arrived, or None if it is gone or still being received."""
    try:
        status = os.lstat(path)
    except FileNotFoundError:
        return None
    # Postfix sets this bit when it has received the whole mail.
    if not status.st_mode & stat.S_IXUSR:
        return None
    return arrival_time(path) or status.st_mtime
