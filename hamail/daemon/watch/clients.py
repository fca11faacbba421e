"""Has other nodes check the mail ports of the groups that this node runs, and passes the results to the engine.

All nodes knock on the ports. One of them also talks to the services, and the others do so if that fails (ADR 54).
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from hamail.core.decide import client_outages
from hamail.core.model.base import Epoch, GroupName, NodeName
from hamail.core.model.client_access import (
    LASTING_MS,
    ClientAccess,
    ClientOutage,
    PortResult,
    PortState,
    describe_ports,
)
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.node_report import MailPort, floating_addresses, ports_at, public_addresses
from hamail.core.model.peer_messages import PortCheckRequest, PortCheckResponse
from hamail.core.model.state import Phase
from hamail.core.model.thresholds import Reading
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.daemon.engine_shell import EngineShell
from hamail.daemon.node_reports import ReportCollector
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.daemon.watch.port_prober import PORTS_MAX, PortProber
from hamail.daemon.watch.public_ports import PublicPorts, can_replace, offers_mail, resource_of
from hamail.monitoring.probe.connection import DELIVERY_PROTOCOLS
from hamail.system.tasks import BackgroundLoop

ROUND_S = 30.0  # How often each port is knocked on. The service does not notice that.
DOUBT_ROUND_S = 7.5
FAILED_ROUNDS_MIN = 3
TALK_EVERY_S = 55.0  # How often a port is talked to, which costs the service a process and a log line or two.
# How often all nodes talk to all ports at all addresses, so that each node knows what works from its place.
SURVEY_EVERY_S = 900.0
JUST_STARTED_MS = 10_000
ANSWER_S = 15.0
HEARTBEAT_WAIT_S = 0.5  # The time in which a change reaches the other nodes with a heartbeat.
CERTIFICATE_MARGIN_S = 3600  # A spare's certificate must be valid for this long, because its reading may be old.
NOT_CONNECTED = frozenset({PortState.BLOCKED, PortState.REFUSED})

Results = dict[MailPort, dict[NodeName, PortResult]]


class ClientWatch(BackgroundLoop):
    """Runs a `GroupWatch` for each group that is active on this node."""

    def __init__(
        self,
        shell: EngineShell,
        rpc: PeerRpc,
        reports: ReportCollector,
        prober: PortProber,
        readings: Callable[[], tuple[Reading, ...]],
    ) -> None:
        self.shell = shell
        self.rpc = rpc
        self.reports = reports
        self.prober = prober
        self.readings = readings
        self.ports = PublicPorts(reports)
        self._running: dict[tuple[GroupName, Epoch], tuple[GroupWatch, asyncio.Task[None]]] = {}
        super().__init__("client watch")

    async def stop(self) -> None:
        await super().stop()
        await self.prober.tasks.stop()

    async def recheck_spares(self) -> None:
        """Check the spares' firewalls now, because an administrator is about to move a group."""
        await asyncio.gather(*(watch.recheck_spares() for watch, _ in self._running.values()))

    async def _run(self) -> None:
        engine = self.shell.engine
        while True:
            groups = engine.state.groups.items() if engine.caught_up else ()
            mine = {(name, g.epoch) for name, g in groups if (g.owner, g.phase) == (engine.me, Phase.ACTIVE)}
            for key in self._running.keys() - mine:
                self._running.pop(key)[1].cancel()
            for key in mine - self._running.keys():
                watch = GroupWatch(self, *key)
                self._running[key] = (watch, self._tasks.restart_on_failure(f"client watch of {key[0]}", watch.run))
            await self.shell.wait_applied(engine.state.applied, ROUND_S)


