"""Merges the mailboxes of a far server with those here, in passes.

Only the names of users are taken from the far server. Each is looked up in this site's own user database, which alone
decides which files are touched, and with which rights.
"""

import re
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import suppress
from functools import cached_property, partial
from typing import NamedTuple, TypeVar

from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.ssh.session import Refusal
from hamail.admin.ssh.wire import harmless
from hamail.disaster_recovery.far_copy import changes, dsync, protocol
from hamail.disaster_recovery.far_copy.history.format import Hold
from hamail.disaster_recovery.far_copy.merging import served_mail, two_way
from hamail.disaster_recovery.far_copy.merging.both_states import BothStates
from hamail.disaster_recovery.far_copy.merging.heartbeat import SharedSession
from hamail.disaster_recovery.far_copy.merging.private_indexes import PrivateIndexes
from hamail.disaster_recovery.far_copy.merging.space_claims import SpaceClaims
from hamail.disaster_recovery.far_copy.protocol import FileDigests, SurveyedUser
from hamail.disaster_recovery.far_copy.sending.units import UnitKind
from hamail.services.dovecot.mailboxes.users import Dovecot, User
from hamail.services.far.agent import PARALLEL
from hamail.system.errors import HamailError, SetupError
from hamail.system.text import lists

# Matches a safe user name, such as "ann@example.org". Any other name could be an option or a pattern for doveadm, or
# lead to another folder as a part of a path.
PLAIN_NAME = re.compile(r"[^-.*?/~%\s][^*?/]{0,254}")
MAILS_NAMED = 10
NAME_CHARACTERS = 255
UNKNOWN_USERS_MAX = 1000
ACCOUNTS_HINT = "Fix that first. An account that was created on the far server is needed here too"
UNKNOWN_USER = (
    "this site has no such user with mail on the storage; create the account here, "
    "or give it up if it was removed on purpose, so that no new user of that name gets its mail"
)

Result = TypeVar("Result")


class Forecast(NamedTuple):
    """What a merge would do for each user, as counted for its plan."""

    tallies: dict[str, two_way.Tally]
    problems: dict[str, str]  # The users who cannot be compared, with the reason.
    failure: str = ""  # Why nothing could be counted.


def find_new_user(dovecot: Dovecot, store: Store, name: str) -> User | None:
    """Return a user who has no mailbox here yet, if that mailbox would be an ordinary one on the storage."""
    if not PLAIN_NAME.fullmatch(name) or not name.isprintable():
        return None
    fields = dovecot.look_up(name)
    if fields is None:
        return None
    account = dovecot.host.account(name)
    is_service_account = account and not account.is_person
    if is_service_account and "system_groups_user" in fields:  # That field shows a lookup among the system users.
        return None
    user = dovecot.describe({name: fields})[name]
    if user.uid == 0 or not changes.has_place_in_store(store, user):
        return None
    return user


def cause_of(error: Exception) -> str:
    return str(error) if isinstance(error, HamailError | OSError) else repr(error)


def _some_of(mails: list[str]) -> str:
    return lists.some_of(mails, MAILS_NAMED)


