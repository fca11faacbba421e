"""Tests every few minutes whether the far server could take over.

The copier calls this in each turn, and never waits for a test.
"""

import time
from collections.abc import Collection, Mapping
from concurrent.futures import Future, ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.

from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.wire import harmless
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import link, protocol
from hamail.disaster_recovery.far_copy.readiness import expectation, reach
from hamail.disaster_recovery.far_copy.readiness.merge_trial import MergeTrial
from hamail.disaster_recovery.far_copy.readiness.messages import Expectation, Readiness
from hamail.services.base.records import one_line
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.errors import HamailError
from hamail.system.processes import boottime_s

EVERY_S = 240
RETRY_S = 45  # The shorter interval after a test that has failed or found problems.
STALE_S = 510  # Without a result for this long, the far server is reported as untestable.
PROBLEMS_MAX = 20  # The most failures, and the most flaws, that are taken from an answer.


def ask_far_server(store: Store, server: str, expected: Expectation) -> Readiness:
    """Have the far server test itself, and try its ports from here. Raises HamailError or OSError."""
    with link.connect(store, server) as session:
        answer = session.ask(protocol.TEST, expected)
    known = {*expected.addresses, *expected.users, *expected.mailboxes}
    return replace(
        answer,
        failures=list(map(harmless, answer.failures[:PROBLEMS_MAX])),
        flaws=[*map(harmless, answer.flaws[:PROBLEMS_MAX]), *reach.problems(store, _public_addresses(store))],
        refused=[name for name in answer.refused if name in known],
        delivered=[address for address in expected.mailboxes if address in answer.delivered],
    )


def _public_addresses(store: Store) -> list[str]:
    resource = GroupParts(store.group).far_copy
    return resource.parameters.get("public_address", "").split() if resource else []


class RegularTest:
    """Runs the tests in the background, and keeps the last result.

    Times ending in _s are boot times, and `tested_ms` is a Unix time by this node's clock.
    """

    def __init__(self, store: Store, server: str) -> None:
        self._store = store
        self._server = server
        self._pool = ThreadPoolExecutor(1)
        self._running: Future[Readiness] | None = None
        self._next_s = 0.0
        self._last = Readiness()
        self._tested_ms = 0
        self._stale_at_s = boottime_s() + STALE_S
        self._error = ""
        self._merge_trial = MergeTrial(store, server)
        # The trial of a merge waits for a complete copy, because it could create far folders before the copier does.
        self._is_copy_complete = False

    def advance(self, users: Mapping[str, User], introduced: Collection[str]) -> None:
        """Begin a test if one is due. `introduced` are the users whose accounts the far server should have by now."""
        if self._is_copy_complete:
            self._merge_trial.advance(users)
        if self._running is not None and self._running.done():
            self._note_result(self._running)
            self._running = None
        if self._running is not None or boottime_s() < self._next_s:
            return
        known = {name: user for name, user in users.items() if name in introduced}
        if known or not users:
            self._running = self._pool.submit(self._test, known, self._last.refused)

    def _test(self, users: Mapping[str, User], suspects: list[str]) -> Readiness:
        expected = expectation.of_main_site(self._store, users, suspects=suspects)
        return ask_far_server(self._store, self._server, expected)

    def _note_result(self, run: Future[Readiness]) -> None:
        now_s = boottime_s()
        self._next_s = now_s + RETRY_S
        try:
            self._last = run.result()
        except Exception as error:  # noqa: BLE001 - No fault of a test may end the copying.
            self._error = error.reason if isinstance(error, HamailError) else repr(error)
            return
        self._tested_ms = int(time.time() * 1000)
        if not self._last.problems:
            self._next_s = now_s + EVERY_S
        self._error = ""
        self._stale_at_s = now_s + STALE_S

    def added_to(self, facts: FarFacts) -> FarFacts:
        """Return the facts with the last result, unless that is too old to count."""
        self._is_copy_complete = facts.good_ms > 0  # The copier shows its facts here in each turn.
        problems = [*self._last.problems, *self._merge_trial.problems]
        if boottime_s() > self._stale_at_s:
            problems = [f"it cannot be tested: {self._error or 'no test has ended'}", *problems]
        return replace(facts, unfit=one_line("; ".join(problems)), tested_ms=self._tested_ms)
