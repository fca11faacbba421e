"""The simulated executor runs the real core from hamail.core.executor, and performs its effects on a simulated host."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from hamail.core.executor import effects as fx
from hamail.core.executor import events as ev
from hamail.core.executor.group_holder import ExecutorStateMachine
from hamail.core.executor.scheduler import MS
from hamail.core.model import executor_messages as a
from hamail.core.model.base import GroupName, Incarnation, ResourceName
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.executor_messages import CheckSpare, SpareChecked
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.core.model.resource_reports import SpareFault
from simulator.context import Hazard
from simulator.node.agents import Agents
from simulator.node.group_driver import GroupDriver
from simulator.node.host import Host
from simulator.node.host_state import StopCause
from simulator.node.watchdog import Watchdog

SWITCH_ON_MS = 200
CHECK_SPARE_MS = 500.0
CHECK_DISK_MS, HUNG_DISK_MS = 20.0, 6000.0
LAST_NOTICES_MS = 5.0
ADDRESS_NOTICE_MS = 10.0  # The executor notices a new address after this time.
ADDRESS_RETRY_MS = 1000.0  # The executor waits this long before it tries again to remove a stray address.
OVERDUE = "a group should have been stopped"


class Executor:
    def __init__(
        self,
        host: Host,
        agents: Agents,
        watchdog: Watchdog,
        incarnation: Incarnation,
        tell_daemon: Callable[[a.AnyNotice], None],
    ) -> None:
        self.host = host
        self._agents = agents
        self._watchdog = watchdog
        self._tell_daemon = tell_daemon
        self.core = ExecutorStateMachine(host.name, incarnation, host.checkpoint)
        self.groups = self.core.held
        self.alive = True
        self.recovered = False
        self.calls: set[int] = set()  # These calls are in progress.
        self._drivers: dict[int, GroupDriver] = {}
        self._effects: deque[fx.Effect] = deque()
        self._performing = False
        self._jobs: dict[int, Callable[[list[str]], None]] = {}  # The key is the id() of the job.
        self._timer_ns: int | None = None
        self._watchdog_open = False
        self._starved_reason = ""
        self._unremovable: set[GroupName] = set()

    def after(self, delay_ms: float, callback: Callable[[], None]) -> None:
        def if_alive() -> None:
            if self.alive:
                callback()

        self.host.after_ms(delay_ms, if_alive)

    def notify(self, notice: a.AnyNotice) -> None:
        self.host.events.notifying.emit(notice)
        self._tell_daemon(notice)

    def driver(self, group: GroupName) -> GroupDriver:
        return self._drivers[self.groups[group].resources.handle]

    # ---- start and end of the process -----------------------------------------------------------------------------

    def recover(self, then: Callable[[], None]) -> None:
        def recovered(_left: list[str]) -> None:
            self.recovered = True
            then()

        self._job(ev.Recover(), recovered)

    def shut_down(self, then: Callable[[bool], None]) -> None:
        """Stop all groups. Once hamaild has the last notices, tell `then` whether to disarm the watchdog."""
        self._job(ev.Shutdown(), lambda left: self.after(LAST_NOTICES_MS, partial(then, not left)))

    # ---- requests -----------------------------------------------------------------------------------------------

    def request(self, r: a.AnyRequest) -> None:
        if isinstance(r, ev.DaemonRequest):
            if isinstance(r, a.StartGroup):
                self.host.events.start_requested.emit(r)
            if isinstance(r, a.RestartResource) and self.core.may_remove_strays:
                held = self.groups.get(r.group)
                if held is not None and held.epoch == r.epoch:
                    self.host.events.restart_requested.emit(r.group, r.resource)
            self.step(r)
        elif isinstance(r, a.Hello):
            self.notify(self.core.welcome(self._watchdog_status()))
        elif why := self.core.why_refused(r):
            self.notify(a.Refused(id=r.id, why=why))
        else:
            self._begin(r)
            self.notify(a.Accepted(id=r.id))

    def _begin(self, r: a.AnyRequest) -> None:
        match r:
            case a.PrepareStart() if r.fence_agents:
                pass  # An armed agent does nothing before its order.
            case a.RunFence():
                self._run_fence(r)
            case a.CheckFence():
                self.after(self.host.site.devices[r.device].check_ms, lambda: self.notify(self._check_fence(r)))
            case a.SwitchOn():
                self._switch_on(r)
            case CheckSpare():
                self.after(self._check_ms(r), lambda: self.notify(self._check_spare(r)))

    def _check_spare(self, r: CheckSpare) -> SpareChecked:
        faults = tuple(
            SpareFault(resource=name, detail=why, lasting=self.host.spare_lasting)
            for name, why in sorted(self.host.spare_faults.items())
        )
        return SpareChecked(id=r.id, faults={group.name: faults + self._disk_faults(group) for group in r.groups})

    def _check_ms(self, r: CheckSpare) -> float:
        if any(fault.late for group in r.groups for fault in self._disk_faults(group)):
            return HUNG_DISK_MS
        only_disks = all(resource_kind(x) is ResourceKind.STORAGE for group in r.groups for x in group.resources)
        return CHECK_DISK_MS if only_disks else CHECK_SPARE_MS

    def _disk_faults(self, group: GroupSpec) -> tuple[SpareFault, ...]:
        """Return the faults that a spare check finds on this node's path to the shared disk."""
        lun, disks = (
            self.host.site.luns[group.name],
            [x.name for x in group.resources if resource_kind(x) is ResourceKind.STORAGE],
        )
        hangs = self.host.name in lun.hung
        if not hangs and self.host.name not in lun.cut_off:
            return ()
        why = "no answer, the storage hangs" if hangs else "input/output error"
        return tuple(SpareFault(resource=name, detail=why, late=hangs) for name in disks[:1])

    # ---- events in, effects out ---------------------------------------------------------------------------------

    def step(self, event: ev.Event) -> None:
        if not self.alive:
            return
        now_ns = self.host.local_ns
        self._effects.extend(self.core.step(event, now_ns, self.host.ctx.wall_ms))
        if self._performing:
            return  # An effect has caused this event. The outer call performs the new effects after the earlier ones.
        self._performing = True
        try:
            while self._effects and self.alive:
                self._perform(self._effects.popleft())
        finally:
            self._performing = False
        self._watch_deadlines(now_ns)

    def _job(self, job: ev.Job, then: Callable[[list[str]], None]) -> None:
        self._jobs[id(job)] = then
        self.step(job)

    def _perform(self, effect: fx.Effect) -> None:
        match effect:
            case fx.AnswerRequest(request, why):
                self.notify(a.Refused(id=request, why=why) if why else a.Accepted(id=request))
            case fx.BeginCall(call, action):
                self._call(call, action)
            case fx.SendNotice(notice):
                self._note_slow_stop(notice)
                self.notify(notice)
            case fx.Log(error=error) if error is not None:
                raise error  # The core only logs an exception if it has a bug.
            case fx.CancelCall(call):
                self._returned(call, None)
            case fx.OpenGroup(handle):
                self._drivers[handle] = GroupDriver(self, self.host, self._agents, effect)
            case fx.RedefineGroup(handle, group):
                self._drivers[handle].redefine(group)
            case fx.CloseGroup(handle):
                self._drivers.pop(handle).monitored.clear()
            case fx.SetMonitor(handle):
                self._drivers[handle].monitor(effect)
            case fx.ArmWatchdog():
                self._watchdog_open = True
                self._watchdog.feed("no executor")
            case fx.JobFinished(job, left):
                self._jobs.pop(id(job))(left)

    def _call(self, call: int, action: fx.Action[Any]) -> None:
        def after(delay_ms: float, callback: Callable[[], None]) -> None:
            self.host.after_ms(delay_ms, lambda: callback() if self.alive and call in self.calls else None)

        self.calls.add(call)
        done = partial(self._returned, call)
        match action:
            case fx.GroupAction():
                self._drivers[action.handle].perform(call, action, after, done)
            case fx.SaveCheckpoint():
                self.host.checkpoint = action.page
                done("")
            case fx.StarveWatchdog():
                done(self._starve(action.why))
            case fx.Sleep():
                after(action.ms, partial(done, None))
            case _:
                done(None)  # Simulated agents have nothing to prepare.

    def _returned(self, call: int, result: object) -> None:
        if call in self.calls:
            self.calls.remove(call)
            self.step(ev.CallReturned(call, result))

    # ---- deadlines and the watchdog -----------------------------------------------------------------------------

    def _watch_deadlines(self, now_ns: int) -> None:
        """Starve the watchdog if a group is overdue, and set the timer for the next deadline.

        The simulated watchdog counts as fed until it is starved, so it needs no periodic keep-alive.
        """
        due_ns, until_ns = self.core.next_tick_ns(), self.core.feed_until_ns()
        if until_ns is not None and now_ns >= until_ns:
            self._watchdog.starve(OVERDUE)
        else:
            self._watchdog.feed(OVERDUE)
            if until_ns is not None and (due_ns is None or until_ns < due_ns):
                due_ns = until_ns
        if due_ns is not None and (self._timer_ns is None or due_ns < self._timer_ns):  # An early tick does no harm.
            self._timer_ns = due_ns
            self.host.at_local(due_ns, partial(self._timer_fired, due_ns))

    def _timer_fired(self, due_ns: int) -> None:
        if self._timer_ns == due_ns:
            self._timer_ns = None
            self.step(ev.Tick())

    def _starve(self, why: str) -> bool:
        before, self._starved_reason = self._watchdog_status(), self._starved_reason or why
        self._watchdog.starve("doomed")
        watchdog = self._watchdog_status()
        if watchdog != before:
            self.notify(a.WatchdogChanged(watchdog=watchdog))
        return watchdog.starved

    def _watchdog_status(self) -> a.WatchdogStatus:
        if not (self._watchdog.armed and self._watchdog_open):
            return a.WatchdogStatus()
        return a.WatchdogStatus(
            device="/dev/watchdog",
            armed=not self._starved_reason,
            timeout_s=self.host.ctx.spec.watchdog_timeout_s,
            detail=self._starved_reason and f"not fed any more: {self._starved_reason}",
            starved=bool(self._starved_reason),
        )

    def _note_slow_stop(self, notice: a.AnyNotice) -> None:
        if isinstance(notice, a.DeadlinePassed):
            soft_ns, hard_ns = self.core.deadline(notice.group)
            # Only slow agents are a hazard. A stop that merely began late is not excused.
            if not self.driver(notice.group).can_stop_within((hard_ns - soft_ns) / MS):
                self.host.ctx.hazards.add(Hazard.SLOW_STOP)

    # ---- faults on the host ---------------------------------------------------------------------------------------

    def crash_resource(self, group: GroupName, resource: ResourceName) -> None:
        """Make a resource fail. A process or an address disappears, but a mount stays.

        The executor notices immediately, as the real one does through a pidfd or the kernel's events.
        """
        held, instance = self.groups.get(group), self.host.host_state.of(group).get(resource)
        if held is None or held.state != "up" or instance is None or resource not in held.resources.specs:
            return
        if instance.kind is not ResourceKind.STORAGE:
            self.host.host_state.remove(group, resource, StopCause.GONE)
        if instance.kind is ResourceKind.ADDRESS:
            self.after(0, partial(self.driver(group).report, resource, ev.AddressesVanished((resource,))))
        else:
            self.driver(group).lost(resource, "its main process ended by signal 9")

    def restart_externally(self, group: GroupName, resource: ResourceName, away_ms: float) -> None:
        """Restart a service through systemd. The executor notices that, and waits for the restart to end."""
        held, instance = self.groups.get(group), self.host.host_state.of(group).get(resource)
        if held is not None and held.state == "up" and instance is not None and instance.kind is ResourceKind.SERVICE:
            self.driver(group).restart_externally(held.resources.specs[resource], away_ms)

    def addresses_changed(self) -> None:
        self.after(ADDRESS_NOTICE_MS, self._remove_stray_addresses)

    def _remove_stray_addresses(self) -> None:
        """Remove the addresses of all groups that this node does not hold."""
        for spec in self.core.free_groups() if self.core.may_remove_strays else ():
            here = self.host.host_state.of(spec.name)
            if strays := frozenset(
                r.name for r in spec.resources if resource_kind(r) is ResourceKind.ADDRESS and r.name in here
            ):
                self._job(ev.RemoveStray(spec, frozenset(), strays), partial(self._strays_removed, spec.name, strays))

    def _strays_removed(self, group: GroupName, strays: frozenset[ResourceName], left: list[str]) -> None:
        if not left or group not in self._unremovable:
            for name in sorted(strays):
                self.notify(a.StrayFound(group=group, what=f"address {name}", removed=not left))
        self._unremovable.discard(group)
        if left:
            self._unremovable.add(group)
            self.after(ADDRESS_RETRY_MS, self._remove_stray_addresses)

    # ---- fence devices ----------------------------------------------------------------------------------------------

    def _run_fence(self, r: a.RunFence) -> None:
        """Run all devices of the request at the same time. The fence succeeds only if each of them does."""
        site = self.host.site
        devices = dict.fromkeys((r.device, *(outlets.device for outlets in r.also)))
        answers: list[tuple[bool, str, float]] = []

        def answered(ok: bool, detail: str, took_ms: float) -> None:
            answers.append((ok, detail, took_ms))
            if len(answers) == len(devices):
                errors = "; ".join(detail for ok, detail, _ in answers if not ok)
                detail, longest_ms = errors or answers[0][1], int(max(took for _, _, took in answers))
                self.notify(
                    a.FenceResult(order=r.order, target=r.target, ok=not errors, detail=detail, took_ms=longest_ms)
                )

        for device in devices:
            site.devices[device].run(site.grid, self.host.name, r, self.after, answered)

    def _check_fence(self, r: a.CheckFence) -> a.FenceChecked:
        device, grid = self.host.site.devices[r.device], self.host.site.grid
        problem = device.problem(self.host.name)
        plugs = {node: (plug,) if isinstance(plug, str) else plug for node, plug in r.plugs.items()}
        off = {} if problem else {n: p if device.reports_off(grid, n) else () for n, p in plugs.items()}
        return a.FenceChecked(
            device=r.device, ok=not problem, detail=problem, off=off, took_ms=device.check_ms, id=r.id
        )

    def _switch_on(self, r: a.SwitchOn) -> None:
        site = self.host.site
        problems = [why for o in r.outlets if (why := site.devices[o.device].problem(self.host.name))]
        if not problems:
            self.host.ctx.event_queue.after_ms(SWITCH_ON_MS, site.grid.machines[r.target].power_on)
        reply = a.SwitchedOn(order=r.order, target=r.target, ok=not problems, detail="; ".join(problems))
        self.after(SWITCH_ON_MS, lambda: self.notify(reply))
