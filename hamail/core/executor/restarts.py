"""Repairs a group that is up, by restarting a resource or restoring an address.

This code runs in the executor, the root process that operates the resources. hamaild decides on each restart and
requests it, while a vanished address is put back at once. A resource's dependents are those that start after it.
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from hamail.core import resource_order
from hamail.core.executor import effects as fx
from hamail.core.executor.events import ResourceFailure, ResourceState
from hamail.core.executor.resources import GroupResources
from hamail.core.executor.scheduler import Procedure, Scheduler, Task, wait_all
from hamail.core.model.base import ResourceName
from hamail.core.model.executor_messages import ResourceRestarted
from hamail.core.model.resource_kinds import ResourceKind

RESTORE_ADDRESS_MS = 1_000  # Attempts to restore a vanished address continue for this long.
RESTORE_ADDRESS_PAUSE_MS = 50
START_RETRY_PAUSE_MS = 1_000  # The pause before a failed start is tried once more.
QUICK_FAILURE_MS = 3_000  # A start that took longer than this to fail is not retried.
LEFT_DOWN_MESSAGE = "it did not come back with the restart of another resource"
# The failure cause for a resource that is down only because another resource was restarted. hamaild restarts such a
# resource without counting a failure.
UNCOUNTED_CAUSE = "restarting"


class ResourceRestarter:
    """Repairs one running group. The callback `spawn` starts a task that is cancelled if the group is stopped."""

    def __init__(
        self, run: Scheduler, resources: GroupResources, spawn: Callable[[Procedure[None]], Task[None]]
    ) -> None:
        self._run = run
        self._resources = resources
        self._spawn = spawn
        self._tasks: dict[ResourceName, Task[None]] = {}
        self._last_restart_failed: dict[ResourceName, bool] = {}
        # The task of a running configuration change, and the resources that it affects.
        self.change: tuple[Task[None], frozenset[ResourceName]] | None = None

    def running_repairs(self) -> dict[ResourceName, Task[None]]:
        return {name: task for name, task in self._tasks.items() if not task.done}

    def restart(self, name: ResourceName) -> str:
        """Begin to restart the resource. Return why that is refused, or ""."""
        if name not in self._resources.states and name not in self._resources.dropped:
            return f"group {self._resources.spec.name} has no resource {name}"
        if name in self.running_repairs():
            return f"{name} is being restarted already"
        related = {*self._dependencies(name), *self._dependents(name)}
        earlier_tasks = [task for other, task in self.running_repairs().items() if other in related]
        earlier_tasks += [self.change[0]] if self.change is not None and name in self.change[1] else []
        self._begin_repair(name, partial(self._restart, name, earlier_tasks))
        return ""

    def restore_address(self, name: ResourceName, gone: tuple[str, ...]) -> None:
        """Restore an IP address that another program has removed. Report a failure only if that does not work."""
        if self._is_up(name) and not self._resources.in_maintenance and name not in self.running_repairs():
            self._begin_repair(name, partial(self._restore_address, name, ", ".join(gone)))

    def report_resources_left_down(self, ended: ResourceName = "") -> None:
        """Report as failed the resources that an interrupted restart has left down, because no monitor checks them.

        Skip the dependents of a failed resource, which are started or reported once that resource is repaired.
        `ended` names a resource whose repair is just finishing, and so no longer counts as running.
        """
        resources = self._resources
        if resources.in_maintenance or self.change is not None or self.running_repairs().keys() - {ended}:
            return
        waiting = resources.blocked_by(name for name in resources.reported_failed if not self._is_up(name))
        left_down = [
            resource
            for resource, state in resources.states.items()
            if state in (ResourceState.DOWN, ResourceState.FAILED) and resource not in waiting
        ]
        for name in left_down:
            if not any(other in left_down for other in self._dependencies(name)):
                resources.report_failed(ResourceFailure(name, LEFT_DOWN_MESSAGE, fatal=False, cause=UNCOUNTED_CAUSE))

    def after_maintenance(self, presumed_up: list[ResourceName]) -> None:
        """After maintenance, check the failed resources again, because an administrator may have fixed them.

        Then report the dependent resources that are still down.
        """

        async def look() -> None:
            for name in presumed_up:
                await self._run.call(fx.IsBroken(self._resources.handle, name))
            self.report_resources_left_down()

        if ResourceState.DOWN in self._resources.states.values():
            self._spawn(look)

    def _begin_repair(self, name: ResourceName, repair: Procedure[None]) -> None:
        async def whole() -> None:
            await repair()
            self.report_resources_left_down(name)

        self._tasks[name] = self._spawn(whole)

    async def _restore_address(self, name: ResourceName, gone: str) -> None:
        """Restore the vanished addresses by running the resource agent's start action.

        That action adds missing addresses, and waits for an interface that is briefly down.
        """
        scheduler, resources, group = self._run, self._resources, self._resources.spec.name
        scheduler.log("warning", f"address {gone} of group {group} has vanished from this node: putting it back")
        # Pause the monitor during the repair, because it would report the missing address as a failure.
        scheduler.emit(fx.SetMonitor(resources.handle, name, None))
        began_ns = scheduler.now_ns
        result = await resources.start(name)
        # Retry for a short time, because another program may remove the address again.
        while not self._is_up(name) and scheduler.ms_since(began_ns) < RESTORE_ADDRESS_MS:
            await scheduler.call(fx.Sleep(RESTORE_ADDRESS_PAUSE_MS))
            result = await resources.start(name)
        resources.monitor(name)
        if self._is_up(name):
            scheduler.log("info", f"address {gone} of group {group} is back after {result.took_ms} ms")
            return
        detail = f"address {gone} has vanished from this node and cannot be put back: {result.failure.detail}"
        resources.report_failed(ResourceFailure(name, detail, fatal=False))

    async def _restart(self, name: ResourceName, earlier_tasks: list[Task[None]]) -> None:
        """Restart the resource once the related tasks in `earlier_tasks` have ended.

        The wait prevents, for example, a service from starting while its storage is being unmounted.
        """
        await wait_all(earlier_tasks)
        began_ns = self._run.now_ns
        failure = await self._stop_and_start(name) if name in self._resources.states else None
        notice = ResourceRestarted(group=self._resources.spec.name, epoch=self._resources.epoch, resource=name, ok=True)
        if failure is None:
            self._run.log("info", f"restarted {name} in {self._run.ms_since(began_ns)} ms")
        else:
            self._resources.reported_failed.add(name)
            failure = self._resources.suppress_failover_if_newly_added(failure, name)
            notice = replace(notice, ok=False, detail=failure.detail, cause=failure.cause, shared=failure.shared)
        self._run.send_notice(notice)
        self._resources.resend_problem_report(name)

    async def _stop_and_start(self, name: ResourceName) -> ResourceFailure | None:
        """Restart the resource, and any dependents that went down with it. For storage, restart all dependents.

        A dependent that was already down may stay down, because it is repaired separately. One that was stopped on
        purpose is left alone.
        """
        resources, dependents = self._resources, self._dependents(name)
        needed = {name, *filter(self._is_up, dependents)}
        is_unmounted = resources.kinds[name] is ResourceKind.STORAGE and not resources.spec.is_single
        to_restart = [name, *dependents] if is_unmounted else [name]
        spared = resources.stopped_on_purpose() - {name}
        if remnants := await resources.stop_ordered(to_restart, spared=spared):
            return _stop_failure(name, remnants)
        if failure := await self._start_dependencies(name):
            return failure
        missing: set[ResourceName] = set()
        for other in (name, *dependents):
            if other in spared or other in resources.blocked_by(missing) - missing:
                continue
            if other not in to_restart:
                if self._waits_for_dependency(other) or not await self._run.call(fx.IsBroken(resources.handle, other)):
                    continue
                if remnants := await resources.stop_ordered([other]):
                    return _stop_failure(name, remnants)
            if failure := await self._start_again(other, patiently=other == name):
                if other in needed:
                    return failure
                missing.add(other)
                # Report the dependent resource that failed to start. Otherwise hamaild would never learn that it is
                # down.
                resources.report_failed(failure)
        return None

    async def _start_dependencies(self, name: ResourceName) -> ResourceFailure | None:
        """Start the dependencies that are missing, such as storage whose own restart has failed."""
        resources = self._resources
        for other in self._dependencies(name):
            service = resources.kinds[other] is ResourceKind.SERVICE
            if service and resources.states[other] is not ResourceState.DOWN:
                # Skip a service that is not down, because it is either running or being repaired separately.
                continue
            gone = await self._run.call(fx.IsGone(resources.handle, other))
            if gone and (failure := await self._start_again(other)) and not service:
                return failure
        return None

    async def _start_again(self, name: ResourceName, *, patiently: bool = False) -> ResourceFailure | None:
        result = await (self._start_with_retry(name) if patiently else self._resources.start(name))
        if not self._is_up(name):
            return replace(result.failure, detail=f"{name}: {result.failure.detail}")
        self._resources.report_up(name, result.took_ms)
        self._resources.monitor(name)
        return None

    async def _start_with_retry(self, name: ResourceName) -> fx.StartResult:
        """Start the resource, and retry once after a quick failure.

        The cause may be temporary, such as a port that is still in use or an interface that is just coming up.
        """
        result = await self._resources.start(name)
        if (
            not self._is_up(name)
            and result.transient
            and result.took_ms < QUICK_FAILURE_MS
            and not self._last_restart_failed.get(name)
        ):
            await self._run.call(fx.Sleep(START_RETRY_PAUSE_MS))
            result = await self._resources.start(name)
        self._last_restart_failed[name] = not self._is_up(name)
        return result

    def _waits_for_dependency(self, name: ResourceName) -> bool:
        """True if the resource is down, and so is a dependency that has not been reported as failed yet."""
        states, reported = self._resources.states, self._resources.reported_failed
        return states[name] is ResourceState.DOWN and any(
            states[dependency] is ResourceState.DOWN and dependency not in reported
            for dependency in self._dependencies(name)
        )

    def _is_up(self, name: ResourceName) -> bool:
        return self._resources.states[name] is ResourceState.UP

    def _dependents(self, name: ResourceName) -> tuple[ResourceName, ...]:
        return resource_order.all_dependents(self._resources.spec.resources, name)

    def _dependencies(self, name: ResourceName) -> tuple[ResourceName, ...]:
        return resource_order.all_dependencies(self._resources.spec.resources, name)


def _stop_failure(name: ResourceName, remnants_by_name: fx.Remnants) -> ResourceFailure:
    detail = "; ".join(
        f"{resource} is not verified stopped: {', '.join(remnants)}" for resource, remnants in remnants_by_name.items()
    )
    return ResourceFailure(name, detail, fatal=True)
