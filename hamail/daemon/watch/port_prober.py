"""Checks a group's mail ports from this node when the active node asks for it.

A "knock" only opens a TCP connection. A "talk" or "conversation" also speaks the port's protocol. Not every node may
reach every port, so a port counts as failed only if it has worked from this node before.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from hamail.core.engine.engine import Engine
from hamail.core.model.base import Epoch, GroupName
from hamail.core.model.client_access import PortResult, PortState
from hamail.core.model.node_report import MailPort, client_addresses, public_addresses
from hamail.core.model.peer_messages import PortCheckRequest, PortCheckResponse
from hamail.daemon.node_reports import ReportCollector
from hamail.daemon.peer_rpc import PeerRpc
from hamail.monitoring.probe import connection, port_check
from hamail.system.patience import stretched_s
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import Supervisor, run_in_thread

REACHED_FILE = "ports"  # The file in the state folder that remembers the groups' ports, and which have worked.
KNOCK_S = 2.0  # The timeout of a knock. It allows for one lost packet.
BRIEF_S = 0.3  # The wait for a port that has never worked, and for a conversation while an administrator is waiting.
TALK_S = 8.0  # The wait for a conversation. It is longer than postscreen keeps a new client waiting by default.
SILENT_S = 30.0  # A port that has kept a client waiting for this long is no longer merely busy.
UNWELCOME_PAUSE_S = 1800.0  # The pause before the next conversation on a port that has turned this node away.
RETEST_S = 40.0  # The time limit for repeating this spare's test. A later result would be too old for a move.
ANY_SERVICE = "tcp"  # A port with this service is only knocked on.
PORTS_MAX = 64
PEER_REQUESTS_MAX = 64
UNKNOWN = PortResult(PortState.UNKNOWN)


class SavedPorts(NamedTuple):
    """The content of REACHED_FILE."""

    reached: set[str]  # The keys of what has worked from this node (see `PortKeys`), or was offered by it.
    last_ports: dict[GroupName, tuple[MailPort, ...]]  # Each group's ports, as its active node named them last.


_SAVED_PORTS = HintRecord(SavedPorts)


class PortKeys(NamedTuple):
    """The two entries that a port can have in `SavedPorts.reached`."""

    opened: str  # The port has accepted a connection, as in "192.0.2.10 25".
    served: str  # The port has also answered in its protocol, as in "192.0.2.10 25 smtp".


class Talk(NamedTuple):
    """A conversation with a port, and the group's epoch in which it began."""

    epoch: Epoch
    task: asyncio.Task[PortResult]


