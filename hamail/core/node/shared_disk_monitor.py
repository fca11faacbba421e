"""Tests a group's shared disk on all its nodes while any node has a problem with the disk (ADR 48).

If the disk works on no node, a restart, a move or a fence would not help, so the active node waits. Only tests made
after the problem began count, because a spare's routine test may be a minute old.
"""

from msgspec.structs import replace

from hamail.core.decide import resource_failover_rules
from hamail.core.model.base import GroupName
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.executor_messages import CheckSpare, SpareChecked
from hamail.core.model.resource_reports import DiskTest, SpareFault
from hamail.core.model.state import Phase
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.quorum.lease import MS
from hamail.core.state.changes.pending_resource_changes import monitored_resources
from hamail.core.state.decision_record import ellipsize
from hamail.core.state.proof_of_stop import HELD_PHASES
from hamail.core.timing import stretched_ms

TEST_INTERVAL_MS = 3_000  # The pause between two disk tests.
RETRY_MS = 500  # The pause before retrying a disk test that the executor was too busy to run.
# How long a passed disk test stays valid. If no new result arrives within this time, the disk may be hanging.
PASS_VALID_MS = 5_000
# How long to wait for each disk's test result. This is longer than the executor's own time limit for the test.
ANSWER_TIMEOUT_MS = 15_000
# How long hamail keeps ignoring failures after an outage of the shared disk has ended. The delay is needed because the
# paths to a disk array return one by one, and monitors notice that late.
RECOVERY_MS = 20_000
DETAIL_CHARS_MAX = 200  # The maximum length of a test's error text, which is sent in heartbeats.


