"""Determines whether this node is ready to take over, from its state, its watchdog and a regular "start test".

In a start test, the executor checks whether it could start each group that this node may have to take over. The
heartbeat carries the result. A node that fails the test is still used if there is no better node.
"""

from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model.base import Epoch, GroupName, Incarnation, LogIndex, NodeName, ResourceName
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.reason import Reason, reason
from hamail.core.model.rehearsals import Releases, SpareProof
from hamail.core.model.resource_kinds import essential_resources
from hamail.core.model.resource_reports import MAIL_FOLDERS_LABEL, RETEST_REQUEST_ID, SpareFault, SpareFlaw
from hamail.core.model.state import Phase
from hamail.core.node import group_actions
from hamail.core.node.boot_cleanup import BootCleanup
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.quorum import failure_detector
from hamail.core.quorum.lease import MS
from hamail.core.state.decision_record import ellipsize
from hamail.core.state.proof_of_stop import DOUBTFUL_PHASES, is_silent_without_spare
from hamail.core.timing import stretched_ms
from hamail.core.wording import render_reason

DISK_FULL = reason("unready.disk_full")
PYTHON_GONE = reason("unready.python_gone")
EXECUTOR_TOO_OLD = reason("unready.executor_too_old")


def why_unready(ctx: EngineContext, host: LocalMachine, cleaning: BootCleanup) -> Reason | None:
    """Return why this node could not take a group now, or None if it could."""
    if ctx.fatal_problem:
        return reason("unready.fault", detail=ctx.fatal_problem)
    if ctx.log_problem:
        return reason("unready.log_stalled", detail=ctx.log_problem, rejoining=ctx.rejoining)
    if not ctx.caught_up:
        return ctx.why_gate_is_closed or reason("unready.behind")
    if not failure_detector.hears_majority(ctx.members, ctx.missed_nodes()):
        return reason("unready.no_majority")
    if host.witness:
        return None
    if not host.connected:
        return EXECUTOR_TOO_OLD if host.is_executor_too_old else reason("unready.no_executor")
    if not cleaning.done:
        return cleaning.why_not_done
    for name, status in sorted(host.held.items()):
        if status.state == "stop_failed":
            return reason("unready.stop_failed", group=name)
        group_state = ctx.state.group(name)
        # Report this node as unready until it has stopped a group that is no longer assigned to it.
        if (group_state.owner, group_state.epoch) != (ctx.me, status.epoch):
            return reason("unready.old_epoch", group=name, epoch=status.epoch)
    return None if host.joined else reason("unready.not_joined")


def update_watchdog_status(ctx: EngineContext, host: LocalMachine, watchdog: a.WatchdogStatus) -> None:
    """Store the watchdog status from the executor, and warn if the watchdog is unusable."""
    host.watchdog = watchdog
    if ctx.spec.is_single:
        return  # It has no use for a watchdog.
    if problem := (not watchdog.armed and watchdog.detail) or why_watchdog_too_slow(ctx, host):
        ctx.note("warning", render_reason(problem))


def is_watchdog_armed(ctx: EngineContext, host: LocalMachine) -> bool:
    """True if the watchdog would reset this machine before the other nodes take over.

    The device's actual time-out is checked, because a driver may round the configured value up. A watchdog that is
    deliberately no longer fed also counts as armed.
    """
    return (host.watchdog.armed or host.watchdog.starved) and not why_watchdog_too_slow(ctx, host)


def why_watchdog_too_slow(ctx: EngineContext, host: LocalMachine) -> Reason | None:
    """Return a warning if the watchdog's time-out is longer than the other nodes wait before they take over."""
    waited_s = max(ctx.state.watchdog_timeout_s_max, ctx.spec.watchdog_timeout_s)
    if not (host.watchdog.armed or host.watchdog.starved) or host.watchdog.timeout_s <= waited_s:
        return None
    return reason("unready.watchdog_slow", timeout_s=host.watchdog.timeout_s, waited_s=waited_s)


TEST_INTERVAL_MS = 60_000  # The pause after a start test that found nothing wrong.
# The pause after a failed test of whether this node could start a group. It is short, so that a fix shows quickly.
RETEST_MS = 20_000
# The pause before the next readiness test, after an inconclusive test or after a group has left this node.
QUICK_RETEST_MS = 5_000
# How often to check whether a readiness test can run, while no group needs a test or a start is imminent.
IDLE_POLL_MS = 1_000
# How long to wait for a readiness test's result. This is longer than the executor's own time limit for the test.
ANSWER_TIMEOUT_MS = 170_000
GROUP_CHARS_MAX = 400  # The maximum length of one error text.
HEARTBEAT_CHARS_MAX = 4_000  # The maximum total length of all groups' errors, to keep a heartbeat small.


