"""Changes the resources of a group while it is up (ADR 41).

A change must not leave anything running that the executor could not stop later. So a resource is stopped with the
definition that it was started with. A new resource is written to the checkpoint, and thereby covered by the dead-man's
switch, before it is started. A resource that fails to start is rolled back, and the rest of the group keeps running.

The checkpoint is the file from which a restarted executor learns what runs here. The dead-man's switch stops the group
if its lease is not renewed.
"""

from collections.abc import Callable, Collection
from functools import partial
from itertools import count
from typing import TypeAlias

from msgspec.structs import replace

from hamail.core import resource_order
from hamail.core.executor import effects as fx
from hamail.core.executor.events import ResourceState
from hamail.core.executor.resources import GroupResources, describe_remnants
from hamail.core.executor.restarts import ResourceRestarter
from hamail.core.executor.scheduler import Future, Procedure, Scheduler, Task, wait_all, wait_first
from hamail.core.model import executor_messages as a
from hamail.core.model.base import ResourceName
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.resource_kinds import ResourceKind
from hamail.core.state import resource_changes as plan
from hamail.core.state.resource_changes import Specs

# A function that writes the checkpoint, then calls back with the error or "".
CheckpointWriter: TypeAlias = Callable[[Callable[[str], None]], None]
# The error message of each failed resource, or "" if it failed only because another resource did.
Failures: TypeAlias = dict[ResourceName, str]


