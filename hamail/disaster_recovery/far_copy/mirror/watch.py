"""Regularly asks the far server to check its files. The copier calls this in each turn, and never waits for a check.

For each user, the far server returns a stamp, which is a hash of the names, sizes and times of the files. If it differs
from the stamp after the last sync, something else has changed the files, and the user is compared in full.
"""

import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import contextmanager
from itertools import islice
from typing import NamedTuple

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.session import Session
from hamail.admin.ssh.wire import Broken
from hamail.disaster_recovery.far_copy import link, protocol
from hamail.disaster_recovery.far_copy.mirror.messages import Inspection, Overview
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.mail.drops import Amount
from hamail.system.errors import HamailError, SetupError
from hamail.system.processes import boottime_s

EVERY_S = 60
EACH_USER_S = 0.1  # With many users, the pause between two checks is this long for each of them.
OVERVIEW_EVERY_S = 300  # How often a check also verifies checksums, and lists all users of the far server.
PAUSE_FACTOR = 5  # A check is followed by a pause that is at least this many times as long.
USERS_AT_ONCE = 200


class Check(NamedTuple):
    """The result of one check of the far server's files."""

    stamps: dict[str, str]  # What the far files should have been like when the check began.
    inspections: dict[str, Inspection]
    overview: Overview | None


class FarWatch:
    """Has the far server check its files in the background.

    It has a session of its own, which the threads that copy users share. Times ending in _s are boot times.
    """

    def __init__(self, store: Store, server: str) -> None:
        self._store = store
        self._server = server
        self._pool = ThreadPoolExecutor(1)
        self._session_lock = threading.RLock()
        self._session: Session | None = None
        # The users for whom threads are waiting in `inspect`, and the answers that they have not picked up yet.
        self._users_to_inspect: dict[str, User] = {}
        self._inspections_to_hand_out: dict[str, Inspection] = {}
        self._next_s = 0.0
        self._checked_users = 0
        self._began_s = 0.0
        self._next_overview_s = 0.0
        self.running: Future[Check] | None = None
        self.is_short = False  # True if the last check has found no room on the far server's disk.
        self.overview: Overview | None = None
        self.error = ""

    def make_due(self) -> None:
        self._next_s = 0.0
        self._next_overview_s = 0.0

    @contextmanager
    def _shared_session(self) -> Iterator[Session]:
        with self._session_lock:
            if self._session is None:
                self._session = link.connect(self._store, self._server)
            try:
                yield self._session
            except Broken:
                self._session = None
                raise

    def _inspect_some(self, users: dict[str, User]) -> dict[str, Inspection]:
        with self._shared_session() as session:
            answer = session.ask(protocol.INSPECT, users)
        inspections = {name: answer[name] for name in users if name in answer}
        if not inspections:
            raise SetupError(f"{self._server} has not checked its files")
        self.is_short = any(inspection.is_short for inspection in inspections.values())
        return inspections

    def inspect(self, name: str, user: User) -> Inspection:
        """Check one user's far files now.

        On a slow link, many threads wait for the session. The one that gets it asks for all of them.
        """
        self._users_to_inspect[name] = user
        with self._session_lock:
            try:
                while name in self._users_to_inspect:
                    inspections = self._inspect_some({name: user} | self._users_to_inspect.copy())
                    self._inspections_to_hand_out |= inspections
                    for answered in inspections:
                        del self._users_to_inspect[answered]
            finally:
                self._users_to_inspect.pop(name, None)
            return self._inspections_to_hand_out.pop(name)

    def far_amounts(self) -> dict[str, Amount]:
        """Return how much mail the far server has for each user. That can take minutes, so it has its own session."""
        with link.connect(self._store, self._server) as session:
            return session.ask(protocol.OVERVIEW, True).users

    def _check(self, users: dict[str, User], stamps: dict[str, str], wants_overview: bool) -> Check:
        if wants_overview:
            with self._shared_session() as session:
                session.ask(protocol.READ_AGAIN)
        inspections: dict[str, Inspection] = {}
        waiting = users
        while waiting:
            inspections |= self._inspect_some(dict(islice(waiting.items(), USERS_AT_ONCE)))
            waiting = {name: user for name, user in waiting.items() if name not in inspections}
        if not wants_overview:
            return Check(stamps, inspections, None)
        with self._shared_session() as session:
            return Check(stamps, inspections, session.ask(protocol.OVERVIEW, False))

    def collect(self) -> Check | None:
        """Return the result of a check that has just ended."""
        if self.running is None or not self.running.done():
            return None
        ended = self.running
        self.running = None
        took_s = boottime_s() - self._began_s
        self._next_s = boottime_s() + max(EVERY_S, EACH_USER_S * self._checked_users, PAUSE_FACTOR * took_s)
        try:
            check = ended.result()
        except (HamailError, OSError) as error:
            self.error = f"the far server's files cannot be checked: {error}"
            return None
        self.error = ""
        if check.overview is not None:
            self.overview = check.overview
            self._next_overview_s = boottime_s() + OVERVIEW_EVERY_S
        return check

    def is_due(self) -> bool:
        return self.running is None and boottime_s() >= self._next_s

    def launch(self, users: Mapping[str, User], stamps: dict[str, str]) -> None:
        """Begin a check of the users in `stamps`."""
        self._began_s = boottime_s()
        self._checked_users = len(stamps)
        chosen = {name: users[name] for name in stamps}
        self.running = self._pool.submit(self._check, chosen, stamps, self._began_s >= self._next_overview_s)