class SpareTester:
    """Regularly asks the executor to test whether this node could start each group, and keeps the results."""

    def __init__(self, ctx: EngineContext, host: LocalMachine, cleaning: BootCleanup) -> None:
        self.ctx = ctx
        self.host = host
        self.cleaning = cleaning
        # For each tested group, the reason why it could not start on this node, or "" if it could.
        self._errors: dict[GroupName, str] = {}
        # For each group, the resources that failed the test of whether it could start here. The name "" means a fault
        # of the node itself.
        self.faults: dict[GroupName, tuple[ResourceName, ...]] = {}
        # The groups whose only fault on this node is that the mail folders are not linked to the group's storage, each
        # with the error text.
        self.unlinked: dict[GroupName, str] = {}
        self.flaws: dict[GroupName, tuple[SpareFlaw, ...]] = {}  # Why this node would not serve all of a group's users.
        # The files and accounts that differ from those of each group's active node, as set by `DifferenceWatch`.
        self.differences: dict[GroupName, str] = {}
        self.releases: dict[GroupName, Releases] = {}  # Those that differ from the active node's. It sets these too.
        # `RehearsalWatch` sets the next three fields. A rehearsal is a trial of a takeover on this spare.
        self.proofs: dict[GroupName, SpareProof] = {}  # What each group's last rehearsal still proves.
        self.failed_rehearsals: dict[GroupName, SpareFlaw] = {}
        self.machine = ""  # A checksum of this machine, which shows whether it has changed since a rehearsal.
        # The groups that cannot start here because of a persistent fault.
        self.unable: tuple[GroupName, ...] = ()
        self.finished_id = 0  # The request id of the last test with a conclusive result.
        self._due_ns = 0
        self._test_requested = False
        # The id of the test request that the executor has not yet answered, and when it was sent.
        self._open_request: tuple[int, int] | None = None
        self._late: frozenset[tuple[GroupName, ResourceName]] = frozenset()  # The resources whose last test timed out.
        self._held: frozenset[GroupName] = frozenset()  # The groups that ran here at the previous step.
        # The (configuration's log index, executor process) of the last readiness tests. A change repeats the tests.
        self._tested_setup: tuple[LogIndex, Incarnation | None] = (0, None)

    @property
    def all_proofs(self) -> dict[GroupName, SpareProof]:
        """Return `proofs`, with the releases where they differ from the active node's."""
        if not self.releases:
            return self.proofs
        return {name: replace(proof, releases=self.releases.get(name)) for name, proof in self.proofs.items()}

    @property
    def results(self) -> dict[GroupName, str]:
        """For each tested group, the reason why it should go to another node, or "" if it could start here."""
        if not self.ctx.disk_full:
            return self._errors
        mine = (name for name, spec in self.ctx.state.spec.groups.items() if self.ctx.me in spec.nodes)
        worse = {name: why for name, why in self._errors.items() if why}
        return {**dict.fromkeys(mine, render_reason(DISK_FULL)), **worse}

    @property
    def all_flaws(self) -> dict[GroupName, tuple[SpareFlaw, ...]]:
        """The flaws that the last test has found, and those of the rehearsals."""
        flaws = dict(self.flaws)
        for group, flaw in self.failed_rehearsals.items():
            if group not in self.host.held:
                flaws[group] = (*flaws.get(group, ()), flaw)
        return flaws

    @property
    def is_testing(self) -> bool:
        """True while a test is running, or has been requested and has not begun yet."""
        return self._test_requested or self._open_request is not None

    def request_test(self) -> int | None:
        """Schedule a test of whether this node could start its groups. It runs at the next step, or after the current
        test.

        Return a request id as a marker: the new test will have a higher id, and all earlier tests have lower ids.
        Return None if no test can run now.
        """
        self._test_requested = True
        self.ctx.request_tick()
        return self.host.next_id() if self._groups_to_test() else None

    def test_within(self, delay_ms: int) -> None:
        """Bring the next regular test forward, so that it starts in at most `delay_ms`."""
        self._due_ns = min(self._due_ns, self.ctx.now_ns + delay_ms * MS)
        self.ctx.request_tick()

    def check_times_ns(self) -> list[int]:
        """Return when the next readiness test is due, or when the running test times out. Call this after `step`."""
        if self._open_request is not None:
            return [self._open_request[1] + self._stretched_ns(ANSWER_TIMEOUT_MS)]
        return [self._due_ns] if self._groups_to_test() else []

    def step(self) -> None:
        """Drop the results of groups that now run here, and request the next test when it is due."""
        now_ns = self.ctx.now_ns
        held = frozenset(self.host.held)
        if (setup := self._config_index_and_incarnation()) != self._tested_setup:
            self._tested_setup = setup
            self._open_request = None
            self._due_ns = 0
        if held != self._held:
            if self._held - held:
                self._due_ns = min(self._due_ns, now_ns + QUICK_RETEST_MS * MS)
            self._held = held
            self._errors = {name: why for name, why in self._errors.items() if name not in held}
            self.faults = {name: entries for name, entries in self.faults.items() if name not in held}
            self.unlinked = {name: why for name, why in self.unlinked.items() if name not in held}
            self.flaws = {name: entries for name, entries in self.flaws.items() if name not in held}
            self.differences = {name: text for name, text in self.differences.items() if name not in held}
            self.unable = tuple(name for name in self.unable if name not in held)
        if self._open_request is not None and now_ns - self._open_request[1] >= self._stretched_ns(ANSWER_TIMEOUT_MS):
            self._open_request = None
        if self._open_request is not None or (now_ns < self._due_ns and not self._test_requested):
            return
        to_test = self._groups_to_test()
        requested = self._test_requested
        self._test_requested = False
        if not to_test:
            self._due_ns = now_ns + IDLE_POLL_MS * MS
            return
        self._open_request = (self.host.next_id(), now_ns)
        groups = tuple(self.ctx.state.spec.groups[name] for name in to_test)
        self.host.ask_executor(a.CheckSpare(id=self._open_request[0], groups=groups, wanted=requested))

    def on_test_result(self, n: a.SpareChecked) -> None:
        """Store the faults and flaws that the test has found, and schedule the next test."""
        if n.id == RETEST_REQUEST_ID:
            self._test_requested = True
        if self._open_request is None or n.id != self._open_request[0]:
            return  # Ignore a result that belongs to another request or has come too late.
        now_ns = self.ctx.now_ns
        self._open_request = None
        if n.unfinished:
            self._due_ns = now_ns + self._stretched_ns(QUICK_RETEST_MS)
            return
        timeouts = frozenset(
            (group, fault.resource) for group, faults in n.faults.items() for fault in faults if fault.late
        )
        # The resources whose test timed out for the first time. They are not reported as faults yet, because a busy
        # machine can explain one time-out. But a time-out neither clears a known fault nor counts as a pass.
        faulty = {(group, resource) for group, resources in self.faults.items() for resource in resources}
        first_timeouts = timeouts - self._late - faulty
        self._late = timeouts
        if not first_timeouts:
            self.finished_id = n.id
        group_specs = self.ctx.state.spec.groups
        faults_by_group = {
            group: [fault for fault in faults if (group, fault.resource) not in first_timeouts]
            for group, faults in n.faults.items()
            if group in group_specs and group not in self.host.held
        }
        unlinked = [
            group
            for group, faults in faults_by_group.items()
            if {fault.resource for fault in faults} == {MAIL_FOLDERS_LABEL}
        ]
        errors = _truncate_errors(
            {
                group: "; ".join(fault.detail if group in unlinked else _describe_fault(fault) for fault in faults)
                for group, faults in faults_by_group.items()
            }
        )
        self.unlinked = {group: errors[group] for group in unlinked}
        self._errors = errors | dict.fromkeys(unlinked, "")
        self.faults = {
            group: tuple(sorted({fault.resource for fault in faults_by_group[group]}))
            for group, why in self._errors.items()
            if why
        }
        self.unable = tuple(
            group
            for group, why in self._errors.items()
            if why
            and essential_resources(group_specs[group].resources)
            & {fault.resource for fault in n.faults[group] if fault.lasting}
        )
        self.flaws = _truncate_flaws(
            {group: flaws for group, flaws in n.flaws.items() if flaws and group in faults_by_group}
        )
        pause_ms = (
            QUICK_RETEST_MS
            if first_timeouts
            else RETEST_MS
            if any(faults_by_group.values()) or self.flaws
            else TEST_INTERVAL_MS
        )
        self._due_ns = now_ns + self._stretched_ns(pause_ms)

    def _stretched_ns(self, duration_ms: int) -> int:
        return stretched_ms(duration_ms, self.ctx.timings.detection_ms) * MS

    def _config_index_and_incarnation(self) -> tuple[LogIndex, Incarnation | None]:
        return self.ctx.state.config.index, self.host.incarnation

    def _groups_to_test(self) -> tuple[GroupName, ...]:
        """Return the groups to test, which are those that this node may have to take over.

        Return () while a group is starting here or may be about to move here.
        """
        state = self.ctx.state
        me = self.ctx.me
        # The groups that stay on an unreachable node for lack of a spare. This node must keep testing them.
        stranded_groups = {name for name, group_state in state.groups.items() if is_silent_without_spare(group_state)}
        # The groups whose failover is on hold because this node cannot start them. Their active node is fenced only
        # after a new readiness test here has passed.
        blocked_groups = {name for name in self.unable if state.group(name).phase in DOUBTFUL_PHASES}
        starting = any(status.state == "starting" for status in self.host.held.values())
        start_is_near = starting or (
            not blocked_groups and set(group_actions.incoming_groups(state, me)) - stranded_groups
        )
        if start_is_near or not self.host.joined or not self.cleaning.done:
            return ()
        return tuple(
            name
            for name, spec in sorted(state.spec.groups.items())
            if me in spec.nodes and name not in self.host.held and state.group(name).owner != me
            if state.group(name).phase is Phase.ACTIVE or name in stranded_groups | blocked_groups
        )


