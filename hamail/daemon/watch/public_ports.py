"""Finds the mail ports that this node offers to clients at a group's floating addresses, or at its public ones."""

import asyncio
import contextlib
import ipaddress
import struct
import time
from collections.abc import Sequence
from pathlib import Path

from hamail import registry
from hamail.core.model.base import ResourceName
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import mail_program_of
from hamail.core.model.node_report import MailPort, NodeReport, floating_addresses, offered_ports
from hamail.daemon.node_reports import ReportCollector
from hamail.monitoring.probe.connection import DELIVERY_PROTOCOLS, PROTOCOLS

PROC_NET = Path("/proc/net")
LISTENING = "0A"
TEMPORARY_PORTS_FROM = 32768
RETRY_S = 15.0
RETRY_S_MAX = 1800.0


def read_listeners(addresses: list[str], folder: Path = PROC_NET, *, nat: bool = False) -> dict[tuple[str, int], int]:
    """Return how many connections wait to be accepted at each (address, port) on which this machine listens.

    With `nat`, a router may forward these addresses to any address of this machine.
    """
    found: dict[tuple[str, int], int] = {}
    for name in ("tcp", "tcp6"):
        with contextlib.suppress(OSError), (folder / name).open() as file:
            next(file)
            for _, local, _, state, queues, *_ in map(str.split, file):
                if state != LISTENING:
                    break  # The kernel lists the listeners first, and a busy server has thousands of connections.
                host, number = local.split(":")
                words = struct.unpack(f">{len(host) // 8}I", bytes.fromhex(host))
                bound = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
                anywhere = bound.is_unspecified or (nat and not bound.is_loopback)
                for address in addresses:
                    own = ipaddress.ip_address(address)
                    if own == bound or (anywhere and own.version == bound.version):
                        found[address, int(number, 16)] = int(queues.partition(":")[2], 16)
    return found


def offers_mail(group: GroupSpec, public: Sequence[str]) -> bool:
    """True if the group has an address for its clients, and a critical mail server."""
    if not floating_addresses(group) and not public:
        return False
    return any(resource.critical and mail_program_of(resource) for resource in group.resources)


def resource_of(group: GroupSpec, port: MailPort) -> ResourceName:
    """Return the name of the group's resource that speaks the port's protocol, or "" if the group has none."""
    port_takes_mail = port.service in DELIVERY_PROTOCOLS
    for resource in group.resources:
        service = registry.MAIL_SERVERS.get(mail_program_of(resource))
        if not resource.critical or service is None or service.port is None:
            continue
        _, protocol = service.port
        server_takes_mail = protocol in DELIVERY_PROTOCOLS
        if server_takes_mail == port_takes_mail:
            return resource.name
    return ""


def can_replace(other: MailPort, port: MailPort) -> bool:
    """True if the clients of `port` could use `other`. They do not find a port with an unusual number."""
    mine = port.service.removesuffix("s")
    theirs = other.service.removesuffix("s")
    findable = other.number == PROTOCOLS[other.service].port or port.number != PROTOCOLS[port.service].port
    return other.address == port.address and findable and (mine == theirs or (mine, theirs) == ("pop3", "imap"))


class PublicPorts:
    """Lists the ports that are configured and on which a program listens.

    Reading the services' settings takes a process of its own. It is repeated only for a new listener, or on request.
    """

    def __init__(self, reports: ReportCollector) -> None:
        self._reports = reports
        self._report: NodeReport | None = None
        self._seen: set[tuple[str, int]] = set()
        self._retry_at_s = 0.0
        self._pause_s = RETRY_S

    async def current(
        self, group: GroupSpec, *, reread: bool = False, assumed: tuple[MailPort, ...] = (), public: Sequence[str] = ()
    ) -> dict[MailPort, int]:
        """Return the number of waiting connections for each port. `assumed` is used in place of the settings."""
        if not offers_mail(group, public):
            return {}
        listeners = await asyncio.to_thread(read_listeners, [*floating_addresses(group), *public], nat=bool(public))
        lasting = {place for place in listeners if place[1] < TEMPORARY_PORTS_FROM}
        if not assumed and (reread or lasting - self._seen) and time.monotonic() >= self._retry_at_s:
            if facts := (await self._reports.gather_facts()).facts:
                self._report = NodeReport(at_ms=0, machine=facts)
                self._seen = self._seen | lasting
                self._pause_s = RETRY_S
            else:
                self._retry_at_s = time.monotonic() + self._pause_s
                self._pause_s = min(2 * self._pause_s, RETRY_S_MAX)
        ports = {(port.address, port.number): port for port in assumed or self._configured(group, public)}
        return {
            port: listeners[at] for at, port in sorted(ports.items()) if at in listeners and resource_of(group, port)
        }

    def _configured(self, group: GroupSpec, public: Sequence[str]) -> list[MailPort]:
        """Return the standard ports, at which a proxy may listen, followed by those in the services' settings."""
        if self._report is None:
            return []
        names = (name for name in PROTOCOLS if name != "lmtp")
        usual = [
            MailPort(at, PROTOCOLS[name].port, name) for name in names for at in floating_addresses(group) or public
        ]
        return [*usual, *(port for ports in offered_ports(group, [self._report], public).values() for port in ports)]
