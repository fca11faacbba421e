"""A node's report on itself, its links and its mail ports for `hamailctl doctor`. It is at most a few seconds old."""

import contextlib
from collections.abc import Iterable, Sequence

import msgspec
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from hamail import registry
from hamail.core.model.base import DeviceName, GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.executor_messages import WatchdogStatus
from hamail.core.model.good_state import Signature
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import MachineFacts
from hamail.core.model.rehearsals import SpareProof
from hamail.core.model.resource_reports import SpareFlaw, Trouble
from hamail.core.model.silences import Observation


class LinkFacts(Struct, frozen=True, kw_only=True):
    """Measurements of hamail's own link from the reporting node to another node and back."""

    silent_ms: int  # The time since the other node's last heartbeat.
    rtt_us: int | None = None  # The shortest of a few round trips; None if the other node did not answer.
    offset_us: int | None = None  # The other node's wall clock minus this node's, accurate to rtt / 2.
    # True if the other node's address was changed, but only its old address works. An UNSET value is left out of
    # messages.
    outdated: bool | UnsetType = UNSET
    mtu: int | UnsetType = UNSET  # The largest packet that arrived; set only if full-size packets are dropped.


class NodeReport(Struct, frozen=True, kw_only=True):
    """One node's answer to a request for its report. A spare is a node that could take over a group."""

    at_ms: int  # The wall clock of the reporting node.
    version: str = ""
    links: dict[NodeName, LinkFacts] = {}
    watchdog: WatchdogStatus | None = None  # None if the node has no executor.
    # Each fence device's error in a fresh test; "" if the device works.
    fence_ready: dict[DeviceName, str] = {}
    fence_check_ms: dict[DeviceName, int] = {}  # How long the last test took, for each device that passed it.
    # The result of a fresh test of whether each group could start on this node: the error, or "" if the test passed.
    spare: dict[GroupName, str] = {}
    spare_is_old: bool = False  # True if no fresh test has given a result, so `spare` is from an earlier one.
    # For each group, the mail that users would not see if this node took over, because a link to the group's storage is
    # missing.
    unlinked: dict[GroupName, str] = {}
    flaws: dict[GroupName, tuple[SpareFlaw, ...]] = {}  # For each group, why this node would not serve all its users.
    proofs: dict[GroupName, SpareProof] = {}  # For each group, what this node has proved as its spare.
    differences: dict[GroupName, str] = {}  # For each group, the files and accounts that differ from the active node's.
    exposed_key: str = ""  # The path of the node's key, if the members of the Unix group hamail can read it.
    os_release: str = ""  # The release of the operating system, or "" if it is unknown.
    outdated_python: str = ""  # The Python that runs hamail, if the system has moved on to another version.
    # The problems of each group's resources on this node, as found after a fresh check of the storage.
    troubles: dict[GroupName, dict[ResourceName, Trouble]] = {}
    machine: MachineFacts | None = None
    # Why the facts about the machine could not be collected; `machine` is then None.
    machine_problem: str = ""
    silences: Observation | None = None  # The node's record of the last weeks.
    domains: tuple[str, ...] = ()  # The mail domains of the groups that are active on the node.
    signatures: tuple[Signature, ...] = ()  # The DKIM signatures that their newest test mails have got.


# The key in `ProgramFacts.settings` under which a node reports the ports that clients use at a floating address.
PORTS_KEY = "hamail_ports"
# For a group without a floating address, the ports are reported at these addresses. NAT may hide the real ones.
ANY_ADDRESS = ("0.0.0.0", "::")  # noqa: S104 - Nothing is bound here.
# The protocol on each port that a stack may have, best first.
_STACK_PROTOCOLS = {
    "sending": {25: "smtp", 587: "submission", 465: "submissions"},
    "reading": {143: "imap", 993: "imaps", 110: "pop3", 995: "pop3s"},
}


class MailPort(Struct, frozen=True):
    address: str
    number: int
    service: str  # The protocol on this port, as hamail's probe names it: smtp, submissions, imaps, ...
    proxy: bool = False  # True if the port expects HAProxy's PROXY header.
    # The networks from which the port accepts HAProxy's PROXY header; None for all networks.
    trusted: tuple[str, ...] | None = None
    delay_s: int = 0  # How many seconds Postfix's postscreen keeps a new client waiting.


def floating_addresses(group: GroupSpec) -> list[str]:
    """Return the group's floating addresses as `MailPort` names them. Other nodes compare them as text."""
    return GroupParts(group).written_addresses


def public_addresses(spec: ClusterSpec, group: GroupSpec, *nodes: NodeName) -> list[str]:
    """Return the public addresses of these nodes, or [] if the group's clients use a floating address instead."""
    if floating_addresses(group):
        return []
    return [address for name in nodes if name in spec.nodes for address in spec.nodes[name].public_addresses]


def client_addresses(spec: ClusterSpec, group: GroupSpec, *nodes: NodeName) -> list[str]:
    """Return the addresses at which clients reach the group while it runs on one of these nodes."""
    return floating_addresses(group) or public_addresses(spec, group, *nodes)


def ports_at(ports: Iterable[MailPort], public: Sequence[str]) -> list[MailPort]:
    """Return each port at the public address that has the port's IP version."""
    return [
        replace(port, address=address)
        for port in ports
        for address in public
        if (":" in address) == (":" in port.address)
    ]


def offered_ports(
    group: GroupSpec, reports: Iterable[NodeReport], public: Sequence[str] = ()
) -> dict[str, list[MailPort]]:
    """Return the ports of each of the group's mail programs, best first. The standard port is the fallback.

    `public` are the active node's public addresses, if the group has no floating address.
    """
    machines = [report.machine for report in reports if report.machine]
    floating = floating_addresses(group)
    programs = GroupParts(group).mail_programs
    ports_by_program = {}
    for program, service in registry.MAIL_SERVERS.items():
        if not service.port or program not in programs:
            continue
        reported_ports = _reported_ports(machines, program)
        client_ports = [port for port in reported_ports if port.address in floating]
        client_ports += ports_at((port for port in reported_ports if port.address in ANY_ADDRESS), public)
        addresses = floating or public or [""]
        ports_by_program[program] = client_ports or [MailPort(address, *service.port) for address in addresses]
    return ports_by_program | _ports_of_stack(group, floating or public or [""])


def _ports_of_stack(group: GroupSpec, addresses: Sequence[str]) -> dict[str, list[MailPort]]:
    """Return the ports in the parameter `ports` of the group's stack, as if it had one program for each purpose."""
    stack = GroupParts(group).stack
    listed = stack.parameters.get("ports", "").split() if stack else []
    ports_by_purpose: dict[str, list[MailPort]] = {}
    for purpose, protocols in _STACK_PROTOCOLS.items():
        for number, protocol in protocols.items():
            if str(number) in listed:
                ports = ports_by_purpose.setdefault(purpose, [])
                ports += [MailPort(address, number, protocol) for address in addresses]
    return ports_by_purpose


def _reported_ports(machines: Iterable[MachineFacts], program: str) -> list[MailPort]:
    """Return the program's ports according to the first machine that reports any."""
    for machine in machines:
        facts = machine.program(program)
        if facts is None:
            continue
        # Decoding fails if the node reports no ports.
        with contextlib.suppress(msgspec.DecodeError):
            if ports := msgspec.json.decode(facts.settings.get(PORTS_KEY, ""), type=list[MailPort]):
                return ports
    return []


def pack_ports(ports: list[MailPort]) -> dict[str, str]:
    return {PORTS_KEY: msgspec.json.encode(ports).decode()}
