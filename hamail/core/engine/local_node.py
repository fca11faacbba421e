"""The part of the engine that manages this node: its executor, its leases, and its reports to the log.

The executor is the root process that starts and stops resources. The engine sends it requests, and it answers with
notices. A lease is this node's time-limited permission, from a majority of the voters, to run a group.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from hamail.core.engine import upgrade_compatibility
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, Incarnation, NodeName, ResourceName
from hamail.core.model.peer_messages import LeaseAnswer, LeaseRequest
from hamail.core.model.plan import NodeFacts
from hamail.core.model.reason import Reason, Text
from hamail.core.model.resource_reports import mail_outside_storage
from hamail.core.node import boot_cleanup, group_actions, spare_readiness, stopped_services
from hamail.core.node.boot_cleanup import BootCleanup
from hamail.core.node.client_service import ClientService
from hamail.core.node.drills import DrillRunner
from hamail.core.node.engine_interfaces import AskExecutor, EngineContext
from hamail.core.node.expected_groups import ExpectedGroups
from hamail.core.node.fencing import FenceRunner
from hamail.core.node.gateway_reachability import GatewayMonitor
from hamail.core.node.group_runner import GroupRunner
from hamail.core.node.last_served import LastServedTracker
from hamail.core.node.local_replicas import CopyManager
from hamail.core.node.log_reports import PendingReports
from hamail.core.node.maintenance import MaintenanceSwitch, ManualTakeover
from hamail.core.node.repairs import RepairManager
from hamail.core.node.requested_restarts import ChangeRunner, RestartRunner
from hamail.core.node.resource_reports import ResourceProblems
from hamail.core.node.shared_disk_monitor import SharedDiskMonitor
from hamail.core.node.shutdown import PlannedShutdown
from hamail.core.node.spare_readiness import FailoverPreparation
from hamail.core.quorum import lease
from hamail.core.quorum.cluster_clock import ClusterClock
from hamail.core.quorum.lease import MS, OwnerLease
from hamail.core.wording import render_reason

# The requests that are remembered until the executor has accepted or refused them.
TRACKED_REQUESTS = (
    a.StartGroup,
    a.StopGroup,
    a.RestartResource,
    a.SetMaintenanceMode,
    a.InjectFault,
    a.SwitchPowerForDrill,
)


class LocalNode:
    """Connects this node's executor with the engine, and holds the node's leases.

    It passes each notice from the executor to one of the helpers from `core.node`, and runs those helpers in `step`.
    """

    def __init__(
        self,
        ctx: EngineContext,
        clocks: ClusterClock,
        ask_voters: Callable[[LeaseRequest], None],
        served: dict[GroupName, int],
    ) -> None:
        self.ctx = ctx
        self._ask_voters = ask_voters
        self.connected = False  # True while hamaild is connected to the executor.
        self.incarnation: Incarnation | None = None  # Identifies the current boot and executor process.
        self.held: dict[GroupName, a.GroupStatus] = {}  # The groups that the executor runs here.
        self.watchdog = a.WatchdogStatus()
        self.leases: dict[GroupName, OwnerLease] = {}
        # The helpers follow. Each has one task, which the docstring of its class explains.
        self.served = LastServedTracker(ctx, self, served)
        self.maintenance = MaintenanceSwitch(ctx, self)
        self.cleaning = BootCleanup(ctx, self, self.maintenance)
        self.disks = SharedDiskMonitor(ctx, self)
        self.reports = PendingReports(ctx, self, self.cleaning, self.disks)
        self.groups = GroupRunner(ctx, self, self.cleaning, self.reports, self.served, clocks)
        self.expected = ExpectedGroups(ctx, self)
        self.copies = CopyManager(ctx, self, self.cleaning)
        self.troubles = ResourceProblems(ctx, self)
        self.repairs = RepairManager(ctx, self, self.reports, self.troubles, self.served)
        self.restarts = RestartRunner(ctx, self, self.repairs)
        self.changes = ChangeRunner(ctx, self, self.repairs)
        self.fences = FenceRunner(ctx, self, self.reports)
        self.drills = DrillRunner(ctx, self)
        self.gateway = GatewayMonitor(ctx)
        self.clients = ClientService(ctx, self)
        self.preparation = FailoverPreparation(ctx, self, self.cleaning)
        self.shutdown = PlannedShutdown(ctx, self, self.maintenance)
        self.takeover = ManualTakeover(ctx, self.copies.restoration)
        self.disconnected_ns = ctx.now_ns  # When the connection to the executor was lost.
        self.is_executor_too_old = False  # True while an executor answers that this code does not run beside.
        # The installed hamail version if it is older than the running process (after a downgrade), or "".
        self.older_version = ""
        self.is_python_gone = False  # True if the interpreter that runs hamaild has been removed from the disk.
        self.macs: tuple[str, ...] = ()  # This machine's MAC addresses, as set by `ReadingsCollector`.
        self._request = 0  # The id of the last request to the executor.
        self._pending: dict[int, a.AnyRequest] = {}  # Requests that the executor has not yet accepted or refused.
        # The resources whose restart is still running in the executor. A restart may include a resource's dependents.
        self.being_restarted: set[tuple[GroupName, Epoch, ResourceName]] = set()

    @property
    def witness(self) -> bool:
        spec = self.ctx.spec
        return self.ctx.me in spec.nodes and spec.nodes[self.ctx.me].witness

    @property
    def joined(self) -> bool:
        """True if the Raft log has recorded that the currently running executor process joined the cluster.

        Until then no group may start here, because the log's assignments were made to an earlier executor process.
        """
        return self.incarnation is not None and self.ctx.state.node(self.ctx.me).incarnation == self.incarnation

    def why_unready(self) -> Reason | None:
        """Return why this node could not take a group now, or None if it could."""
        return self.takeover.why_unready or spare_readiness.why_unready(self.ctx, self, self.cleaning)

    def own_facts(self) -> NodeFacts:
        """Return what this node reports about itself."""
        why = self.why_unready()
        problem = why or self._impairment()
        spare = self.preparation.spare
        faults = self.disks.faults()
        return NodeFacts(
            alive=True,
            ready=not why,
            detail=render_reason(problem),
            cause=problem,
            watchdog_armed=spare_readiness.is_watchdog_armed(self.ctx, self),
            fence_ready=self.fences.ready,
            holds=tuple(sorted(self.held)) if self.connected else None,
            spare=spare.results | {name: f"{fault.resource}: {fault.detail}" for name, fault in faults.items()},
            spare_faults=spare.faults | {name: (fault.resource,) for name, fault in faults.items()},
            unlinked=spare.unlinked,
            flaws=spare.all_flaws,
            proofs=spare.all_proofs,
            differences=spare.differences,
            unable=tuple(sorted({*spare.unable, *faults})),
            disks=self.disks.heartbeat_results(),
            copies=self.copies.reports(),
            outside=mail_outside_storage(self.troubles.by_group()),
            troubles=self.troubles.by_group(),
            clients=self.clients.by_group(),
            gateway=self.gateway.reach,
            first_network=self.gateway.first_network.reach,
        )

    def _impairment(self) -> Reason | None:
        """Return a problem with which the node can still vote, fence, and run a group as a last resort."""
        if self.ctx.disk_full:
            return spare_readiness.DISK_FULL
        return spare_readiness.PYTHON_GONE if self.is_python_gone else None

    def waits_for_disk(self, group: GroupName) -> bool:
        return self.disks.must_wait(group)

    def resources(self) -> dict[GroupName, dict[ResourceName, str]]:
        return {name: status.resources for name, status in self.held.items()}

    def lease_ms(self, group: GroupName) -> int | None:
        owner_lease = self.leases.get(group)
        return None if owner_lease is None else max(0, owner_lease.until_ns - self.ctx.now_ns) // MS

    @property
    def busy(self) -> bool:
        """True if this node has work in progress, apart from lease renewals and periodic checks."""
        if self.shutdown.how or self.shutdown.disk_problem() or self.reports.busy:
            return True
        if self.witness:
            return False
        if not (self.connected and self.joined) or self.maintenance.suspended != self.ctx.state.maintenance.on:
            return True
        asked = bool(self._pending) or self.groups.busy or self.changes.busy or self.disks.busy
        running = {name: (status.epoch, status.state) for name, status in self.held.items()}
        wanted = {name: (owner_lease.epoch, "up") for name, owner_lease in self.leases.items()}
        return asked or running != wanted or self.cleaning.busy or self.repairs.busy or self.fences.busy

    def next_renewal_ns(self, latest_ns: int) -> int:
        """Return when the next lease renewal is due, but no later than `latest_ns`."""
        for owner_lease in self.leases.values():
            latest_ns = min(latest_ns, lease.next_request_ns(owner_lease, self.ctx.timings))
        return latest_ns

    def check_times_ns(self) -> list[int]:
        """Return the times at which the periodic checks are due."""
        duties = () if self.witness else (self.preparation.spare, self.fences, self.copies)
        return [due_ns for duty in duties for due_ns in duty.check_times_ns()]

    def on_disconnected(self) -> None:
        self.disconnected_ns = self.ctx.now_ns if self.connected else self.disconnected_ns
        self.connected = False
        self.is_executor_too_old = False

    def stop_all_groups(self, why: Text) -> None:
        for name, status in list(self.held.items()):
            self.groups.stop(group_actions.StopStep(name, status.epoch, why))

    def reconfigure(self) -> None:
        self.cleaning.reconfigure()
        self.fences.reconfigure()

    def on_notice(self, notice: a.AnyNotice) -> None:
        handlers: dict[type, Callable[[Any], None]] = {
            a.Welcome: self._on_welcome,
            a.WatchdogChanged: lambda notice: spare_readiness.update_watchdog_status(self.ctx, self, notice.watchdog),
            a.CleanUpResult: self.cleaning.on_cleaned,
            a.ResourceUp: self._on_resource_up,
            a.GroupUp: self.groups.on_group_up,
            a.GroupStartFailed: self.groups.on_start_failed,
            a.GroupDown: self.groups.on_group_down,
            a.GroupChanged: self.changes.on_changed,
            a.GroupStopFailed: self.groups.on_stop_failed,
            a.ResourceFailed: self.repairs.on_resource_failed,
            a.ResourceDegraded: self.troubles.on_degraded,
            a.HistoryNotice: self.troubles.on_remark,
            a.ResourceRestarted: self._on_resource_restarted,
            a.FenceResult: self.fences.on_fence_result,
            a.FenceChecked: self.fences.on_device_checked,
            a.SwitchedOn: self.fences.on_switched_on,
            a.FaultResult: self.drills.on_result,
            a.DeadlinePassed: self.groups.on_deadline_passed,
            a.StrayFound: self.troubles.on_stray,
            a.SpareChecked: self._on_spare_checked,
            a.CopyJobResult: self.copies.on_job_result,
            a.Refused: self._on_refused,
            a.Accepted: self._on_accepted,
            # The engine ignores this notice, because the gathered facts are delivered directly to the caller that asked
            # for them.
            a.FactsGathered: lambda _: None,
        }
        handlers[type(notice)](notice)

    def on_lease_answer(self, voter: NodeName, answer: LeaseAnswer) -> None:
        if not answer.promised:
            boot_cleanup.stop_outdated_group(self.ctx, self, answer.group, answer.epoch)
        owner_lease = self.leases.get(answer.group)
        if owner_lease is None or voter not in self.ctx.members.voters:
            return
        extended = lease.record_promise(owner_lease, voter, answer, self.ctx.majority(), self.ctx.timings)
        self.leases[answer.group] = extended
        held = self.held.get(answer.group)
        # True if the lease was renewed. The executor then gets new deadlines even if the lease's end is unchanged,
        # because a lowered `detection` setting can move the time at which it must stop the group.
        renewed = extended.upheld_ns > owner_lease.upheld_ns
        if renewed and held is not None and held.epoch == owner_lease.epoch:
            soft, hard = group_actions.deadlines(extended, self.ctx.timings)
            terms = self.groups.lease_terms(owner_lease.group)
            self.ask_executor(
                a.ExtendDeadlines(
                    id=self.next_id(),
                    group=owner_lease.group,
                    epoch=owner_lease.epoch,
                    soft_ns=soft,
                    hard_ns=hard,
                    lease=terms,
                )
            )
        if extended.until_ns > owner_lease.until_ns and owner_lease.until_ns == 0:
            # The group's first lease has arrived, so it can start.
            if self.ctx.reacts_at_once:
                self.step()
            else:
                self.ctx.request_tick()

    def step(self) -> None:
        """Do all the work that is due on this node now."""
        ctx = self.ctx
        self._update_leases()
        if not ctx.caught_up or not ctx.state.config.revision:
            return
        self.reports.step()
        self.shutdown.step()
        self.takeover.step()
        if self.witness or not self.connected:
            self.maintenance.acknowledge()
            return
        self.cleaning.step()
        self.maintenance.step(departing=bool(self.shutdown.how))
        self._join()
        self._report_watchdog_reset()
        if self.macs and self.macs != ctx.state.node(ctx.me).macs:
            ctx.propose("macs", c.ReportMacs(at_ms=ctx.at_ms, node=ctx.me, macs=self.macs))
        self.expected.step()
        self.disks.step()
        self.groups.retry_stops_after_disk_outage(self.disks)
        if upgrade_compatibility.records_stopped_services(ctx.state) and not self.shutdown.how:
            stopped_services.report_changes(ctx, self.held)  # What a shutdown stops is no administrator's wish.
        self.repairs.step()
        self.restarts.step()
        self.changes.step()
        self.copies.step()
        for step in group_actions.due_steps(ctx.state, ctx.me, self.held, self.leases, ctx.now_ns, ctx.timings):
            if isinstance(step, group_actions.StopStep):
                self.groups.stop_if_due(step)
            elif self.cleaning.done and self.joined and not self.maintenance.suspended:
                self.groups.start(step, self.copies)
        self.preparation.step()
        self.fences.step()
        self.drills.step()
        self.gateway.step()
        self.clients.step()

    def next_id(self) -> int:
        self._request += 1
        return self._request

    def ask_executor(self, request: a.AnyRequest) -> None:
        if isinstance(request, TRACKED_REQUESTS):
            self._pending[request.id] = request
        if isinstance(request, a.RestartResource):
            self.being_restarted.add((request.group, request.epoch, request.resource))
        self.ctx.emit(AskExecutor(request))

    def awaits_answer(self, request: int) -> bool:
        """True if the engine waits for the executor to accept or refuse this request."""
        return request in self._pending or request == self.cleaning.request

    def set_resource_state(self, group: GroupName, epoch: Epoch, resource: ResourceName, state: str) -> None:
        status = self.held.get(group)
        if status is not None and status.epoch == epoch:
            self.held[group] = replace(status, resources={**status.resources, resource: state})

    def _on_welcome(self, notice: a.Welcome) -> None:
        self.is_executor_too_old = notice.is_too_old
        if notice.is_too_old:
            self.ctx.note("warning", render_reason(spare_readiness.EXECUTOR_TOO_OLD))
            return
        self.connected = True
        self.copies.on_reconnected()
        self.restarts.on_disconnected()
        self.incarnation = notice.incarnation
        self.held = dict(notice.groups)
        self.cleaning.on_reconnected(notice.clean)
        self.maintenance.on_reconnected(notice.maintenance)
        self._pending.clear()
        self.being_restarted.clear()
        self.groups.on_reconnected()
        self.fences.on_reconnected()
        self.drills.on_reconnected()
        self.repairs.adopt_failures(notice.groups)
        if notice.groups:
            held = ", ".join(f"{name} at epoch {status.epoch}" for name, status in sorted(notice.groups.items()))
            self.ctx.note("info", f"adopted from the executor: {held}")
        spare_readiness.update_watchdog_status(self.ctx, self, notice.watchdog)

    def _on_spare_checked(self, notice: a.SpareChecked) -> None:
        self.preparation.spare.on_test_result(notice)
        self.disks.on_test_result(notice)

    def _on_resource_up(self, notice: a.ResourceUp) -> None:
        self.set_resource_state(notice.group, notice.epoch, notice.resource, "up")
        self.troubles.clear_problem(notice.group, notice.epoch, notice.resource)
        self.repairs.on_resource_up(notice)
        self.restarts.on_resource_up(notice.group, notice.epoch, notice.resource)

    def _on_resource_restarted(self, notice: a.ResourceRestarted) -> None:
        self.being_restarted.discard((notice.group, notice.epoch, notice.resource))
        ordered = self.restarts.is_restarting(notice.group, notice.epoch, notice.resource)
        if ordered:
            self.restarts.on_restarted(notice)
        # Pass the result to the repair logic, unless it is a successful restart that an administrator requested.
        if not ordered or not notice.ok:
            self.repairs.on_restarted(notice, ordered=ordered)

    def _on_accepted(self, notice: a.Accepted) -> None:
        request = self._pending.pop(notice.id, None)
        if isinstance(request, a.SetMaintenanceMode):
            self.maintenance.suspended = request.on
        self.cleaning.on_answer(notice.id, "")

    def _on_refused(self, notice: a.Refused) -> None:
        """Handle a request that the executor has refused, and has therefore certainly not carried out."""
        self.ctx.note("warning", f"the executor refused request {notice.id}: {notice.why}")
        self.cleaning.on_answer(notice.id, notice.why)
        self.fences.on_refused(notice.id, notice.why)
        self.copies.on_refused(notice.id, notice.why)
        match self._pending.pop(notice.id, None):
            case a.StartGroup() | a.StopGroup() as request:
                self.groups.on_refused(request, notice.why)
            case a.InjectFault() | a.SwitchPowerForDrill() as drill:
                self.drills.on_refused(drill, notice.why)
            case a.RestartResource(group=group, epoch=epoch, resource=resource) as r:
                self.being_restarted.discard((group, epoch, resource))
                if self.restarts.is_restarting(group, epoch, resource):
                    self.restarts.on_refused(r, notice.why)
                    return
                self.repairs.on_restarted(
                    a.ResourceRestarted(group=group, epoch=epoch, resource=resource, ok=False, detail=notice.why)
                )

    def _join(self) -> None:
        """Rejoin the cluster after a restart, once no resources are left running on this node.

        Joining cancels the node's earlier group assignments.
        """
        if self.incarnation is None or self.joined or not self.cleaning.done or self.held:
            return
        join = c.Join(
            at_ms=self.ctx.at_ms,
            node=self.ctx.me,
            incarnation=self.incarnation,
            after=self.ctx.state.node(self.ctx.me).incarnation_index,
            watchdog_armed=spare_readiness.is_watchdog_armed(self.ctx, self),
            cleaned=self.cleaning.cleaned,
        )
        self.ctx.propose(f"join {self.incarnation.executor_id} {join.after}", join)

    def _report_watchdog_reset(self) -> None:
        """Add to the history that the watchdog has caused this boot. A late watchdog reports that after the join."""
        if not self.watchdog.caused_boot or self.incarnation is None or not self.joined:
            return
        ctx = self.ctx
        boot = self.incarnation.boot_token
        if ctx.state.node(ctx.me).watchdog_boot != boot:
            ctx.propose("watchdog reset", c.ReportWatchdogReset(at_ms=ctx.at_ms, node=ctx.me, boot=boot))

    def _update_leases(self) -> None:
        ctx = self.ctx
        owned_groups = group_actions.owned_groups(ctx.state, ctx.me) if ctx.caught_up else ()
        self.leases = {name: self._ownership(name) for name in owned_groups}
        self.renew_leases()

    def renew_leases(self) -> None:
        ctx = self.ctx
        due = group_actions.due_renewals(self.leases, ctx.now_ns, ctx.timings)
        if not ctx.reacts_at_once and any(self.leases[name].until_ns for name in due):
            due = tuple(self.leases)  # Many leases are renewed together, so that each node wakes up only once for them.
        for name in due:
            self.leases[name], request = lease.next_request(self.leases[name], ctx.now_ns, ctx.timings)
            self._ask_voters(request)

    def _ownership(self, name: GroupName) -> OwnerLease:
        epoch = self.ctx.state.group(name).epoch
        known = self.leases.get(name)
        if known is not None and known.epoch == epoch:
            return known
        return OwnerLease(group=name, epoch=epoch, since_ns=self.ctx.now_ns)
