"""What is known about whether a group's clients are served, from the active node's agents and from other nodes.

A group is a set of resources that run together on the active node, and a spare is a node that could take over. The
agents, which monitor the services, find faults from inside. The other nodes find them by connecting to the mail ports.
"""

from collections.abc import Iterator
from enum import StrEnum

from msgspec import Struct, field
from msgspec.structs import replace

from hamail.core.model.base import NodeName, ResourceName
from hamail.core.model.reason import Reason
from hamail.core.model.resource_reports import CAUSE_STOPPED, Trouble

# The ports that belong to one machine, and do not move with a group: those of SSH, DRBD and hamail itself. Each node's
# configured port for the cluster is such a port too.
MACHINE_PORTS = frozenset({22, *range(7788, 7800), *range(7460, 7464)})
# The ports of MariaDB and PostgreSQL. A replicated database listens there for the other nodes, on addresses that need
# not be the same on each.
DATABASE_PORTS = frozenset({3306, *range(5432, 5440)})
# What users cannot do, for each kind of outage. "connect" is found from outside; the rest is `hamail.ocf.codes.Outage`.
OUTAGE_TEXTS = {
    "connect": "clients cannot connect",
    "mail": "no mail is accepted",
    "delivery": "mail does not reach the mailboxes",
    "sending": "users cannot send mail",
    "login": "nobody can log in",
    "mailbox": "no mailbox can be opened",
    "tls": "encrypted connections fail",
    "sendmail": "local programs cannot send mail",
}
LASTING_MS = 15_000  # A fault counts as an outage after this time. A reload or a restart is over sooner.
# The values of `Trouble.cause` that mean overload.
BUSY_CAUSES = frozenset({"busy", "overloaded", "logins-used-up"})


class PortState(StrEnum):
    """What another node found when it connected to a mail port."""

    WORKS = "works"
    BUSY = "busy"  # The port accepts connections, but greets late or asks the client to come back.
    UNKNOWN = "unknown"  # The node could not try, is not welcome there, or has never seen the port work.
    BLOCKED = "blocked"  # A firewall or a router drops or rejects the connection.
    REFUSED = "refused"  # The machine answers as if nothing listened on the port.
    SILENT = "silent"  # The port accepts connections, but has not answered for a long time.
    BROKEN = "broken"  # The service answers, but not as its protocol requires.
    TLS = "tls"  # The TLS handshake fails.
    EXPIRED = "expired"  # The service's certificate has expired.

    @property
    def is_failure(self) -> bool:
        return self not in (PortState.WORKS, PortState.BUSY, PortState.UNKNOWN)


class PortResult(Struct, frozen=True, omit_defaults=True):
    state: PortState
    detail: str = ""
    late: bool = False  # True for a BUSY port that still keeps the conversation waiting.


class ClientOutage(Struct, frozen=True, kw_only=True):
    """A lasting fault that shuts out users although the group runs."""

    kind: str  # What users cannot do: connect | mail | delivery | login | mailbox | tls
    text: str  # The service's own error, or what the other nodes found.
    resource: ResourceName  # This is "" for the ports of a mail server other than Postfix and Dovecot.
    since_ms: int
    shared: bool = False  # True unless the test of a spare would show the fault.
    busy: bool = False  # True if the service may only be overloaded.
    partial: bool = False  # True if clients can still use another port for the same purpose.
    missing: bool = False  # True if nothing listens on the ports any more, although the services run.
    ports: tuple[int, ...] = ()  # The ports that fail for other nodes. Empty if the active node found the fault.
    connects: bool = False  # True if those ports accept connections, so that the network is not to blame.
    served_ms: int = 0  # When a real client was last known to be served, or 0. `since_ms` is when a check noticed it.
    hint: str = ""  # The likely cause, if one was found.
    queued: bool = False  # True if the mail waits in the queue, where it is safe.
    stopped: bool = False  # True if an administrator has stopped the resource.
    unit: str = ""  # The systemd unit of another service that has failed, such as postgrey.service.


