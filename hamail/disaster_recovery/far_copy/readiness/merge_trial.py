"""Tests whether a merge could bring a far server's mail home. It changes no mail.

Dovecot must not open the mailboxes of a copy. So this checks the access to the DNS, both versions of Dovecot, the far
server's gate and its list of users, and then runs only the main site's half of the merge's comparison.
"""

import random
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.

from hamail.admin.mail_store.census import Census
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import changes, dovecot_versions, dsync, link, names, protocol
from hamail.disaster_recovery.far_copy.merging.mailbox_merge import cause_of
from hamail.disaster_recovery.far_copy.merging.merge_side import list_folders
from hamail.disaster_recovery.far_copy.merging.user_comparison import without_working_folders
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.errors import HamailError
from hamail.system.processes import boottime_s
from hamail.system.text import lists

EVERYBODY = ""  # This takes the place of a user's name if the cause is no single user's.
EVERY_S = 240
RETRY_S = 45  # The shorter interval between tests after a failure.
USERS_AT_ONCE = 10
BUDGET_S = 10.0  # A test begins no further user after this time.
PAUSE_FACTOR = 20  # A test is followed by a pause that is at least this many times as long.


def compare(store: Store, server: str, users: Mapping[str, User], budget_s: float) -> dict[str, str]:
    """Compare these users in their order, and begin no further one after `budget_s`.

    Return the cause of the failure, or "", for each of them whose turn has come, and for EVERYBODY.
    """
    causes = {EVERYBODY: ""}
    try:
        names.check_access(store.group)
        with link.connect(store, server) as session:
            dovecot_versions.require_known(dovecot_versions.far_version(session), "nothing would be merged")
            session.ask(protocol.LIST_USERS)
        syncer = dsync.connect(store, server, "test", 1)
        end_s = boottime_s() + budget_s
        for name, user in users.items():
            # Without a mailbox, Dovecot would create an empty one.
            causes[name] = _failure_of(syncer, name, user) if changes.has_mailbox(user) else ""
            if boottime_s() > end_s:
                break
    except (HamailError, OSError) as error:
        causes[EVERYBODY] = cause_of(error)
    return causes


def _failure_of(syncer: dsync.Dsync, name: str, user: User) -> str:
    try:
        with syncer.user_sync(name, without_working_folders(user)) as sides:
            sides.leave_out_closed_here()
            sides.our_mails()
            folders = list_folders(Mailbox(name, user, sides.config, lambda _: None, closed=sides.closed))
        if not folders and not Census().count_user(user).mails:  # A suite may create the folder with the account.
            return ""
    except Exception as error:  # noqa: BLE001 - A merge would fail for this user, whatever the error is.
        return cause_of(error)
    return "" if "INBOX" in folders else "Dovecot cannot open its inbox here"


def describe(causes: Mapping[str, str]) -> list[str]:
    """Return one line for a result of `compare`, or none if nothing has failed."""
    failed = sorted(name for name, cause in causes.items() if cause)
    if not failed:
        return []
    first, *others = failed
    whose = "the mail" if first == EVERYBODY else f"the mail of {first}"
    if others and first != EVERYBODY:
        whose += f" {lists.and_more(len(others))}"
    return [f"far merge could not bring {whose} home: {causes[first]}"]


class MergeTrial:
    """Compares a few users at a time in the background, so that everybody's turn comes. Times are boot times.

    A busy mailbox or a broken line can make any one comparison fail, so only a repeated failure counts.
    """

    def __init__(self, store: Store, server: str) -> None:
        self._store = store
        self._server = server
        self._pool = ThreadPoolExecutor(1)
        self._running: Future[dict[str, str]] | None = None
        self._began_s = 0.0
        self._next_s = 0.0
        self._compared_s: dict[str, float] = {}  # When each user was last compared.
        self._suspects: set[str] = set()  # The users whose last comparison has failed.
        self._causes: dict[str, str] = {}  # The error of each user who has failed at least twice in a row.

    @property
    def problems(self) -> list[str]:
        return describe(self._causes)

    def advance(self, users: Mapping[str, User]) -> None:
        """Begin a test if one is due."""
        if self._running is not None and self._running.done():
            error = self._running.exception()
            self._note_result({EVERYBODY: repr(error)} if error else self._running.result(), users)
            self._running = None
        if self._running is None and boottime_s() >= self._next_s:
            self._began_s = boottime_s()
            self._running = self._pool.submit(compare, self._store, self._server, self._choose(users), BUDGET_S)

    def _choose(self, users: Mapping[str, User]) -> dict[str, User]:
        """Choose the next users, the longest untested first. Up to half of the places go to those who have failed.

        The random order gives a new copier other users.
        """
        waiting = sorted(random.sample(list(users), len(users)), key=lambda name: self._compared_s.get(name, 0))
        suspects = [name for name in waiting if name in self._suspects][: USERS_AT_ONCE // 2]
        chosen = list(dict.fromkeys([*suspects, *waiting]))[:USERS_AT_ONCE]
        return {name: users[name] for name in chosen}

    def _note_result(self, causes: Mapping[str, str], users: Mapping[str, User]) -> None:
        now_s = boottime_s()
        self._compared_s.update(dict.fromkeys(causes, now_s))
        repeated = {name: cause for name, cause in causes.items() if name in self._suspects}
        failed = {name for name, cause in causes.items() if cause}
        # A suspect who was not compared this time stays one. Users who no longer exist are forgotten.
        self._suspects = ((self._suspects - causes.keys()) | failed) & {EVERYBODY, *users}
        self._causes = {name: cause for name, cause in (self._causes | repeated).items() if name in self._suspects}
        pause_s = RETRY_S if self._suspects else EVERY_S
        self._next_s = now_s + max(pause_s, PAUSE_FACTOR * (now_s - self._began_s))
