"""Tracks and reports the resources of each group on this node, and finds and stops their leftovers.

This code runs in the executor, the root process that operates resources through programs called agents. Leftovers are
resources that run here although their group should not, and remnants are what is still present after a stop.
"""

from collections.abc import Awaitable, Callable, Collection, Container, Iterable
from functools import partial
from typing import Any

from msgspec.structs import replace

from hamail.core import resource_order
from hamail.core.executor import effects, events
from hamail.core.executor.effects import Remnants
from hamail.core.executor.events import ResourceFailure, ResourceState
from hamail.core.executor.scheduler import MS, Future, JobPool, Scheduler, Task, remnants_or_error, wait_all, wait_first
from hamail.core.model import executor_messages as a
from hamail.core.model.base import Epoch, GroupName, ResourceName
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.core.model.resource_reports import CAUSE_NAME_MOVING, CAUSE_STOPPED, CopyInstructions, Trouble

TermsByResource = dict[ResourceName, CopyInstructions]
TRIAL_MS = 300_000  # A resource added to a running group cannot cause a failover until it has been up this long.
ON_TRIAL_MESSAGE = "it was added recently, so its group does not move for it"


class GroupResources:
    """The resources of one group on this node, with their states. `handle` names them in effects and events."""

    def __init__(self, run: Scheduler, spec: GroupSpec, epoch: Epoch, evidence: str, copies: TermsByResource) -> None:
        self.spec = spec
        self.epoch = epoch
        self.handle = run.next_number()
        self.specs = {resource.name: resource for resource in spec.resources}
        self.kinds = {resource.name: resource_kind(resource) for resource in spec.resources}
        # The state of each resource. This is empty until the resource agents are loaded.
        self.states: dict[ResourceName, ResourceState] = {}
        self.troubles: dict[ResourceName, Trouble] = {}  # The problems that the agents report for running resources.
        self.reported_failed: set[ResourceName] = set()  # Failed resources that hamaild must repair.
        self.in_maintenance = False  # True during maintenance, when nothing is monitored and failures are only logged.
        # When each recently added resource last changed state. Failures of these resources cannot cause a failover yet.
        self.on_trial: dict[ResourceName, int] = {}
        # The resources that a configuration change has removed, and that hamaild may still name in late requests.
        self.dropped: set[ResourceName] = set()
        self._run = run
        run.emit(effects.OpenGroup(self.handle, spec, epoch, evidence, copies))

    def redefine(self, specs: tuple[ResourceSpec, ...]) -> None:
        """Replace the group's list of resources. Every resource that is removed or replaced must already be down."""
        self.spec = replace(self.spec, resources=specs)
        self.dropped = (self.dropped | self.specs.keys()) - {resource.name for resource in specs}
        self.specs = {resource.name: resource for resource in specs}
        self.kinds = {resource.name: resource_kind(resource) for resource in specs}
        self.states = {name: self.states.get(name, ResourceState.DOWN) for name in self.specs}
        self.troubles = {name: trouble for name, trouble in self.troubles.items() if name in self.specs}
        self.on_trial = {name: at_ns for name, at_ns in self.on_trial.items() if name in self.specs}
        self.reported_failed &= self.specs.keys()
        self._run.emit(effects.RedefineGroup(self.handle, self.spec))

    def _update_trial(self, name: ResourceName) -> None:
        """End the trial period of a newly added resource if it has been up long enough, or else restart the period.

        During the trial, failures of the resource cause no failover. Call this before the resource's state changes, and
        after systemd has restarted the resource.
        """
        since_ns = self.on_trial.pop(name, None)
        passed = since_ns and self.states[name] is ResourceState.UP and self._run.now_ns - since_ns >= TRIAL_MS * MS
        if since_ns is not None and not passed:
            self.on_trial[name] = self._run.now_ns

    def not_down(self) -> list[ResourceName]:
        return [name for name, state in self.states.items() if state is not ResourceState.DOWN]

    def stopped_on_purpose(self) -> set[ResourceName]:
        return {name for name, trouble in self.troubles.items() if trouble.cause == CAUSE_STOPPED}

    def blocked_by(self, missing: Iterable[ResourceName]) -> frozenset[ResourceName]:
        """Return the resources that cannot run while those in `missing` are down."""
        storages = frozenset(name for name, kind in self.kinds.items() if kind is ResourceKind.STORAGE)
        addresses = frozenset(name for name, kind in self.kinds.items() if kind is ResourceKind.ADDRESS)
        return resource_order.unable_to_run(self.spec.resources, frozenset(missing), storages, addresses)

    async def load(self) -> str:
        """Load the agents. Return why they cannot be used, or ""."""
        problem = await self._run.call(effects.LoadAgents(self.handle))
        if not problem:
            self.states = dict.fromkeys(self.specs, ResourceState.DOWN)
        return problem

    def find(self) -> Future[list[ResourceName]]:
        return self._run.call(effects.FindResources(self.handle))

    def start(self, name: ResourceName, *, stays_stopped: bool = False) -> Future[effects.StartResult]:
        return self._run.call(effects.StartResource(self.handle, name, stays_stopped))

    def stop(self, name: ResourceName, budget_ms: int | None) -> Future[list[str]]:
        return self._run.call(effects.StopResource(self.handle, name, budget_ms))

    def monitor(self, name: ResourceName, share: float = 1.0) -> None:
        """Start monitoring the resource. The first check comes after the fraction `share` of the monitor interval."""
        if not self.in_maintenance:
            self._run.emit(effects.SetMonitor(self.handle, name, int(self.specs[name].monitor_interval_ms * share)))

    async def verify_stopped(self) -> list[str]:
        """Ask the kernel about all resources at once, and return what is still present."""
        return describe_remnants(await self._run.call(effects.VerifyStopped(self.handle)))

    async def stop_ordered(
        self, names: Collection[ResourceName], budget_ms: int | None = None, spared: Collection[ResourceName] = ()
    ) -> Remnants:
        """Stop these resources in reverse order of their dependencies, in parallel where possible.

        If a resource fails to stop, its dependencies are left running, because they are still in use. The resources in
        `spared` count as stopped, and only keep their place in the order.
        """
        chosen = tuple(resource for resource in self.spec.resources if resource.name in names)
        stopped: set[ResourceName] = set()
        begun: set[ResourceName] = set()
        remnants: Remnants = {}
        running: dict[Future[list[str]], ResourceName] = {}
        while True:
            while ready := resource_order.ready_to_stop(chosen, frozenset(stopped), frozenset(begun)):
                for spec in ready:
                    begun.add(spec.name)
                    if spec.name in spared:
                        stopped.add(spec.name)
                    else:
                        running[self.stop(spec.name, budget_ms)] = spec.name
            if not running:
                break
            done = await wait_first(running)
            name = running.pop(done)
            if done.result():
                remnants[name] = done.result()
            else:
                stopped.add(name)
        for name in sorted({resource.name for resource in chosen} - begun):
            remnants[name] = ["not stopped: a resource that depends on it is still active"]
        return remnants

    async def clean(self) -> list[str]:
        """Find and stop the leftovers of this group on this node. Return what could not be stopped."""
        if self.spec.is_single:
            return []  # What runs on a single server belongs there.
        if problem := await self.load():
            return [problem]
        leftovers = await self.find()
        if leftovers:
            self._run.log("warning", f"group {self.spec.name} has leftovers here: {', '.join(sorted(leftovers))}")
        return describe_remnants(await self.stop_ordered(leftovers)) + await self.verify_stopped()

    async def remove_stray(self, job: events.RemoveStray) -> list[str]:
        if problem := await self.load():
            return [problem]
        running = await self._run.call(effects.FindRunning(self.handle, job.services))
        return describe_remnants(await self.stop_ordered(running | job.addresses))

    def observe(self, name: ResourceName, news: events.Observation) -> None:
        scheduler, group, epoch = self._run, self.spec.name, self.epoch
        if name in self.dropped:
            return
        match news:
            case events.StateChanged(state):
                self._update_trial(name)
                self.states[name] = state
                if state is ResourceState.UP:
                    self.reported_failed.discard(name)
                else:
                    self.troubles.pop(name, None)
            case ResourceFailure():
                self.report_failed(news)
            case events.Recovered(took_ms):
                scheduler.log("info", f"resource {name} of group {group} works again")
                self.report_up(name, took_ms)
            case events.Degraded(trouble):
                self._on_degraded(name, trouble)
            case events.AutoRestarted(why):
                scheduler.log("warning", f"{name} of group {group} had failed: {why}")
                self._update_trial(name)
                restarted = a.ResourceRestarted(group=group, epoch=epoch, resource=name, ok=True, detail=why)
                if not self.in_maintenance:
                    scheduler.send_notice(replace(restarted, shared=name in self.on_trial))
            case events.StartProgress(text):
                scheduler.log("info", f"{name} of group {group} is still starting: {text}")
                trouble = Trouble(text=text, cause="starting", shared=True, since_ms=scheduler.wall_ms)
                scheduler.send_notice(a.ResourceDegraded(group=group, epoch=epoch, resource=name, trouble=trouble))
            case events.HistoryNote(text, warning):
                scheduler.log("warning" if warning else "info", f"group {group}: {text}")
                scheduler.send_notice(
                    a.HistoryNotice(group=group, epoch=epoch, resource=name, text=text, warning=warning)
                )

    def _on_degraded(self, name: ResourceName, trouble: Trouble | None) -> None:
        group = self.spec.name
        if trouble is not None:
            self.troubles[name] = trouble
            state = "does not run" if trouble.cause == CAUSE_STOPPED else "runs, but has a problem"
            text = f"{name} of group {group} {state}: {trouble.text}"
            self._run.log("info" if trouble.cause == CAUSE_NAME_MOVING else "warning", text)
        else:
            self.troubles.pop(name, None)
            self._run.log("info", f"{name} of group {group} is healthy again")
        if not self.in_maintenance:
            self._run.send_notice(a.ResourceDegraded(group=group, epoch=self.epoch, resource=name, trouble=trouble))

    def suppress_failover_if_newly_added(self, failure: ResourceFailure, name: ResourceName) -> ResourceFailure:
        """Mark a newly added resource's failure as `shared` (expected on every node), so that the group stays here."""
        if name not in self.on_trial or failure.shared:
            return failure
        return replace(failure, shared=True, detail=f"{failure.detail} ({ON_TRIAL_MESSAGE})")

    def report_failed(self, failure: ResourceFailure) -> None:
        group, failure = self.spec.name, self.suppress_failover_if_newly_added(failure, failure.resource)
        self._run.log("warning", f"resource {failure.resource} of group {group} has failed: {failure.detail}")
        if not self.in_maintenance:
            self.reported_failed.add(failure.resource)
            self._run.send_notice(
                a.ResourceFailed(
                    group=group,
                    epoch=self.epoch,
                    resource=failure.resource,
                    detail=failure.detail,
                    fatal=failure.fatal,
                    cause=failure.cause,
                    shared=failure.shared,
                )
            )

    def report_up(self, name: ResourceName, took_ms: int) -> None:
        scheduler, group, agent = self._run, self.spec.name, self.specs[name].agent
        self.reported_failed.discard(name)
        scheduler.log("info", f"{name} is up after {took_ms} ms")
        scheduler.send_notice(
            a.ResourceUp(
                group=group, epoch=self.epoch, resource=name, agent=agent, at_ms=scheduler.wall_ms, took_ms=took_ms
            )
        )
        self.resend_problem_report(name)

    def resend_problem_report(self, name: ResourceName) -> None:
        """Report the resource's problem again, because hamaild forgets the problem once the resource is up."""
        if (trouble := self.troubles.get(name)) is not None and not self.in_maintenance:
            self._run.send_notice(
                a.ResourceDegraded(group=self.spec.name, epoch=self.epoch, resource=name, trouble=trouble)
            )


