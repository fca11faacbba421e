"""The core of the executor: it carries out hamaild's requests, and tracks the groups that run on this node.

A group that ran here unnoticed, or without a deadline, could still be running when another node starts it. So nothing
starts until this node has been checked for leftover resources. Before a group starts, it also gets its lease deadlines
and is written to a checkpoint. After a crash, the next executor stops the groups that the checkpoint lists. If that
stop fails, the executor lets the watchdog reset the machine.

The executor is the root process beside hamaild, and it holds a group from the start until the verified stop. The
watchdog is a device that resets the machine unless the executor keeps feeding it.
"""

from collections.abc import Mapping
from functools import partial

from hamail.core.executor import effects, events
from hamail.core.executor.checkpoint import SavedState
from hamail.core.executor.deadman import DeadmanSwitch, GroupDeadline
from hamail.core.executor.effects import Checkpoint
from hamail.core.executor.group import RunningGroup, why_group_invalid, why_groups_invalid
from hamail.core.executor.replica_jobs import CopyJobs
from hamail.core.executor.resources import GroupResources, LeftoverCleaner, ResourceHandleTable
from hamail.core.executor.scheduler import TOO_MANY_JOBS, JobPool, Scheduler, Task, remnants_or_error, wait_all
from hamail.core.executor.single_group import AdoptedGroup
from hamail.core.model import executor_messages as a
from hamail.core.model.base import Evidence, GroupName, Incarnation, LogIndex, NodeName
from hamail.core.model.cluster_spec import GroupSpec, relies_on_deadline
from hamail.core.model.resource_kinds import ResourceKind, resource_kind


def dispatch_observation(
    event: events.ResourceObserved, opened: ResourceHandleTable, held: Mapping[GroupName, RunningGroup]
) -> None:
    """Pass news about a resource, such as a failure, to its group, which may then begin a repair."""
    resources = opened.get(event.handle)
    if resources is None:
        return  # Ignore the event, because its group has already been stopped and closed.
    if not isinstance(event.news, events.AddressesVanished):
        resources.observe(event.resource, event.news)
    group = held.get(resources.spec.name)
    if group is None or group.resources is not resources or group.state != "up":
        return
    if isinstance(event.news, events.AddressesVanished):
        group.restarts.restore_address(event.resource, event.news.addresses)
    elif isinstance(event.news, events.Recovered):
        group.restarts.report_resources_left_down()


# How often a shutdown of the executor tries to stop its groups.
SHUTDOWN_TRIES_MAX = 2


