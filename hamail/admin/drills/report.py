"""These types hold the result of a drill: its measurements and its verdict."""

from msgspec import Struct

DRILL_SCHEMA = 1
PASSED = "passed"
FAILED = "failed"
ABORTED = "aborted"
# A drill without a recovery time objective passes if its outage is at most this many times the expected outage.
TOLERANCE = 2.0
# A drill without a recovery time objective also passes if its outage exceeds the expected outage by at most this much.
TOLERANCE_MS = 2000


class Check(Struct, frozen=True, kw_only=True):
    """A go/no-go check before the drill. `ok` is None if the result is unknown, which does not count as a failure."""

    name: str
    ok: bool | None
    detail: str = ""


class Expectation(Struct, frozen=True, kw_only=True):
    rto_ms: int
    limit_ms: int  # The longest outage with which the drill still passes.
    basis: str
    rpo: int = 0
    objective_ms: int | None = None
    steps: tuple[str, ...] = ()


class Phase(Struct, frozen=True, kw_only=True):
    name: str
    from_ms: float
    to_ms: float


class Gap(Struct, frozen=True, kw_only=True):
    """The outage of one service during the drill. `to_ms` is None if the service did not come back."""

    service: str
    from_ms: float
    to_ms: float | None

    @property
    def ms(self) -> float | None:
        return None if self.to_ms is None else self.to_ms - self.from_ms


class Told(Struct, frozen=True, kw_only=True):
    """An event that the cluster recorded during the drill."""

    at_ms: int
    sentence: str


class Mails(Struct, frozen=True, kw_only=True):
    sent: int = 0
    acknowledged: int = 0
    found: int = 0
    lost: tuple[str, ...] = ()
    duplicated: int = 0
    corrupt: int = 0
    unknown: int = 0
    read: bool = False  # True if the test mailbox was read, which is the only way to detect lost mail.
    problem: str = ""


class Names(Struct, frozen=True, kw_only=True):
    """How the group's names in the DNS followed it. Caches may keep the old address for `ttl_s` longer."""

    names: tuple[str, ...]
    servers: tuple[str, ...]
    ttl_s: int
    agreed_ms: float | None = None  # The time from the fault until all servers agreed, or None if they never did.
    problem: str = ""


class DrillReport(Struct, frozen=True, kw_only=True):
    schema: int = DRILL_SCHEMA
    id: str
    name: str
    cluster: str
    group: str
    actor: str
    probed_from: str
    every_ms: int
    config_revision: int
    started_ms: float
    ended_ms: float
    source: str
    target: str = ""
    checks: tuple[Check, ...] = ()
    expected: Expectation
    fault_ms: float | None = None  # When the fault was injected, or None if it never was.
    fault: str = ""
    phases: tuple[Phase, ...] = ()
    told: tuple[Told, ...] = ()
    gaps: tuple[Gap, ...] = ()
    failed_checks: dict[str, int] = {}
    mails: Mails = Mails()
    dns: Names | None = None  # None if the group has no hamail:dns, or has not moved.
    reachable: tuple[str, ...] = ()  # The nodes of a lost site that the others never missed.
    sessions_held: dict[str, int] = {}
    sessions_dropped: dict[str, int] = {}
    # The time from the fault until every node was ready again, or None if that did not happen.
    redundant_ms: float | None = None
    aborted: str = ""
    notes: tuple[str, ...] = ()

    @property
    def rto_ms(self) -> int | None:
        """Return the longest outage of any mail service, or None if a service stayed down or none was measured."""
        lengths = [gap.ms for gap in self.gaps]
        if not lengths or any(ms is None for ms in lengths):
            return None
        return round(max(ms for ms in lengths if ms is not None))

    @property
    def rpo(self) -> int | None:
        """Return the number of acknowledged mails that were lost, or None if the mailbox was not read back."""
        return len(self.mails.lost) if self.mails.read else None

    @property
    def _mailbox_unreadable(self) -> bool:
        """True if the drill sent test mail, but its attempt to read the test mailbox at the end failed."""
        return bool(self.mails.sent and not self.mails.read and self.mails.problem)

    def failures(self) -> tuple[str, ...]:
        found = []
        if self.fault_ms is None:
            found.append("nothing was done: " + (self.fault or "the fault could not be injected"))
            return tuple(found)
        rto = self.rto_ms
        limit = self.expected.limit_ms
        if rto is None:
            gone = ", ".join(gap.service for gap in self.gaps if gap.to_ms is None) or "no service"
            found.append(f"service did not come back: {gone}")
        elif rto > limit:
            found.append(f"the outage of {rto} ms is longer than {limit} ms")
        if self.mails.read and len(self.mails.lost) > self.expected.rpo:
            found.append(f"{len(self.mails.lost)} acknowledged mails are lost")
        if self.mails.corrupt:
            found.append(f"{self.mails.corrupt} mails are damaged")
        if self._mailbox_unreadable:
            found.append(f"could not check whether mail was lost: {self.mails.problem}")
        if self.dns and self.dns.agreed_ms is None:
            found.append(f"the name servers do not agree: {self.dns.problem}")
        if self.reachable:
            found.append(f"the site was not lost: the others still heard {' and '.join(self.reachable)}")
        if self.redundant_ms is None:
            found.append("the cluster is not redundant again")
        return tuple(found)

    @property
    def verdict(self) -> str:
        if self.aborted:
            return ABORTED
        return FAILED if self.failures() else PASSED

    def deviations(self) -> tuple[str, ...]:
        """Return a message for each difference between the drill's plan and its result, even if the drill passed."""
        found = list(self.failures())
        rto = self.rto_ms
        expected = self.expected.rto_ms
        if rto is not None and rto <= self.expected.limit_ms and rto > 1.5 * expected:
            found.append(f"the outage took {rto} ms, about {expected} ms were expected")
        if self.mails.sent and not self.mails.read and not self._mailbox_unreadable:
            found.append("it is unknown whether mail was lost: the mailbox was not read (--user, --password-file)")
        if not self.mails.sent:
            found.append("no mail was sent, so mail loss was not measured (--to, --user, --password-file)")
        if self.mails.duplicated:
            found.append(f"mails delivered twice, as SMTP allows after a lost answer: {self.mails.duplicated}")
        return tuple([*found, *self.notes])


def limit_ms(expected_ms: int, objective_ms: int | None) -> int:
    if objective_ms is not None:
        return objective_ms
    return max(round(TOLERANCE * expected_ms), expected_ms + TOLERANCE_MS)
