"""Starts and stops one group on this node in the order of its dependencies, and performs the emergency stop.

Another node starts the group as soon as this node reports it as stopped. So a stop is reported only after the kernel
has confirmed that nothing of the group is left. Without that confirmation, even after a bug, the group counts as still
running here.

This code runs in the executor, the root process that hamaild sends its requests to. An emergency stop is the fast stop
that begins when the group's lease is about to end. An epoch numbers one assignment of the group to this node.
"""

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal

from msgspec.structs import replace

from hamail.core import resource_order
from hamail.core.executor import effects
from hamail.core.executor.effects import Remnants
from hamail.core.executor.events import ResourceFailure, ResourceState
from hamail.core.executor.live_reconfiguration import CheckpointWriter, ResourceChanger
from hamail.core.executor.resources import GroupResources, describe_remnants
from hamail.core.executor.restarts import ResourceRestarter
from hamail.core.executor.scheduler import MS, Future, Procedure, Scheduler, Task, wait_all, wait_first
from hamail.core.model import executor_messages as a
from hamail.core.model.base import NAME_PATTERN, Epoch, Milestone, ResourceName
from hamail.core.model.cluster_spec import GROUPS_MAX, RESOURCES_MAX, GroupSpec, RequiredProof, ResourceSpec
from hamail.core.model.resource_kinds import ResourceKind, effective_kinds, serving_resources
from hamail.registry import DRAIN_AGENT

VALID_NAME = re.compile(NAME_PATTERN)


def why_groups_invalid(groups: Sequence[GroupSpec]) -> str:
    """Return why the executor cannot handle these groups, or "".

    The executor checks the limits itself, because it does not trust hamaild to do so.
    """
    if len(groups) > GROUPS_MAX:
        return f"{len(groups)} groups are more than {GROUPS_MAX}"
    return next((refused for group in groups if (refused := why_group_invalid(group))), "")


def why_group_invalid(spec: GroupSpec) -> str:
    """Return why the group's names or size are invalid, or "".

    Resource names must be unique, because a stop could otherwise kill the wrong resource.
    """
    names = [resource.name for resource in spec.resources]
    if not VALID_NAME.fullmatch(spec.name) or len(names) > RESOURCES_MAX:
        return f"group {spec.name!r} has no usable name, or more than {RESOURCES_MAX} resources"
    for name in names:
        if not VALID_NAME.fullmatch(name) or names.count(name) > 1:
            return f"resource {name!r} of group {spec.name} has no usable name, or its name is not unique"
    return ""


# The least time that an emergency stop waits before it kills a resource. It doubles with each retry, because retries
# are no longer urgent.
EMERGENCY_BUDGET_MIN_MS = 100
EMERGENCY_BUDGET_MAX_MS = 10_000
# The pause between two attempts of an emergency stop, and the number of attempts.
EMERGENCY_RETRY_MS = 500
EMERGENCY_TRIES_MAX = 120
# The phases of an emergency stop, in order. Each pair is the kind of resource to stop, and the share of the time left
# until the hard deadline that the phase may use.
EMERGENCY_PHASES = (
    (ResourceKind.ADDRESS, 0.2),
    (ResourceKind.JOB, 0.1),
    (ResourceKind.SERVICE, 0.5),
    (ResourceKind.STORAGE, 0.8),
)
# The share of the time left until the hard deadline that aborting blocked writes may use.
ABORT_SHARE = 0.8
# A service that is not critical holds up the resources after it for at most this time. Its start then goes on.
OPTIONAL_WAIT_MS = 30_000
# The milestone of a move that is reached when a kind of resource is up.
_STAMPS = {
    ResourceKind.STORAGE: Milestone.STORAGE,
    ResourceKind.SERVICE: Milestone.SERVICES,
    ResourceKind.ADDRESS: Milestone.ADDRESS,
}