class ExecutorStateMachine:
    """The executor's state machine. The caller passes every event to `step`, and carries out the returned effects.

    `page` is the checkpoint (crash-recovery state) that the previous executor saved in this boot.
    """

    def __init__(self, node: NodeName, incarnation: Incarnation, page: Checkpoint) -> None:
        self.incarnation = incarnation
        self.configured: dict[GroupName, GroupSpec] = {}
        self.held: dict[GroupName, RunningGroup] = {}
        self.deadman = DeadmanSwitch(self._on_soft_deadline, self._on_hard_deadline)
        self.deadman.suspend(page.maintenance)
        self._run = Scheduler()
        self.memory = SavedState(self._run, incarnation, page, self.held)
        self._jobs = JobPool(self._run)
        self._open = ResourceHandleTable(self._run)
        self._leftovers = LeftoverCleaner(self._run, self._jobs, self._open, self.held, self.memory.mark_clean)
        self._copies = CopyJobs(self._run, self._jobs, self._open, self.memory, node)
        self._config: LogIndex = 0  # The log index of the configuration that the executor uses.
        self._why_unconfigured = "the list of groups has not been received yet"
        self._clean = False  # True once a search for leftover resources has succeeded, so that groups may start.
        # The task of the latest search for leftover resources.
        self._cleaning: Task[None] | None = None
        # The task that stops the groups which the previous executor has left running.
        self._inherited_stop: Task[list[str]] | None = None
        self._resetting = False  # True once the watchdog is certain to reset this machine.
        self._stopping = False

    def step(self, event: events.Event, now_ns: int, wall_ms: int) -> list[effects.Effect]:
        """Handle one event and return its effects. `now_ns` is CLOCK_BOOTTIME; `wall_ms` is used only in notices."""
        self._run.now_ns, self._run.wall_ms = now_ns, wall_ms
        match event:
            case a.Request():
                refused = self.why_refused(event) or self._handle_request(event)
                if refused is not None:
                    self._run.emit(effects.AnswerRequest(event.id, refused))
            case events.Tick():
                self._tick()
            case events.CallReturned():
                self._run.on_call_returned(event)
            case events.ResourceObserved():
                dispatch_observation(event, self._open, self.held)
            case events.Fenced():
                self._require_reset(event.why)
                for name in list(self.held):
                    self._emergency_stop(name, now_ns)
            case _:
                self._begin_job(event)
        return self._run.run()

    def next_tick_ns(self) -> int | None:
        return self.deadman.next_check_ns()

    def feed_until_ns(self) -> int | None:
        """Return the time at which feeding the watchdog must stop, or None if there is no limit.

        Return 0 (stop now) if a reset is pending, or if a group left by the previous executor may be running without a
        deadline.
        """
        return (
            0
            if self.memory.reset_pending or (self.memory.inherited_groups and not self.memory.maintenance)
            else self.deadman.feed_until_ns()
        )

    def deadline(self, name: GroupName) -> tuple[int, int]:
        """Return the group's soft and hard deadlines in nanoseconds, or (0, 0) if it has none."""
        deadline = self.deadman.get(name)
        return (deadline.soft_ns, deadline.hard_ns) if deadline else (0, 0)

    def why_refused(self, request: a.AnyRequest) -> str:
        """Return why the request is refused, or "".

        While the executor shuts down, it refuses every request except the extension of deadlines.
        """
        return "the executor is being stopped" if self._stopping and not isinstance(request, a.ExtendDeadlines) else ""

    @property
    def may_remove_strays(self) -> bool:
        """True if the executor may remove services and addresses that do not belong on this node."""
        return not self.memory.maintenance and not self._stopping

    def free_groups(self) -> list[GroupSpec]:
        """Return the groups of which nothing may run here, except those that are being searched for leftovers."""
        busy = self.held.keys() | self._leftovers.searches.keys()
        return [spec for name, spec in self.configured.items() if name not in busy and not spec.is_single]

    def welcome(self, watchdog: a.WatchdogStatus) -> a.Welcome:
        """Return the greeting for hamaild, with the executor's state and the features that it supports."""
        return a.Welcome(
            incarnation=self.incarnation,
            groups={name: group.status(*self.deadline(name)) for name, group in self.held.items()},
            watchdog=watchdog,
            clean=self._clean,
            maintenance=self.memory.maintenance,
            outlets=True,
            fence_kinds=True,
            holds_senders=True,
            copies=True,
            changes=True,
            copies_suffice=True,
            reservations=True,
        )

    def _begin_job(self, job: events.Job) -> None:
        match job:
            case events.Recover():
                task = self._jobs.spawn(self._recover)
            case events.Shutdown():
                task = self._jobs.spawn(self._shutdown)
            case events.RemoveStray():
                task = self._leftovers.search(job.group, partial(self._remove_stray, job))
        task.callbacks.append(lambda: self._run.emit(effects.JobFinished(job, remnants_or_error(task))))

    async def _recover(self) -> list[str]:
        """Stop the groups of an executor that died in this boot, then arm the watchdog.

        The order matters: opening the watchdog device feeds it, and it must not be fed while services run without a
        deadline. Until the device is opened, the watchdog keeps counting down from the dead executor's last feed.
        """
        remnants: list[str] = []
        if self.memory.maintenance:
            self._run.log("warning", "maintenance: resources left running by the previous executor are not touched")
        else:
            if names := ", ".join(held.spec.name for held in self.memory.inherited_groups if not held.spec.is_single):
                self._run.log("warning", f"an executor has died here while it held {names}: stopping that")
            remnants = await self._stop_inherited_groups()
        if self.memory.reset_pending:
            self._require_reset(self.memory.reset_pending)
        else:
            self._run.emit(effects.ArmWatchdog())
        return remnants

    async def _stop_inherited_groups(self) -> list[str]:
        """Stop the groups that the previous executor has left running, because no lease deadline would stop them."""
        remnants = [
            problem for held in self.memory.inherited_groups if (problem := await self._leftovers.clean(held.spec))
        ]
        if self.memory.maintenance:
            # Maintenance was switched on while the groups were being stopped, so do not reset the machine.
            return remnants
        if remnants:
            self._require_reset("; ".join(remnants))
        else:
            self.memory.inherited_groups = ()
            self.memory.save()
        return remnants

    async def _shutdown(self) -> list[str]:
        self._stopping = True
        # Become unready before stopping, so that stopped groups are not assigned to this node again.
        self._clean = False
        self._run.send_notice(a.CleanUpResult(ok=False, detail="its executor is being stopped"))
        if not self.memory.maintenance:
            for _try in range(SHUTDOWN_TRIES_MAX):
                groups = [group for group in self.held.values() if not group.spec.is_single]
                for group in groups:
                    group.stop("the executor is stopped", group.epoch)
                for group in groups:
                    await group.wait_until_idle()
            await wait_all([self._inherited_stop] if self._inherited_stop else [])
        elif self.held:
            self._run.log("warning", f"maintenance: {', '.join(self.held)} stays as it is")
        for group in self.held.values():
            group.set_maintenance(on=True)
        running = [*(group.spec for group in self.held.values()), *(held.spec for held in self.memory.inherited_groups)]
        return [] if self.memory.maintenance else [spec.name for spec in running if not spec.is_single]

    async def _remove_stray(self, job: events.RemoveStray, resources: GroupResources) -> list[str]:
        return (
            ["maintenance is on: nothing is stopped"] if self.memory.maintenance else await resources.remove_stray(job)
        )

    def _handle_request(self, request: events.DaemonRequest) -> str | None:
        """Handle a request from hamaild.

        Return "" if it is accepted, or the reason if it is refused. Return None if the answer is sent later, after the
        checkpoint is saved.
        """
        match request:
            case a.ExtendDeadlines():
                return self._extend(request)
            case a.Configure():
                self._why_unconfigured = self._configure(request)
                return self._why_unconfigured
            case a.CleanUp():
                return self._clean_up(request.only)
            case a.PrepareStart():
                return self._prepare(request.group)
            case a.StartGroup():
                return self._start_group(request)
            case a.StopGroup():
                return self._stop_group(request)
            case a.RestartResource() | a.ChangeGroup():
                return self._restart_or_change(request)
            case a.SetMaintenanceMode():
                return self._set_maintenance(request)
            case a.RunCopyJob():
                return self._copies.begin(request, self.configured.get(request.group), self.held.get(request.group))

    def _extend(self, request: a.ExtendDeadlines) -> str:
        if isinstance(self.held.get(request.group), AdoptedGroup):
            return ""
        return self.deadman.extend(request.group, request.epoch, request.soft_ns, request.hard_ns, self._run.now_ns)

    def _configure(self, request: a.Configure) -> str:
        if refused := why_groups_invalid(request.groups) or self._jobs.why_busy():
            return refused
        self.memory.cluster = request.cluster
        self.configured = {group.name: group for group in request.groups}
        self._config = request.config
        self._leftovers.reconfigure(self.configured)
        self._copies.stop_unconfigured(self.configured)
        self._jobs.in_background(
            effects.PreloadAgents(tuple(sorted({resource.agent for g in request.groups for resource in g.resources})))
        )
        return ""

    def _prepare(self, spec: GroupSpec) -> str:
        if self.memory.maintenance or not self._clean or spec.name in self.held:
            return ""  # This node will not start the group now, so there is nothing to prepare.
        if refused := why_group_invalid(spec) or self._jobs.why_busy():
            return refused
        self._jobs.in_background(effects.PrepareStart(spec, frozenset({ResourceKind.ADDRESS})))
        return ""

    def _start_group(self, request: a.StartGroup) -> str | None:
        name = request.group.name
        held = self.held.get(name)
        if held is not None and held.epoch == request.epoch and held.spec == request.group:
            # This request repeats an earlier start, so repeat the "group is up" notice too. A background job sends the
            # notice, so that it arrives after the reply to the request.
            self._jobs.spawn(partial(self._repeat_up_notice, held))
            return "" if held.state in ("starting", "up") else f"group {name} is {held.state} under this epoch"
        if refused := self._why_start_refused(request) or self._set_deadlines(request):
            return refused
        resources = self._open.open(request.group, request.epoch, str(request.evidence), request.copies)
        kind = AdoptedGroup if request.group.is_single else RunningGroup
        group = self.held[name] = kind(self._run, resources, self._on_group_stopped)
        previous_epochs, self.memory.epochs = self.memory.epochs, self.memory.epochs | {name: request.epoch}

        def saved(problem: str) -> None:
            if problem:
                self._release(group)
                self.memory.epochs = previous_epochs
            else:
                clean_first = self._leftovers.cleaned.pop(name, None) != request.group
                earlier = [*self._leftovers.searches.get(name, ()), *self._copies.cancel_jobs(name)]
                searches = earlier + self._copies.pending_stops(request.group)
                group.start(searches, clean_first=clean_first, partly=request.partly, stopped=request.stopped)
                self._probe_addresses_early(request)
            self._run.emit(effects.AnswerRequest(request.id, problem and f"{problem}; nothing was started"))

        self.memory.save(saved)
        return None

    def _set_deadlines(self, request: a.StartGroup) -> str:
        """Arm the dead-man's switch, and return why it refuses. A single server's group has no deadlines."""
        if request.group.is_single:
            return ""
        times_ns = (request.soft_ns, request.hard_ns, self._run.now_ns)
        patient = not relies_on_deadline(request.group.requires)
        return self.deadman.arm(request.group.name, request.epoch, *times_ns, patient=patient)

    def _probe_addresses_early(self, request: a.StartGroup) -> None:
        """After a planned stop, check that the addresses are free while the resources before them start."""
        waits = any(
            resource.after and resource_kind(resource) is ResourceKind.ADDRESS for resource in request.group.resources
        )
        if waits and request.evidence is Evidence.RELEASED and not self._jobs.why_busy():
            self._jobs.in_background(effects.PrepareStart(request.group, frozenset({ResourceKind.ADDRESS})))

    async def _repeat_up_notice(self, group: RunningGroup) -> None:
        if group.state == "up" and group.up_notice is not None:
            self._run.send_notice(group.up_notice)

    def _why_start_refused(self, request: a.StartGroup) -> str:
        name = request.group.name
        if self.memory.maintenance:
            return "maintenance is on: nothing is started"
        if not self._clean:
            return "this node has not been cleaned up yet: nothing is started before that"
        if refused := why_group_invalid(request.group):
            return refused
        if name in self.held:
            return f"group {name} is still held under epoch {self.held[name].epoch} ({self.held[name].state})"
        return self.memory.why_epoch_outdated(name, request.epoch)

    def _stop_group(self, request: a.StopGroup) -> str:
        if self.memory.maintenance:
            return "maintenance is on: nothing is stopped"
        name = request.group
        held = self.held.get(name)
        if held is not None:
            if request.epoch < held.epoch:
                return f"group {name} is held under epoch {held.epoch}, which is newer"
            self.memory.revoke_epoch(name, request.epoch)
            if held.state != "stopping" and request.at_once:
                # Stop the group with no grace time, because another node is already using its storage.
                self._emergency_stop(name, self._run.now_ns)
            elif held.state != "stopping":
                held.stop(request.why, request.epoch, unplanned=request.unplanned, ordered=request.ordered)
            return ""
        if name not in self.configured:
            return f"group {name} is not configured here"
        if self._jobs.why_busy() or not self.memory.has_room_for(name):
            return TOO_MANY_JOBS
        self.memory.revoke_epoch(name, request.epoch)
        self._jobs.spawn(partial(self._leftovers.verify_stopped, self.configured[name], request.epoch))
        return ""

    def _on_group_stopped(self, group: RunningGroup) -> None:
        if self.held.get(group.spec.name) is group:
            self._release(group)
            if group.leftovers_cleared:
                self._leftovers.cleaned[group.spec.name] = group.spec
            self.memory.save()

    def _release(self, group: RunningGroup) -> None:
        del self.held[group.spec.name]
        self.deadman.disarm(group.spec.name)
        self._copies.cancel_jobs(group.spec.name)
        self._open.close(group.resources)

    def _restart_or_change(self, request: a.RestartResource | a.ChangeGroup) -> str:
        held = self.held.get(name := request.group if isinstance(request, a.RestartResource) else request.group.name)
        if self.memory.maintenance:
            return "maintenance is on: nothing is restarted"
        if held is None or held.epoch != request.epoch:
            return f"group {name} is not held under epoch {request.epoch}"
        return held.change(request, self.memory.save) if isinstance(request, a.ChangeGroup) else held.restart(request)

    def _set_maintenance(self, request: a.SetMaintenanceMode) -> str | None:
        on = request.on
        if on == self.memory.maintenance:
            return ""
        self._run.log("warning", f"maintenance {'on: deadlines are suspended, nothing is touched' if on else 'off'}")
        self.memory.maintenance = on

        def saved(problem: str) -> None:
            if on and problem:
                self.memory.maintenance = False
                self._run.emit(effects.AnswerRequest(request.id, f"{problem}; maintenance is not on"))
                return
            self.deadman.suspend(on)
            for group in self.held.values():
                group.set_maintenance(on)
            self._copies.stop_unconfigured(None if self._why_unconfigured else self.configured)
            if not on and self.memory.inherited_groups:
                self._inherited_stop = self._jobs.spawn(self._stop_inherited_groups)
            self._run.emit(effects.AnswerRequest(request.id, ""))

        self.memory.save(saved)
        return None

    def _clean_up(self, only: tuple[GroupName, ...]) -> str:
        if self.memory.maintenance:
            return "maintenance is on: nothing is stopped"
        if self._why_unconfigured:
            return f"the resources to check are unknown: {self._why_unconfigured}"
        # Start a cleanup unless one is already running, which will report its own result to hamaild.
        if self._cleaning is None or self._cleaning.done:
            self._cleaning = self._jobs.spawn(partial(self._clean_all, only if self._clean else ()))
        return ""

    async def _clean_all(self, only: tuple[GroupName, ...]) -> None:
        """Find and stop leftover resources of the groups.

        The node can start nothing until one search has fully succeeded. After that, a leftover blocks only the group
        that it belongs to.
        """
        config, names = self._config, set(only or self.configured) - self.held.keys()
        specs = [spec for name, spec in self.configured.items() if name in names]
        tasks = [self._jobs.spawn(partial(self._leftovers.clean, spec)) for spec in specs]
        remnants = [problem for task in tasks if (problem := await task)]
        ending = self._stopping or self._resetting
        self._clean = (self._clean or not remnants) and not ending
        if remnants:
            self._run.log("error", f"this node is not clean: {'; '.join(remnants)}")
        clean = tuple(spec.name for spec in specs if self._leftovers.cleaned.get(spec.name) == spec)
        if not ending:
            self._run.send_notice(
                a.CleanUpResult(ok=not remnants, detail="; ".join(remnants), config=config, groups=clean)
            )

    def _tick(self) -> None:
        self.deadman.check(self._run.now_ns)
        if not self.memory.reset_pending and (overdue := self.deadman.overdue_groups(self._run.now_ns)):
            self._require_reset(f"group {', '.join(overdue)} was not verified stopped by its hard deadline")
        if self.memory.unsaved:
            self.memory.save()

    def _on_soft_deadline(self, name: GroupName, deadline: GroupDeadline) -> None:
        why = ", because this node was stalled" if deadline.excused else ""
        self._run.log(
            "error", f"dead-man's switch: the lease on group {name} was not renewed in time{why}, stopping it"
        )
        self._run.send_notice(a.DeadlinePassed(group=name, epoch=deadline.epoch))
        self._emergency_stop(name, deadline.stop_until_ns(self._run.now_ns))

    def _emergency_stop(self, name: GroupName, until_ns: int) -> None:
        self._copies.cancel_jobs(name)
        self.held[name].emergency_stop(until_ns)

    def _on_hard_deadline(self, name: GroupName, _deadline: GroupDeadline) -> None:
        self._require_reset(f"group {name} was not verified stopped by its hard deadline")

    def _require_reset(self, why: str) -> None:
        """Let the watchdog reset this machine. Save the decision, so that a restarted executor cannot undo it."""

        def starved(resets: bool) -> None:
            # Report this node as unready, because a group assigned to it now would be lost in the reset.
            if resets and not self._resetting:
                self._resetting, self._clean = True, False
                self._run.send_notice(a.CleanUpResult(ok=False, detail=f"its watchdog resets it: {why}"))

        # Stop feeding the watchdog before anything else, because the steps below may fail.
        self._run.call_then(effects.StarveWatchdog(why), starved)
        self.memory.reset_pending = self.memory.reset_pending or why
        self.memory.save()
