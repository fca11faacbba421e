"""The procedure `drill far-takeover`, which has the far server rehearse a takeover for all users.

The far server never leaves the mode of a copy for that. So there is nothing to undo, wherever the drill ends.
"""

import random
import time

from msgspec import Struct

from hamail.admin.drills.report import FAILED, PASSED
from hamail.admin.mail_store.store import choose_group, join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.api.client import ControlError
from hamail.core.model.api_requests import RecordDrillRequest
from hamail.core.model.drills import TEXT_CHARS_MAX, DrillRecord
from hamail.core.model.jobs import FarFacts
from hamail.core.model.status import Status
from hamail.disaster_recovery.far_copy import changes, link
from hamail.disaster_recovery.far_copy.readiness import expectation, merge_trial, periodic_test
from hamail.monitoring import far_copies
from hamail.system.errors import HamailError, SetupError

NAME = "far-takeover"
COMPARING_S = 600.0  # The trial of a merge begins no further user after this time.


class FarDrillDocument(Struct, kw_only=True):
    """The report of the drill."""

    group: str
    server: str
    verdict: str = ""  # This is empty in a dry run.
    addresses: int = 0  # The number of addresses that the main site accepts.
    accepted: int = 0  # How many of them the far server has accepted.
    delivered: list[str] = []  # The addresses whose test mail was delivered and read.
    took_ms: int | None = None  # The time for starting and testing mail, or None if users would not be served.
    lag_ms: int | None = None  # None if the copy is not complete.
    problems: list[str] = []


class FarDrill(Procedure[FarDrillDocument]):
    name = f"drill {NAME}"

    def __init__(self, context: Context, group: str) -> None:
        super().__init__(context)
        self._group = group

    @property
    def command(self) -> str:
        return f"hamailctl {self.name} {self._group}".strip()

    @property
    def lock_name(self) -> str:
        return ""

    def check(self) -> Plan:
        self._began_ms = round(time.time() * 1000)
        group = choose_group(self.cluster.state(), self._group)
        self._store = join_store(self.cluster, group)
        server = link.far_server_of(self._store)
        self._report = FarDrillDocument(group=group, server=server)
        if self._facts_in(self.cluster.status()).mode.has_taken_over:
            raise SetupError(f"{server} has taken over", f"Bring its mail home: hamailctl far merge --group {group}")
        of_programs = [
            f"start a Postfix and a Dovecot on {server} that nobody can reach, and whose changes are not kept",
            "try the address of each user there, and deliver and read test mails",
        ]
        of_stack = [f"check the images, files, networks and ports of the containers on {server}, without starting them"]
        return Plan(
            actions=[
                *(of_stack if self._store.is_stack else of_programs),
                "try its access to the DNS, without moving a name",
                "compare the mailboxes of both sides as a merge does, without changing them",
            ],
            question=f"Rehearse a takeover on {server}? Mail and its copying go on.",
            steps=[
                Step("Asking this site for its recipients", self._find_recipients, changes=False),
                Step(f"Rehearsing on {server}", self._rehearse, changes=False),
                Step("Trying the way home", self._try_merge, changes=False),
                Step("Checking the copy", self._check_copy, changes=False),
                Step("Recording the result", self._record),
            ],
        )

    def _facts_in(self, status: Status) -> FarFacts:
        far_facts = (job.far for job in status.jobs if job.group == self._report.group and job.far)
        return next(far_facts, FarFacts())

    def _find_recipients(self) -> None:
        self._users = changes.list_users(self._store)
        self._expected = expectation.of_main_site(self._store, self._users, is_drill=True)
        self._report.addresses = 0 if self._store.is_stack else len(self._expected.addresses)

    def _rehearse(self) -> None:
        report = self._report
        try:
            readiness = periodic_test.ask_far_server(self._store, report.server, self._expected)
        except HamailError as error:  # A far server that is down or has lost its store fails the drill.
            report.problems.append(error.reason)
            return
        report.problems += readiness.problems
        report.accepted = readiness.accepted
        report.delivered = readiness.delivered
        if readiness.took_ms and not readiness.failures:
            report.took_ms = readiness.took_ms

    def _try_merge(self) -> None:
        """Compare the mailboxes as a merge would, but only if the copy is complete.

        An incomplete copy fails the drill anyway, and its copier should be the first to open a mailbox.
        """
        if self._facts_in(self.cluster.status()).good_ms <= 0:
            return
        users = dict(random.sample(list(self._users.items()), len(self._users)))
        causes = merge_trial.compare(self._store, self._report.server, users, COMPARING_S)
        self._report.problems += merge_trial.describe(causes)

    def _check_copy(self) -> None:
        status = self.cluster.status()
        facts = self._facts_in(status)
        report = self._report
        if facts.good_ms:
            report.lag_ms = far_copies.lag_ms(facts, status.at_ms)
        if report.lag_ms is None or report.lag_ms > (status.objectives.rpo_ms or far_copies.RPO_MS):
            report.problems.append(far_copies.describe(facts, status.at_ms))
        if facts.lacking:
            report.problems.append(f"the copy lacks mail: {facts.lacking}")
        report.verdict = FAILED if report.problems else PASSED

    def _record(self) -> None:
        report = self._report
        record = DrillRecord(
            id=f"{NAME}-{self._began_ms}",
            name=NAME,
            group=report.group,
            at_ms=self._began_ms,
            verdict=report.verdict,
            rto_ms=report.took_ms,
            rpo=None,
            detail="; ".join(report.problems)[:TEXT_CHARS_MAX],
        )
        try:
            self.cluster.send_order(RecordDrillRequest(record=record))
        except ControlError as error:
            self.console.warn(f"The cluster did not record the result: {error.reason}")

    def result(self) -> FarDrillDocument:
        return self._report