class PortProber:
    """Answers requests for port checks, and remembers which ports have worked from this node."""

    def __init__(self, engine: Engine, rpc: PeerRpc, reports: ReportCollector, state_dir: Path) -> None:
        self._engine = engine
        self._reports = reports
        self._file = state_dir / REACHED_FILE
        self._saved = _load(self._file)
        self._saving = threading.Lock()
        self._reached = set(self._saved.reached)
        self.last_ports = dict(self._saved.last_ports)  # The ports that the active node has named last.
        self._talks: dict[MailPort, Talk] = {}
        self._waiting_since_s: dict[MailPort, float] = {}  # Since when each port has left a conversation waiting.
        self._paused_until_s: dict[MailPort, float] = {}  # See UNWELCOME_PAUSE_S.
        self.tasks = Supervisor()
        rpc.serve(PortCheckRequest, self.check, PEER_REQUESTS_MAX)

    async def check(self, request: PortCheckRequest) -> PortCheckResponse:
        """Check the requested ports, or repeat this spare's test if the request asks for that.

        This connects only to the group's client addresses and to nodes, whatever the request names.
        """
        spec = self._engine.spec
        ports = request.ports[:PORTS_MAX]
        if request.retest:
            return PortCheckResponse(nonce=0, tested=await self._reports.test_spare(stretched_s(RETEST_S)))
        group = spec.groups.get(request.group)
        if request.node in spec.nodes:  # Knock at that node's own address, to test its firewall.
            public = public_addresses(spec, group, request.node) if group else []
            ipv4_first = sorted(public, key=lambda text: ":" in text)
            address = ipv4_first[0] if ipv4_first else spec.nodes[request.node].address
            knocks = (port_check.knock(address, port.number, KNOCK_S) for port in ports)
            return PortCheckResponse(nonce=0, results=tuple(await asyncio.gather(*knocks)))
        # The remaining requests concern the group's client addresses. Ports of an unknown protocol get only a knock.
        allowed = client_addresses(spec, group, *group.nodes) if group else []
        if spec.is_single:  # Only the server itself can ask, and it names one of its own addresses.
            allowed = [port.address for port in ports]
        are_plain_knocks = all(port.address in allowed and port.service == ANY_SERVICE for port in ports)
        if ports and not request.node and are_plain_knocks:
            knocks = (port_check.knock(port.address, port.number, KNOCK_S) for port in ports)
            return PortCheckResponse(nonce=0, results=tuple(await asyncio.gather(*knocks)))
        # Mail ports get the full check. A response without results refuses a request that names an unknown node,
        # address or protocol.
        all_allowed = all(port.address in allowed and port.service in connection.PROTOCOLS for port in ports)
        if request.node or not all_allowed:
            return PortCheckResponse(nonce=0)
        self._reached -= {key for port in request.forget for key in self._keys(port)}  # They were closed on purpose.
        results = await asyncio.gather(*(self._check_port(port, request) for port in ports))
        self.keep(request.group, ports)
        return PortCheckResponse(nonce=0, results=tuple(results))

    def note_own_ports(self, offered: Iterable[MailPort], given_up: Iterable[MailPort]) -> None:
        """Remember which ports this node has offered. The next `keep` saves that."""
        self._reached |= set(map(_own_key, offered))
        self._reached -= set(map(_own_key, given_up))

    def has_offered(self, port: MailPort) -> bool:
        return _own_key(port) in self._reached

    def keep(self, group: GroupName, ports: tuple[MailPort, ...]) -> None:
        """Remember the group's ports, so that a missing one is noticed even after a restart or a move."""
        self.last_ports[group] = ports
        current = SavedPorts(set(self._reached), dict(self.last_ports))
        if current != self._saved:
            self._saved = current
            run_in_thread("reached ports", self._save)

    async def _check_port(self, port: MailPort, request: PortCheckRequest) -> PortResult:
        keys = self._keys(port)
        knock_s = KNOCK_S if keys.opened in self._reached else BRIEF_S
        result = await port_check.knock(port.address, port.number, knock_s)
        # A port that has left an earlier conversation waiting is talked to again, even without a request.
        wants_talk = port in request.talk or port in self._waiting_since_s
        if result.state is not PortState.WORKS or not wants_talk:
            return self._remember(keys.opened, result)
        self._reached.add(keys.opened)
        # Do not talk during a pause, or if the port is behind a proxy and does not accept this node's address.
        if time.monotonic() < self._paused_until_s.get(port, 0) or connection.first_usable_port([port]) is None:
            return UNKNOWN
        talked = await self._talk(port, request.epoch, BRIEF_S if request.brief else TALK_S)
        result = self._remember(keys.served, talked)
        if result.state is PortState.UNKNOWN:
            self._paused_until_s[port] = time.monotonic() + UNWELCOME_PAUSE_S
        return result

    def _remember(self, key: str, result: PortResult) -> PortResult:
        """Record a success. Return the result, or UNKNOWN for the failure of something that has never worked."""
        if result.state in (PortState.WORKS, PortState.EXPIRED):
            self._reached.add(key)
        return UNKNOWN if result.state.is_failure and key not in self._reached else result

    async def _talk(self, port: MailPort, epoch: Epoch, wait_s: float) -> PortResult:
        """Wait for a conversation. A slow one continues in the background, and no second one is begun meanwhile."""
        task = self._start_or_continue_talk(port, epoch)
        await asyncio.wait([task], timeout=wait_s)
        if task.done() and not task.cancelled():
            return task.result()
        now_s = time.monotonic()
        waited_s = now_s - self._waiting_since_s.get(port, now_s)
        silent_s = stretched_s(SILENT_S)
        if waited_s < silent_s + port.delay_s:
            return PortResult(PortState.BUSY, late=wait_s >= TALK_S and waited_s > port.delay_s)
        return PortResult(PortState.SILENT, f"clients wait for an answer for more than {silent_s:g} s")

    def _start_or_continue_talk(self, port: MailPort, epoch: Epoch) -> asyncio.Task[PortResult]:
        earlier = self._talks.get(port)
        if earlier is not None and earlier.epoch != epoch:  # The group has moved, so the wait begins again.
            earlier.task.cancel()
            earlier = None
        if earlier is not None and not earlier.task.done():
            return earlier.task
        if earlier is None or port not in self._waiting_since_s:
            self._waiting_since_s[port] = time.monotonic()
        task = self.tasks.report_on_failure(f"check of port {port.number}", self._converse(port))
        self._talks[port] = Talk(epoch, task)
        return task

    async def _converse(self, port: MailPort) -> PortResult:
        result = await port_check.Conversation(connection.service_for_port(port), self._engine.at_ms).run()
        if result.state is not PortState.SILENT:
            self._waiting_since_s.pop(port, None)
        return self._remember(self._keys(port).served, result)

    def _keys(self, port: MailPort) -> PortKeys:
        """Return the names under which the port's successes are remembered.

        All public addresses in other sites share their names. What has worked at one must work at the next after a
        move. An address in this node's own site does not count, because many routers do not forward from inside.
        """
        nodes = self._engine.spec.nodes
        place = port.address
        owner = next((node for node in nodes.values() if port.address in node.public_addresses), None)
        if owner is not None and not (owner.site and owner.site == nodes[self._engine.me].site):
            place = "IPv6" if ":" in port.address else "IPv4"
        opened = f"{place} {port.number}"
        served = f"{opened} {port.service}"
        if port.proxy:
            served += " proxy"
        return PortKeys(opened, served)

    def _save(self) -> None:
        """Write the newest state. Each save has a thread of its own, and they share one temporary file."""
        with self._saving, contextlib.suppress(OSError):
            _SAVED_PORTS.write(self._file, self._saved)


def _own_key(port: MailPort) -> str:
    return f"{port.address} {port.number} offered here"


def _load(file: Path) -> SavedPorts:
    return _SAVED_PORTS.read(file) or SavedPorts(reached=set(), last_ports={})
