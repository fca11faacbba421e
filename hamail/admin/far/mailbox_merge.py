"""Merges the mailboxes of a far server with those here, in passes.

Only the names of users are taken from the far server. Each is looked up in this site's own user database, which alone
decides which files are touched, and with which rights.
"""

import re
from concurrent.futures import ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from typing import NamedTuple

from hamail.admin.far import changes, dsync, protocol, two_way
from hamail.admin.far.heartbeat import SharedSession
from hamail.admin.far.protocol import FileDigests, SurveyedUser
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.users import Dovecot, User
from hamail.admin.ssh.wire import harmless
from hamail.services.far.agent import PARALLEL
from hamail.system.errors import HamailError, SetupError

# Any other name could be an option or a pattern for doveadm, or lead to another folder as a part of a path.
PLAIN_NAME = re.compile(r"[^-.*?/~%\s][^*?/]{0,254}")
PROBLEMS_SHOWN = 10
UNKNOWN_USERS_MAX = 1000
ACCOUNTS_HINT = "Fix that first. An account that was created on the far server is needed here too"


class MergingUser(NamedTuple):
    here: User
    there: SurveyedUser


class Survey(NamedTuple):
    users: dict[str, MergingUser]
    problems: list[str]  # One for each name that may not be merged.


def find_new_user(dovecot: Dovecot, store: Store, name: str) -> User | None:
    """Return a user who has no mailbox here yet, if that mailbox would be an ordinary one on the storage."""
    if not PLAIN_NAME.fullmatch(name) or not name.isprintable():
        return None
    fields = dovecot.look_up(name)
    if fields is None:
        return None
    account = dovecot.host.account(name)
    if account and not account.is_person and "system_groups_user" in fields:
        return None
    user = dovecot.describe({name: fields})[name]
    if user.uid == 0 or not changes.has_place_in_store(store, user):
        return None
    return user


class MailboxMerge:
    """The methods raise HamailError or OSError."""

    def __init__(self, store: Store, session: SharedSession, progress: Progress) -> None:
        self._store = store
        self._session = session
        self._progress = progress
        self._merged: dict[str, FileDigests] = {}  # Each user's files on the far server, before the last good merge.
        self._local_users: dict[str, User] | None = None
        self._dsync: dsync.Dsync | None = None

    @property
    def merged_users(self) -> int:
        return len(self._merged)

    def survey(self) -> Survey:
        surveyed = self._session.ask(protocol.SURVEY)
        if self._local_users is None:
            self._local_users = changes.list_users(self._store)
        problems = self._look_up([name for name in surveyed if name not in self._local_users], self._local_users)
        users = {}
        for name, there in surveyed.items():
            if name in self._local_users:
                users[name] = MergingUser(self._local_users[name], there)
        return Survey(users, problems)

    def _look_up(self, names: list[str], found: dict[str, User]) -> list[str]:
        """Add these users to `found`, and return a problem for each name that is not a user here."""
        if not names:
            return []
        dovecot = Dovecot(self._store.configs("dovecot")[0])
        problems = []
        for name in names:
            user = find_new_user(dovecot, self._store, name)
            if user is not None:
                found[name] = user
                continue
            problems.append(f"{harmless(name, 100)}: this site has no such user with mail on the storage")
            if len(problems) >= UNKNOWN_USERS_MAX:
                raise SetupError("too many users of the far server are unknown here", ACCOUNTS_HINT)
        return problems

    def refuse_emptied(self, survey: Survey) -> None:
        """dsync takes lost files as deleted, and would delete their mail on the other side too."""
        with_mail = 0
        empty_here = 0
        empty_there = 0
        for user in survey.users.values():
            is_empty_here = changes.is_empty_maildir(user.here)
            if is_empty_here and user.there.is_empty:
                continue
            with_mail += 1
            if is_empty_here:
                empty_here += 1
            if user.there.is_empty:
                empty_there += 1
        for empty, where in ((empty_here, "here"), (empty_there, "on the far server")):
            if 2 * empty > with_mail:
                hint = (
                    "If their mail was lost, move their folders away on that side. "
                    "If it was deleted on purpose: --force"
                )
                reason = f"most mailboxes are empty {where}, and a merge might empty the other side too"
                raise SetupError(reason, hint)

    def merge_changed_users(self, *, last: bool) -> None:
        """Merge the users whose far side has changed. The copier later brings what has changed only here."""
        survey = self.survey()
        due = {name: user for name, user in survey.users.items() if self._merged.get(name) != user.there.digests}
        problems = list(survey.problems)
        if self._dsync is None:
            self._dsync = dsync.connect(self._store, self._session.server, "merge", PARALLEL)
        pool = ThreadPoolExecutor(PARALLEL)
        try:
            futures = {name: pool.submit(self._merge_user, self._dsync, name, user) for name, user in due.items()}
            for number, (name, future) in enumerate(futures.items(), 1):
                self._session.require_alive()
                self._progress(f"Merging and comparing: {number} of {len(due)} users")
                try:
                    future.result()
                    self._merged[name] = due[name].there.digests
                except HamailError as error:
                    is_due_to_new_mail = isinstance(error, dsync.ChangedMeanwhile | dsync.SidesDiffer)
                    if last or not is_due_to_new_mail:
                        problems.append(f"{name}: {error}")
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        if problems:
            reason = f"the mail of {len(problems)} users could not be merged"
            raise SetupError(reason, ACCOUNTS_HINT, tuple(problems[:PROBLEMS_SHOWN]))

    def _merge_user(self, syncer: dsync.Dsync, name: str, user: MergingUser) -> None:
        def forget_deleted_folders() -> None:
            changes.forget_deleted_folders(user.here)
            self._session.ask(protocol.FORGET_DELETED_FOLDERS, user.there.user)

        two_way.merge(syncer, name, user.here, forget_deleted_folders)