def describe_remnants(left: Remnants) -> list[str]:
    return [f"{name}: {'; '.join(remnants)}" for name, remnants in left.items()]


class ResourceHandleTable:
    """Maps each numeric handle to a group's resources, from the `OpenGroup` effect until the `CloseGroup` effect."""

    def __init__(self, run: Scheduler) -> None:
        self._run = run
        self._open: dict[int, GroupResources] = {}

    def get(self, handle: int) -> GroupResources | None:
        return self._open.get(handle)

    def open(
        self, spec: GroupSpec, epoch: Epoch, evidence: str, copies: TermsByResource | None = None
    ) -> GroupResources:
        resources = GroupResources(self._run, spec, epoch, evidence, copies or {})
        self._open[resources.handle] = resources
        return resources

    def close(self, resources: GroupResources) -> None:
        del self._open[resources.handle]
        self._run.emit(effects.CloseGroup(resources.handle))


class LeftoverCleaner:
    """Finds and stops leftover resources of groups that should not run on this node.

    The callback `swept` is called for each group that has no leftovers any more.
    """

    def __init__(
        self,
        run: Scheduler,
        jobs: JobPool,
        opened: ResourceHandleTable,
        held: Container[GroupName],
        swept: Callable[[GroupSpec], None],
    ) -> None:
        self.cleaned: dict[GroupName, GroupSpec] = {}  # Groups found free of leftovers, with their spec at that time.
        self.searches: dict[GroupName, list[Task[Any]]] = {}  # Each group's queue of searches for leftovers.
        self._run = run
        self._jobs = jobs
        self._opened = opened
        self._held = held
        self._on_clean = swept

    def reconfigure(self, configured: dict[GroupName, GroupSpec]) -> None:
        self.cleaned = {name: spec for name, spec in self.cleaned.items() if configured.get(name) == spec}

    async def verify_stopped(self, spec: GroupSpec, epoch: Epoch) -> None:
        began_ns = self._run.now_ns
        if remnants := await self.clean(spec):
            self._run.send_notice(a.GroupStopFailed(group=spec.name, epoch=epoch, resource="", detail=remnants))
        else:
            self._run.send_notice(a.GroupDown(group=spec.name, epoch=epoch, took_ms=self._run.ms_since(began_ns)))

    async def clean(self, spec: GroupSpec) -> str:
        """Stop the group's leftovers. Return a description of what remains, or ""."""
        if remnants := remnants_or_error(await wait_first([self.search(spec, self._stop_leftovers)])):
            self.cleaned.pop(spec.name, None)
            return f"group {spec.name}: {'; '.join(remnants)}"
        return ""

    async def _stop_leftovers(self, resources: GroupResources) -> list[str]:
        spec, remnants = resources.spec, await resources.clean()
        if not remnants:
            self.cleaned[spec.name] = spec
            if not spec.is_single:  # A single server's services usually run already.
                kinds = frozenset({ResourceKind.SERVICE, ResourceKind.STORAGE})
                self._jobs.in_background(effects.PrepareStart(spec, kinds))
            self._on_clean(spec)
        return remnants

    def search(self, spec: GroupSpec, work: Callable[[GroupResources], Awaitable[list[str]]]) -> Task[list[str]]:
        """Run `work`, which looks for leftover resources, after all earlier searches of this group have ended.

        Skip `work` if the group has been started on this node by then.
        """
        queue = self.searches.setdefault(spec.name, [])
        earlier_searches = queue[-1:]

        async def search() -> list[str]:
            await wait_all(earlier_searches)
            if spec.name in self._held:
                # Skip the search: the group has been started here meanwhile, and a start looks for leftovers too.
                return []
            resources = self._opened.open(spec, 0, "")
            task.callbacks.append(partial(self._opened.close, resources))
            return await work(resources)

        def ended() -> None:
            queue.remove(task)
            if not queue:
                del self.searches[spec.name]

        task = self._jobs.spawn(search)
        task.callbacks.append(ended)
        queue.append(task)
        return task
