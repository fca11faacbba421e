"""Checks from other nodes that clients can reach the mail ports of the groups that run on this node.

The results go to the engine. There are two kinds of check: a "knock" only opens a TCP connection, and a "talk" or
"conversation" also speaks the port's protocol. All other nodes knock. One of these nodes also talks to the services. If
its talk fails, the remaining nodes talk too (ADR 54). A "survey" is a round in which all of them talk to all ports.
A single server makes these checks itself, at its own address.

A client that waits for its greeting leaves nothing in any log, so the kernel's list of connections starts a talk too.
This module also runs the checks that end an outage (ADR 79).
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from hamail.core.decide import client_outages, outage_history
from hamail.core.model.base import Epoch, GroupName, NodeName
from hamail.core.model.client_access import (
    LASTING_MS,
    ClientAccess,
    ClientOutage,
    PortResult,
    PortState,
    describe_ports,
)
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.good_state import port_of
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import JobReport
from hamail.core.model.node_report import MailPort, floating_addresses, ports_at, public_addresses
from hamail.core.model.peer_messages import PortCheckRequest, PortCheckResponse
from hamail.core.model.resource_reports import CAUSE_STOPPED, CAUSE_UNWATCHED
from hamail.core.model.state import Phase
from hamail.core.model.thresholds import Reading
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.daemon.engine_shell import EngineShell
from hamail.daemon.node_reports import ReportCollector
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.daemon.watch import own_address
from hamail.daemon.watch.other_ports import OtherPorts
from hamail.daemon.watch.port_prober import PORTS_MAX, RETEST_S, SILENT_S, PortProber
from hamail.daemon.watch.public_ports import (
    PublicPorts,
    can_replace,
    is_checked,
    offers_mail,
    ports_of_local_relay,
    resource_of,
)
from hamail.monitoring.probe.connection import DELIVERY_PROTOCOLS
from hamail.services.base import tcp_sockets
from hamail.system.disturbances import last_disturbed_ms, last_restart_ms
from hamail.system.patience import stretched_s
from hamail.system.tasks import BackgroundLoop

ROUND_S = 30.0  # How often each port is knocked on. The service does not notice a knock.
DOUBT_ROUND_S = 7.5  # The shorter interval between rounds while a failure is not confirmed yet.
FAILED_ROUNDS_MIN = 3  # A port must fail in this many rounds before that counts as an outage.
LATE_ROUNDS_MAX = 6  # So many rounds follow each other without a pause while a port keeps a conversation waiting.
POSTFIX_PAUSE_MS = 65_000  # Postfix pauses a port for a minute if a user has connected while Dovecot was down.
OUTAGE_POLL_S = 0.5  # During an outage, the watch looks this often whether a check is needed.
RECHECK_PAUSE_S = 15.0  # The least time between two attempts to show that an outage has ended.
TALK_EVERY_S = 55.0  # How often one of a service's ports is talked to, which costs a process and a log line or two.
# How often all nodes talk to all ports at all addresses, so that each node knows what works from its place.
SURVEY_EVERY_S = 3600.0
JUST_STARTED_MS = 10_000  # A group that has been active for less than this gets a quick first round.
ANSWER_S = 15.0  # How long to wait for the results of another node.
MONITORS_WAIT_S = 40  # How long to wait for the monitors when a decision depends on them.
HEARTBEAT_WAIT_S = 0.5  # The time in which a change reaches the other nodes with a heartbeat.
CERTIFICATE_MARGIN_S = 3600  # A spare's certificate must be valid for this long, because its reading may be old.
ERRORS_CHARS_MAX = 400
NOT_CONNECTED = frozenset({PortState.BLOCKED, PortState.REFUSED})
RUNNING_STATES = ("up", "degraded")
AWAY_CAUSES = ("restarting", CAUSE_STOPPED)  # The causes of a trouble which mean that a service is not running.

ResultsByNode = dict[NodeName, PortResult]
Results = dict[MailPort, ResultsByNode]


class RunningWatch(NamedTuple):
    """The watch of one group, and the task that runs it."""

    watch: "GroupWatch"
    task: asyncio.Task[None]


class SpareFirewall(NamedTuple):
    """The result of checking which mail ports a spare's firewall blocks."""

    filtered: tuple[int, ...]  # The ports that are blocked at the spare's own address.
    closed: tuple[int, ...]  # Those of them that are open at the active node's own address.