class MailboxMerge:
    """Merges the mail of all users, several at a time.

    The methods raise HamailError or OSError, but not for the problem of one user.

    `left_earlier` has the users whom an earlier merge has left for later.
    """

    def __init__(self, store: Store, session: SharedSession, progress: Progress, left_earlier: dict[str, str]) -> None:
        self._store = store
        self._session = session
        self._progress = progress
        self._left_earlier = left_earlier
        self._merged: dict[str, FileDigests] = {}  # Each user's files on the far server, before the last good merge.
        self._is_far_server_open = True
        self._space_claims = SpaceClaims()
        self._examined: set[str] = set()  # The users whose files have been checked for lost mail in this merge.
        self._surveyed: dict[str, SurveyedUser] = {}  # The far server's users, as of the last `survey`.
        self._served: dict[str, list[Hold]] = {}  # For each unit, the holds whose mail the takeover has served.
        self.unmerged = dict(left_earlier)  # The users who still have mail only on the far server, with the reason.
        self.unreadable: dict[str, str] = {}  # The users who have unreadable mail here, with those mails.

    @property
    def merged_names(self) -> set[str]:
        return set(self._merged)

    @cached_property
    def local_users(self) -> dict[str, User]:
        return changes.list_users(self._store)

    @cached_property
    def _dsync(self) -> dsync.Dsync:
        return dsync.connect(self._store, self._session.server, "merge", PARALLEL)

    @cached_property
    def states(self) -> BothStates:
        return BothStates(self._store, self._session, self.local_users)

    @cached_property
    def _private_indexes(self) -> PrivateIndexes:
        return PrivateIndexes(self._store.mounts)

    def _look_up(self, names: Collection[str]) -> dict[str, str]:
        """Add the users who have no mailbox here yet, and return a problem for each name that is not a user here."""
        new_names = [name for name in names if name not in self.local_users]
        if not new_names:
            return {}
        dovecot = Dovecot(self._store.configs("dovecot")[0])
        problems = {}
        unknown = 0
        for name in new_names:
            try:
                user = find_new_user(dovecot, self._store, name)
            except HamailError as error:
                problems[harmless(name, NAME_CHARACTERS)] = f"it cannot be looked up here: {error}"
                continue
            if user is not None:
                self.local_users[name] = user
                continue
            problems[harmless(name, NAME_CHARACTERS)] = UNKNOWN_USER
            unknown += 1
            if unknown >= UNKNOWN_USERS_MAX:
                raise SetupError("too many users of the far server are unknown here", ACCOUNTS_HINT)
        return problems

    def _in_parallel(
        self, activity: str, work: Callable[[two_way.Job], Result], names: Collection[str]
    ) -> Iterator[tuple[str, Future[Result]]]:
        pool = ThreadPoolExecutor(PARALLEL)
        try:
            futures = {name: pool.submit(work, self._job(name)) for name in names}
            for number, (name, future) in enumerate(futures.items(), 1):
                self._session.require_alive()
                self._progress(f"{activity}: {number} of {len(futures)} users")
                yield name, future
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    def _job(self, name: str) -> two_way.Job:
        user = self.local_users[name]
        return two_way.Job(
            self._store,
            self._session,
            self._dsync,
            self.states,
            name,
            user,
            was_left_for_later=name in self._left_earlier,
            space_claims=self._space_claims,
            is_far_server_open=self._is_far_server_open,
            is_first_pass=name not in self._merged,
        )

    def forecast(self) -> Forecast:
        """Compare both sides without beginning the merge."""
        if not self._session.ask(protocol.BEGIN).facts.mode.has_taken_over:
            return Forecast({}, {}, failure=f"{self._session.server} is a copy, and opens its mailboxes only to merge")
        try:
            names = self._session.ask(protocol.LIST_USERS)
        except Refusal as refusal:  # Its Dovecot may be stopped until the merge begins.
            return Forecast({}, {}, failure=str(refusal))
        problems = self._look_up(names)
        tallies = {}
        known = [name for name in names if name in self.local_users]
        for name, future in self._in_parallel("Comparing both sides", two_way.count, known):
            try:
                tallies[name] = future.result()
            except Exception as error:  # noqa: BLE001 - No fault with one user may stop the others.
                problems[name] = cause_of(error)
                continue
            if tallies[name].uncounted:
                problems[name] = f"one side cannot open {_some_of(list(tallies[name].uncounted))}"
        return Forecast(tallies, problems)

    def count_far_only(self, names: Collection[str]) -> dict[str, int]:
        """Return how many mails of each user only the far server has. A user whose mail cannot be counted is absent."""
        counts = {}
        known = [name for name in names if name in self.local_users and name in self._surveyed]
        for name, future in self._in_parallel("Counting what is not merged", two_way.count, known):
            if future.exception() is None and not future.result().uncounted:
                counts[name] = future.result().counts.added + future.result().counts.moved
        for name in self._surveyed.keys() & set(names).difference(known):
            with suppress(Refusal):
                counts[name] = self._session.ask(protocol.COUNT_MAILS, name)
        return counts

    def survey(self) -> None:
        """Fetch the far server's users and their digests. The first call begins the merge there."""
        self._surveyed = self._session.ask(protocol.SURVEY)
        self.unmerged.update(self._look_up(self._surveyed))

    def close_far_server(self) -> None:
        """Have the far server stop mail and logins. The next pass is the last, and must leave no far mail behind."""
        self._is_far_server_open = False
        self._session.ask(protocol.CLOSE)

    def merge_changed_users(self) -> None:
        """Merge the users whose far side has changed. The copier later brings what has changed only here."""
        self.survey()
        self._served = self._session.ask(protocol.SERVED_HOLDS)
        due = []
        for name, there in self._surveyed.items():
            if name in self.local_users and self._merged.get(name) != there.digests:
                due.append(name)
        merge_user = partial(self._merge_user, self._private_indexes)
        for name, future in self._in_parallel("Merging and comparing", merge_user, due):
            try:
                self._note_outcome(name, future.result())
            except Exception as error:  # noqa: BLE001 - No fault with one user may stop the others.
                self._merged.pop(name, None)
                self.unmerged[name] = cause_of(error)
        self.states.end_pass()

    def _note_outcome(self, name: str, outcome: two_way.Outcome) -> None:
        self._merged[name] = self._surveyed[name].digests
        self.unmerged.pop(name, None)
        if outcome.unreadable_there:
            mails = _some_of(outcome.unreadable_there)
            self.unmerged[name] = f"all is merged but mail that one side cannot read: {mails}"
        if outcome.unreadable_here:
            self.unreadable[name] = _some_of(outcome.unreadable_here)

    def _merge_user(self, private_indexes: PrivateIndexes, job: two_way.Job) -> two_way.Outcome:
        def forget_deleted_folders() -> None:
            job.states.save(job.name)  # The far server would otherwise take the merge's deletions for a loss.
            changes.forget_deleted_folders(job.user)
            self._session.ask(protocol.FORGET_DELETED_FOLDERS, self._surveyed[job.name].user)

        job.states.save(job.name)
        if job.name not in self._examined:
            self._examined.add(job.name)
            two_way.notice_lost_files(job)
        try:
            outcome = two_way.merge(job, forget_deleted_folders)
        except HamailError:
            with suppress(HamailError):  # Some folders may be back already. The first error names the cause.
                private_indexes.raise_next_uids(job.live)
            raise
        private_indexes.raise_next_uids(job.live)
        served = self._served.get(UnitKind.USER.name_for(job.name))
        if served and not outcome.unreadable_there:
            with suppress(HamailError, OSError):  # Such a hold then stays, and so does its alert.
                served_mail.end_holds(self._store, job.states.history, job.live, served)
        job.states.save_merged(job.name)
        return outcome
