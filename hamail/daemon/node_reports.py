"""Collects a fresh report from each node about its machine and its network links, for `hamailctl doctor`.

The reports travel over hamail's existing connections. This module stores nothing and makes no decisions. A node that
does not answer is reported as unknown, not as faulty. A slow node is waited for as long as it sends heartbeats.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable

from msgspec import UNSET
from msgspec.structs import replace

from hamail import __version__
from hamail.core.engine.engine import Engine
from hamail.core.model.base import DeviceName, GroupName, NodeName
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.executor_messages import (
    AnyNotice,
    CheckSpare,
    FactsGathered,
    FenceChecked,
    GatherFacts,
    SpareChecked,
)
from hamail.core.model.good_state import Signature
from hamail.core.model.group_parts import GroupParts, has_own_agent
from hamail.core.model.machine_facts import MachineFacts, StorageFacts, underlying_drbd_devices
from hamail.core.model.node_report import LinkFacts, NodeReport
from hamail.core.model.peer_messages import Ping, Pong, ReportAnswer, ReportRequest
from hamail.core.model.plan import NodeFacts
from hamail.core.model.silences import Observation
from hamail.daemon.executor_link import GATHER_ID, ExecutorFailed, ExecutorRpc
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.daemon.transport import dialer
from hamail.daemon.transport.transport import LinkStatus
from hamail.daemon.watch.differences import DifferenceWatch
from hamail.system import interpreter, patience
from hamail.system.packages import dpkg
from hamail.system.tasks import Supervisor, wait_for_event

GATHER_TIMEOUT_S = 9.0  # The time in which the executor must begin to gather facts about this machine.
COLLECT_TIMEOUT_S = patience.NODE_ANSWER_S
PINGS = 5  # A link is measured with this many pings, of which the fastest counts.
PING_TIMEOUT_S = 2.0
SLOW_RTT_US = 50_000  # A link with at least this round-trip time is measured again.
FENCE_TIMEOUT_S = 8.0  # How long to wait, at first, for the checks of the fence devices.
MONITOR_TIMEOUT_S = 8.0  # How long to wait for the executor's immediate check of the running resources.
SPARE_TIMEOUT_S = patience.EXECUTOR_ANSWER_S  # How long to wait for the test of whether this node could take over.
SPARE_POLL_S = 0.5
SPARE_REPEAT_S = 10.0  # For how long a test is repeated after its first inconclusive result.
# Before a move, the slower inspection of a spare's machine is skipped if it passes its start test within this time.
PROMPT_TEST_S = 2.0
# How long to wait for a node to check its storage and addresses. This is longer than the executor's own timeout for
# that check. It is short, because hanging storage must not delay the switchover that cures it.
TROUBLES_TIMEOUT_S = 4.0
HEARTBEAT_POLL_S = 0.01
# The most requests for this node's diagnostic report that one peer may have in progress at a time.
PEER_REQUESTS_MAX = 16


def _storage_after_passed_test(group: GroupSpec) -> dict[str, StorageFacts] | None:
    """Return the group's storage facts with each device marked as present, without an inspection.

    This is valid on a spare that has just passed its start test. Return None if the test may not have read one of the
    devices. A DRBD device counts as present, because the inspection does not look for it either.
    """
    storage = {}
    for disk in GroupParts(group).file_systems:
        # The test is sure to read the device only if hamail's own agent mounts it, and no other resource must start
        # first.
        is_read_by_test = has_own_agent(disk.resource) and not disk.resource.after
        if not is_read_by_test and not underlying_drbd_devices(group, disk.resource.name):
            return None
        facts = StorageFacts(directory=disk.directory, device=disk.device, present=True)
        storage[f"{group.name}/{disk.resource.name}"] = facts
    return storage


class ReportCollector:
    """Builds this node's report, fetches the peers' reports, and answers the peers' requests for reports."""

    def __init__(
        self, engine: Engine, rpc: PeerRpc, executor: ExecutorRpc | None, differences: DifferenceWatch
    ) -> None:
        """Set up the collector. `executor` is None on a witness."""
        self._engine = engine
        self._rpc = rpc
        self._executor = executor
        self._differences = differences
        self._unchecked: set[DeviceName] = set()  # Fence devices whose check has not finished yet.
        self._fences_checked = asyncio.Event()
        self._fence_check_ms: dict[DeviceName, int] = {}
        self._spare_tested = asyncio.Event()
        self._passed: set[GroupName] = set()  # The groups in which the last test has found no fault.
        # `Daemon` replaces these four callbacks. The defaults return empty results.
        self.links: Callable[[], dict[NodeName, LinkStatus]] = dict
        self.exposed_key: Callable[[], str] = str
        self.silences: Callable[[], Observation] = Observation
        self.domains: Callable[[], tuple[str, ...]] = tuple
        self.signatures: Callable[[], tuple[Signature, ...]] = tuple
        self.recheck_spares: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        # The latest inspection of the machine and the latest report. Concurrent callers share these tasks.
        self._facts: asyncio.Task[FactsGathered] | None = None
        self._report: asyncio.Task[NodeReport] | None = None
        self._report_is_for: GroupName = ""  # The group that this report is limited to, if any.
        self._refreshed_s: dict[NodeName, float] = {}  # When `refresh_troubles` last asked each node.
        self._tasks = Supervisor()
        rpc.serve(ReportRequest, self._handle_peer_request, PEER_REQUESTS_MAX, per_peer=True)
        # Answer pings directly instead of in a task, because any delay would distort the measured round-trip time.
        rpc.listen(Ping, lambda sender, ping: rpc.send(sender, Pong(nonce=ping.nonce, at_us=time.time_ns() // 1000)))

    def close(self) -> None:
        self._tasks.cancel()

    def on_notice(self, notice: AnyNotice) -> None:
        if self._executor is not None:
            self._executor.on_notice(notice)
        if isinstance(notice, SpareChecked) and notice.faults:
            self._differences.on_spare_tested()
        match notice:
            # Only the engine's tests have positive ids. The others check a proposed configuration or running groups.
            case SpareChecked(id=number, unfinished="") if number > 0:
                self._passed = {group for group, faults in notice.faults.items() if not faults}
                self._spare_tested.set()
            case FenceChecked():
                self._fence_check_ms[notice.device] = notice.took_ms if notice.ok else 0
                self._unchecked.discard(notice.device)
                if not self._unchecked:
                    self._fences_checked.set()

    async def collect(self) -> tuple[dict[NodeName, NodeReport], dict[NodeName, str]]:
        """Return the reports of the nodes that answered, and for each other node the reason why there is none."""
        reports: dict[NodeName, NodeReport] = {}
        silent: dict[NodeName, str] = {}
        nodes = (self._engine.me, *self._engine.members.peers)
        results = await asyncio.gather(*map(self._fetch_report, nodes), return_exceptions=True)
        for node, result in zip(nodes, results, strict=True):
            if isinstance(result, PeerUnavailable):
                silent[node] = result.reason
            elif isinstance(result, BaseException):
                raise result
            else:
                reports[node] = result
        return reports, silent

    async def node_report(self, node: NodeName, incoming: GroupName = "") -> NodeReport:
        """Return one node's report. If the node does not reply, return a report that contains only the error.

        With `incoming`, the facts about the machine may be limited to the storage of that group. The node's flaws have
        then also reached this node's engine, which judges the order for the move.
        """
        try:
            report = await self._fetch_report(node, incoming)
        except PeerUnavailable as error:
            return NodeReport(at_ms=0, machine_problem=error.reason)
        if incoming:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(patience.stretched_s(TROUBLES_TIMEOUT_S)):
                    await self._until_heard(node, lambda facts: facts.flaws.get(incoming) == report.flaws.get(incoming))
        return report

    async def _until_heard(self, node: NodeName, is_current: Callable[[NodeFacts], bool]) -> None:
        """Wait until a node's heartbeats show what it has replied, because the engine learns only from those."""
        while not is_current(self._engine.facts().node(node)):  # noqa: ASYNC110
            await asyncio.sleep(HEARTBEAT_POLL_S)

    async def refresh_troubles(self, node: NodeName, age_s: float = 0.0) -> None:
        """Have a node check its storage and addresses now, unless it was asked in the last `age_s` seconds.

        Return once the result has reached this node's engine. If the node does not reply, the engine keeps using the
        node's previous result.
        """
        engine = self._engine
        now_s = asyncio.get_running_loop().time
        if now_s() - self._refreshed_s.get(node, -math.inf) < age_s:
            return
        with contextlib.suppress(TimeoutError, PeerUnavailable):
            async with asyncio.timeout(patience.stretched_s(TROUBLES_TIMEOUT_S)):
                if node == engine.me:
                    await self._check_storage_and_addresses()
                elif self._rpc.is_online(node):
                    request = ReportRequest(nonce=0, troubles_only=True)
                    reply = await self._rpc.ask(node, request, ReportAnswer, TROUBLES_TIMEOUT_S)
                    await self._until_heard(node, lambda facts: facts.troubles == reply.report.troubles)
        self._refreshed_s[node] = now_s()

    async def own_report(self, incoming: GroupName = "") -> NodeReport:
        """Build and return this node's report. Concurrent callers share one report if it has all they need."""
        while self._report is not None and not self._report.done() and self._report_is_for not in ("", incoming):
            await asyncio.wait([self._report])
        if self._report is None or self._report.done():
            self._report = self._tasks.report_on_failure("report", self._build_report(incoming))
            self._report_is_for = incoming
        return await asyncio.shield(self._report)

    async def _fetch_report(self, node: NodeName, incoming: GroupName = "") -> NodeReport:
        if node == self._engine.me:
            return await self.own_report(incoming)
        request = ReportRequest(nonce=0, incoming=incoming)
        answer = await self._rpc.ask(node, request, ReportAnswer, COLLECT_TIMEOUT_S, while_online=True, repeatable=True)
        return answer.report

    async def _handle_peer_request(self, request: ReportRequest) -> ReportAnswer:
        if request.troubles_only:
            return ReportAnswer(nonce=0, report=await self._check_storage_and_addresses())
        return ReportAnswer(nonce=0, report=await self.own_report(request.incoming))

    async def _check_storage_and_addresses(self) -> NodeReport:
        """Have the executor check storage and addresses now. Return a report with only the problems found."""
        await asyncio.gather(self.monitor_now(), self.recheck_spares())
        return NodeReport(at_ms=time.time_ns() // 1_000_000, troubles=self._engine.local.troubles.by_group())

    async def monitor_now(self, wait_s: int = 0) -> bool:
        """Have the executor check the storage, addresses and mail servers. Return True if all results have come."""
        if self._executor is None or not self._engine.local.held:
            return False
        request = CheckSpare(id=self._executor.next_id(), groups=(), monitor_now=True, wait_s=wait_s)
        self._differences.refreshed.clear()
        try:
            return not (await self._executor.ask(request, SpareChecked, wait_s + MONITOR_TIMEOUT_S)).unfinished
        except ExecutorFailed:
            return False
        finally:
            self._differences.refreshed.set()

    async def _build_report(self, incoming: GroupName) -> NodeReport:
        """Inspect the machine, measure the links and run all checks at the same time, and combine the results."""
        clock = asyncio.get_running_loop().time
        end_s = clock() + patience.CHECK_S
        peers = tuple(self._engine.members.peers)
        measuring = asyncio.gather(*(self._measure_link(peer) for peer in peers))
        (gathered, is_tested), links, trouble_report, _ = await asyncio.gather(
            self._inspect_and_test(incoming),
            measuring,
            self._check_storage_and_addresses(),
            self._check_fences(),
        )
        links = await asyncio.gather(*map(self._confirm_slow_link, peers, links))
        if gathered.facts and self._unchecked:  # Without facts, the executor hangs, and no result would come.
            await self._wait_for_slow_fences(end_s - clock())
        witness = self._executor is None
        differences = await self._differences.compare()
        exposed_key, os_release, outdated_python = await asyncio.to_thread(self._read_own_files)
        return NodeReport(
            at_ms=time.time_ns() // 1_000_000,
            version=__version__,
            links=dict(zip(peers, links, strict=True)),
            watchdog=None if witness or not self._engine.local.connected else self._engine.local.watchdog,
            fence_ready=dict(self._engine.local.fences.ready),
            fence_check_ms={name: took_ms for name, took_ms in self._fence_check_ms.items() if took_ms},
            spare=dict(self._engine.local.preparation.spare.results),
            spare_is_old=not is_tested,
            unlinked=dict(self._engine.local.preparation.spare.unlinked),
            flaws=self._engine.local.preparation.spare.all_flaws,
            proofs=dict(self._engine.local.preparation.spare.all_proofs),
            differences=differences,
            exposed_key=exposed_key,
            os_release=os_release,
            outdated_python=outdated_python,
            troubles=trouble_report.troubles,
            machine=gathered.facts,
            machine_problem=gathered.problem,
            silences=self.silences(),
            domains=self.domains(),
            signatures=self.signatures(),
        )

    def _read_own_files(self) -> tuple[str, str, str]:
        return self.exposed_key(), dpkg.release(), interpreter.outdated()

    async def _inspect_and_test(self, incoming: GroupName) -> tuple[FactsGathered, bool]:
        """Return the facts about this machine, and whether the spare's test has a fresh result.

        If the inspection fails, the executor or the machine hangs, so the test is not waited for.
        """
        testing = self._tasks.report_on_failure("spare's test", self.test_spare(patience.stretched_s(SPARE_TIMEOUT_S)))
        group = self._engine.state.spec.groups.get(incoming) if incoming else None
        try:
            if group is not None and (storage := _storage_after_passed_test(group)) is not None:
                await asyncio.wait([testing], timeout=patience.stretched_s(PROMPT_TEST_S))
                if testing.done() and testing.result() and incoming in self._passed:
                    return FactsGathered(facts=MachineFacts(storage=storage)), True
            gathered = await (self.gather_facts() if incoming else self._gather_new_facts())
            await asyncio.wait([testing], timeout=None if gathered.facts else SPARE_POLL_S)
            return gathered, testing.done() and testing.result()
        finally:
            testing.cancel()

    async def gather_facts(self) -> FactsGathered:
        """Return the facts about this machine. Concurrent callers share one inspection."""
        if self._facts is None or self._facts.done():
            self._facts = self._tasks.report_on_failure("facts", self._gather_facts())
        return await asyncio.shield(self._facts)

    async def _gather_new_facts(self) -> FactsGathered:
        """Share no inspection that is under way, because it may have missed what an administrator has just changed."""
        if self._facts is not None and not self._facts.done():
            earlier = await asyncio.shield(self._facts)
            if earlier.facts is None:
                return earlier
        return await self.gather_facts()

    async def _gather_facts(self) -> FactsGathered:
        if self._executor is None:
            return FactsGathered(facts=None, problem="a witness has no executor, and nothing to check")
        try:
            return await self._executor.ask(
                GatherFacts(id=GATHER_ID),
                FactsGathered,
                GATHER_TIMEOUT_S,
                longer_while=lambda: self._engine.local.connected,
            )
        except ExecutorFailed as error:
            return FactsGathered(facts=None, problem=error.reason)

    async def _check_fences(self) -> None:
        """Have the executor check the fence devices now, and wait a short time for the results."""
        if self._executor is None:
            return
        self._unchecked = set(self._engine.local.fences.request_checks())
        if not self._unchecked:
            return
        self._fences_checked.clear()
        await wait_for_event(self._fences_checked, FENCE_TIMEOUT_S)

    async def _wait_for_slow_fences(self, left_s: float) -> None:
        """Wait until the remaining checks have ended, so that a device that has just died is not reported as working.

        A device that has failed its last check is not waited for, and keeps that result.
        """
        devices = self._engine.state.spec.fencing
        errors = self._engine.local.fences.ready
        self._unchecked = {name for name in self._unchecked if name in devices and not errors.get(name)}
        if self._unchecked:
            limit_ms = max(devices[name].timeout_ms for name in self._unchecked)
            await wait_for_event(self._fences_checked, min(limit_ms / 1000, left_s))

    async def test_spare(self, limit_s: float = SPARE_TIMEOUT_S) -> bool:
        """Test now whether this node could take over, and return whether the test has ended in time.

        The test is repeated if it was interrupted, for example by a check of a new configuration, or if one of its
        checks has timed out for the first time.
        """
        local = self._engine.local
        spare = local.preparation.spare
        marker = None if self._executor is None else spare.request_test()
        if marker is None:
            return False
        now_s = asyncio.get_running_loop().time
        repeat_until_s = math.inf
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while local.connected and spare.finished_id < marker:
                    if not spare.is_testing:
                        repeat_until_s = min(repeat_until_s, now_s() + patience.stretched_s(SPARE_REPEAT_S))
                        if now_s() > repeat_until_s or spare.request_test() is None:
                            break
                    self._spare_tested.clear()
                    await wait_for_event(self._spare_tested, SPARE_POLL_S)
        return spare.finished_id > marker

    async def _measure_link(self, peer: NodeName) -> LinkFacts:
        """Measure the latency, the clock offset and the largest packet size on the link to a peer."""
        best = await self._fastest_ping(peer)
        silent_ms = self._engine.facts().node(peer).silent_ms
        rtt_us, offset_us = best or (None, None)
        link = self.links().get(peer)
        outdated = link is not None and link.outdated
        reduced_mtus = (
            await asyncio.gather(*(dialer.probe_reduced_mtu(*route) for route in link.routes)) if link and best else []
        )
        mtu = min(filter(None, reduced_mtus), default=0)
        return LinkFacts(
            silent_ms=silent_ms, rtt_us=rtt_us, offset_us=offset_us, outdated=outdated or UNSET, mtu=mtu or UNSET
        )

    async def _confirm_slow_link(self, peer: NodeName, link: LinkFacts) -> LinkFacts:
        """Measure a slow link again, because on a small machine the inspection itself delays the pings."""
        if link.rtt_us is None or link.rtt_us < SLOW_RTT_US:
            return link
        rtt_us, offset_us = await self._fastest_ping(peer) or (link.rtt_us, link.offset_us)
        return replace(link, rtt_us=rtt_us, offset_us=offset_us) if rtt_us < link.rtt_us else link

    async def _fastest_ping(self, peer: NodeName) -> tuple[int, int] | None:
        """Return the round-trip time and clock offset of the fastest of several pings, or None without an answer."""
        answers = []
        for _ in range(PINGS):
            answer = await self._ping(peer)
            if answer is None:
                break
            answers.append(answer)
        return min(answers, default=None)

    async def _ping(self, peer: NodeName) -> tuple[int, int] | None:
        """Return the round-trip time and the clock offset in microseconds, or None if the peer does not answer."""
        began_ns = time.monotonic_ns()
        sent_us = time.time_ns() // 1000
        try:
            pong = await self._rpc.ask(peer, Ping(nonce=0), Pong, PING_TIMEOUT_S, while_online=True)
        except PeerUnavailable:
            return None
        rtt_us = max(1, (time.monotonic_ns() - began_ns) // 1000)
        return rtt_us, pong.at_us - (sent_us + rtt_us // 2)