class SharedDiskMonitor:
    """Runs this node's tests of shared disks, and decides from all nodes' results whether to wait."""

    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self.host = host
        # For each group, the fault found by the last disk test (None if it passed) and the time of that test.
        self._results: dict[GroupName, tuple[SpareFault | None, int]] = {}
        self._groups_to_test: tuple[GroupName, ...] = ()
        self._request: int | None = None  # The id of the last test request to the executor.
        self._due_ns = 0
        # For each group, when this node began to wait for disk test results that some nodes have not yet reported.
        self._undecided_ns: dict[GroupName, int] = {}
        # For each group, the last time at which its shared disk was failing on every node.
        self._outage_ns: dict[GroupName, int] = {}

    @property
    def busy(self) -> bool:
        return bool(self._groups_to_test)

    def step(self) -> None:
        """Work out which groups need disk tests, and ask the executor for the next test when it is due."""
        ctx = self.ctx
        groups_to_test = tuple(name for name in sorted(ctx.state.spec.groups) if self._needs_test(name))
        new_groups, self._groups_to_test = set(groups_to_test) - set(self._groups_to_test), groups_to_test
        self._results = {name: result for name, result in self._results.items() if name in groups_to_test}
        self._undecided_ns = {name: at_ns for name, at_ns in self._undecided_ns.items() if name in groups_to_test}
        for name in groups_to_test:
            # Call `must_wait` only for its side effect, which records the time of a disk outage as early as possible.
            self.must_wait(name)
        if not groups_to_test or not (new_groups or ctx.now_ns >= self._due_ns):
            return
        specs = (ctx.state.spec.groups[name] for name in groups_to_test)
        groups = tuple(replace(spec, resources=self._disks(spec.name)) for spec in specs)
        self._request = self.host.next_id()
        self._due_ns = ctx.now_ns + len(groups_to_test) * self._answer_limit_ns
        # Set `proposed` if the disk problem is new. The executor then interrupts any routine test instead of making
        # this test wait.
        self.host.ask_executor(CheckSpare(id=self._request, groups=groups, proposed=bool(new_groups)))

    def on_test_result(self, n: SpareChecked) -> None:
        if n.id != self._request:
            return
        now_ns = self.ctx.now_ns
        self._due_ns = now_ns + (RETRY_MS if n.unfinished else TEST_INTERVAL_MS) * MS
        for name in (name for name in n.faults if name in self._groups_to_test and name in self.ctx.state.spec.groups):
            disks = {r.name for r in self._disks(name)}
            fault = next((f for f in n.faults[name] if f.resource in disks), None)
            self._results[name] = (fault and replace(fault, detail=ellipsize(fault.detail, DETAIL_CHARS_MAX)), now_ns)

    def _disks(self, group: GroupName) -> tuple[ResourceSpec, ...]:
        return resource_failover_rules.shared_disks(
            monitored_resources(self.ctx.state.spec, group, self.ctx.state.group(group))
        )

    def _needs_test(self, group: GroupName) -> bool:
        """True if the active node requests shared-disk tests, or if the group is down after a failure of its disk."""
        ctx, group_state = self.ctx, self.ctx.state.group(group)
        peer = ctx.members.peers.get(group_state.owner or "")
        test = peer.heartbeat.disks.get(group) if peer is not None and peer.heartbeat is not None else None
        # `test` comes from the active node's heartbeat, and `asks` is its request that all nodes test the disk.
        if self._requests_tests(group) or (test is not None and test.asks and self._can_test_disk(group)):
            return True
        if (
            group_state.phase not in (Phase.IDLE, Phase.STARTING)
            or not (group_state.failed_on or group_state.retries)
            or not group_state.failures
        ):
            return False
        return self._can_test_disk(group) and any(
            r.name == group_state.failures[-1].resource for r in self._disks(group)
        )

    def _can_test_disk(self, group: GroupName) -> bool:
        """True if this node can test the group's shared disk."""
        state = self.ctx.state
        return self.host.connected and self.ctx.me in state.spec.groups[group].nodes and bool(self._disks(group))

    def _requests_tests(self, group: GroupName) -> bool:
        """True if this node runs the group and needs all nodes to test: the disk has a problem, or a stop failed."""
        status = self.host.held.get(group)
        if status is None or status.state == "starting" or group not in self.ctx.state.spec.groups:
            return False
        return self._can_test_disk(group) and (status.state == "stop_failed" or self._has_disk_problem(group))

    def _has_disk_problem(self, group: GroupName) -> bool:
        status = self.host.held[group]
        slow = {name for name, trouble in status.troubles.items() if trouble.cause == "storage-slow"}
        return any(r.name in slow or status.resources.get(r.name) not in ("up", "degraded") for r in self._disks(group))

    def heartbeat_results(self) -> dict[GroupName, DiskTest]:
        return {name: self._own_result(name) for name in self._groups_to_test}

    def _own_result(self, group: GroupName) -> DiskTest:
        fault, at_ns = self._results.get(group, (None, None))
        if fault is not None:
            return DiskTest(
                asks=self._requests_tests(group), problem=fault.detail or fault.resource, lasting=fault.lasting
            )
        valid_ns = stretched_ms(PASS_VALID_MS, self.ctx.timings.detection_ms) * MS
        has_passed = at_ns is not None and self.ctx.now_ns - at_ns < valid_ns
        return DiskTest(asks=self._requests_tests(group), passed=has_passed)

    def faults(self) -> dict[GroupName, SpareFault]:
        """Map each group whose shared disk has just failed its test on this node to the fault that was found."""
        return {name: fault for name, (fault, _) in self._results.items() if fault and name not in self.host.held}

    def has_passed(self, group: GroupName) -> bool:
        return self._own_result(group).passed

    def must_wait(self, group: GroupName) -> bool:
        """True if this node must not yet act on the group's failures, because no node is known to reach the shared
        disk.
        """
        ctx = self.ctx
        recovering = group in self._outage_ns and ctx.now_ns - self._outage_ns[group] < RECOVERY_MS * MS
        if not self._requests_tests(group):
            return recovering
        tests = resource_failover_rules.disk_tests(ctx.state, ctx.facts(), group) | {ctx.me: self._own_result(group)}
        if any(test.passed for test in tests.values()):
            self._undecided_ns.pop(group, None)
            return recovering
        nodes_without_result = [name for name, test in tests.items() if not test.problem]
        if not nodes_without_result:
            self._outage_ns[group] = ctx.now_ns
            self._undecided_ns.pop(group, None)
            return True
        waited_ns = ctx.now_ns - self._undecided_ns.setdefault(group, ctx.now_ns)
        # True if all other nodes have failed the disk test and only this node's result is missing. That happens while
        # this node stops a group, because its executor runs no tests then.
        nobody_else = nodes_without_result == [ctx.me] and len(tests) > 1
        return recovering or nobody_else or waited_ns < max(1, len(self._groups_to_test)) * self._answer_limit_ns

    @property
    def _answer_limit_ns(self) -> int:
        return stretched_ms(ANSWER_TIMEOUT_MS, self.ctx.timings.detection_ms) * MS

    def delays_stop_failure_report(self, group: GroupName) -> bool:
        """True if a failed stop must not be reported yet, because the shared disk is at fault.

        The report would end this node's lease, and the node would then be reset in vain.
        """
        ctx, status = self.ctx, self.host.held.get(group)
        if status is None or status.state != "stop_failed" or not self._requests_tests(group):
            return False
        if ctx.state.group(group).owner != ctx.me or ctx.state.group(group).phase not in HELD_PHASES:
            return False
        hopeless = self._has_disk_problem(group) and resource_failover_rules.why_disk_failed_everywhere(
            ctx.state, group, ctx.at_ms
        )
        return self.must_wait(group) or bool(hopeless)