class ClientWatch(BackgroundLoop):
    """Runs a `GroupWatch` for each group that is active on this node."""

    def __init__(
        self,
        shell: EngineShell,
        rpc: PeerRpc,
        reports: ReportCollector,
        prober: PortProber,
        readings: Callable[[], tuple[Reading, ...]],
        run_folder: Path,
        other_ports: OtherPorts,
        jobs: Callable[[], Iterable[JobReport]],
    ) -> None:
        self.jobs = jobs
        self.other_ports = other_ports
        self.run_folder = run_folder
        self.shell = shell
        self.rpc = rpc
        self.reports = reports
        self.prober = prober
        self.readings = readings
        self.ports = PublicPorts(reports)
        # The key includes the epoch, which changes with each move. So a group that comes back gets a new watch.
        self._running: dict[tuple[GroupName, Epoch], RunningWatch] = {}
        super().__init__("client watch")

    async def stop(self) -> None:
        await super().stop()
        await self.prober.tasks.stop()

    async def recheck_spares(self) -> None:
        """Check the spares' firewalls now, because an administrator is about to move a group."""
        await asyncio.gather(*(running.watch.recheck_spares() for running in self._running.values()))

    async def _run(self) -> None:
        while True:
            active = self._active_here()
            for ended in self._running.keys() - active:
                self._running.pop(ended).task.cancel()
            for group, epoch in active - self._running.keys():
                watch = GroupWatch(self, group, epoch)
                task = self._tasks.restart_on_failure(f"client watch of {group}", watch.run)
                self._running[group, epoch] = RunningWatch(watch, task)
            await self.shell.wait_applied(self.shell.engine.state.applied, ROUND_S)

    def _active_here(self) -> set[tuple[GroupName, Epoch]]:
        engine = self.shell.engine
        if not engine.caught_up:
            return set()
        groups = engine.state.groups.items()
        return {
            (name, group.epoch) for name, group in groups if group.owner == engine.me and group.phase is Phase.ACTIVE
        }


