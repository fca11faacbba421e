"""Carries out two commands for a group that stays on this node: a restart, and a change of the group's resources.

A restart handles one resource at a time. The result of each command is reported to the log.
"""

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.decide import failover_blockers, placement
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, LogIndex, ResourceName
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.reason import Text, reason
from hamail.core.model.state import GroupState, Phase, RestartOrder
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.repairs import RepairManager
from hamail.core.quorum.lease import MS
from hamail.core.resource_order import start_batches
from hamail.core.state import placement_vetoes, proof_of_stop

RESTART_FORGOTTEN = reason("duty.restart_forgotten")


class RunningRestart(Struct, frozen=True, kw_only=True):
    """The progress of one restart command on this node. `order` is the command's log index."""

    order: LogIndex
    epoch: Epoch
    left: tuple[ResourceName, ...]  # The resources still to restart. The first is being restarted now.
    # The resource's unrepaired failure from before the restart, if any. It is handed back for repair if the executor
    # refuses the restart.
    broken: a.ResourceFailed | None = None
    # The result of the restart. It is kept, and proposed again, until the log has recorded it.
    end: c.RestartEnded | None = None


class RestartRunner:
    """Carries out the restarts that the log has ordered for this node's groups, and reports their results."""

    def __init__(self, ctx: EngineContext, host: LocalMachine, repairs: RepairManager) -> None:
        self.ctx = ctx
        self.host = host
        self.repairs = repairs
        self._running: dict[GroupName, RunningRestart] = {}
        # The log index at which this hamaild process caught up. Restart requests from before that index were meant for
        # the previous process, and are reported as failed.
        self._caught_up_index: LogIndex | None = None

    def on_disconnected(self) -> None:
        """Fail all running restarts when the connection to the executor is lost, because their results are lost too."""
        for group, running in list(self._running.items()):
            if running.end is None:
                self._report_end(group, running, reason("duty.restart_disconnected"))

    def step(self) -> None:
        """Begin each newly ordered restart, and propose each result until the log has recorded it."""
        ctx = self.ctx
        if self._caught_up_index is None:
            self._caught_up_index = ctx.state.applied
        for group in sorted(ctx.state.spec.groups):
            group_state = ctx.state.group(group)
            running = self._running.get(group)
            if running is not None and (group_state.restart is None or group_state.restart.id != running.order):
                del self._running[group]  # Forget the restart, because the log no longer lists it as pending.
                running = None
            # Start no restart during a configuration change. `ChangeRunner` does the restarts that the change needs.
            changing = group_state.changes is not None and bool(group_state.changes.order)
            if group_state.restart is not None and group_state.owner == ctx.me and running is None and not changing:
                self._begin(group, group_state.restart)
            running = self._running.get(group)
            if running is not None and running.end is not None:
                ctx.propose(f"restart {running.order}", running.end)

    def _begin(self, group: GroupName, order: RestartOrder) -> None:
        ctx, spec = self.ctx, self.ctx.state.spec.groups[group]
        names = tuple(name for batch in start_batches(spec.resources) for name in batch)
        running = RunningRestart(order=order.id, epoch=order.epoch, left=(order.resource,) if order.resource else names)
        self._running[group] = running
        status = self.host.held.get(group)
        assert self._caught_up_index is not None
        if order.id <= self._caught_up_index:
            self._report_end(group, running, RESTART_FORGOTTEN)
        elif status is None or status.epoch != order.epoch or status.state != "up":
            self._report_end(group, running, reason("duty.restart_not_up", group=group, node=ctx.me))
        else:
            self._restart_next(group, running)

    def _restart_next(self, group: GroupName, running: RunningRestart) -> None:
        status, resource = self.host.held[group], running.left[0]
        if status.resources.get(resource) == "starting":
            self._report_end(group, running, reason("duty.restart_under_way", resource=resource))
            return
        if why := placement_vetoes.maintenance_reason(self.ctx.state, group):
            self._report_end(group, running, reason("duty.restart_left_alone", resource=resource, why=why))
            return
        self._running[group] = replace(running, broken=self.repairs.take_failure(group, resource))
        self.host.set_resource_state(group, running.epoch, resource, "starting")
        self.host.ask_executor(
            a.RestartResource(id=self.host.next_id(), group=group, epoch=running.epoch, resource=resource)
        )

    def is_restarting(self, group: GroupName, epoch: Epoch, resource: ResourceName) -> bool:
        """True if this resource is being restarted on an administrator's command right now."""
        running = self._running.get(group)
        return (
            running is not None and running.end is None and running.epoch == epoch and running.left[:1] == (resource,)
        )

    def on_resource_up(self, group: GroupName, epoch: Epoch, resource: ResourceName) -> None:
        """Skip the pending restart of a resource that has just been restarted together with one of its dependencies."""
        running = self._running.get(group)
        if running is not None and running.end is None and running.epoch == epoch and resource in running.left[1:]:
            self._running[group] = replace(
                running, left=(running.left[0], *(name for name in running.left[1:] if name != resource))
            )

    def on_restarted(self, result: a.ResourceRestarted) -> None:
        """Handle the result of one resource's restart: continue with the next resource, or report that the command has
        ended. Call this only if `is_restarting` is true.
        """
        running = self._running[result.group]
        if not result.ok:
            self._report_end(result.group, running, result.detail or "no reason given")
            return
        self.host.set_resource_state(result.group, result.epoch, result.resource, "up")
        if running.left[1:]:
            self._restart_next(result.group, replace(running, left=running.left[1:]))
        else:
            self._report_end(result.group, running, "")

    def on_refused(self, request: a.RestartResource, why: str) -> None:
        """End a restart that the executor has refused. The resource is unchanged."""
        running = self._running[request.group]
        self.host.set_resource_state(request.group, request.epoch, request.resource, "up")
        if running.broken is not None:
            self.repairs.on_resource_failed(running.broken)
        self._report_end(request.group, running, why)

    def _report_end(self, group: GroupName, running: RunningRestart, why_not: Text) -> None:
        """Report the end of the restart to the log. An empty `why_not` means success."""
        ctx = self.ctx
        end = c.RestartEnded(
            at_ms=ctx.at_ms, group=group, node=ctx.me, order=running.order, ok=not why_not, detail=why_not
        )
        self._running[group] = replace(running, left=(), end=end)
        ctx.propose(f"restart {running.order}", end)