class ClientAccess(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The active node's summary of what other nodes found at the group's mail ports."""

    checked: bool = False  # False until the first check after the group's start has ended.
    doubt: bool = False  # True if a port fails, but has not failed for long enough to count as an outage.
    outage: ClientOutage | None = None
    unchecked: tuple[int, ...] = ()  # The ports that no other node can check.
    all_unchecked: bool = field(default=False, name="blind")  # True if that applies to all ports.
    # Since when that has been so although other nodes could be asked, or 0.
    all_unchecked_since_ms: int = field(default=0, name="blind_since_ms")
    other_server: tuple[int, ...] = ()  # The ports that belong to a mail server other than Postfix and Dovecot.
    # For each node, the ports to which it can no longer connect, although another node can.
    shut_out: dict[NodeName, tuple[int, ...]] = {}
    cleared_ms: int = 0  # The time of the last `hamailctl clear` that these results take into account.
    # For each spare, the ports that a firewall blocks at its own address. That may be intended.
    filtered: dict[NodeName, tuple[int, ...]] = {}
    # For each spare, the ports that are blocked at its own address, but not at that of the active node.
    closed: dict[NodeName, tuple[int, ...]] = {}
    answering: tuple[int, ...] | None = None  # The ports other than those of mail that another node can connect to.
    awaited: tuple[int, ...] = ()  # The ports of the last good state that are missing now.
    lost: tuple[int, ...] = ()  # Those of them that have been missing for longer than a restart takes.
    retested: tuple[NodeName, ...] = ()  # The spares that have repeated their test since the present fault began.
    confirmed_ms: int = 0  # When the last round began in which all checks here and the spares' tests were repeated.
    # When a service was last restarted, packages were changed, or an obstacle to a remedy ended. It may be 0 while
    # there is no fault.
    disturbed_ms: int = 0
    passed_since_ms: int = 0  # The beginning of the history's open outage, once all checks have passed again.


class OutageRestart(Struct, frozen=True, kw_only=True):
    """The restart with which hamail is about to try to end an outage."""

    resource: ResourceName
    due_ms: int
    why: Reason


class ClientView(Struct, frozen=True, kw_only=True):
    """Whether the clients of an active group are served."""

    # checking (the group has just started) | served | doubt (a fault has not lasted yet) | not served
    state: str
    outages: tuple[ClientOutage, ...] = ()  # While checking or in doubt, this is an earlier outage that has not ended.
    target: NodeName | None = None  # The spare to which hamail is about to move the group.
    due_ms: int = 0  # When that move begins, if the outage is confirmed once more.
    why_not_moved: Reason | None = field(default=None, name="stays")  # Why the outage does not move the group.
    restart: OutageRestart | None = None
    access: ClientAccess = ClientAccess()


def describe_outages(outages: tuple[ClientOutage, ...]) -> str:
    """Return what users cannot do, in plain words."""
    texts = list(dict.fromkeys(map(_describe_outage, outages)))
    return " and ".join(texts) if len(texts) < 3 else f"{', '.join(texts[:-1])}, and {texts[-1]}"


def _describe_outage(outage: ClientOutage) -> str:
    if outage.kind == "sending" and outage.queued:
        return "outgoing mail does not leave"
    text = OUTAGE_TEXTS.get(outage.kind, "users are not served")
    return f"some {text}" if outage.partial else text


def describe_ports(numbers: tuple[int, ...]) -> str:
    return f"port{'s' if len(numbers) > 1 else ''} {', '.join(map(str, numbers))}"


def outages_of(resource: ResourceName, trouble: Trouble) -> Iterator[ClientOutage]:
    """Convert a resource's trouble into outages: one for each failing mail path, or a single one if it names none."""
    whole = ClientOutage(
        kind=trouble.outage,
        text=trouble.summary or trouble.text,
        resource=resource,
        since_ms=trouble.since_ms,
        shared=trouble.shared,
        busy=trouble.cause in BUSY_CAUSES,
        queued=trouble.outage == "delivery" and not trouble.paths,
        stopped=trouble.cause == CAUSE_STOPPED,
    )
    if not trouble.paths:
        yield whole
    for path in trouble.paths:
        yield replace(
            whole,
            kind=path.outage,
            text=path.text,
            hint=path.hint,
            since_ms=path.since_ms,
            served_ms=path.served_ms,
            shared=not path.testable,
            queued=path.queued,
            unit=path.unit,
        )