class GroupWatch:
    """Checks the ports of one group in rounds, for as long as the group stays active on this node."""

    def __init__(self, parts: ClientWatch, group: GroupName, epoch: Epoch) -> None:
        self._parts = parts
        self._engine = parts.shell.engine
        self._group = group
        self._request = PortCheckRequest(nonce=0, group=group, epoch=epoch)
        self._access = ClientAccess()
        self._ports: dict[MailPort, int] = {}  # The offered ports, each with its number of waiting connections.
        self._missing: list[MailPort] = []  # The ports that were offered earlier, and on which nothing listens now.
        self._failing: Results = {}  # The ports that fail now, with the result from each node.
        # Since when each node has been unable to connect to a port that works for another node.
        self._shut_out_ms: dict[tuple[NodeName, MailPort], int] = {}
        self._checked_ports: list[MailPort] = []  # The ports on which the last round had a result.
        self._failing_since_ms = 0
        self._failed_rounds = 0
        self._ports_noted_ms = parts.shell.time_ms()  # A `hamailctl clear` up to this time accepts no further loss.
        self._nodes_that_reach: set[NodeName] = set()  # The nodes from which a port has worked.
        self._closed_on_spares: dict[
            NodeName, tuple[int, ...]
        ] = {}  # The spares' closed ports, as found by the last round.
        # The ports and nodes of the last survey, or None if the next round must be a survey.
        self._last_survey: tuple[tuple[MailPort, ...], list[NodeName]] | None = None
        self._is_firewalled = False  # True if the failing ports are blocked at this node's own address too.
        self._talk_due_s = 0.0
        self._talk_rounds = 0  # The number of rounds with conversations so far.
        self._survey_due_s = 0.0
        self._keeping_waiting: set[int] = (
            set()
        )  # The ports at which a real client has been waiting since the last round.
        self._looked_s = time.monotonic()  # When the watch last looked for such clients.
        self._late: list[MailPort] = []  # The ports that have kept the last round waiting.
        self._waiting_since_ms: dict[MailPort, int] = {}  # Since when each late or silent port has not answered.
        self._recheck_due_s = 0.0
        self._confirm_due_s = 0.0
        self._own_address = own_address.LOOPBACK  # Where a single server checks itself.

    @property
    def _spec(self) -> GroupSpec:
        return self._engine.spec.groups[self._group]

    async def run(self) -> None:
        await self._rest_while_closed_for_far_server()
        await self._choose_own_address()
        if self._parts.shell.time_ms() - self._engine.state.group(self._group).since_ms < JUST_STARTED_MS:
            # An administrator may be waiting. So use the former active node's list of ports, and skip slow ports.
            known = self._former_ports()
            monitors = self._parts.reports.monitor_now(MONITORS_WAIT_S)  # A monitor that is late has not passed.
            await asyncio.gather(monitors, self._check_ports(known, brief=True))
            self._publish(checked=True)
        while True:
            if self._access.checked:
                await self._pause()
                await self._choose_own_address()
            await self._rest_while_closed_for_far_server()
            if self._wants_confirmation():
                await self._confirm()
            elif self._wants_recheck():
                await self._recheck()
            else:
                await self._check_ports_until_answered()
                await self._check_spares()
            self._publish(checked=True)
            await self._check_other_ports()

    async def _rest_while_closed_for_far_server(self) -> None:
        """Ports that are closed because the far server serves are no outage, and have an alert of their own."""
        while any(job.group == self._group and job.far and job.far.ports_closed for job in self._parts.jobs()):
            self._failing = {}
            self._late = []
            self._waiting_since_ms = {}
            self._shut_out_ms = {}
            self._last_survey = None
            self._publish(checked=True, doubt=False, outage=None, shut_out={}, awaited=(), lost=())
            await asyncio.sleep(DOUBT_ROUND_S)

    async def _choose_own_address(self) -> None:
        if self._engine.spec.is_single:
            self._own_address = await asyncio.to_thread(own_address.choose, self._own_address)

    async def _check_other_ports(self) -> None:
        """Publish which ports other than the mail ports answer, and which ports of the last good state are missing."""
        port_tracker = self._parts.other_ports
        public = self._public_addresses()
        addresses = floating_addresses(self._spec) or public
        mail_ports = _numbers([*self._ports, *self._missing])
        answering = await port_tracker.find_answering(
            self._group, addresses, mail_ports, self._find_reachable, nat=bool(public)
        )
        if answering is None:
            return
        # A mail port counts as present for as long as its loss would be an outage, which has an alert of its own.
        watched = _numbers(port for port in self._former_ports() if resource_of(self._spec, port))
        is_cleared = self._access.cleared_ms > self._ports_noted_ms
        self._ports_noted_ms = max(self._ports_noted_ms, self._access.cleared_ms)
        missing = port_tracker.note(self._group, {*answering, *watched}, is_cleared=is_cleared)
        self._publish(
            answering=answering,
            awaited=tuple(port_of(feature.place) for feature in missing),
            lost=tuple(port_of(feature.place) for feature in missing if feature.is_lost),
        )

    async def _find_reachable(self, ports: tuple[MailPort, ...]) -> set[int] | None:
        """Return the numbers of the ports that any other node can connect to, or None if no node has answered."""
        answers = await asyncio.gather(*(self._ask(node, ports=ports) for node in self._checking_nodes()))
        results = [pair for answer in answers for pair in zip(ports, answer.results, strict=False)]
        return {port.number for port, result in results if result.state is PortState.WORKS} if results else None

    def _outage_began_ms(self) -> int | None:
        return outage_history.open_outage_began_ms(self._engine.state.events, self._group)

    def _wants_recheck(self) -> bool:
        """True if the history has an open outage, of which no sign is left."""
        is_open = self._outage_began_ms() is not None
        return is_open and time.monotonic() >= self._recheck_due_s and self._shows_no_fault()

    def _shows_no_fault(self) -> bool:
        """True if the critical services run, and the last checks have found nothing that shuts out all users."""
        outage = self._access.outage
        if self._failing and not (outage and outage.partial):
            return False
        is_restarting = self._engine.state.group(self._group).restart is not None
        return not (is_restarting or self._is_critical_service_away() or self._has_faults_inside())

    def _is_critical_service_away(self) -> bool:
        held = self._engine.local.held.get(self._group)
        if held is None:
            return True
        critical = [resource.name for resource in self._spec.resources if resource.critical]
        away = {name for name, trouble in held.troubles.items() if trouble.cause in AWAY_CAUSES}
        return any(held.resources.get(name) not in RUNNING_STATES or name in away for name in critical)

    async def _recheck(self) -> None:
        """Repeat all checks, and end the outage if they pass. A check that has given no answer has not passed."""
        outage = outage_history.unended_outage(self._engine.state.events, self._group)
        assert outage is not None
        restarted_ms = last_restart_ms(self._parts.run_folder, self._group)
        self._last_survey = None
        monitors = self._parts.reports.monitor_now(MONITORS_WAIT_S)
        has_monitored, _ = await asyncio.gather(monitors, self._check_ports_until_answered())
        if last_restart_ms(self._parts.run_folder, self._group) != restarted_ms or not self._shows_no_fault():
            return
        trouble = self._engine.local.held[self._group].troubles.get(outage.resource)
        is_unwatched = trouble is not None and trouble.cause == CAUSE_UNWATCHED
        if has_monitored and not self._late and not is_unwatched:
            self._publish(passed_since_ms=outage.since_ms)
        self._recheck_due_s = time.monotonic() + RECHECK_PAUSE_S

    def _wants_confirmation(self) -> bool:
        """True if a move is about to be due, and the evidence for it is not fresh."""
        if time.monotonic() < self._confirm_due_s or not (self._failing or self._has_faults_inside()):
            return False
        now_ms = self._parts.shell.time_ms()
        view = client_outages.client_view(self._engine.state, self._engine.facts(), self._group)
        if view is None or not view.target or now_ms < view.due_ms - client_outages.CONFIRM_AHEAD_MS:
            return False
        detection_ms = self._engine.spec.detection_ms
        return bool(view.due_ms) and not client_outages.is_confirmed(self._access, view.due_ms, now_ms, detection_ms)

    async def _confirm(self) -> None:
        """Repeat the checks here and the tests of the spares. A check that gives no result confirms nothing."""
        began_ms = self._parts.shell.time_ms()
        has_monitored, _ = await asyncio.gather(self._parts.reports.monitor_now(MONITORS_WAIT_S), self._check_ports())
        await self._check_spares(again=True)
        self._confirm_due_s = time.monotonic() + DOUBT_ROUND_S
        if has_monitored:
            self._publish(confirmed_ms=began_ms)

    def _note_disturbance(self) -> None:
        """Publish when the group's services were last restarted or packages were changed, or 0 if it has no fault."""
        has_fault = self._failing or self._has_faults_inside()
        self._publish(disturbed_ms=last_disturbed_ms(self._parts.run_folder, self._group) if has_fault else 0)

    def _public_addresses(self) -> list[str]:
        if self._engine.spec.is_single:  # A router may not forward its public address from inside.
            return [self._own_address]
        return public_addresses(self._engine.spec, self._spec, self._engine.me)

    def _other_groups(self) -> list[GroupSpec]:
        return [group for name, group in self._engine.spec.groups.items() if name != self._group]

    def _former_ports(self) -> tuple[MailPort, ...]:
        """Return the ports that the group has had on any node, at the addresses that its clients use now."""
        last = self._parts.prober.last_ports.get(self._group, ())
        return tuple(dict.fromkeys(ports_at(last, self._public_addresses()))) or last

    async def _pause(self) -> None:
        """Wait for the next round. It comes early after `hamailctl clear`, and when a fault needs fresh evidence."""
        access = self._access
        if access.doubt or self._late:
            pause_s = DOUBT_ROUND_S
        elif self._failing or not self._checked_ports or self._closed_on_spares != access.closed:
            pause_s = ROUND_S / 2
        else:
            pause_s = ROUND_S
        for _ in range(round(pause_s / DOUBT_ROUND_S)):
            await self._sleep_unless_needed()
            self._note_disturbance()
            if await self._find_waiting_clients() or self._wants_recheck():
                return
            if self._wants_confirmation() or (not access.retested and self._has_faults_inside()):
                return
            if outage_history.last_cleared_ms(self._engine.state, self._group) != access.cleared_ms:
                return

    async def _sleep_unless_needed(self) -> None:
        """Sleep for DOUBT_ROUND_S, but less if the end of an outage or its move waits for a check."""
        if self._outage_began_ms() is None:
            await asyncio.sleep(DOUBT_ROUND_S)
            return
        for _ in range(round(DOUBT_ROUND_S / OUTAGE_POLL_S)):
            if self._wants_recheck() or self._wants_confirmation():
                return
            await asyncio.sleep(OUTAGE_POLL_S)

    async def _find_waiting_clients(self) -> bool:
        """Note the ports at which a real client has waited in vain since the last look. True if there are any."""
        if not self._ports:
            return False
        since_s, self._looked_s = self._looked_s, time.monotonic()
        numbers = await asyncio.to_thread(tcp_sockets.ports_that_keep_waiting, round((self._looked_s - since_s) * 1000))
        self._keeping_waiting = numbers.intersection(_numbers(self._ports))
        return bool(self._keeping_waiting)

    def _has_faults_inside(self) -> bool:
        """True if the group's own agents report a fault that shuts clients out."""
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
        spares = self._spec.nodes
        askable_nodes = (node for node in self._engine.members.peers if rpc.is_online(node))
        return sorted(askable_nodes, key=lambda node: (node not in spares, node))

    def _checking_nodes(self) -> list[NodeName]:
        """Return the nodes that check the ports as clients would."""
        return [self._engine.me] if self._engine.spec.is_single else self._other_nodes()

    async def _ask(self, node: NodeName, /, **fields: object) -> PortCheckResponse:
        """Have a node run a check with these fields of the request. An unavailable node gives an empty response."""
        request = replace(self._request, **fields)
        if node == self._engine.me:
            return await self._parts.prober.check(request)
        limit_s = ANSWER_S + RETEST_S if request.retest else ANSWER_S
        with contextlib.suppress(PeerUnavailable):
            return await self._parts.rpc.ask(node, request, PortCheckResponse, limit_s, while_online=True)
        return PortCheckResponse(nonce=0)

    async def _check_ports_until_answered(self) -> None:
        """Run rounds until each port has answered or failed. An agent's report of a fault needs no such wait."""
        for _ in range(LATE_ROUNDS_MAX):
            await self._check_ports()
            if self._failing.keys() >= set(self._late) or self._has_faults_inside():
                return

    async def _check_ports(self, assumed: tuple[MailPort, ...] = (), *, brief: bool = False) -> None:
        """Run one round of checks, and publish its result. `assumed` is used in place of the services' settings."""
        began_ms = self._parts.shell.time_ms()
        now_s = time.monotonic()
        nodes = self._checking_nodes()
        # Read the settings again before a failed conversation counts, because the port may have a new purpose.
        reread = self._failed_rounds == 1 and not _states(self._failing) <= NOT_CONNECTED
        self._ports = await self._parts.ports.current(
            self._spec,
            reread=reread,
            assumed=assumed,
            former=self._former_ports(),
            public=self._public_addresses(),
            others=self._other_groups(),
        )
        cleared_ms = outage_history.last_cleared_ms(self._engine.state, self._group)
        forget = self._closed_on_purpose() if cleared_ms > self._access.cleared_ms else ()
        self._parts.prober.note_own_ports(self._ports, forget)
        self._missing = [port for port in self._find_missing() if port not in forget]
        ports = tuple(sorted((*self._ports, *self._missing), key=_place))[:PORTS_MAX]

        is_survey = (ports, nodes) != self._last_survey or now_s >= self._survey_due_s or bool(forget)
        if is_survey:
            self._last_survey = (ports, nodes)
            self._survey_due_s = now_s + SURVEY_EVERY_S
        talk = self._choose_conversations(ports, now_s, is_survey=is_survey)
        results: Results = {port: {} for port in ports}

        async def ask(node: NodeName, talk: tuple[MailPort, ...]) -> None:
            answer = await self._ask(node, ports=ports, talk=talk, forget=forget, brief=brief)
            for port, result in zip(ports, answer.results, strict=False):
                results[port][node] = result

        # Usually, the other nodes talk only to the ports that have not worked for the first node.
        is_urgent = self._keeping_waiting or self._waiting_since_ms
        batches = [nodes] if is_survey or is_urgent else [nodes[:1], nodes[1:]]
        self._keeping_waiting = set()
        if ports or is_survey:
            for batch in batches:
                talk = tuple(port for port in talk if not _works(results[port]))
                await asyncio.gather(*(ask(node, talk) for node in batch))
        if brief and PortState.BUSY in _states(results):
            self._last_survey = None
        if self._note_late_ports(results, began_ms) and not is_survey:
            self._last_survey = None  # The other ports may hang too.
        counted = self._excuse_missing(results)
        self._conclude(counted, began_ms)
        self._publish(shut_out=self._find_shut_out(counted, began_ms), cleared_ms=cleared_ms)

    def _note_late_ports(self, results: Results, began_ms: int) -> bool:
        """Note the ports that have answered no node yet. Return True if these are the first."""
        unanswered = {port: by_node.values() for port, by_node in results.items() if not _works(by_node)}
        self._late = [port for port, found in unanswered.items() if any(result.late for result in found)]
        silent = [port for port in unanswered if PortState.SILENT in _states_of_port(results[port])]
        earlier = self._waiting_since_ms
        # A service that drops its waiting clients has not answered them either.
        dropped = [port for port in _find_failures(results) if port in earlier]
        self._waiting_since_ms = {port: earlier.get(port, began_ms) for port in (*self._late, *silent, *dropped)}
        return bool(self._late) and not earlier

    def _choose_conversations(
        self, ports: tuple[MailPort, ...], now_s: float, *, is_survey: bool
    ) -> tuple[MailPort, ...]:
        """Return the ports that are talked to in this round, and schedule the next conversations."""
        due: list[MailPort] = []
        if is_survey or now_s >= self._talk_due_s:
            self._talk_due_s = now_s + stretched_s(TALK_EVERY_S)
            self._talk_rounds += 1
            due = self._ports_in_turn(ports)
        in_doubt = [port for port in ports if port in self._failing or self._ports.get(port)]
        in_doubt += [port for port in ports if port in self._late or port.number in self._keeping_waiting]
        if any(port in self._failing and not _states_of_port(self._failing[port]) <= NOT_CONNECTED for port in ports):
            in_doubt = list(ports)  # A fault that only a conversation shows may be on the other ports too.
        talk = tuple(port for port in ports if is_survey or port in due or port in in_doubt)
        if self._is_dovecot_away():
            # An smtpd exits if it cannot reach Dovecot's SASL socket, and Postfix then pauses that port for a minute.
            talk = tuple(port for port in talk if port.service not in DELIVERY_PROTOCOLS or port in self._failing)
            self._last_survey = None
        return talk

    def _is_dovecot_away(self) -> bool:
        """True if the group's Dovecot is down or being restarted. Its ports show that before the executor does."""
        if _has_mailbox_port(self._missing) and not _has_mailbox_port(self._ports):
            return True
        held = self._engine.local.held.get(self._group)
        if held is None:
            return True
        away = {name for name, state in held.resources.items() if state not in RUNNING_STATES}
        away |= {name for name, trouble in held.troubles.items() if trouble.cause in AWAY_CAUSES}
        return any(server.resource.name in away for server in GroupParts(self._spec).dovecot)

    def _find_missing(self) -> list[MailPort]:
        """Return the ports that the group has had on any node, and that this node does not offer now."""
        group = self._spec
        offered = set(map(_place, self._ports))
        known = self._former_ports()
        relayed = ports_of_local_relay(group, known)
        only_elsewhere = [port for port in relayed if not self._parts.prober.has_offered(port)]
        former = (port for port in known if _place(port) not in offered and port not in only_elsewhere)
        addresses = floating_addresses(group) or self._public_addresses()
        return [port for port in former if port.address in addresses and is_checked(group, port)]

    def _excuse_missing(self, results: Results) -> Results:
        """Give up each missing port that has a working alternative. Ignore the others while a service is down."""
        working = [port for port, by_node in results.items() if _works(by_node)]
        replaced = [port for port in self._missing if port not in working and _has_alternative(port, working)]
        kept = tuple(port for port in results if port not in replaced)
        self._parts.prober.keep(self._group, kept)
        held = self._engine.local.held.get(self._group)
        restarting = held and any(trouble.cause in AWAY_CAUSES for trouble in held.troubles.values())
        excused = self._is_critical_service_away() or restarting or maintenance_reason(self._engine.state, self._group)
        return {port: results[port] for port in kept if not (excused and port in self._missing)}

    def _find_shut_out(self, results: Results, began_ms: int) -> dict[NodeName, tuple[int, ...]]:
        """Return the ports to which a node can no longer connect, although another node can."""
        since_ms = {}
        for port, by_node in results.items():
            if port in self._failing or self._ports.get(port):
                continue  # The port fails for all nodes, or the kernel may drop connections because others are waiting.
            for node, result in by_node.items():
                if result.state in NOT_CONNECTED:
                    since_ms[node, port] = self._shut_out_ms.get((node, port), began_ms)
        self._shut_out_ms = since_ms
        lasting: dict[NodeName, list[MailPort]] = {}
        for (node, port), first_ms in since_ms.items():
            if began_ms - first_ms >= LASTING_MS:
                lasting.setdefault(node, []).append(port)
        return {node: _numbers(ports) for node, ports in lasting.items()}

    def _ports_in_turn(self, ports: tuple[MailPort, ...]) -> list[MailPort]:
        """Return one port of each service. A port that is also offered over IPv4 is left out over IPv6."""
        over_ipv4 = {offered.number for offered in self._ports if ":" not in offered.address}
        by_service: dict[bool, list[MailPort]] = {}
        for port in ports:
            if ":" not in port.address or port.number not in over_ipv4:
                by_service.setdefault(port.service in DELIVERY_PROTOCOLS, []).append(port)
        return [service_ports[self._talk_rounds % len(service_ports)] for service_ports in by_service.values()]

    def _closed_on_purpose(self) -> tuple[MailPort, ...]:
        """Return the ports that `hamailctl clear` accepts as closed. An alert must have named them."""
        outage = self._access.outage
        closed: list[MailPort] = []
        if outage is not None:
            only_blocked = outage.partial and _states(self._failing) <= NOT_CONNECTED
            closed += [port for port in self._failing if only_blocked or port in self._missing]
        closed += [port for node, port in self._shut_out_ms if port.number in self._access.shut_out.get(node, ())]
        return tuple(closed)

    def _conclude(self, results: Results, began_ms: int) -> None:
        """Update the failing ports with the results of a round, and publish an outage once they have lasted."""
        for by_node in results.values():
            self._nodes_that_reach |= {
                node for node, result in by_node.items() if result.state is not PortState.UNKNOWN
            }
        failed_now = _find_failures(results)
        failing = failed_now | self._find_undecided(results)
        if self._failing.keys().isdisjoint(failing):
            self._failing_since_ms = min([began_ms, *(self._waiting_since_ms.get(port, began_ms) for port in failing)])
            self._failed_rounds = 0
        self._failing = failing
        if failed_now:
            self._failed_rounds += 1
        lasting = self._has_lasted(began_ms)
        checked = [port for port, by_node in results.items() if _states_of_port(by_node) - {PortState.UNKNOWN}]
        # A node that may only knock on a port does not know it in rounds with a conversation, so look at two rounds.
        known = _numbers([*checked, *self._checked_ports])
        self._checked_ports = checked
        are_all_unchecked = not known and (
            bool(self._ports) or offers_mail(self._spec, self._public_addresses(), self._other_groups())
        )
        could_be_checked = are_all_unchecked and bool(self._checking_nodes())
        self._publish(
            doubt=bool(failed_now) and not lasting,
            outage=self._describe_outage(checked) if failing and lasting else None,
            unchecked=_numbers(port for port in results if port.number not in known and port in self._ports),
            other_server=_numbers(port for port in results if not resource_of(self._spec, port)),
            all_unchecked=are_all_unchecked,
            all_unchecked_since_ms=(self._access.all_unchecked_since_ms or began_ms) if could_be_checked else 0,
        )

    def _has_lasted(self, now_ms: int) -> bool:
        """True if the failing ports are an outage. A silent port has already kept a client waiting for long enough."""
        has_failed_often = self._failed_rounds >= FAILED_ROUNDS_MIN and now_ms - self._failing_since_ms >= LASTING_MS
        if has_failed_often and PortState.SILENT not in _states(self._failing):
            return True
        if not any(map(self._is_silent, self._failing)):
            return False
        return self._access.outage is not None or not all(self._may_be_paused(port, now_ms) for port in self._failing)

    def _is_silent(self, port: MailPort) -> bool:
        """True if a failing port has answered no node for SILENT_S, in one conversation or in several."""
        now_ms = self._parts.shell.time_ms()
        waited_s = (now_ms - self._waiting_since_ms.get(port, now_ms)) / 1000
        is_overdue = waited_s >= stretched_s(SILENT_S) + port.delay_s
        return is_overdue or PortState.SILENT in _states_of_port(self._failing[port])

    def _may_be_paused(self, port: MailPort, now_ms: int) -> bool:
        """True if Postfix accepts no connections just after a restart of a service, which soon ends without help."""
        is_unaccepted = port.service in DELIVERY_PROTOCOLS and bool(self._ports.get(port))
        return is_unaccepted and abs(now_ms - last_restart_ms(self._parts.run_folder, self._group)) < POSTFIX_PAUSE_MS

    def _find_undecided(self, results: Results) -> Results:
        """Return the earlier failures that this round has neither confirmed nor ended."""
        undecided = {}
        for port, earlier in self._failing.items():
            if port not in results or _works(results[port]):
                continue
            states = _states_of_port(results[port])
            conversation_failed = not _states_of_port(earlier) <= NOT_CONNECTED
            # Nothing is learned if no node could be asked, and a slow answer does not end a conversation's failure.
            if not states or (conversation_failed and PortState.BUSY in states):
                undecided[port] = earlier
        return undecided

    def _describe_outage(self, checked: list[MailPort]) -> ClientOutage:
        failing = self._failing
        states = _states(failing)
        working = [port for port in checked if port not in failing]
        missing = all(port in self._missing for port in failing)
        resources = [resource_of(self._spec, port) for port in failing]
        # The test of a spare shows only these two faults of a port. The agents judge the others from inside.
        is_expired_only_here = PortState.EXPIRED in states and self._spares_have_valid_certificates()
        shared = not (is_expired_only_here or self._is_firewalled)
        return ClientOutage(
            kind="tls" if states <= {PortState.TLS, PortState.EXPIRED} else "connect",
            text=self._describe_failures(),
            resource=next(filter(None, resources), ""),
            since_ms=self._failing_since_ms,
            shared=shared,
            busy=all(self._is_busy(port) for port in failing),
            partial=all(_has_alternative(port, working) for port in failing),
            missing=missing,
            ports=_numbers(failing),
            connects=states.isdisjoint(NOT_CONNECTED),
        )

    def _is_busy(self, port: MailPort) -> bool:
        """True if a port may fail only from load. The kernel drops connections when too many of them are waiting."""
        return bool(self._ports.get(port)) or _states_of_port(self._failing[port]) == {PortState.SILENT}

    def _describe_failures(self) -> str:
        ports_by_error: dict[str, list[MailPort]] = {}
        for port, by_node in self._failing.items():
            first_result = next(iter(by_node.values()))
            error = "nothing listens there any more" if port in self._missing else first_result.detail
            ports_by_error.setdefault(error, []).append(port)
        errors = []
        for error, ports in ports_by_error.items():
            addresses = " and ".join(dict.fromkeys(port.address for port in ports))
            errors.append(f"{describe_ports(_numbers(ports))} at {addresses}: {error}")
        nodes = {node for by_node in self._failing.values() for node in by_node}
        return f"{'; '.join(errors)[:ERRORS_CHARS_MAX]} (tried from {' and '.join(sorted(nodes))})"

    def _spares_have_valid_certificates(self) -> bool:
        seconds_left = [
            reading.value
            for reading in self._parts.readings()
            if reading.measure == "certificate_left"
            and reading.group == self._group
            and reading.node != self._engine.me
        ]
        return min(seconds_left, default=0) > CERTIFICATE_MARGIN_S

    async def _check_spares(self, *, again: bool = False) -> None:
        """Check the spares' firewalls. During an outage, also have each spare repeat its test, once or `again`."""
        firewalls = {spare: await self._check_firewall(spare, _numbers(self._ports)) for spare in self._spares()}
        filtered = {spare: firewall.filtered for spare, firewall in firewalls.items() if firewall.filtered}
        closed = {spare: firewall.closed for spare, firewall in firewalls.items() if firewall.closed}
        closed_twice = {spare: ports for spare, ports in closed.items() if spare in self._closed_on_spares}
        self._closed_on_spares = closed
        self._publish(filtered=filtered, closed=closed_twice)
        blocked = [port for port, by_node in self._failing.items() if PortState.BLOCKED in _states_of_port(by_node)]
        self._is_firewalled = await self._is_blocked_here(_numbers(blocked))
        if not self._failing and not self._has_faults_inside():
            self._publish(retested=(), confirmed_ms=0, disturbed_ms=0)
            return
        # A change that broke this node may have been made on the spare too, after its last regular test.
        earlier = () if again else self._access.retested
        tested = [spare for spare in firewalls if spare not in earlier and (await self._ask(spare, retest=True)).tested]
        if tested:
            await asyncio.sleep(stretched_s(HEARTBEAT_WAIT_S))
        self._note_disturbance()
        self._publish(retested=(*earlier, *tested))

    async def _is_blocked_here(self, numbers: tuple[int, ...]) -> bool:
        """True if this node fails the test of a spare's firewall on one of these ports."""
        witnesses_first = sorted(
            self._nodes_that_reach.intersection(self._other_nodes()), key=self._spec.nodes.__contains__
        )
        if not witnesses_first:
            return False
        return bool(await self._knock(witnesses_first[0], self._engine.me, numbers, PortState.BLOCKED))

    async def recheck_spares(self) -> None:
        """Check the spares' firewalls again, and publish any change.

        Ports that are known to be blocked are skipped, because waiting for them would slow down every switchover.
        """
        for spare in self._spares():
            known = self._access.closed
            filtered = self._access.filtered.get(spare, ())
            skipped = set(filtered) - set(self._closed_on_spares.get(spare, ()))
            numbers = tuple(number for number in _numbers(self._ports) if number not in skipped)
            firewall = await self._check_firewall(spare, numbers)
            if firewall.closed != known.get(spare, ()):
                closed = known | {spare: firewall.closed}
                self._closed_on_spares = {node: ports for node, ports in closed.items() if ports}
                self._publish(closed=self._closed_on_spares)
                await asyncio.sleep(stretched_s(HEARTBEAT_WAIT_S))

    def _spares(self) -> list[NodeName]:
        return [node for node in self._other_nodes() if node in self._spec.nodes]

    async def _check_firewall(self, spare: NodeName, numbers: tuple[int, ...]) -> SpareFirewall:
        """Compare which of these ports are blocked at the spare's own address and at this node's.

        A third node checks if it can, because the mail servers often trust each other with all ports.
        """
        me = self._engine.me
        third = next((node for node in self._other_nodes() if node != spare and node in self._nodes_that_reach), None)
        blocked = await self._knock(third or me, spare, numbers, PortState.BLOCKED)
        open_here = await self._knock(third or spare, me, blocked, PortState.WORKS, PortState.REFUSED)
        return SpareFirewall(filtered=blocked, closed=open_here)

    async def _knock(self, by: NodeName, at: NodeName, numbers: tuple[int, ...], *wanted: PortState) -> tuple[int, ...]:
        """Have one node knock on ports at another node's own address, and return those with a `wanted` result."""
        if not numbers:
            return ()
        ports = tuple(MailPort(address="", number=number, service="") for number in numbers)
        answer = await self._ask(by, node=at, ports=ports)
        return tuple(number for number, result in zip(numbers, answer.results, strict=False) if result.state in wanted)


