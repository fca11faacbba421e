"""Checks a group's mail ports from this node when the active node asks for it.

Not every node may reach every port. So a port can fail here only if it has worked from here before.
"""

import asyncio
import contextlib
import time
from pathlib import Path

import msgspec

from hamail.core.engine.engine import Engine
from hamail.core.model.base import Epoch, GroupName
from hamail.core.model.client_access import PortResult, PortState
from hamail.core.model.node_report import MailPort, client_addresses, public_addresses
from hamail.core.model.peer_messages import PortCheckRequest, PortCheckResponse
from hamail.daemon.node_reports import ReportCollector
from hamail.daemon.peer_rpc import PeerRpc
from hamail.monitoring.probe import connection, port_check
from hamail.system.tasks import Supervisor, run_in_thread

REACHED_FILE = "ports"  # The file in the state folder that remembers the groups' ports, and which have worked.
KNOCK_S = 2.0  # This allows for one lost packet.
BRIEF_S = 0.3  # The wait for a port that has never worked, and for a conversation while an administrator is waiting.
TALK_S = 8.0  # This is longer than postscreen keeps a new client waiting by default.
SILENT_S = 30.0  # A port that has kept a client waiting for this long is no longer merely busy.
UNWELCOME_PAUSE_S = 1800.0  # The pause before the next conversation on a port that has turned this node away.
RETEST_S = 13.0
PORTS_MAX = 64
PEER_REQUESTS_MAX = 64
UNKNOWN = PortResult(PortState.UNKNOWN)
Memory = tuple[set[str], dict[GroupName, tuple[MailPort, ...]]]


class PortProber:
    def __init__(self, engine: Engine, rpc: PeerRpc, reports: ReportCollector, state_dir: Path) -> None:
        self._engine = engine
        self._reports = reports
        self._file = state_dir / REACHED_FILE
        self.last_ports: dict[GroupName, tuple[MailPort, ...]] = {}  # The ports that the active node has named last.
        self._reached: set[str] = set()
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            self._reached, self.last_ports = msgspec.json.decode(self._file.read_bytes(), type=Memory)
        self._saved: Memory = (set(self._reached), dict(self.last_ports))
        self._talks: dict[MailPort, tuple[Epoch, asyncio.Task[PortResult]]] = {}
        self._waiting_since_s: dict[MailPort, float] = {}
        self._paused_until_s: dict[MailPort, float] = {}
        self.tasks = Supervisor()
        rpc.serve(PortCheckRequest, self.check, PEER_REQUESTS_MAX)

    async def check(self, request: PortCheckRequest) -> PortCheckResponse:
        """Connect only to the group's floating addresses and to nodes, whatever the request names."""
        spec = self._engine.spec
        ports = request.ports[:PORTS_MAX]
        if request.retest:
            return PortCheckResponse(nonce=0, tested=await self._reports.test_spare(RETEST_S))
        group = spec.groups.get(request.group)
        if request.node in spec.nodes:
            public = public_addresses(spec, group, request.node) if group else []
            address = min(public, key=lambda text: ":" in text, default=spec.nodes[request.node].address)
            knocks = (port_check.knock(address, port.number, KNOCK_S) for port in ports)
            return PortCheckResponse(nonce=0, results=tuple(await asyncio.gather(*knocks)))
        allowed = client_addresses(spec, group, *group.nodes) if group else []
        if request.node or any(p.address not in allowed or p.service not in connection.PROTOCOLS for p in ports):
            return PortCheckResponse(nonce=0)
        self._reached -= {key for port in request.forget for key in self._keys(port)}
        results = await asyncio.gather(*(self._check_port(port, request) for port in ports))
        self.keep(request.group, ports)
        return PortCheckResponse(nonce=0, results=tuple(results))

    def keep(self, group: GroupName, ports: tuple[MailPort, ...]) -> None:
        """Remember the group's ports, so that a missing one is noticed even after a restart or a move."""
        self.last_ports[group] = ports
        if (self._reached, self.last_ports) != self._saved:
            self._saved = (set(self._reached), dict(self.last_ports))
            run_in_thread("reached ports", self._save)

    async def _check_port(self, port: MailPort, request: PortCheckRequest) -> PortResult:
        opened, served = self._keys(port)
        found = await port_check.knock(port.address, port.number, KNOCK_S if opened in self._reached else BRIEF_S)
        if found.state is not PortState.WORKS or (port not in request.talk and port not in self._waiting_since_s):
            return self._remember(opened, found)
        self._reached.add(opened)
        if time.monotonic() < self._paused_until_s.get(port, 0) or connection.first_usable_port([port]) is None:
            return UNKNOWN
        found = self._remember(served, await self._talk(port, request.epoch, BRIEF_S if request.brief else TALK_S))
        if found.state is PortState.UNKNOWN:
            self._paused_until_s[port] = time.monotonic() + UNWELCOME_PAUSE_S
        return found

    def _remember(self, key: str, found: PortResult) -> PortResult:
        """Record a success. Return the result, or UNKNOWN for the failure of something that has never worked."""
        if found.state in (PortState.WORKS, PortState.EXPIRED):
            self._reached.add(key)
        return UNKNOWN if found.state.is_failure and key not in self._reached else found

    async def _talk(self, port: MailPort, epoch: Epoch, wait_s: float) -> PortResult:
        """Wait for a conversation. A slow one continues in the background, and no second one is begun meanwhile."""
        began_in, talk = self._talks.get(port, (0, None))
        if talk is not None and began_in != epoch:
            talk.cancel()
        if talk is None or talk.done() or began_in != epoch:
            if began_in != epoch or port not in self._waiting_since_s:
                self._waiting_since_s[port] = time.monotonic()
            talk = self.tasks.report_on_failure(f"check of port {port.number}", self._converse(port))
            self._talks[port] = (epoch, talk)
        await asyncio.wait([talk], timeout=wait_s)
        if talk.done() and not talk.cancelled():
            return talk.result()
        if time.monotonic() - self._waiting_since_s.get(port, time.monotonic()) < SILENT_S + port.delay_s:
            return PortResult(PortState.BUSY)
        return PortResult(PortState.SILENT, f"clients wait for an answer for more than {SILENT_S:g} s")

    async def _converse(self, port: MailPort) -> PortResult:
        found = await port_check.Conversation(connection.service_for_port(port), self._engine.at_ms).run()
        if found.state is not PortState.SILENT:
            self._waiting_since_s.pop(port, None)
        return self._remember(self._keys(port)[1], found)

    def _keys(self, port: MailPort) -> tuple[str, str]:
        """Return the names under which it is remembered that the port has accepted a connection, and has served it.

        All public addresses in other sites share their names. What has worked at one must work at the next after a
        move. An address in this node's own site does not count, because many routers do not forward from inside.
        """
        nodes = self._engine.spec.nodes
        at = port.address
        if owner := next((node for node in nodes.values() if at in node.public_addresses), None):
            at = at if owner.site and owner.site == nodes[self._engine.me].site else f"IPv{6 if ':' in at else 4}"
        return f"{at} {port.number}", f"{at} {port.number} {port.service}{' proxy' if port.proxy else ''}"

    def _save(self) -> None:
        with contextlib.suppress(OSError):
            self._file.write_bytes(msgspec.json.encode(self._saved))