class ResourceChanger:
    """Applies configuration changes to one running group.

    The callback `spawn` starts a background task that is cancelled if the group is stopped.
    """

    def __init__(
        self,
        run: Scheduler,
        resources: GroupResources,
        restarts: ResourceRestarter,
        spawn: Callable[[Procedure[None]], Task[None]],
    ) -> None:
        self._run = run
        self._resources = resources
        self._restarts = restarts
        self._spawn = spawn
        self._task: Task[None] | None = None
        self._last_result: a.GroupChanged | None = None  # Kept, so that a repeated request gets the same answer.
        self._extra_resources: Collection[ResourceName] = ()  # The temporary resources from `_split_new_addresses`.

    @property
    def under_way(self) -> bool:
        return self._task is not None and not self._task.done

    def begin(self, request: a.ChangeGroup, save: CheckpointWriter) -> None:
        """Begin to change the group's resources, unless a change is already running.

        Ignoring the request is safe, because hamaild repeats it until a result arrives.
        """
        if not self.under_way:
            self._task = self._spawn(partial(self._change, request, save))

    async def _change(self, request: a.ChangeGroup, save: CheckpointWriter) -> None:
        resources = self._resources
        # `order` is the log index of the change. A request that was already carried out only gets its result again.
        if self._last_result is None or self._last_result.order < request.order:
            while repairs := self._restarts.running_repairs():
                await wait_all(repairs.values())
            if resources.in_maintenance:
                return
            problem = ". ".join(text.rstrip(".") for text in await self._apply_or_roll_back(request, save))
            self._last_result = a.GroupChanged(
                group=resources.spec.name,
                epoch=resources.epoch,
                order=request.order,
                running=resources.spec.resources,
                problem=problem,
            )
            self._run.log(
                "warning" if problem else "info", f"group {resources.spec.name} is changed. {problem}".strip()
            )
        self._restarts.change = None
        self._run.send_notice(self._last_result)
        self._restarts.report_resources_left_down()

    async def _apply_or_roll_back(self, request: a.ChangeGroup, save: CheckpointWriter) -> list[str]:
        """Apply the change, roll back the parts that fail, and return the problems."""
        resources = self._resources
        before = resources.spec.resources
        target = plan.specs_after_allowed_changes(before, request.group.resources, request.restart)
        changes = plan.diff_resources(before, target)
        touched = {*plan.resources_to_stop(before, target, request.restart), *changes.added}
        assert self._task is not None
        self._restarts.change = (self._task, _with_related_resources(touched, before, target))
        if problem := await self._run.call(fx.CheckResources(resources.handle, target)):
            return [problem]
        # Addresses that a resource gains are first started as a temporary resource, so that their failure does not
        # affect its old addresses. `trial` is `target` with these temporary resources, and `extras` maps each of them
        # to the real one, as in {"new-address-1": "vip"}.
        trial, extras = _split_new_addresses(before, target)
        self._extra_resources = extras
        failed = await self._switch_to(trial, request.restart, save)
        problems = [f"{extras.get(name, name)}: {why}" for name, why in failed.items() if why]
        if failed:
            # The changes that were not applied because a resource failed to stop.
            undone = plan.diff_resources(resources.spec.resources, trial)
            rollback = plan.without_changes_to(before, trial, {*failed, *undone.added, *undone.disruptive})
            rollback_failures = await self._switch_to(rollback, failed, save, resume=touched)
            new_errors = {name: why for name, why in rollback_failures.items() if why not in ("", failed.get(name))}
            problems += (f"going back, {extras.get(name, name)}: {why}" for name, why in new_errors.items())
        # Merge each temporary resource that has started into its real resource. This only changes the definitions.
        if started_extras := {
            extra: name for extra, name in extras.items() if resources.states.get(extra) is ResourceState.UP
        }:
            final_parameters = {
                resource.name: resource.parameters for resource in target if resource.name in started_extras.values()
            }
            kept = (resource for resource in resources.spec.resources if resource.name not in started_extras)
            resources.redefine(
                tuple(
                    replace(resource, parameters=final_parameters.get(resource.name, resource.parameters))
                    for resource in kept
                )
            )
            await self._save(save)
        return problems

    async def _switch_to(
        self,
        target: Specs,
        restart: Collection[ResourceName],
        save: CheckpointWriter,
        resume: Collection[ResourceName] = (),
    ) -> Failures:
        """Switch the group to the resource list `target`.

        First stop the removed and changed resources. Then start the new resources, the resources just stopped, and
        those named in `resume`.
        """
        resources, before = self._resources, self._resources.spec.resources
        stopping, changes = plan.resources_to_stop(before, target, restart), plan.diff_resources(before, target)
        if resources.spec.is_single:
            await self._let_go(stopping.difference(set(restart).difference(changes.altered, changes.removed)))
        if remnants := await resources.stop_ordered(stopping.intersection(resources.not_down())):
            return {
                name: f"it could not be stopped ({'; '.join(describe_remnants(remnants))})"
                for name in list(remnants)[:1]
            }
        resources.redefine(target)
        if problem := await self._save(save):
            resources.redefine(before)
            return dict.fromkeys((*changes.added, *changes.altered), problem)
        for name in changes.retuned:
            if name not in stopping and resources.states[name] is not ResourceState.DOWN:
                resources.monitor(name)
        needed = {
            dependency for name in changes.altered for dependency in resource_order.all_dependencies(target, name)
        }
        resources.on_trial |= {name: 0 for name in changes.added if name not in needed and not resume}
        names = {*stopping, *changes.added, *resume}
        return await self._start({name for name in names if resources.states.get(name) is ResourceState.DOWN})

    async def _let_go(self, names: Collection[ResourceName]) -> None:
        """Leave a single server's services running through a change, which concerns only how hamail checks them."""
        resources = self._resources
        for name in sorted(set(names).intersection(resources.not_down())):
            if resources.kinds[name] is ResourceKind.SERVICE:
                await self._run.call(fx.LetGo(resources.handle, name))

    async def _save(self, save: CheckpointWriter) -> str:
        saved: Future[str] = Future()

        def then(problem: str) -> None:
            saved.value = problem
            saved.finish()

        save(then)
        return await saved

    async def _start(self, names: set[ResourceName]) -> Failures:
        """Start each named resource after its dependencies. Skip it if storage or an address that it needs is down."""
        resources, failed = self._resources, Failures()
        running: dict[Future[fx.StartResult], ResourceName] = {}
        while names or running:
            unsettled = {*names, *running.values()}
            for name in sorted(
                candidate for candidate in names if unsettled.isdisjoint(resources.specs[candidate].after)
            ):
                names.remove(name)
                dependencies = resource_order.all_dependencies(resources.spec.resources, name)
                missing = [
                    dependency for dependency in dependencies if resources.states[dependency] is not ResourceState.UP
                ]
                if name not in resources.blocked_by(missing):
                    running[resources.start(name)] = name
                else:
                    failed[name] = (
                        f"it needs {missing[0]}, which is not up" if failed.keys().isdisjoint(missing) else ""
                    )
            if running:
                done = await wait_first(running)
                name, result = running.pop(done), done.result()
                if resources.states[name] is not ResourceState.UP:
                    failed[name] = "it ended right after its start" if result.ok else result.failure.detail
                elif name not in self._extra_resources:
                    resources.report_up(name, result.took_ms)
                    resources.monitor(name)
        return failed


def _with_related_resources(names: set[ResourceName], *graphs: Specs) -> frozenset[ResourceName]:
    related = (
        find(specs, name)
        for specs in graphs
        for name in names
        for find in (resource_order.all_dependents, resource_order.all_dependencies)
    )
    return frozenset(names).union(*related)


def _split_new_addresses(before: Specs, target: Specs) -> tuple[Specs, dict[ResourceName, ResourceName]]:
    """Move newly added IP addresses into temporary resources of their own.

    A failure to add them then does not affect the existing addresses. Return the full resource list, and a map from
    each temporary resource to the resource that it was split from.
    """
    old_specs, specs, extras = (
        {resource.name: resource for resource in before},
        list[ResourceSpec](),
        dict[ResourceName, ResourceName](),
    )
    taken_names = {resource.name for resource in (*before, *target)}
    free_names = (name for number in count(1) if (name := f"new-address-{number}") not in taken_names)
    for resource in target:
        if resource.name in old_specs and (new := plan.added_addresses(old_specs[resource.name], resource)):
            extras[extra := next(free_names)] = resource.name
            specs.append(replace(resource, name=extra, parameters=resource.parameters | {"address": " ".join(new)}))
            specs.append(replace(resource, parameters=old_specs[resource.name].parameters))
        else:
            specs.append(resource)
    return tuple(specs), extras
