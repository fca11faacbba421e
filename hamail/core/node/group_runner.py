"""Starts and stops this node's groups through its executor, and reports the results to the Raft log.

Other nodes take a report of a stop as proof that they may start the group. So a stop is reported only after the
executor has verified it. After that report, this node never starts the group again under the same epoch (assignment
number).
"""

from msgspec.structs import replace

from hamail.core.decide import resource_failover_rules
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, Milestone, NodeName
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.reason import Text, reason
from hamail.core.model.resource_reports import LeaseTerms
from hamail.core.model.state import Phase, Trigger
from hamail.core.node import group_actions
from hamail.core.node.boot_cleanup import BootCleanup
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.last_served import LastServedTracker
from hamail.core.node.local_replicas import CopyManager
from hamail.core.node.log_reports import PendingReports
from hamail.core.node.shared_disk_monitor import SharedDiskMonitor
from hamail.core.quorum.cluster_clock import ClusterClock
from hamail.core.quorum.lease import MS
from hamail.core.wording import render_reason
from hamail.registry import DRAIN_AGENT

STOP_RETRY_MS = 1000  # The pause before retrying a stop that the executor has refused.
# The pause before retrying a stop that failed for lack of the shared disk. The failure is not reported meanwhile.
STOP_AGAIN_MS = 5000
# The causes of planned stops. In these, the group's drain resource waits for mail that is still being transferred.
DRAINED_TRIGGERS = (Trigger.SWITCHOVER, Trigger.STANDBY, Trigger.BAN, Trigger.LEFT, Trigger.FAILBACK, Trigger.STOP)


