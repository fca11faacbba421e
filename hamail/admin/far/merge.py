"""Merges the mail of a far server that has taken over with that of the returned main site.

Most of the work is done while both sides serve. Then the far server closes, and the rest follows. Only when each of its
mails has the same UID here may its clients come home, because no UID that they know can then mean another mail.
"""

import os
import pwd
import threading
import time
from concurrent.futures import ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import suppress
from pathlib import Path

from hamail.admin.far import changes, dsync
from hamail.admin.far.link import Link
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.users import User
from hamail.services.far.agent import PARALLEL
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError, SetupError

ARRIVING = "hamail-far"  # The folder in a queue where a mail waits until the far server has deleted its own file.


def refuse_emptied(empty: list[tuple[bool, bool]]) -> None:
    """`empty` says for each user whether their Maildir is empty here and there. dsync takes lost files as deleted."""
    for side, where in (((True, False), "here"), ((False, True), "on the far server")):
        if 2 * empty.count(side) > len(empty) - empty.count((True, True)):
            hint = "If their mail was lost, move their folders away on that side. If it was deleted on purpose: --force"
            raise SetupError(f"most mailboxes are empty {where}, and a merge might empty the other side too", hint)


class Merge:
    """The methods raise HamailError or OSError. A merge can be repeated from the start at any point."""

    def __init__(self, store: Store, link: Link, progress: Progress) -> None:
        self._store = store
        self._link = link
        self._progress = progress
        self._dsync = dsync.Dsync(
            store.configs("dovecot")[0], dsync.shared_connections(store, link.server, "merge", PARALLEL)
        )
        self.merged: dict[str, changes.Look] = {}  # Each user's files on the far server, before the last good merge.
        self.queued = 0
        self._asking = threading.Lock()

    def _forget_deleted_folders(self, user: User) -> None:
        changes.forget_deleted_folders(user)
        with self._asking:
            self._link.ask("forget_deleted_folders", user)

    def merge_changed_users(self, *, last: bool = False, may_empty: bool = True) -> None:
        """Merge the users whose far side has changed. The copier later brings what has changed only here."""
        self._flush()
        found = self._link.ask("survey", kind=dict[str, tuple[User, changes.Look, bool]])
        if not may_empty:
            refuse_emptied([(changes.is_empty_maildir(user), is_empty) for user, _, is_empty in found.values()])
        due = [name for name, (_, look, _) in found.items() if self.merged.get(name) != look]
        problems = []
        pool = ThreadPoolExecutor(PARALLEL)
        try:
            futures = {n: pool.submit(self._dsync.merge, n, found[n][0], self._forget_deleted_folders) for n in due}
            for number, (name, future) in enumerate(futures.items(), 1):
                self._progress(f"Merging and comparing: {number} of {len(due)} users")
                try:
                    future.result()
                    self.merged[name] = found[name][1]
                except HamailError as error:
                    if last or not isinstance(error, dsync.Restless | dsync.Different):  # Both sides still get mail.
                        problems.append(f"{name}: {error}")
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        if problems:
            hint = "Fix that, and repeat this command. An account that was created on the far server is needed here too"
            raise SetupError(f"the mail of {len(problems)} users could not be merged", hint, tuple(problems[:10]))

    def _flush(self) -> None:
        for folder in self._store.configs("postfix"):
            with suppress(HamailError):
                programs.run(["postqueue", "-c", folder, "-f"], 30, env=programs.CLEAN_ENVIRONMENT)

    def fetch_queue(self) -> None:
        """Move the mail that the far server could not deliver into the queue here."""
        queues = [Path(queue) for queue in changes.queue_folders(self._store)]
        while mails := self._link.ask("give_queue", kind=dict[str, bytes]):
            for key, content in mails.items():
                (folder := queues[int(key.partition(".")[0])] / ARRIVING).mkdir(0o700, exist_ok=True)
                write_atomically(RealDisk(), folder / Path(key).name, content, mode=0o700)
            self._link.ask("drop_queue", list(mails))
        for file in (file for queue in queues for file in queue.glob(f"{ARRIVING}/*") if file.suffix != ".new"):
            kind = file.name.split(".")[1]
            owner = pwd.getpwnam("postfix")
            os.chown(file, owner.pw_uid, owner.pw_gid)
            folder = file.parents[1] / (kind if kind in ("hold", "maildrop") else "incoming")
            file.rename(folder / f"{time.time_ns() // 1000 % 10**6:05X}{file.stat().st_ino:X}")  # As Postfix names it.
            RealDisk().sync_directory(folder)
            self.queued += 1
        self._flush()