class RunningGroup:
    """A group that runs on this node, from one start until its verified stop, when the callback `ended` is called."""

    def __init__(self, run: Scheduler, resources: GroupResources, ended: Callable[["RunningGroup"], None]) -> None:
        self.epoch = resources.epoch
        self.state: Literal["starting", "up", "stopping", "stop_failed"] = "starting"
        # True once no resource of the group can still be running here from before this start.
        self.leftovers_cleared = False
        self.resources = resources
        self.restarts = ResourceRestarter(run, resources, self._spawn)
        self.changes = ResourceChanger(run, resources, self.restarts, self._spawn)
        self.up_notice: a.GroupUp | None = None
        self._run = run
        self._on_stopped = ended
        self._stamps: dict[str, int] = {}
        self._tasks: list[Task[None]] = []
        self._emergency_task: Task[None] | None = None
        self._stop_epoch = self.epoch  # The epoch to name when reporting that the group has stopped.
        # True from a stop request until a failure of that stop is reported, so that each request gets only one report.
        self._must_report_failure = False
        self._is_stop_ordered = False
        self._stopped_before: tuple[ResourceName, ...] = ()

    @property
    def spec(self) -> GroupSpec:
        """The group's definition as it is running now, which may differ from the current configuration."""
        return self.resources.spec

    def start(
        self, searches: list[Task[Any]], *, clean_first: bool, partly: bool, stopped: tuple[ResourceName, ...]
    ) -> None:
        """Start the group in the background. First wait for the tasks in `searches`, which look for leftover resources.

        With `partly`, the group may run without the resources that fail to start, as long as the rest is useful.
        The services in `stopped` stay stopped, because an administrator has stopped them.
        """
        self._stopped_before = stopped
        self.leftovers_cleared = not clean_first
        self._replace_operation(partial(self._start, searches, partly))

    def stop(self, why: str, epoch: Epoch, *, unplanned: bool = False, ordered: bool = False) -> None:
        """Begin to stop the group. `ordered` says that an administrator wants that.

        If an emergency stop is already running, let it finish instead, because an emergency stop is faster and retries
        on failure.
        """
        # Change the state at once, so that restarts are refused. A resource restart that began now could finish after
        # the stop.
        self.state = "stopping"
        self._stop_epoch = epoch
        self._must_report_failure = True
        self._is_stop_ordered = ordered
        if self._emergency_task is None or self._emergency_task.ended:
            self._replace_operation(partial(self._stop, why, "failure" if unplanned else "planned"))

    def emergency_stop(self, hard_ns: int) -> None:
        self.state = "stopping"
        self._must_report_failure = True
        self._emergency_task = self._replace_operation(partial(self._run_emergency_stop, hard_ns))

    @property
    def in_emergency(self) -> bool:
        return self._emergency_task is not None

    def restart(self, request: a.RestartResource) -> str:
        """Begin to restart a resource. Return why that is refused, or ""."""
        return (
            self.restarts.restart(request.resource) if self.state == "up" else f"group {request.group} is {self.state}"
        )

    def change(self, request: a.ChangeGroup, save: CheckpointWriter) -> str:
        """Begin to change the group's resources. Return why that is refused, or ""."""
        if self.state != "up" or self.resources.in_maintenance:
            return f"group {self.spec.name} is {'in maintenance' if self.resources.in_maintenance else self.state}"
        if not (refused := why_group_invalid(request.group)):
            self.changes.begin(request, save)
        return refused

    def set_maintenance(self, on: bool) -> None:
        """Switch maintenance on or off.

        Switching it on stops all monitors. Switching it off presumes that failed resources are up again, and checks
        every resource at once.
        """
        resources = self.resources
        resources.in_maintenance = on
        failed = [name for name, state in resources.states.items() if state is ResourceState.FAILED]
        for name, state in resources.states.items():
            if on:
                self._run.emit(effects.SetMonitor(resources.handle, name, None))
            elif self.state == "up":
                self._run.emit(effects.SetMonitor(resources.handle, name, 0, presume_up=state is ResourceState.FAILED))
                if state is ResourceState.FAILED:
                    resources.report_up(name, 0)
        if not on and self.state == "up":
            self.restarts.after_maintenance(failed)

    def status(self, soft_ns: int, hard_ns: int) -> a.GroupStatus:
        troubles = dict(self.resources.troubles)
        states = {name: "degraded" if name in troubles else str(state) for name, state in self.resources.states.items()}
        # List the resources that await a repair as "failed", so that even a restarted hamaild repairs them.
        if self.state == "up":
            waiting = self.resources.reported_failed - self.restarts.running_repairs().keys()
            states |= {
                name: str(ResourceState.FAILED) for name in sorted(waiting) if states[name] == ResourceState.DOWN
            }
        return a.GroupStatus(
            epoch=self.epoch, state=self.state, resources=states, soft_ns=soft_ns, hard_ns=hard_ns, troubles=troubles
        )

    async def wait_until_idle(self) -> None:
        while self._tasks:
            await wait_all(self._tasks)

    def _replace_operation(self, operation: Procedure[None]) -> Task[None]:
        """Cancel all running operations on the group, and begin `operation` once they have ended."""
        earlier_tasks = list(self._tasks)
        for task in earlier_tasks:
            self._run.cancel(task)

        async def run() -> None:
            await wait_all(earlier_tasks)
            await operation()

        return self._spawn(run)

    def _spawn(self, operation: Procedure[None]) -> Task[None]:
        task = self._run.spawn(operation, self._on_operation_ended)
        self._tasks.append(task)
        return task

    def _on_operation_ended(self, task: Task[None]) -> None:
        self._tasks.remove(task)
        if task.error is not None:
            # The operation crashed because of a bug, so the group's state is unknown. Treat the group as possibly
            # running until a stop request or its deadline stops it.
            self._run.log("critical", f"operation on group {self.spec.name} failed: {task.error!r}", task.error)
            self.state = "stop_failed"
            self._report_stop_failed("", f"internal error: {task.error!r}; outcome unknown")

    async def _start(self, searches: list[Task[Any]], partly: bool) -> None:
        await wait_all(searches)
        began_ns = self._run.now_ns
        failure = await self._prepare() or await self._start_ordered(partly)
        if failure is not None:
            await self._clean_up_failed_start(failure)
            return
        self.state = "up"
        took_ms = self._run.ms_since(began_ns)
        self.up_notice = a.GroupUp(group=self.spec.name, epoch=self.epoch, took_ms=took_ms, stamps=dict(self._stamps))
        self._run.send_notice(self.up_notice)
        self._run.log("info", f"group {self.spec.name} is up under epoch {self.epoch} after {took_ms} ms")
        # Stagger the monitors, so that they do not all run at once.
        for position, spec in enumerate(self.spec.resources, start=1):
            self.resources.monitor(spec.name, position / (len(self.spec.resources) + 1))

    async def _prepare(self) -> ResourceFailure | None:
        """Load the agents and stop any leftovers before the first resource starts."""
        if problem := await self.resources.load():
            return ResourceFailure("", problem, fatal=True)
        if not self.leftovers_cleared:
            if remnants := await self.resources.stop_ordered(await self.resources.find()):
                name = next(iter(remnants))
                return ResourceFailure(name, f"leftover could not be stopped: {'; '.join(remnants[name])}", fatal=False)
            self.leftovers_cleared = True
        return None

    async def _start_ordered(self, partly: bool) -> ResourceFailure | None:
        """Start each resource once its dependencies are up.

        Return the failure that keeps the group from running, or None on success.
        """
        up: set[ResourceName] = set()
        begun: set[ResourceName] = set()
        missing: dict[ResourceName, ResourceFailure] = {}
        overdue: set[ResourceName] = set()
        running: dict[Future[effects.StartResult], ResourceName] = {}
        timers: dict[Future[None], ResourceName] = {}
        while True:
            blocked = self.resources.blocked_by(missing)
            for spec in resource_order.ready_to_start(self.spec.resources, blocked | up | overdue, blocked | begun):
                if self._awaits_promotions(spec, up):
                    continue
                begun.add(spec.name)
                running[self.resources.start(spec.name, stays_stopped=spec.name in self._stopped_before)] = spec.name
                if self._may_be_passed_over(spec):
                    timers[self._run.call(effects.Sleep(OPTIONAL_WAIT_MS))] = spec.name
            if not running:
                return self._partial_start_failure(up, missing)
            awaited: list[Future[Any]] = [*running, *timers]
            done = await wait_first(awaited)
            if done in timers:
                overdue.add(timers.pop(done))
                continue
            name = running.pop(done)
            failure = self._start_failure(name, done.result())
            if failure is None:
                up.add(name)
            elif (partly or failure.shared) and self.resources.specs[name].replication is None:
                missing[name] = failure
            else:
                await self._run.cancel_calls()
                return failure

    def _may_be_passed_over(self, spec: ResourceSpec) -> bool:
        """True for a non-critical service with dependents. They wait at most OPTIONAL_WAIT_MS for its start."""
        is_service = (
            spec.replication is None and effective_kinds(self.spec.resources)[spec.name] is ResourceKind.SERVICE
        )
        return (
            is_service and not spec.critical and bool(resource_order.direct_dependents(self.spec.resources, spec.name))
        )

    def _awaits_promotions(self, spec: ResourceSpec, up: set[ResourceName]) -> bool:
        """True if the former owner may still run, and not every copy has cut it off yet. Only storage starts then."""
        storage = spec.replication is not None or self.resources.kinds[spec.name] is ResourceKind.STORAGE
        waiting = any(resource.replication is not None and resource.name not in up for resource in self.spec.resources)
        return self.spec.requires is RequiredProof.COPIES and waiting and not storage

    def _start_failure(self, name: ResourceName, result: effects.StartResult) -> ResourceFailure | None:
        """Return why the resource is not up, or None if it is up or the group does not need it."""
        resources = self.resources
        if resources.states[name] is ResourceState.UP:
            if stamp := _STAMPS.get(resources.kinds[name]):
                self._stamps[stamp] = max(self._run.wall_ms, self._stamps.get(stamp, 0))
            resources.report_up(name, result.took_ms)
            return None
        failure = ResourceFailure(name, "it ended right after its start", fatal=False) if result.ok else result.failure
        if resources.specs[name].critical:
            return failure
        resources.report_failed(replace(failure, fatal=False))
        return None

    def _partial_start_failure(
        self, up: set[ResourceName], missing: dict[ResourceName, ResourceFailure]
    ) -> ResourceFailure | None:
        """Decide whether the group can run without the `missing` resources, which failed to start.

        If it cannot, return the failure. If it can, report the missing resources for a retry and return None.
        """
        if not missing:
            stuck = sorted(resource.name for resource in self.spec.resources if resource.name not in up)
            return (
                ResourceFailure(stuck[0], "it depends on a resource that never starts", fatal=True) if stuck else None
            )
        kinds = {self.resources.kinds[name] for name in up}
        reachable = ResourceKind.ADDRESS in kinds or ResourceKind.ADDRESS not in self.resources.kinds.values()
        if up.isdisjoint(serving_resources(self.spec.resources)) or not reachable:
            return next(iter(missing.values()))
        for failure in missing.values():
            self.resources.report_failed(replace(failure, fatal=True))
        return None

    async def _clean_up_failed_start(self, failure: ResourceFailure) -> None:
        resources, detail = self.resources, failure.detail
        self._run.log("error", f"group {self.spec.name} cannot start: {failure.resource}: {detail}")
        self.state = "stopping"
        if remnants := await self._undo_start():
            detail = f"{detail}. Then not verified stopped: {'. '.join(remnants)}"
            self.state = "stop_failed"
            # If the resource agents were never loaded, the resource states are unknown. The next stop must then search
            # for every resource.
            self.leftovers_cleared = self.leftovers_cleared and bool(resources.states)
        else:
            self._on_stopped(self)
        self._run.send_notice(
            a.GroupStartFailed(
                group=self.spec.name,
                epoch=self.epoch,
                resource=failure.resource,
                detail=detail,
                clean=not remnants,
                cause=failure.cause,
                shared=failure.shared,
            )
        )

    async def _undo_start(self) -> list[str]:
        """Stop what a failed start has started, and return what remains."""
        resources = self.resources
        return describe_remnants(await resources.stop_ordered(resources.not_down())) or await resources.verify_stopped()

    async def _stop(self, why: str, leaving: str) -> None:
        began_ns = self._run.now_ns
        self._run.log("info", f"stopping group {self.spec.name} under epoch {self._stop_epoch}: {why}")
        drains = [name for name in self.resources.not_down() if self.resources.specs[name].agent == DRAIN_AGENT]
        for name in drains:  # A drain goes first, whatever its dependencies are.
            await self._run.call(effects.StopResource(self.resources.handle, name, None, leaving))
        remnants = await (
            self.resources.stop_ordered(self.resources.not_down())
            if self.leftovers_cleared
            else self._find_and_stop_all()
        )
        if not await self._report_stop_result(remnants, began_ns):
            await self.resources.stop_ordered(drains)  # Let new clients reach whatever still runs.

    async def _find_and_stop_all(self) -> Remnants:
        """Search for every resource and stop it, because leftovers from before the start may be present."""
        remnants = await self.resources.clean()
        self.leftovers_cleared = not remnants
        return {self.spec.name: remnants} if remnants else {}

    async def _run_emergency_stop(self, hard_ns: int) -> None:
        """Stop the group in an emergency, retrying until done.

        Addresses go first, so that no new mail is acknowledged. Jobs and services follow, then storage.
        """
        began_ns, kinds = self._run.now_ns, effective_kinds(self.spec.resources)
        self.state = "stopping"
        for number in range(EMERGENCY_TRIES_MAX):
            least_ms = min(EMERGENCY_BUDGET_MIN_MS << number, EMERGENCY_BUDGET_MAX_MS)
            self._abort_writes(max(least_ms, int((hard_ns - self._run.now_ns) / MS * ABORT_SHARE)))
            remnants = {} if self.leftovers_cleared else await self._find_and_stop_all()
            for kind, share in EMERGENCY_PHASES:
                budget_ms = max(least_ms, int((hard_ns - self._run.now_ns) / MS * share))
                remnants |= await self._stop_kind(
                    kind, [name for name in self.resources.not_down() if kinds[name] is kind], budget_ms
                )
            if await self._report_stop_result(remnants, began_ns):
                return
            await self._run.call(effects.Sleep(EMERGENCY_RETRY_MS))

    def _abort_writes(self, budget_ms: int) -> None:
        """Make blocked writes to replicated resources fail, so that the services being stopped in parallel can exit."""
        for name in self.resources.not_down():
            if self.resources.specs[name].replication is not None:
                self._run.call(effects.AbortWrites(self.resources.handle, name, budget_ms))

    async def _stop_kind(self, kind: ResourceKind, names: list[ResourceName], budget_ms: int) -> Remnants:
        if kind is ResourceKind.STORAGE:
            return await self.resources.stop_ordered(names, budget_ms)
        stops = {name: self.resources.stop(name, budget_ms) for name in names}
        await wait_all(stops.values())
        return {name: stop.result() for name, stop in stops.items() if stop.result()}

    async def _report_stop_result(self, left_running: Remnants, began_ns: int) -> bool:
        """Verify that the group has stopped, report the result to hamaild, and return True if the group is down.

        A failed stop is reported only once per stop request.
        """
        scheduler, name = self._run, self.spec.name
        if remnants := describe_remnants(left_running) or await self.resources.verify_stopped():
            self.state = "stop_failed"
            detail = ". ".join(remnants)
            scheduler.log("error", f"group {name} is NOT verified stopped: {detail}")
            if self._must_report_failure:
                self._must_report_failure = False
                self._report_stop_failed(next(iter(left_running), ""), detail)
            return False
        took_ms = scheduler.ms_since(began_ns)
        scheduler.log("info", f"group {name} is verified stopped after {took_ms} ms")
        self._report_down(took_ms)
        return True

    def _report_down(self, took_ms: int) -> None:
        self._on_stopped(self)
        stamps = {str(Milestone.STOPPED): self._run.wall_ms}
        self._run.send_notice(a.GroupDown(group=self.spec.name, epoch=self._stop_epoch, took_ms=took_ms, stamps=stamps))

    def _report_stop_failed(self, resource: ResourceName, detail: str) -> None:
        self._run.send_notice(
            a.GroupStopFailed(group=self.spec.name, epoch=self._stop_epoch, resource=resource, detail=detail)
        )
