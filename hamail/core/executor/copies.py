"""Jobs on replicated resources besides their promotion and demotion. A copy needs no lease and has no deadline."""

from functools import partial
from typing import Any

from msgspec.structs import replace

from hamail.core.executor import effects as fx
from hamail.core.executor.group import Group
from hamail.core.executor.jobs import Jobs
from hamail.core.executor.resources import OpenResources, Resources
from hamail.core.executor.scheduler import Scheduler, Task, wait
from hamail.model.copy_actions import CopyJob, CopySeen, TendCopy
from hamail.model.ids import GroupName, ResourceName
from hamail.model.spec import GroupSpec

ON_PRIMARY = (CopyJob.MONITOR, CopyJob.REPLICATE)


class Copies:
    def __init__(self, run: Scheduler, jobs: Jobs, opened: OpenResources) -> None:
        self._run = run
        self._jobs = jobs
        self._opened = opened
        self._tasks: dict[Task[fx.Tended], tuple[GroupName, ResourceName]] = {}

    def begin(self, request: TendCopy, spec: GroupSpec | None, held: Group | None, *, maintenance: bool) -> str:
        """Returns why not, or "". A primary is looked after in maintenance too: its writes would hang otherwise."""
        spec = held.spec if held is not None else spec
        resource = next((r for r in spec.resources if r.name == request.resource), None) if spec else None
        if spec is None or resource is None or resource.replication is None:
            return f"group {request.group} has no replicated resource {request.resource} here"
        if request.epoch != (held.epoch if held is not None else 0):
            return f"group {request.group} is {'held under another epoch' if held else 'not held'} here"
        if held is not None and (request.job not in ON_PRIMARY or held.in_emergency):
            return f"group {request.group} is {held.state} here"
        if maintenance and request.job not in ON_PRIMARY:
            return "maintenance is on: nothing is started or stopped"
        if refused := self._jobs.busy():
            return refused
        key = (request.group, request.resource)
        before = [task for task, other in self._tasks.items() if other == key]
        alone = replace(spec, resources=(resource,))
        resources = held.resources if held is not None else self._opened.open(alone, 0, "")
        task = self._jobs.spawn(partial(self._tend, request, resources, before))
        task.callbacks.append(partial(self._ended, request, resources, task))
        self._tasks[task] = key
        return ""

    def give_way(self, group: GroupName) -> list[Task[Any]]:
        """Cancel the jobs of a group. Returns those that have yet to end."""
        tasks = [task for task, (name, _) in self._tasks.items() if name == group]
        for task in tasks:
            self._run.cancel(task)
        return [task for task in tasks if not task.done]

    async def _tend(self, request: TendCopy, resources: Resources, before: list[Task[fx.Tended]]) -> fx.Tended:
        await wait(before)
        if not request.epoch and (problem := await resources.load()):
            return fx.Tended(None, problem)
        return await self._run.call(fx.Tend(resources.handle, request.resource, request.job, request.terms))

    def _ended(self, request: TendCopy, resources: Resources, task: Task[fx.Tended]) -> None:
        del self._tasks[task]
        if not request.epoch:
            self._opened.close(resources)
        if task.cancelled or task.error is not None:
            why = "the group starts or stops here" if task.cancelled else f"internal error: {task.error!r}"
            self._run.tell(CopySeen(id=request.id, problem=why))
        else:
            self._run.tell(CopySeen(id=request.id, report=task.value.report, problem=task.value.problem))