class GroupWatch:
    def __init__(self, parts: ClientWatch, group: GroupName, epoch: Epoch) -> None:
        self._parts = parts
        self._engine = parts.shell.engine
        self._group = group
        self._request = PortCheckRequest(nonce=0, group=group, epoch=epoch)
        self._access = ClientAccess()
        self._ports: dict[MailPort, int] = {}
        self._missing: list[MailPort] = []  # The ports that were offered earlier, and on which nothing listens now.
        self._failing: Results = {}
        # Since when each node has been unable to connect to a port that works for another node.
        self._shut_out_ms: dict[tuple[NodeName, MailPort], int] = {}
        self._checked: list[MailPort] = []  # The ports on which the last round had a result.
        self._failing_since_ms = self._failed_rounds = 0
        self._reaching: set[NodeName] = set()  # The nodes from which a port has worked.
        self._suspects: dict[NodeName, tuple[int, ...]] = {}  # The spares' closed ports, as found by the last round.
        self._surveyed: object = None
        self._talk_due_s = self._survey_due_s = 0.0

    async def run(self) -> None:
        if self._parts.shell.time_ms() - self._engine.state.group(self._group).since_ms < JUST_STARTED_MS:
            # An administrator may be waiting. So use the former active node's list of ports, and skip slow answers.
            known = self._former_ports()
            await asyncio.gather(self._parts.reports.monitor_now(), self._check_ports(known, brief=True))
            self._publish(checked=True)
        while True:
            if self._access.checked:
                await self._pause()
            await self._check_ports()
            await self._check_spares()
            self._publish(checked=True)

    def _public(self) -> list[str]:
        return public_addresses(self._engine.spec, self._engine.spec.groups[self._group], self._engine.me)

    def _former_ports(self) -> tuple[MailPort, ...]:
        """Return the ports that the group has had on any node, at the addresses that its clients use now."""
        last = self._parts.prober.last_ports.get(self._group, ())
        return tuple(dict.fromkeys(ports_at(last, self._public()))) or last

    async def _pause(self) -> None:
        """Wait for the next round. It comes early after `hamailctl clear`, and when a spare must repeat its test."""
        engine = self._engine
        access = self._access
        unsettled = self._failing or not self._checked or self._suspects != access.closed
        pause_s = DOUBT_ROUND_S if access.doubt else ROUND_S / 2 if unsettled else ROUND_S
        for _ in range(round(pause_s / DOUBT_ROUND_S)):
            await asyncio.sleep(DOUBT_ROUND_S)
            untested = not access.retested and self._has_faults_inside()
            if untested or client_outages.last_cleared_ms(engine.state, self._group) != access.cleared_ms:
                return

    def _has_faults_inside(self) -> bool:
        engine = self._engine
        held = self._engine.local.held.get(self._group)
        # Collecting the facts looks at all groups, so it is done only for a group that has a problem.
        return bool(held and held.troubles and client_outages.faults_inside(engine.state, engine.facts(), self._group))

    def _publish(self, **changes: object) -> None:
        self._access = replace(self._access, **changes)
        self._engine.local.clients.record(self._group, self._request.epoch, self._access)

    def _other_nodes(self) -> list[NodeName]:
        """Return the nodes that can be asked, with the spares first."""
        rpc = self._parts.rpc
        spares = self._engine.spec.groups[self._group].nodes
        able = (node for node in self._engine.members.peers if rpc.is_online(node) and rpc.understands(node, 2))
        return sorted(able, key=lambda node: (node not in spares, node))

    async def _ask(self, node: NodeName, /, **fields: object) -> PortCheckResponse:
        request = replace(self._request, **fields)
        if node == self._engine.me:
            return await self._parts.prober.check(request)
        with contextlib.suppress(PeerUnavailable):
            return await self._parts.rpc.ask(node, request, PortCheckResponse, ANSWER_S, edition=2, while_online=True)
        return PortCheckResponse(nonce=0)

    async def _check_ports(self, assumed: tuple[MailPort, ...] = (), *, brief: bool = False) -> None:
        began_ms = self._parts.shell.time_ms()
        now_s = time.monotonic()
        nodes = self._other_nodes()
        # Read the settings again before a failed conversation counts, because the port may have a new purpose.
        reread = self._failed_rounds == 1 and not _states(self._failing) <= NOT_CONNECTED
        group = self._engine.spec.groups[self._group]
        self._ports = await self._parts.ports.current(group, reread=reread, assumed=assumed, public=self._public())
        cleared_ms = client_outages.last_cleared_ms(self._engine.state, self._group)
        forget = self._closed_on_purpose() if cleared_ms > self._access.cleared_ms else ()
        self._missing = [port for port in self._find_missing() if port not in forget]
        ports = tuple(sorted((*self._ports, *self._missing), key=_place))[:PORTS_MAX]
        survey = (ports, nodes) != self._surveyed or now_s >= self._survey_due_s or bool(forget)
        talk = tuple(port for port in ports if survey or port in self._failing or self._is_talk_due(port, now_s))
        if survey:
            self._surveyed = (ports, nodes)
            self._survey_due_s = now_s + SURVEY_EVERY_S
        if survey or now_s >= self._talk_due_s:
            self._talk_due_s = now_s + TALK_EVERY_S
        if self._is_dovecot_away():
            # An smtpd exits if it cannot reach Dovecot's SASL socket, and Postfix then pauses that port for a minute.
            talk = tuple(port for port in talk if port.service not in DELIVERY_PROTOCOLS or port in self._failing)
            self._surveyed = None
        results: Results = {port: {} for port in ports}

        async def ask(node: NodeName, talk: tuple[MailPort, ...]) -> None:
            answer = await self._ask(node, ports=ports, talk=talk, forget=forget, brief=brief)
            for port, result in zip(ports, answer.results, strict=False):
                results[port][node] = result

        for batch in [nodes] if survey else [nodes[:1], nodes[1:]]:
            talk = tuple(port for port in talk if PortState.WORKS not in _states({port: results[port]}))
            await asyncio.gather(*(ask(node, talk) for node in batch if ports or survey))
        if brief and PortState.BUSY in _states(results):
            self._surveyed = None
        self._conclude(counted := self._excuse_missing(results), began_ms)
        self._publish(shut_out=self._find_shut_out(counted, began_ms), cleared_ms=cleared_ms)

    def _is_dovecot_away(self) -> bool:
        """True if the group's Dovecot is down or being restarted. Its ports show that before the executor does."""
        had, has = (any(p.service not in DELIVERY_PROTOCOLS for p in ports) for ports in (self._missing, self._ports))
        held = self._engine.local.held.get(self._group)
        if (had and not has) or held is None:
            return True
        away = {name for name, state in held.resources.items() if state not in ("up", "degraded")}
        away |= {name for name, trouble in held.troubles.items() if trouble.cause == "restarting"}
        return any(server.resource.name in away for server in GroupParts(self._engine.spec.groups[self._group]).dovecot)

    def _find_missing(self) -> list[MailPort]:
        """Return the ports that the group has had on any node, and that this node does not offer now."""
        group = self._engine.spec.groups[self._group]
        offered = set(map(_place, self._ports))
        former = (port for port in self._former_ports() if _place(port) not in offered)
        addresses = floating_addresses(group) or self._public()
        return [port for port in former if port.address in addresses and resource_of(group, port)]

    def _excuse_missing(self, results: Results) -> Results:
        """Give up each missing port that has a working alternative. Ignore the others while a service is down."""
        works = [port for port in results if PortState.WORKS in _states({port: results[port]})]
        replaced = [p for p in self._missing if p not in works and any(can_replace(other, p) for other in works)]
        self._parts.prober.keep(self._group, kept := tuple(port for port in results if port not in replaced))
        held = self._engine.local.held.get(self._group)
        resources = self._engine.spec.groups[self._group].resources
        down = not held or any(held.resources.get(r.name) not in ("up", "degraded") for r in resources if r.critical)
        restarting = held and any(trouble.cause == "restarting" for trouble in held.troubles.values())
        excused = down or restarting or maintenance_reason(self._engine.state, self._group)
        return {port: results[port] for port in kept if not (excused and port in self._missing)}

    def _find_shut_out(self, results: Results, began_ms: int) -> dict[NodeName, tuple[int, ...]]:
        """Return the ports to which a node can no longer connect, although another node can."""
        self._shut_out_ms = {
            (node, port): self._shut_out_ms.get((node, port), began_ms)
            for port, found in results.items()
            for node, result in found.items()
            if result.state in NOT_CONNECTED and port not in self._failing and not self._ports.get(port)
        }
        lasting = [key for key, since_ms in self._shut_out_ms.items() if began_ms - since_ms >= LASTING_MS]
        return {node: _numbers(port for other, port in lasting if other == node) for node, _ in lasting}

    def _is_talk_due(self, port: MailPort, now_s: float) -> bool:
        """Between surveys, a port that is also offered over IPv4 is only knocked on over IPv6."""
        twin = ":" in port.address and any(p.number == port.number and ":" not in p.address for p in self._ports)
        return now_s >= self._talk_due_s and not twin

    def _closed_on_purpose(self) -> tuple[MailPort, ...]:
        """Return the ports that `hamailctl clear` accepts as closed. An alert must have named them."""
        outage = self._access.outage
        shut_out = self._access.shut_out
        blocked = outage is not None and outage.partial and _states(self._failing) <= NOT_CONNECTED
        failing = (port for port in self._failing if blocked or (outage is not None and port in self._missing))
        return (*failing, *(port for node, port in self._shut_out_ms if port.number in shut_out.get(node, ())))

    def _conclude(self, results: Results, began_ms: int) -> None:
        states = {port: _states({port: found}) for port, found in results.items()}
        self._reaching |= {
            n for found in results.values() for n, r in found.items() if r.state is not PortState.UNKNOWN
        }
        failing = {
            port: failures
            for port, found in results.items()
            if (failures := {node: result for node, result in found.items() if result.state.is_failure})
            and states[port].isdisjoint({PortState.WORKS, PortState.BUSY})
        }
        # A slow answer does not end the failure of a conversation, and nothing is learned if no node could be asked.
        undecided = {
            port: old
            for port, old in self._failing.items()
            if PortState.WORKS not in (now := states.get(port, {PortState.WORKS}))
            and (not now or (PortState.BUSY in now and not _states({port: old}) <= NOT_CONNECTED))
        }
        if self._failing.keys().isdisjoint(failing | undecided):
            self._failing_since_ms = began_ms
            self._failed_rounds = 0
        self._failing = failing | undecided
        self._failed_rounds = self._failed_rounds + bool(failing)
        lasting = self._failed_rounds >= FAILED_ROUNDS_MIN and began_ms - self._failing_since_ms >= LASTING_MS
        checked = [port for port, found in states.items() if found - {PortState.UNKNOWN}]
        # A node that may only knock on a port does not know it in rounds with a conversation, so look at two rounds.
        known = _numbers([*checked, *self._checked])
        self._checked = checked
        self._publish(
            doubt=bool(failing) and not lasting,
            outage=self._describe_outage(checked) if self._failing and lasting else None,
            unchecked=_numbers(port for port in results if port.number not in known and port in self._ports),
            blind=not known and offers_mail(self._engine.spec.groups[self._group], self._public()),
        )

    def _describe_outage(self, checked: list[MailPort]) -> ClientOutage:
        failing = self._failing
        states = _states(self._failing)
        by_error: dict[str, list[MailPort]] = {}
        for port, found in failing.items():
            error = "nothing listens there any more" if port in self._missing else next(iter(found.values())).detail
            by_error.setdefault(error, []).append(port)
        errors = (
            f"{describe_ports(_numbers(ports))} at {' and '.join(dict.fromkeys(p.address for p in ports))}: {error}"
            for error, ports in by_error.items()
        )
        nodes = " and ".join(sorted({node for found in failing.values() for node in found}))
        tls = states <= {PortState.TLS, PortState.EXPIRED}
        working = [port for port in checked if port not in failing]
        missing = all(port in self._missing for port in failing)
        # A spare with the same settings would not listen either.
        alike = not any(self._engine.facts().node(spare).differences.get(self._group) for spare in self._spares())
        return ClientOutage(
            kind="tls" if tls else "connect",
            text=f"{'; '.join(errors)[:400]} (tried from {nodes})",
            resource=resource_of(self._engine.spec.groups[self._group], next(iter(failing))),
            since_ms=self._failing_since_ms,
            shared=alike if missing else PortState.EXPIRED in states and not self._spares_have_valid_certificates(),
            # The kernel also drops connections when too many of them are waiting for the service.
            busy=all(self._ports.get(port) or _states({port: failing[port]}) == {PortState.SILENT} for port in failing),
            partial=all(any(can_replace(other, port) for other in working) for port in failing),
            missing=missing,
            ports=_numbers(failing),
        )

    def _spares_have_valid_certificates(self) -> bool:
        own = (r for r in self._parts.readings() if (r.measure, r.group) == ("certificate_left", self._group))
        return min((r.value for r in own if r.node != self._engine.me), default=0) > CERTIFICATE_MARGIN_S

    async def _check_spares(self) -> None:
        """Check the spares' firewalls. During an outage, also have each spare repeat its test once."""
        found = {spare: await self._check_firewall(spare, _numbers(self._ports)) for spare in self._spares()}
        closed = {spare: ports for spare, (_, ports) in found.items() if ports}
        lasting = {s: ports for s, ports in closed.items() if s in self._suspects}
        self._suspects = closed
        self._publish(filtered={spare: ports for spare, (ports, _) in found.items() if ports}, closed=lasting)
        if not self._failing and not self._has_faults_inside():
            self._publish(retested=())
            return
        # A change that broke this node may have been made on the spare too, after its last regular test.
        due = (spare for spare in found if spare not in self._access.retested)
        if tested := [spare for spare in due if (await self._ask(spare, retest=True)).tested]:
            await asyncio.sleep(HEARTBEAT_WAIT_S)
            self._publish(retested=(*self._access.retested, *tested))

    async def recheck_spares(self) -> None:
        """Skip the ports that are known to be blocked, because waiting for them would slow down every switchover."""
        for spare in self._spares():
            known = self._access.closed
            filtered = self._access.filtered.get(spare, ())
            numbers = tuple(n for n in _numbers(self._ports) if n not in filtered or n in self._suspects.get(spare, ()))
            if (closed := (await self._check_firewall(spare, numbers))[1]) != known.get(spare, ()):
                self._suspects = {node: ports for node, ports in (known | {spare: closed}).items() if ports}
                self._publish(closed=self._suspects)
                await asyncio.sleep(HEARTBEAT_WAIT_S)

    def _spares(self) -> list[NodeName]:
        return [node for node in self._other_nodes() if node in self._engine.spec.groups[self._group].nodes]

    async def _check_firewall(self, spare: NodeName, numbers: tuple[int, ...]) -> tuple[tuple[int, ...], ...]:
        """Return the ports that are blocked at the spare's own address, and those of them that are open at this node's.

        A third node checks if it can, because the mail servers often trust each other with all ports.
        """
        me = self._engine.me
        third = next((node for node in self._other_nodes() if node != spare and node in self._reaching), None)
        blocked = await self._knock(third or me, spare, numbers, PortState.BLOCKED)
        return blocked, await self._knock(third or spare, me, blocked, PortState.WORKS, PortState.REFUSED)

    async def _knock(self, by: NodeName, at: NodeName, numbers: tuple[int, ...], *wanted: PortState) -> tuple[int, ...]:
        """Have one node knock on ports at another node's own address, and return those with a `wanted` result."""
        ports = tuple(MailPort("", number, "") for number in numbers)
        results = (await self._ask(by, node=at, ports=ports)).results if ports else ()
        return tuple(number for number, result in zip(numbers, results, strict=False) if result.state in wanted)


def _states(results: Results) -> set[PortState]:
    return {result.state for found in results.values() for result in found.values()}


def _numbers(ports: Iterable[MailPort]) -> tuple[int, ...]:
    return tuple(sorted({port.number for port in ports}))


def _place(port: MailPort) -> tuple[str, int]:
    return port.address, port.number