# How often a request to change a group's resources is resent. That is safe: the executor applies a change only once.
CHANGE_RESEND_MS = 1000


class ChangeRunner:
    """Asks the executor to apply configuration changes to a group that runs here, and reports the result."""

    def __init__(self, ctx: EngineContext, host: LocalMachine, repairs: RepairManager) -> None:
        self.ctx = ctx
        self.host = host
        self.repairs = repairs
        # Each group's unanswered change request to the executor, with the time it was sent.
        self._requests: dict[GroupName, tuple[a.ChangeGroup, int]] = {}
        self._results: dict[GroupName, c.ResourceChangeEnded] = {}

    @property
    def busy(self) -> bool:
        return bool(self._requests or self._results)

    def step(self) -> None:
        """Send each due resource change to the executor, and propose each result until it is recorded."""
        ctx = self.ctx
        changing_groups = {
            n: group_state
            for n, group_state in ctx.state.groups.items()
            if group_state.owner == ctx.me and group_state.changes and group_state.changes.order
        }
        for name in [name for name in self._requests if name not in changing_groups]:
            self._forget_request(name)
        self._results = {
            name: end
            for name, end in self._results.items()
            if name in changing_groups and _is_open_change(changing_groups[name], end.order)
        }
        for name, group_state in changing_groups.items():
            if name in self._results:
                ctx.propose(f"change ended {name} {self._results[name].order}", self._results[name])
            elif self._is_due(name, group_state):
                self._request_change(name, group_state)

    def _is_due(self, name: GroupName, group_state: GroupState) -> bool:
        """True if the resource change may be sent to the executor.

        The other nodes must first verify that the changed resources do not run there (ADR 9).
        """
        ctx, held = self.ctx, self.host.held.get(name)
        if (
            group_state.phase is not Phase.ACTIVE
            or held is None
            or (held.epoch, held.state) != (group_state.epoch, "up")
        ):
            return False
        asked, at_ns = self._requests.get(name, (None, 0))
        if (
            asked is not None
            and _is_open_change(group_state, asked.order)
            and ctx.now_ns - at_ns < CHANGE_RESEND_MS * MS
        ):
            return False
        unclean = proof_of_stop.nodes_needing_cleanup(ctx.state.spec.groups[name], name, group_state, ctx.state.node)
        waiting = any(placement.is_reachable(ctx.facts(), node) for node in unclean)
        waiting = waiting or bool(failover_blockers.nodes_awaiting_cleanup(ctx.state, ctx.facts(), name))
        return not waiting and not placement_vetoes.maintenance_reason(ctx.state, name)

    def _request_change(self, name: GroupName, group_state: GroupState) -> None:
        assert group_state.changes is not None
        spec, order, restart = self.ctx.state.spec.groups[name], group_state.changes.order, group_state.changes.restart
        request = a.ChangeGroup(
            id=self.host.next_id(), group=spec, epoch=group_state.epoch, order=order, restart=restart
        )
        self._forget_request(name)
        self._requests[name] = (request, self.ctx.now_ns)
        self.host.being_restarted.update((name, group_state.epoch, resource) for resource in restart)
        self.host.ask_executor(request)

    def _forget_request(self, name: GroupName) -> None:
        if name in self._requests:
            request, _ = self._requests.pop(name)
            self.host.being_restarted.difference_update((name, request.epoch, r) for r in request.restart)

    def on_changed(self, result: a.GroupChanged) -> None:
        held, names = self.host.held.get(result.group), {r.name for r in result.running}
        if held is None or held.epoch != result.epoch:
            return
        for gone in held.resources.keys() - names:
            self.repairs.take_failure(result.group, gone)
        self.host.held[result.group] = replace(
            held,
            resources={name: state for name, state in held.resources.items() if name in names},
            troubles={name: trouble for name, trouble in held.troubles.items() if name in names},
        )
        if _is_open_change(self.ctx.state.group(result.group), result.order):
            self._forget_request(result.group)
            self._record_result(result.group, result.order, result.running, result.problem)

    def _record_result(
        self, name: GroupName, order: LogIndex, running: tuple[ResourceSpec, ...], problem: Text
    ) -> None:
        ctx = self.ctx
        self._results[name] = c.ResourceChangeEnded(
            at_ms=ctx.at_ms, group=name, node=ctx.me, order=order, running=running, problem=problem
        )


def _is_open_change(group_state: GroupState, order: LogIndex) -> bool:
    return group_state.changes is not None and group_state.changes.order == order