class GroupRunner:
    """Sends the starts and stops of groups to the executor, and turns its notices into reports for the log."""

    def __init__(
        self,
        ctx: EngineContext,
        host: LocalMachine,
        cleaning: BootCleanup,
        reports: PendingReports,
        served: LastServedTracker,
        clocks: ClusterClock,
    ) -> None:
        self.ctx = ctx
        self.host = host
        self.cleaning = cleaning
        self.reports = reports
        self.served = served
        self._clocks = clocks
        # The (group, assignment number) pairs already started or stopped here. Each pair may start only once.
        self._begun: set[tuple[GroupName, Epoch]] = set()
        self._stopping: set[tuple[GroupName, Epoch]] = set()  # Stops that the executor has not yet answered.
        self._stop_retry_ns: dict[GroupName, int] = {}  # When each refused stop may be retried.
        self._withheld_ns: dict[GroupName, int] = {}  # Since when the report of each failed stop has been delayed.
        # The executor's error for each start that it refused. The error is reported once the follow-up stop has ended.
        self._refused_starts: dict[tuple[GroupName, Epoch], str] = {}
        self._why_down: dict[tuple[GroupName, Epoch], Text] = {}  # The reason for each stop, for its report.

    @property
    def busy(self) -> bool:
        """True while a stop is under way."""
        return bool(self._stopping or self._refused_starts)

    def on_reconnected(self) -> None:
        """After the executor has reconnected, forget unanswered requests and trust only its list of running groups."""
        for records in (self._stopping, self._refused_starts, self._stop_retry_ns, self._why_down):
            records.clear()
        self._begun = {(name, status.epoch) for name, status in self.host.held.items()}

    def on_refused(self, request: a.StartGroup | a.StopGroup, why: str) -> None:
        match request:
            case a.StartGroup(group=spec, epoch=epoch):
                # Request a stop even though the start was refused, because only a verified stop proves that nothing
                # runs here.
                self.host.held.pop(spec.name, None)
                self._refused_starts[spec.name, epoch] = why
                self.stop(group_actions.StopStep(spec.name, epoch, reason("stop.start_refused")))
            case a.StopGroup(group=group, epoch=epoch):
                self._stopping.discard((group, epoch))
                self._stop_retry_ns[group] = self.ctx.now_ns + STOP_RETRY_MS * MS
                if (status := self.host.held.get(group)) is not None and status.state == "stopping":
                    self.host.held[group] = replace(status, state="up")

    def start(self, step: group_actions.StartStep, copies: CopyManager) -> None:
        """Ask the executor to start the group, at most once per epoch, as soon as its replicas may be promoted."""
        key = (step.group, step.epoch)
        if self.reports.has_pending(*key):
            # Do not start the group, because this node has given it up, although the log does not show that yet.
            return
        if key in self._begun:
            # The group was already started under this assignment, but the outcome is unknown. So stop it instead of
            # starting it again.
            if key not in self._refused_starts:
                self.stop(group_actions.StopStep(step.group, step.epoch, reason("stop.start_unknown")))
            return
        if (terms := copies.promotion_instructions(step.group)) is None:
            return
        self._begun.add(key)
        spec, group_state = self.ctx.state.spec.groups[step.group], self.ctx.state.group(step.group)
        soft_ns, hard_ns = group_actions.deadlines(self.host.leases[step.group], self.ctx.timings)
        self.host.held[step.group] = a.GroupStatus(epoch=step.epoch, state="starting", soft_ns=soft_ns, hard_ns=hard_ns)
        partly = resource_failover_rules.may_run_partly(self.ctx.state, self.ctx.facts(), step.group, self.ctx.me)
        self.host.ask_executor(
            a.StartGroup(
                id=self.host.next_id(),
                group=spec,
                epoch=step.epoch,
                soft_ns=soft_ns,
                hard_ns=hard_ns,
                evidence=group_state.evidence,
                copies=terms,
                lease=self.lease_terms(step.group),
                partly=partly,
                stopped=group_state.stopped_services,
            )
        )

    def lease_terms(self, group: GroupName) -> LeaseTerms | None:
        """Return what the address agent needs to keep the group's addresses away from a former owner that still runs.

        This does not depend on how the group came here, so it also holds after a restart or a second grant.
        """
        state, lease = self.ctx.state, self.host.leases[group]
        spec = state.spec.groups.get(group)
        if spec is None or spec.requires is not RequiredProof.COPIES:
            return None

        def has_rejoined(node: NodeName) -> bool:
            beat = peer.heartbeat if (peer := self.ctx.members.peers.get(node)) else None
            return beat is not None and beat.ready and group not in beat.resources and node not in missed

        missed = self.ctx.missed_nodes()
        absent = {node: state.node(node).macs for node in spec.nodes if node != self.ctx.me and not has_rejoined(node)}
        return LeaseTerms(epoch=lease.epoch, requested_ns=lease.upheld_ns, absent=absent)

    def stop_if_due(self, step: group_actions.StopStep) -> None:
        status = self.host.held.get(step.group)
        if status is None and not self.host.joined:
            # No stop is needed: this restarted node is about to rejoin, which cancels all its group assignments.
            return
        if (status is None or status.state == "stop_failed") and self.reports.has_pending(step.group, step.epoch):
            # Do not stop the group again. This node has already given it up, although the log does not show that yet.
            return
        self.stop(step)

    def retry_stops_after_disk_outage(self, disks: SharedDiskMonitor) -> None:
        """Retry each stop that failed because the shared disk was unavailable, once the disk passes its test again."""
        now_ns = self.ctx.now_ns
        withheld = [name for name in self.host.held if disks.delays_stop_failure_report(name)]
        self._withheld_ns = {name: self._withheld_ns.get(name, now_ns) for name in withheld}
        for name, since_ns in self._withheld_ns.items():
            if disks.has_passed(name) and self.cleaning.done and now_ns - since_ns >= STOP_AGAIN_MS * MS:
                self.reports.drop_unsent_stop_failure(name)
                self.stop(group_actions.StopStep(name, self.ctx.state.group(name).epoch, reason("stop.disk_answers")))

    def stop(self, step: group_actions.StopStep) -> None:
        """Ask the executor to stop the group, unless that stop is under way or was refused a moment ago."""
        key = (step.group, step.epoch)
        if key in self._stopping or self.ctx.now_ns < self._stop_retry_ns.get(step.group, 0):
            return
        self._stopping.add(key)
        self._why_down.setdefault(key, "" if self.ctx.state.group(step.group).phase is Phase.STOPPING else step.why)
        if (status := self.host.held.get(step.group)) is not None:
            self.host.held[step.group] = replace(status, state="stopping")
        request = a.StopGroup(id=self.host.next_id(), group=step.group, epoch=step.epoch, why=render_reason(step.why))
        is_ordered = self.ctx.state.spec.is_single and bool(self.ctx.state.group(step.group).stopped)
        self.host.ask_executor(replace(request, unplanned=self._drain_must_not_wait(step.group), ordered=is_ordered))

    def _drain_must_not_wait(self, group: GroupName) -> bool:
        """True if the stop is unplanned, so that the group's drain resource must not wait for mail."""
        group_state, spec = self.ctx.state.group(group), self.ctx.state.spec.groups.get(group)
        planned = group_state.phase is Phase.STOPPING and group_state.trigger in DRAINED_TRIGGERS
        drains = spec is not None and any(r.agent == DRAIN_AGENT for r in spec.resources)
        return drains and not planned

    def _set_held_state(self, group: GroupName, epoch: Epoch, state: str) -> None:
        """Set the state of a group on this node, or forget the group if `state` is "".

        `epoch` is the assignment number that the executor's report refers to. A report for an older epoch is ignored. A
        report for a newer epoch is accepted, because a stop under that epoch also removes what older epochs left
        running.
        """
        status = self.host.held.get(group)
        if status is not None and status.epoch <= epoch:
            del self.host.held[group]
            if state:
                self.host.held[group] = replace(status, state=state)

    def on_group_up(self, n: a.GroupUp) -> None:
        status = self.host.held.get(n.group)
        if status is None or status.epoch != n.epoch:
            return
        if status.state == "starting":
            self.host.held[n.group] = replace(status, state="up")
        command = c.GroupStarted(
            at_ms=self.ctx.at_ms,
            group=n.group,
            node=self.ctx.me,
            epoch=n.epoch,
            stamps=self._clocks.to_cluster_time(n.stamps),
        )
        self.reports.submit(f"started {n.group} {n.epoch}", command)

    def on_start_failed(self, n: a.GroupStartFailed) -> None:
        self._begun.add((n.group, n.epoch))
        # The report of a failed start also answers any pending stop request for the group.
        self._stopping.discard((n.group, n.epoch))
        self._set_held_state(n.group, n.epoch, "" if n.clean else "stop_failed")
        command = c.StartFailed(
            at_ms=self.ctx.at_ms,
            group=n.group,
            node=self.ctx.me,
            epoch=n.epoch,
            resource=n.resource,
            clean=n.clean,
            detail=n.detail,
        )
        self.reports.submit(f"start failed {n.group} {n.epoch}", command)

    def on_group_down(self, n: a.GroupDown) -> None:
        """Report a verified stop to the log: as a release of the group, or as a failed start if that was refused."""
        key = (n.group, n.epoch)
        self._stopping.discard(key)
        # The group is about to be reported as stopped, so it must never start again under this epoch (assignment
        # number).
        self._begun.add(key)
        # Use the recorded reason for the stop. Without one, a failed cleanup means that the executor is shutting down,
        # because the executor begins its shutdown by reporting such a failure.
        why = self._why_down.pop(key, reason("stop.executor_stopped") if self.cleaning.failed else "")
        self._set_held_state(n.group, n.epoch, "")
        if (refusal := self._refused_starts.pop(key, None)) is not None:
            self.on_start_failed(
                a.GroupStartFailed(group=n.group, epoch=n.epoch, resource="executor", detail=refusal, clean=True)
            )
            return
        group_state = self.ctx.state.group(n.group)
        if group_state.owner == self.ctx.me and group_state.epoch == n.epoch:
            released = c.GroupReleased(
                at_ms=self.ctx.at_ms,
                group=n.group,
                node=self.ctx.me,
                epoch=n.epoch,
                stamps=self._clocks.to_cluster_time(n.stamps) or {Milestone.STOPPED: self.ctx.at_ms},
                reason=reason("move.released_because", why=why) if why else "",
                served_ms=self.served.until_ms(n.group, n.epoch),
            )
            self.reports.submit(f"released {n.group} {n.epoch}", released)

    def on_stop_failed(self, n: a.GroupStopFailed) -> None:
        key = (n.group, n.epoch)
        self._stopping.discard(key)
        self._set_held_state(n.group, n.epoch, "stop_failed")
        if (refusal := self._refused_starts.pop(key, None)) is not None:
            detail = f"{refusal}; and {n.detail}"
            self.on_start_failed(
                a.GroupStartFailed(group=n.group, epoch=n.epoch, resource=n.resource, detail=detail, clean=False)
            )
            return
        self.reports.report_stop_failed(n.group, n.epoch, n.resource, n.detail)

    def on_deadline_passed(self, n: a.DeadlinePassed) -> None:
        self.ctx.note("warning", f"the lease of {n.group} was not renewed in time: the dead-man's switch stops it")
        self._why_down[n.group, n.epoch] = reason("stop.lease_expired")
        self._set_held_state(n.group, n.epoch, "stopping")