def _describe_fault(fault: SpareFault) -> str:
    return f"{fault.resource}: {fault.detail}" if fault.resource else fault.detail


def _truncate_errors(errors: dict[GroupName, str]) -> dict[GroupName, str]:
    """Truncate the errors so that all of them fit into a heartbeat."""
    failing = sum(1 for why in errors.values() if why)
    room = min(GROUP_CHARS_MAX, HEARTBEAT_CHARS_MAX // max(1, failing))
    return {group: ellipsize(why, room) for group, why in errors.items()}


def _truncate_flaws(flaws: dict[GroupName, tuple[SpareFlaw, ...]]) -> dict[GroupName, tuple[SpareFlaw, ...]]:
    room = min(GROUP_CHARS_MAX, HEARTBEAT_CHARS_MAX // max(1, sum(map(len, flaws.values()))))
    return {
        group: tuple(replace(flaw, text=ellipsize(flaw.text, room)) for flaw in group_flaws)
        for group, group_flaws in flaws.items()
    }


# Fence agents are armed this long before the owner would be missed, but not before this many heartbeats are missing.
ARM_AHEAD_MS = 1000
ARM_AFTER_HEARTBEATS = 2


class FailoverPreparation:
    """Prepares this node for a failover: tests whether it could start each group, and preloads what a start needs."""

    def __init__(self, ctx: EngineContext, host: LocalMachine, cleaning: BootCleanup) -> None:
        self.ctx = ctx
        self.host = host
        self.cleaning = cleaning
        self.spare = SpareTester(ctx, host, cleaning)
        # The epoch (assignment number) for which each group's start was last prepared, to prepare each move only once.
        self._prepared_epochs: dict[GroupName, Epoch] = {}
        self._armed_ns: dict[NodeName, int] = {}  # For each owner, its last heartbeat before the agents were armed.

    def late_owners(self) -> dict[NodeName, GroupSpec]:
        """Return the owners that will soon be missed and whose fence is not prepared yet, each with a group of it."""
        ctx = self.ctx
        late_ms = max(ARM_AFTER_HEARTBEATS * ctx.timings.heartbeat_ms, ctx.timings.detection_ms - ARM_AHEAD_MS)
        late = {
            name
            for name, peer in ctx.members.peers.items()
            if ctx.now_ns - peer.spoke_ns > late_ms * MS and self._armed_ns.get(name) != peer.spoke_ns
        }
        groups = ctx.state.spec.groups.items() if late else ()
        return {owner: spec for name, spec in groups if (owner := ctx.state.group(name).owner) and owner in late}

    def _arm_fence_agents(self) -> None:
        """Start the agents while `detection` runs out. They end unused if the owner is heard again."""
        spec = self.ctx.state.spec
        for owner, group in self.late_owners().items():
            self._armed_ns[owner] = self.ctx.members.peers[owner].spoke_ns
            usable = (one for one in spec.fence_devices_for(owner) if self.ctx.me in spec.fence_executors(one, owner))
            if (agents := tuple(sorted({device.agent for device in usable}))) and self.host.joined:
                self.host.ask_executor(a.PrepareStart(id=self.host.next_id(), group=group, fence_agents=agents))

    def step(self) -> None:
        self._arm_fence_agents()
        self._prepare_incoming_groups()
        self.spare.step()

    def _prepare_incoming_groups(self) -> None:
        """Let the executor prepare the start while the cluster waits for proof that the former owner is off.

        An owner that is still stopping would answer the probe for its address, so nothing is prepared then.
        """
        state = self.ctx.state
        for name in group_actions.incoming_groups(state, self.ctx.me):
            epoch = state.group(name).epoch
            if (
                self._prepared_epochs.get(name) != epoch
                and state.group(name).phase is not Phase.STOPPING
                and name not in self.host.held
                and self.cleaning.done
                and self.host.joined
            ):
                self._prepared_epochs[name] = epoch
                self.host.ask_executor(a.PrepareStart(id=self.host.next_id(), group=state.spec.groups[name]))