def _find_failures(results: Results) -> Results:
    """Return the failures of each port that has neither worked for any node nor merely been slow."""
    failing = {}
    for port, by_node in results.items():
        failures = {node: result for node, result in by_node.items() if result.state.is_failure}
        if failures and _states_of_port(by_node).isdisjoint({PortState.WORKS, PortState.BUSY}):
            failing[port] = failures
    return failing


def _states_of_port(by_node: ResultsByNode) -> set[PortState]:
    return {result.state for result in by_node.values()}


def _states(results: Results) -> set[PortState]:
    return {state for by_node in results.values() for state in _states_of_port(by_node)}


def _works(by_node: ResultsByNode) -> bool:
    return PortState.WORKS in _states_of_port(by_node)


def _has_alternative(port: MailPort, working: Iterable[MailPort]) -> bool:
    return any(can_replace(other, port) for other in working)


def _has_mailbox_port(ports: Iterable[MailPort]) -> bool:
    return any(port.service not in DELIVERY_PROTOCOLS for port in ports)


def _numbers(ports: Iterable[MailPort]) -> tuple[int, ...]:
    return tuple(sorted({port.number for port in ports}))


def _place(port: MailPort) -> tuple[str, int]:
    """Return the port's address and number, which identify it whatever its service is."""
    return port.address, port.number
