"""Starts, monitors and reconnects this node's replicas ("copies") through the executor.

A replica is one node's copy of a replicated resource, such as a mirrored disk or a database. The one on the active node
is the "primary". The log marks each replica as up to date (`current`) or outdated. To "seed" a replica is to overwrite
it with a full copy of the primary's data.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from hamail.core.decide import placement
from hamail.core.model.base import Epoch, GroupName, LogIndex, NodeName, ResourceName
from hamail.core.model.executor_messages import CopyJob, CopyJobResult, RunCopyJob
from hamail.core.model.log_commands import MarkCopyCurrent, SeedEnded
from hamail.core.model.resource_reports import CopyInstructions, CopyReport, Data, Link, Role
from hamail.core.model.state import CopyRecord, GroupState, Phase
from hamail.core.node.boot_cleanup import BootCleanup
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.replica_sync_tracking import PrimaryCopyTracker
from hamail.core.node.restored_node import RestoredCopyGuard
from hamail.core.quorum import failure_detector
from hamail.core.quorum.lease import MS
from hamail.core.state import placement_vetoes, replica_eligibility
from hamail.core.state.proof_of_stop import HELD_PHASES, RUNNING_PHASES
from hamail.core.timing import stretched_ms


def report_synced_replicas_of_idle_group(
    ctx: EngineContext, group: GroupName, resource: ResourceName, asked_in: GroupState, own: CopyReport
) -> None:
    """While no node runs the group, report other replicas as up to date once they are in sync with this node's replica.

    This lets a mirrored disk catch up while the group has no owner (ADR 46). `own` is the resource agent's report, and
    `asked_in` is the group's state when that report was requested. The earlier state matters because a report from
    before the group's last write would prove nothing.
    """
    copies = asked_in.copies.get(resource, {})
    own_record = copies.get(ctx.me)
    if asked_in.owner is not None or own_record is None or not own_record.current:
        return
    if placement.copy_report_veto(resource, own_record, own):
        return
    for node, peer in own.peers.items():
        copy = copies.get(node)
        if (
            peer.link is Link.IN_STEP
            and copy is not None
            and not copy.current
            and not replica_eligibility.must_stay_out_of_date(copy)
        ):
            command = MarkCopyCurrent(
                at_ms=ctx.at_ms,
                group=group,
                node=ctx.me,
                epoch=asked_in.epoch,
                resource=resource,
                copy=node,
                mark=copy.mark,
                generation=own.generation,
            )
            ctx.propose(f"copy current {group} {resource} {node} {copy.mark}", command)


MONITOR_MS = 2000  # The normal interval between two status checks of a replica.
FAST_MONITOR_MS = 250  # The short interval for checking a replica that is about to be marked outdated or up to date.
# How long replicas are monitored at the fast interval after their state or their group's state has changed.
FAST_MONITOR_PERIOD_MS = 10_000
# The interval at which the resource agent is asked to reconnect an outdated replica (its `replicate` job).
REPLICATE_AGAIN_MS = 5000
# The (minimum, maximum) pause after a failed replica job. The pause doubles with each failure.
RETRY_PAUSE_RANGE_MS = (1000, 60_000)
SEEDING_REPORT = CopyReport(role=Role.STOPPED, data=Data.PARTIAL, detail="it is being seeded")


@dataclass
class LocalCopy:
    """The state of one replicated resource on this node."""

    group: GroupName
    resource: ResourceName
    report: CopyReport | None = None
    problem: str = ""  # The error of the last job, not counting routine monitoring.
    request: RunCopyJob | None = None  # The job that the executor has not answered yet.
    next_monitor_ns: int = 0
    retry_ns: int = 0  # Until this time, only status checks run, because the last job failed or came too soon.
    failures: int = 0  # The number of jobs that have failed in a row.
    # The primary node that this replica replicates from, and the configured replication delay in milliseconds.
    follows: tuple[NodeName, int] | None = None
    next_replicate_ns: int = 0
    seed_order: LogIndex = 0  # The index of the log entry that requested the full resync (seed) in progress.
    seed_result: SeedEnded | None = None
    held_epoch: Epoch = 0  # The epoch under which the executor runs the group, or 0 if it does not run it.
    last_state: object = None  # The state of the group and the replica at the previous step, to detect changes.
    changed_ns: int = 0  # When `last_state` last changed.
    # The tracker of which other replicas are up to date, while this node owns the group.
    primary: PrimaryCopyTracker | None = None
    # The tracker and the group's state at the time when the last job was requested.
    primary_at_request: PrimaryCopyTracker | None = None
    group_at_request: GroupState | None = None


class CopyManager:
    """Runs one job at a time for each local replica, so that it reaches the state that the log asks for."""

    def __init__(self, ctx: EngineContext, host: LocalMachine, cleaning: BootCleanup) -> None:
        self.ctx = ctx
        self.host = host
        self.cleaning = cleaning
        self.restoration = RestoredCopyGuard(ctx, host)
        self._local_copies: dict[tuple[GroupName, ResourceName], LocalCopy] = {}
        self._config: LogIndex = 0
        self._caught_up_index: LogIndex = 0

    def reports(self) -> dict[GroupName, dict[ResourceName, CopyReport]]:
        """Return the status reports of this node's replicas, to be sent in the heartbeat."""
        reports: dict[GroupName, dict[ResourceName, CopyReport]] = {}
        for replica in self._local_copies.values() if self.host.connected else ():
            if (own := self.restoration.corrected_report(replica.group, replica.resource, replica.report)) is not None:
                if replica.primary is not None and own.role is Role.PRIMARY:
                    own = replace(
                        own,
                        peers={
                            n: replica.primary.peer_with_lag(own, n, copy) for n, copy in replica.primary.peers.items()
                        },
                    )
                reports.setdefault(replica.group, {})[replica.resource] = replace(
                    own, detail=own.detail or replica.problem
                )
        return reports

    def check_times_ns(self) -> list[int]:
        return [replica.next_monitor_ns for replica in self._local_copies.values() if replica.request is None]

    def on_reconnected(self) -> None:
        """Forget all open requests, because their outcome is unknown after the executor has reconnected."""
        for replica in self._local_copies.values():
            replica.request, replica.report, replica.next_monitor_ns = None, None, 0

    def promotion_instructions(self, group: GroupName) -> dict[ResourceName, CopyInstructions] | None:
        """Return the instructions for promoting this node's replicas when the group starts.

        Return None if the promotion must wait until the Raft log has recorded a change in replica state.
        """
        replicas = [replica for replica in self._local_copies.values() if replica.group == group]
        if any(self.restoration.is_restored_and_tracked(group, replica.resource) for replica in replicas):
            return None
        facts = self.ctx.facts() if replicas else None
        # This is a list, so that every replica is prepared even if an earlier one must wait.
        are_prepared = [
            replica.primary is not None and facts and replica.primary.prepare_promotion(replica.report, facts)
            for replica in replicas
        ]
        if not all(are_prepared):
            return None
        return {replica.resource: self._terms(replica) for replica in replicas}

    def step(self) -> None:
        state = self.ctx.state
        self._caught_up_index = self._caught_up_index or state.applied
        if self._config != state.config.index:
            self._config = state.config.index
            groups = (spec for spec in state.spec.groups.values() if self.ctx.me in spec.nodes)
            keys = [
                (spec.name, resource) for spec in groups for resource in replica_eligibility.replicated_resources(spec)
            ]
            self._local_copies = {key: self._local_copies.get(key) or LocalCopy(*key) for key in keys}
        for replica in self._local_copies.values():
            self._note_changes(replica)
            self.restoration.step(replica.group, replica.resource, replica.report)
            if (self.cleaning.done and self.host.joined) or state.maintenance.on:
                self._step_copy(replica)

    def _note_changes(self, replica: LocalCopy) -> None:
        """Follow changes of the group and of the replica, and schedule an immediate status check after each."""
        ctx, group_state = self.ctx, self.ctx.state.group(replica.group)
        if group_state.owner != ctx.me:
            replica.primary = None
        elif replica.primary is None or replica.primary.epoch != group_state.epoch:
            replica.primary = PrimaryCopyTracker(
                ctx, replica.group, replica.resource, group_state.epoch, self._caught_up_index
            )
        held = self.host.held.get(replica.group)
        if (epoch := held.epoch if held is not None else 0) != replica.held_epoch:
            # The group has started or stopped on this node, so the replica's role has changed. Discard its old status
            # report and monitor it again at once.
            replica.held_epoch, replica.report, replica.next_monitor_ns = epoch, None, 0
        incarnations = [ctx.state.node(node).incarnation_index for node in ctx.spec.groups[replica.group].nodes]
        current_state = (
            group_state.epoch,
            group_state.phase,
            group_state.copies.get(replica.resource),
            held and held.resources.get(replica.resource),
            incarnations,
        )
        if current_state != replica.last_state:
            replica.last_state, replica.changed_ns, replica.next_monitor_ns, replica.next_replicate_ns = (
                current_state,
                ctx.now_ns,
                0,
                0,
            )
        if replica.seed_result is not None and self._log_record(replica).seed == replica.seed_result.order:
            ctx.propose(
                f"seed ended {replica.group} {replica.resource} {replica.seed_result.order}", replica.seed_result
            )

    def _log_record(self, replica: LocalCopy) -> CopyRecord:
        """Return the log's record of this node's replica. A replica without a record counts as up to date."""
        return (
            self.ctx.state.group(replica.group)
            .copies.get(replica.resource, {})
            .get(self.ctx.me, CopyRecord(current=True))
        )

    def _step_copy(self, replica: LocalCopy) -> None:
        """Ask the executor to run the replica's next job.

        During maintenance, a primary still counts as the primary even if the executor does not list its group, because
        the executor may have restarted while the primary kept running.
        """
        held, group_state = self.host.held.get(replica.group), self.ctx.state.group(replica.group)
        if held is None and not (replica.primary is not None and self.ctx.state.maintenance.on):
            self._request_job(replica, self._next_copy_job(replica), 0)
            return
        up = held is None or (
            held.epoch == group_state.epoch and held.resources.get(replica.resource) in ("up", "degraded")
        )
        if replica.primary is not None and up:
            promoted = (
                replica.report is not None and replica.report.role is Role.PRIMARY and group_state.phase in HELD_PHASES
            )
            if promoted and replica.report is not None:
                replica.primary.step(replica.report, self.ctx.facts())
            again = self.ctx.now_ns >= replica.next_replicate_ns
            replicate = (
                promoted and replica.resource in group_state.copies and replica.primary.must_replicate(again=again)
            )
            self._request_job(replica, CopyJob.REPLICATE if replicate else None, held.epoch if held is not None else 0)
        else:
            replica.report, replica.next_monitor_ns = None, self.ctx.now_ns + MONITOR_MS * MS
            if replica.primary is not None:
                replica.primary.applied_released = None

    def _next_copy_job(self, replica: LocalCopy) -> CopyJob | None:
        """Return the next job for a replica that is not the primary.

        A replica is stopped or fully resynced (seeded) only after the log marks it as outdated. Before that, writes on
        the primary would wait for it.
        """
        state, own, copy, primary = (
            self.ctx.state,
            replica.report,
            self._log_record(replica),
            self._primary_to_follow(replica),
        )
        in_maintenance = (
            placement_vetoes.maintenance_reason(state, replica.group) or state.node(self.ctx.me).maintenance is not None
        )
        if own is None or replica.primary is not None or in_maintenance or state.node(self.ctx.me).left is not None:
            return None
        if own.role in (Role.PRIMARY, Role.FAILED):
            return CopyJob.STOP
        if copy.seed and not copy.current:
            return (
                CopyJob.SEED
                if primary and (replica.seed_result is None or replica.seed_result.order != copy.seed)
                else None
            )
        if (copy.suspended or copy.diverged) and not copy.current:
            return None if own.role is Role.STOPPED else CopyJob.STOP
        if own.data is Data.DIVERGED or self.restoration.must_stay_down(replica.group, replica.resource):
            return None
        if not copy.current and not self._has_latest_log():
            # Starting or reconnecting an outdated replica drops the writes that the primary lacks. This node may have
            # missed a forced promotion, after which those writes must be kept.
            return None
        if own.role is Role.STOPPED:
            # Start a stopped replica, unless it is a former primary. The group's next owner decides how a former
            # primary starts.
            return None if copy.primary else CopyJob.START
        if own.apart and state.group(replica.group).owner is None and self.ctx.now_ns >= replica.next_replicate_ns:
            # Reconnect although the group has no owner, because two mirrored disks can synchronise without a primary.
            return CopyJob.REPLICATE
        again = not copy.current and self.ctx.now_ns >= replica.next_replicate_ns
        recorded = replica.resource in state.group(replica.group).copies
        return (
            CopyJob.REPLICATE
            if recorded and primary and ((primary, self._terms(replica).delay_ms) != replica.follows or again)
            else None
        )

    def _has_latest_log(self) -> bool:
        """True if this node forms a majority with the nodes that it hears and that are not ahead of it in the log."""
        ctx = self.ctx
        beats = {node: peer.heartbeat for node, peer in ctx.members.peers.items()}
        ahead = {node for node, beat in beats.items() if beat is not None and beat.applied > ctx.state.applied}
        return failure_detector.hears_majority(ctx.members, ctx.missed_nodes() | ahead)

    def _primary_to_follow(self, replica: LocalCopy) -> NodeName:
        """Return the node that this replica should replicate from, or "" if there is none yet.

        During a move, replication from the new owner is delayed, because a former primary that has started to replicate
        can no longer take the group back.
        """
        group_state = self.ctx.state.group(replica.group)
        if (
            group_state.owner in (None, self.ctx.me)
            or group_state.phase not in RUNNING_PHASES
            or group_state.owner is None
        ):
            return ""
        if group_state.phase is Phase.ACTIVE:
            return group_state.owner
        report = placement.copy_report(self.ctx.facts(), replica.group, replica.resource, group_state.owner)
        slow = self.ctx.now_ns - replica.changed_ns >= self.ctx.timings.detection_ms * MS
        return group_state.owner if slow and report is not None and report.waiting else ""

    def _terms(self, replica: LocalCopy) -> CopyInstructions:
        """Return the instructions that the resource agent gets with each job for this replica."""
        spec, copy = self.ctx.spec.groups[replica.group], self._log_record(replica)
        recorded = replica.resource in self.ctx.state.group(replica.group).copies
        new = not (copy.current or copy.since_ms)
        return CopyInstructions(
            nodes={node: self.ctx.spec.nodes[node].address for node in spec.nodes},
            primary=self._primary_to_follow(replica),
            alone=replica.primary.released_copies() if replica.primary is not None else (),
            superseded=not (copy.current or new),
            new=new,
            forced=copy.forced,
            run=copy.run if recorded and not (copy.primary or copy.forced) else None,
            generations=replica.primary.generations() if replica.primary is not None else (),
            delay_ms=replica_eligibility.replicated_resources(spec)[replica.resource].delays_ms.get(self.ctx.me, 0),
        )

    def _request_job(self, replica: LocalCopy, job: CopyJob | None, epoch: Epoch) -> None:
        """Ask the executor to run `job` on the replica.

        If `job` is None or its retry pause is not over, request the routine status check instead, if that is due.
        """
        now_ns = self.ctx.now_ns
        if replica.request is not None:
            return
        if job is None or now_ns < replica.retry_ns:
            if now_ns < replica.next_monitor_ns:
                return
            job = CopyJob.MONITOR
        replica.primary_at_request, replica.group_at_request = replica.primary, self.ctx.state.group(replica.group)
        if job is CopyJob.REPLICATE and replica.primary is not None:
            replica.primary.on_replicate_requested(self.ctx.facts())
        if job is CopyJob.SEED:
            replica.seed_order, replica.report = self._log_record(replica).seed, SEEDING_REPORT
        terms = self._terms(replica)
        replica.request = RunCopyJob(
            id=self.host.next_id(), group=replica.group, resource=replica.resource, job=job, epoch=epoch, terms=terms
        )
        self.host.ask_executor(replica.request)

    def on_refused(self, request: int, why: str) -> None:
        self.on_job_result(CopyJobResult(id=request, problem=why))

    def on_job_result(self, n: CopyJobResult) -> None:
        replica = next(
            (
                replica
                for replica in self._local_copies.values()
                if replica.request is not None and replica.request.id == n.id
            ),
            None,
        )
        if replica is None or replica.request is None:
            return
        request, replica.request, now_ns = replica.request, None, self.ctx.now_ns
        held = self.host.held.get(replica.group)
        if request.epoch != (held.epoch if held is not None else 0):
            return  # Ignore the result, because the replica's role has changed since the job was requested.
        if n.report is not None:
            replica.report = n.report
            if (
                replica.group_at_request is not None
                and (own := self.reports().get(replica.group, {}).get(replica.resource)) is not None
            ):
                report_synced_replicas_of_idle_group(
                    self.ctx, replica.group, replica.resource, replica.group_at_request, own
                )
        elif request.job is not CopyJob.MONITOR or replica.report is None:
            replica.problem = n.problem
        if request.job is not CopyJob.MONITOR:
            self._finish_job(replica, request, n)
        elif n.report is not None and n.report.role is Role.COPY and self._log_record(replica).current:
            replica.problem = ""
        has_outdated_copy = not all(
            copy.current for copy in self.ctx.state.group(replica.group).copies.get(replica.resource, {}).values()
        )
        hurry = (has_outdated_copy and now_ns - replica.changed_ns < FAST_MONITOR_PERIOD_MS * MS) or (
            replica.primary is not None and replica.primary.has_pending_change
        )
        pause_ms = FAST_MONITOR_MS if hurry else MONITOR_MS
        replica.next_monitor_ns = now_ns + stretched_ms(pause_ms, self.ctx.timings.detection_ms) * MS

    def _finish_job(self, replica: LocalCopy, request: RunCopyJob, n: CopyJobResult) -> None:
        """Record the result of a replica job.

        If the job failed or would be due again at once, set a pause so that it does not run in a tight loop.
        """
        ctx = self.ctx
        role_is_wrong = n.report is None or n.report.role is not (
            Role.STOPPED if request.job is CopyJob.STOP else Role.COPY
        )
        failed = bool(n.problem) or (role_is_wrong and request.job in (CopyJob.START, CopyJob.STOP))
        replica.problem, replica.failures = n.problem, replica.failures + 1 if failed else 0
        pause_ms = (
            min(RETRY_PAUSE_RANGE_MS[0] << min(replica.failures - 1, 8), RETRY_PAUSE_RANGE_MS[1])
            if failed and replica.primary_at_request is None
            else 0
        )
        replica.retry_ns = ctx.now_ns + (pause_ms or (FAST_MONITOR_MS if failed else 0)) * MS
        if n.problem and replica.failures == 1:
            ctx.note("warning", f"{request.job} of {replica.resource} of {replica.group} failed: {n.problem}")
        if request.job is CopyJob.SEED:
            replica.seed_result = SeedEnded(
                at_ms=ctx.at_ms,
                group=replica.group,
                node=ctx.me,
                resource=replica.resource,
                order=replica.seed_order,
                problem=n.problem,
            )
        if request.job is CopyJob.REPLICATE:
            replica.next_replicate_ns = ctx.now_ns + REPLICATE_AGAIN_MS * MS
        if request.job is not CopyJob.REPLICATE or n.problem or n.report is None:
            replica.follows = None
        elif replica.primary_at_request is None:
            replica.follows = (request.terms.primary, request.terms.delay_ms)
        elif (
            replica.primary is not None
            and replica.primary is replica.primary_at_request
            and n.report.role is Role.PRIMARY
        ):
            replica.primary.on_replicate_done(request.terms.alone, n.report)
            if replica.primary.applied_released == replica.primary.released_copies() and replica.primary.must_replicate(
                again=False
            ):
                replica.retry_ns = ctx.now_ns + FAST_MONITOR_MS * MS
