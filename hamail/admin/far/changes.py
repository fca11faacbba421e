"""Finds out cheaply whose mail has changed, which mail belongs to no user, and what waits in Postfix's queue."""

import hashlib
import os
import re
import time
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.user_list import users_of
from hamail.admin.mail_store.users import ATTACHMENTS, Dovecot, User, mail_places
from hamail.services.dovecot.stale_locks import OWN_PREFIX
from hamail.services.dovecot.uid_reuse_guard import LOG, UIDLIST
from hamail.services.postfix import settings as postfix
from hamail.services.postfix.diagnose import arrival_time, queue_files
from hamail.system import programs, safe_walk
from hamail.system.processes import boottime_s

MAILDIR = ("cur", "new")
SDBOX = "dbox-Mails"
# A mail passes them in this order.
MOVING = ("maildrop", "incoming", "active")
RESTING = ("deferred", "hold")
# Caches, locks, and the message files of dbox, whose changes the index log shows.
_IRRELEVANT = re.compile(
    r"dovecot\.(list\.|map\.|index(?!\.log$)).*|\.dovecot\.lda-dupes|maildirsize|[um]\.\d+|.*\.lock"
)
FRESH_NS = 1_000_000_000  # A folder that is younger may change again without getting another time.


class Look(NamedTuple):
    """Digests of the times and sizes of a user's files."""

    logs: str = ""
    files: str = ""
    sieve: str = ""


def _walk(top: str, skipped: Container[str] = ()) -> Iterator[str]:
    """Yield the files below `top`, and the message folders of Maildir. No folder that holds messages is listed."""
    try:
        with os.scandir(top) as listing:
            entries = {entry.name: entry.is_dir(follow_symlinks=False) for entry in listing}
    except (FileNotFoundError, NotADirectoryError):
        yield top
        return
    is_maildir = all(map(entries.get, MAILDIR))
    for name, is_folder in entries.items():
        if (path := f"{top}/{name}") in skipped or (name == "tmp" if is_maildir else name.startswith(OWN_PREFIX)):
            continue
        if not is_folder or (is_maildir and name in MAILDIR):
            yield from () if _IRRELEVANT.fullmatch(name) else (path,)
        else:
            yield from (f"{path}/{LOG}",) if name == SDBOX else _walk(path, skipped)


def digest(paths: Iterable[str]) -> str:
    found = []
    now_ns = time.time_ns()
    for path in sorted(paths):
        with suppress(FileNotFoundError, NotADirectoryError):
            status = os.lstat(path)
            fresh = path.endswith(("/cur", "/new")) and abs(now_ns - status.st_mtime_ns) < FRESH_NS
            found.append((path, status.st_ino, status.st_size, now_ns if fresh else status.st_mtime_ns))
    return hashlib.blake2b(ascii(found).encode(), digest_size=8).hexdigest()


def look_at(user: User) -> Look:
    logs = list[str]()
    files = list[str]()
    sieve = [f"{user.home}/.dovecot.sieve"]
    for path in (path for top in user.paths for path in _walk(top)):
        (logs if path.endswith(LOG) else sieve if path.endswith(".sieve") else files).append(path)
    return Look(digest(logs), digest(files), digest(sieve))


def is_empty_maildir(user: User) -> bool:
    folders = [path for top in user.paths for path in _walk(top) if path.endswith(("/cur", "/new"))]
    return bool(folders) and not any(any(files) for folder in folders for _, _, files in os.walk(folder))


def forget_deleted_folders(user: User) -> None:
    """Remove Dovecot's log of deleted folders. dsync would delete them on the other side, even with new mail."""
    for path in (path for top in user.paths for path in _walk(top)):
        if path.endswith(("/dovecot.mailbox.log", "/dovecot.mailbox.log.2")):
            with suppress(FileNotFoundError), safe_walk.open_folder(Path(path).parent) as folder:
                os.unlink(Path(path).name, dir_fd=folder)


def list_users(store: Store) -> dict[str, User]:
    """Return the users who have mail on the storage. Raises ProgramError if the list may be incomplete."""
    users = users_of(Dovecot(store.configs("dovecot")[0]), strict=True).items()
    return {n: u for n, u in users if any(p.is_relative_to(m) for p in mail_places(u) for m in store.mounts)}


def ownerless(store: Store, users: Iterable[User], queues: Iterable[str]) -> list[str]:
    """Return the paths that show mail on the storage outside the folders of these users."""
    skipped = {path for user in users for path in (*user.paths, user.settings.get(ATTACHMENTS, ""))}
    skipped.update(f"{queue}/{name}" for queue in queues for name in (*MOVING, *RESTING, "defer"))
    found = (path for mount in store.mounts for path in _walk(str(mount), skipped))
    return sorted(path for path in found if path.endswith(("/cur", "/new", f"/{LOG}", f"/{UIDLIST}")))


def queue_folders(store: Store) -> list[str]:
    settings = (postfix.read_main(programs.output, folder, "queue_directory") for folder in store.configs("postfix"))
    return [os.path.realpath(one["queue_directory"]) for one in settings]


def look_at_queues(queues: list[str]) -> tuple[float, int]:
    """Return the boot time before which all mail was delivered, deferred or held, and the number of the last two."""
    began_s = boottime_s()
    now = time.time()
    age_s = 0.0
    resting = 0
    for queue in queues:
        tried = {path.rpartition("/")[2] for path in queue_files(f"{queue}/defer")}
        for path in (path for name in MOVING for path in queue_files(f"{queue}/{name}")):
            with suppress(FileNotFoundError):
                if path.rpartition("/")[2] in tried:
                    resting += 1
                elif (status := os.lstat(path)).st_mode & 0o100:  # Without this bit, it is still being received.
                    age_s = max(age_s, now - (arrival_time(path) or status.st_mtime))
        resting += sum(1 for name in RESTING for _ in queue_files(f"{queue}/{name}"))
    return max(0.001, began_s - age_s), resting
