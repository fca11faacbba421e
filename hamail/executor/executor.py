"""Runs the executor's state machine (hamail.core.executor).

This module performs the actions ("effects") that the state machine requests, and passes the results back as events.

If the executor crashes, the services keep running, and nothing stops them when their leases end. So the executor lists
its running groups in a checkpoint file. The next executor reads that file first and stops those groups. If the crashed
executor had stopped feeding the watchdog, the next executor does not feed it either. The file is in the run directory,
so it does not survive a reboot.

A lease is the time-limited permission, given by a majority of the nodes, to run a group. A notice is a message to
hamaild. A stray is an address, mount or service that is active here although its group is not assigned to this node.
"""

import asyncio
import contextlib
import logging
import os
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from hamail.core.executor import effects, events
from hamail.core.executor.effects import Checkpoint
from hamail.core.executor.group_holder import ExecutorStateMachine
from hamail.core.model import executor_messages as a
from hamail.core.model.base import Incarnation
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.resource_reports import LEASE_FILE_PREFIX, LeaseTerms
from hamail.executor.allowlist import ALLOW_ALL, Policy
from hamail.executor.clock import BootTimer, boottime_ns, wall_ms
from hamail.executor.drill_faults import DrillFaults
from hamail.executor.fencing import shared_disks
from hamail.executor.fencing.jobs import FenceJobs
from hamail.executor.fencing.own_key import KeyHost
from hamail.executor.fencing.requests import FenceRequests
from hamail.executor.inspection import FactGatherer
from hamail.executor.message_encoding import IDLE_STATUS
from hamail.executor.resources import kernel_checks
from hamail.executor.resources.addresses_and_mounts import addresses_of, addresses_of_group
from hamail.executor.resources.group_driver import GroupDriver
from hamail.executor.resources.resource import ResourceTools
from hamail.executor.resources.strays import (
    TICK_S,
    AddressEvents,
    MountEvents,
    StrayAddressesAndMounts,
    StrayServiceStopper,
)
from hamail.executor.runner.agents import AgentCatalog, AgentContext, AgentError
from hamail.executor.runner.job_runner import JobRunner
from hamail.executor.runner.process_sets import ProcessSets
from hamail.executor.spare_test import SpareChecks
from hamail.executor.watchdog import Watchdog
from hamail.system import holds
from hamail.system.disk import Disk, RealDisk, write_atomically
from hamail.system.patience import stretched_s
from hamail.system.stored_records import EssentialRecord, HintRecord, UnusableRecord
from hamail.system.tasks import Supervisor

CHECKPOINT_BYTES_MAX = 4 << 20
ID_BYTES = 16  # The number of random bytes in each of the two parts of an executor's id.

checkpoint_log = logging.getLogger("hamail.executor.ledger")

_CHECKPOINT = EssentialRecord(Checkpoint, "Reboot this node")
_LEASE = HintRecord(LeaseTerms)


class CheckpointFile:
    """The file that lists the groups running on this node, so that a new executor can stop them after a crash."""

    def __init__(self, path: Path, boot_id: str, disk: Disk | None = None) -> None:
        self._path = path
        self.folder = path.parent
        self._disk = disk or RealDisk()
        self._boot_id = boot_id
        self.checkpoint = self._read()
        self._without_lease_file: set[str] = set()  # The groups whose lease file is known to be removed.

    def next_incarnation(self) -> Incarnation:
        """Return a unique id for a starting executor process. Its first part is the same until the machine reboots."""
        # `checkpoint.boot` is the first part of the earlier executors' ids, or empty if there was none since the boot.
        boot = self.checkpoint.boot or os.urandom(ID_BYTES).hex()
        return Incarnation(boot_id=self._boot_id, executor_id=f"{boot}/{os.urandom(ID_BYTES).hex()}")

    def write(self, checkpoint: Checkpoint) -> None:
        """Replace the checkpoint. Raises OSError, in which case the file still has the previous checkpoint."""
        if checkpoint == self.checkpoint:
            return
        # Write without fsync, because stopping a group at its deadline must never wait for a disk. A crash of this
        # process loses no data, and after a crash of the machine the checkpoint no longer matters.
        write_atomically(self._disk, self._path, _CHECKPOINT.encode(checkpoint), durable=False)
        self.checkpoint = checkpoint

    def write_lease(self, group: str, terms: LeaseTerms | None) -> None:
        """Record a group's lease for its agents, in a file next to the checkpoint (see hamail.services.vip.lease)."""
        if terms is None and group in self._without_lease_file:
            return
        path = self._path.with_name(f"{LEASE_FILE_PREFIX}{group}")
        self._without_lease_file.discard(group)
        try:
            if terms is None:
                path.unlink(missing_ok=True)
                self._without_lease_file.add(group)
            else:
                write_atomically(self._disk, path, _LEASE.encode(terms), durable=False)
        except OSError as error:
            checkpoint_log.warning("%s cannot be written: %s", path, error)

    def _read(self) -> Checkpoint:
        empty = Checkpoint(boot_id=self._boot_id)
        try:
            checkpoint = _CHECKPOINT.decode(self._disk.read(self._path)[:CHECKPOINT_BYTES_MAX], self._path)
        except FileNotFoundError:
            return empty
        except (OSError, UnusableRecord) as error:
            # The checkpoint file is damaged, so it is unknown which groups were running. A crash cannot have caused the
            # damage, because the file is written atomically.
            checkpoint_log.critical("the checkpoint cannot be read: %s", error)
            return Checkpoint(
                boot_id=self._boot_id, reset_pending=f"{self._path} cannot be read, so what was held is unknown"
            )
        # A checkpoint from an earlier boot is ignored, because the reboot has stopped its groups.
        return checkpoint if checkpoint.boot_id == self._boot_id else empty


# When agents receive this value in the variable hamail_evidence, they only prepare for a start and do not start
# anything. See hamail.ocf.saved_state.
PREPARE = "prepare"
# How long to wait for the resource monitors when an administrator has asked to run them now. If a monitor takes longer,
# its previous result is used.
MONITOR_NOW_S = 3.0
log = logging.getLogger("hamail.executor")


@dataclass(frozen=True)
class ExecutorSettings:
    node: str
    agent_dirs: tuple[Path, ...]
    watchdog_device: str | None
    watchdog_timeout_s: int
    policy: Policy = ALLOW_ALL  # The default is for tests; `main.start` always passes the node's own policy.
    state_dir: Path = ResourceTools.state_dir


class Executor:
    """Carries out the requests of hamaild, and passes every result as a notice to `send_notice`."""

    def __init__(
        self,
        settings: ExecutorSettings,
        processes: JobRunner,
        sets: ProcessSets,
        watchdog: Watchdog,
        checkpoint_file: CheckpointFile,
    ) -> None:
        self._settings = settings
        self.watchdog = watchdog
        self._checkpoint_file = checkpoint_file
        agents = AgentCatalog(settings.agent_dirs, processes, sets, settings.policy)
        holds_dir = checkpoint_file.folder / holds.FOLDER_NAME
        with contextlib.suppress(OSError):  # Without the folder, only `restore --all` and the like cannot run.
            holds_dir.mkdir(0o700, exist_ok=True)
        self._tools = ResourceTools(processes, sets, agents, state_dir=settings.state_dir, holds_dir=holds_dir)
        self._disks = shared_disks.SharedDisks(self._key_host(), FenceJobs(processes, sets, "disk"), self.send_notice)
        self._fences = FenceRequests(processes, sets, self.send_notice, settings.policy, self._disks.fence)
        self._drills = DrillFaults(
            settings.policy, agents, processes, sets, self._fences, self._driver_if_up, self.send_notice
        )
        self._gatherer = FactGatherer(settings.policy, self.send_notice)
        self._spare = SpareChecks(self._tools, self._context, self.send_notice)
        self._core = ExecutorStateMachine(settings.node, checkpoint_file.next_incarnation(), checkpoint_file.checkpoint)
        self._effects: deque[effects.Effect] = deque()
        self._performing = False  # True while `_step` works through `_effects`.
        self._answer: effects.AnswerRequest | None = None  # The state machine's answer to hamaild's current request.
        # Notices for hamaild that are delayed until its current request has been answered.
        self._pending_notices: deque[a.AnyNotice] = deque()
        self._drivers: dict[int, GroupDriver] = {}  # The driver of each group, by the state machine's handle for it.
        self._calls: dict[int, asyncio.Task[object]] = {}  # The running actions, by the number of their call.
        self._cancelled: set[int] = set()  # The numbers of the calls that the state machine has cancelled.
        # The future result of each unfinished job for the state machine, keyed by the `id()` of the job object.
        self._jobs: dict[int, asyncio.Future[list[str]]] = {}
        self._patience_ms = 0  # The cluster's setting `detection`, which agents receive.
        self._reported_watchdog = a.WatchdogStatus()
        self._listener: Callable[[a.AnyNotice], None] = lambda _notice: None
        self._strays = StrayAddressesAndMounts(self._core.free_groups, self._remove_stray, self.send_notice)
        self._stray_services = StrayServiceStopper(
            self._tools,
            self._context,
            self._core.free_groups,
            self._remove_stray,
            self.send_notice,
            self._held_resources,
        )
        self._tasks = Supervisor()
        self._loop = asyncio.get_running_loop()
        self._timer = BootTimer(self._loop, self._timer_fired)
        self._timer_ns: int | None = None
        self._mounts = MountEvents()
        # The value of `_expected_state()` at the last scan for stray resources, kept to detect changes that need a new
        # scan. None if that scan found a problem or did not finish.
        self._last_clean_state: object = None
        self._scan_count = 0
        self._events = AddressEvents(self._begin_stray_scan)
        self._closed = False

    def _key_host(self) -> KeyHost:
        return KeyHost(
            node=self._settings.node,
            policy=self._settings.policy,
            record_file=self._checkpoint_file.folder / shared_disks.RECORD_FILE,
            is_up=lambda name: name in self._core.held and self._core.held[name].state == "up",
            is_in_maintenance=lambda: self._core.memory.maintenance,
            reset=self._reset_after_fence,
        )

    def _reset_after_fence(self, why: str) -> None:
        self._step(events.Fenced(why))
        if not self.watchdog.status().starved:
            self._tasks.report_on_failure("the reboot after a fence", shared_disks.reboot_at_once())

    def set_listener(self, listener: Callable[[a.AnyNotice], None]) -> None:
        self._listener = listener

    def send_notice(self, notice: a.AnyNotice) -> None:
        self._pending_notices.append(notice)
        if self._answer is None:
            self._flush_notices()
        else:
            self._loop.call_soon(self._flush_notices)

    def _flush_notices(self) -> None:
        while self._pending_notices:
            self._listener(self._pending_notices.popleft())

    async def recover(self) -> None:
        """Stop whatever a crashed executor of this boot has left running, then arm the watchdog."""
        await self._run_job(events.Recover())

    async def run(self) -> None:
        """Feed the watchdog and scan the node for stray resources, until the task is cancelled."""
        tick_count = 0
        while True:
            self.feed()
            # The interval can change, because a watchdog that appears late may have another timeout than configured.
            ticks_per_scan = max(1, round(TICK_S / self.watchdog.feed_interval_s))
            if tick_count % ticks_per_scan == 0 and self._is_stray_scan_due():
                self._begin_stray_scan()
            if tick_count % ticks_per_scan == 0:
                self._review_holds()
            tick_count += 1
            await asyncio.sleep(TICK_S / ticks_per_scan)

    def _held_resources(self) -> list[ResourceSpec]:
        resources = (resource for driver in self._drivers.values() for resource in driver.resources.values())
        return [resource.spec for resource in resources if resource.hold]

    def _review_holds(self) -> None:
        for group in self._core.held.values():
            if group.state == "up":
                self._drivers[group.resources.handle].hold_keeper.review()

    def feed(self) -> None:
        """Feed the watchdog, but only while every running group has a lease deadline that has not passed."""
        self._step(events.Tick())
        self.watchdog.feed(self._core.feed_until_ns())
        watchdog = self.watchdog.status()
        if watchdog != self._reported_watchdog:
            self._reported_watchdog = watchdog
            self.send_notice(a.WatchdogChanged(watchdog=watchdog))

    async def shutdown(self) -> bool:
        """Stop all groups. Return True if the watchdog may be disarmed: each group is stopped or in maintenance."""
        return not await self._run_job(events.Shutdown())

    def close(self) -> None:
        self._closed = True
        self._events.close()
        self._mounts.close()
        self._timer.close()
        self._gatherer.close()
        self._spare.close()
        self._disks.close()
        self._tasks.cancel()
        for driver in self._drivers.values():
            driver.close()

    def status_line(self) -> str:
        """Return a line for `systemctl status` that names the groups running here and the watchdog's state."""
        held = [group for group in self._core.held.values() if not group.spec.is_single]
        group_states = [f"{group.spec.name} {group.state} (epoch {group.epoch})" for group in held]
        state = f"holding {', '.join(group_states)};" if group_states else IDLE_STATUS
        if adopted := [name for name, group in self._core.held.items() if group.spec.is_single]:
            state += f" watching {', '.join(adopted)};"
        watchdog_state = "watchdog armed" if self.watchdog.status().armed else "no armed watchdog"
        return f"{state} {watchdog_state}{'; maintenance' if self._core.memory.maintenance else ''}"

    def welcome(self) -> a.Welcome:
        welcome = self._core.welcome(self.watchdog.status())
        return msgspec.structs.replace(welcome, clean=False) if self._disks.delays_join else welcome

    def handle(self, request: a.AnyRequest) -> str:
        """Start carrying out a request from hamaild.

        Return "" if the request is accepted. Otherwise do nothing, and return the reason for refusing it.
        """
        if refused := self._core.why_refused(request):
            return refused
        if isinstance(request, a.PrepareStart) and request.fence_agents:
            self._fences.jobs.arm(request.fence_agents)
            return ""
        self._spare.cancel_if_preempted(request)
        match request:
            case a.RunFence() | a.CheckFence() | a.SwitchOn():
                return self._fences.handle(request)
            case a.InjectFault() | a.SwitchPowerForDrill() | a.UndoFault():
                return self._drills.handle(request, self._core.memory.maintenance)
            case a.CheckSpare(monitor_now=True):
                self._tasks.report_on_failure("monitors on request", self._monitor_now(request))
                return ""
            case a.CheckSpare():
                return self._spare.begin(request, self._core.held.values())
            case a.HoldSenders():
                self._tasks.report_on_failure("holding senders", self._spare.hold_senders(request))
                return ""
            case a.GatherFacts():
                return self._gatherer.begin(self._core.configured.values())
            case a.Hello():
                return "already greeted"
        refused = self._submit_to_state_machine(request)
        if isinstance(request, a.StartGroup | a.ExtendDeadlines) and not refused:
            group = request.group.name if isinstance(request, a.StartGroup) else request.group
            self._checkpoint_file.write_lease(group, request.lease)
        if isinstance(request, a.Configure) and not refused:
            self._patience_ms = request.detection_ms
            self._stray_services.configure(request.groups, request.hands_off)
            self._disks.configure(request)
        return refused

    async def _monitor_now(self, request: a.CheckSpare) -> None:
        """Run the resource monitors now, send hamaild their results as notices, and then answer its request."""
        unfinished = ""
        try:
            async with asyncio.timeout(stretched_s(request.wait_s or MONITOR_NOW_S)):
                await asyncio.gather(*(driver.monitor_now() for driver in self._drivers.values()))
        except TimeoutError:
            unfinished = "some monitors are still running"
        self.send_notice(a.SpareChecked(id=request.id, faults={}, unfinished=unfinished))

    def _submit_to_state_machine(self, order: events.DaemonRequest) -> str:
        try:
            self._step(order)
            assert self._answer is not None
            return self._answer.refused
        finally:
            self._answer = None

    def _driver_if_up(self, name: str, epoch: int) -> GroupDriver | None:
        group = self._core.held.get(name)
        if group and group.epoch == epoch and group.state == "up":
            return self._drivers[group.resources.handle]
        return None

    def _step(self, event: events.Event) -> None:
        """Pass an event to the state machine, perform the resulting effects, and set the timer for its next tick."""
        if self._closed:
            return
        self._effects.extend(self._core.step(event, boottime_ns(), wall_ms()))
        if self._performing:
            # `_step` was called from within itself. The outer call will perform the effects that were just queued.
            return
        self._performing = True
        try:
            while self._effects:
                effect = self._effects.popleft()
                try:
                    self._perform(effect)
                # Continue after any error, because a later effect may stop a group and must not be skipped.
                except Exception as error:
                    log.critical("the effect %s failed: %r", type(effect).__name__, error, exc_info=error)
        finally:
            self._performing = False
            # An extension only makes deadlines later, and a timer that fires too early is simply set again.
            is_early_enough = isinstance(event, a.ExtendDeadlines) and self._timer_ns is not None
            if not is_early_enough and (due_ns := self._core.next_tick_ns()) != self._timer_ns:
                self._timer.set(due_ns)
                self._timer_ns = due_ns

    def _timer_fired(self) -> None:
        self._timer_ns = None
        self._step(events.Tick())

    async def _run_job(self, job: events.Job) -> list[str]:
        finished: asyncio.Future[list[str]] = self._loop.create_future()
        self._jobs[id(job)] = finished
        self._step(job)
        return await asyncio.shield(finished)

    def _perform(self, effect: effects.Effect) -> None:
        match effect:
            case effects.AnswerRequest():
                self._answer = effect
            case effects.SendNotice(a.CleanUpResult() as result):
                self._disks.report_clean_up(result)
            case effects.SendNotice(notice):
                self.send_notice(notice)
            case effects.Log(level, text, error):
                log.log(logging.getLevelNamesMapping()[level.upper()], "%s", text, exc_info=error)
            case effects.BeginCall(call, action):
                self._start_requested_action(call, action)
            case effects.CancelCall(call):
                self._cancelled.add(call)
                self._calls[call].cancel()
            case effects.OpenGroup(handle, group, epoch, evidence, copies):
                context = self._context(group.name, epoch, evidence)
                self._drivers[handle] = GroupDriver(
                    group, context, self._tools, partial(self._on_resource_event, handle), copies
                )
            case effects.RedefineGroup(handle, group):
                self._drivers[handle].redefine(group)
            case effects.CloseGroup(handle):
                self._drivers.pop(handle).close()
            case effects.SetMonitor(handle):
                self._drivers[handle].monitor(effect)
            case effects.ArmWatchdog():
                self.watchdog.arm()
            case effects.JobFinished(job, left):
                self._jobs.pop(id(job)).set_result(left)

    def _on_resource_event(self, handle: int, resource: str, news: events.Observation) -> None:
        self._step(events.ResourceObserved(handle, resource, news))

    def _start_requested_action(self, call: int, action: effects.Action[Any]) -> None:
        if isinstance(action, effects.SaveCheckpoint):
            self._step(events.CallReturned(call, self._save(action)))
        elif isinstance(action, effects.StarveWatchdog):
            self.watchdog.starve(action.why)
            self._step(events.CallReturned(call, self.watchdog.will_reset))
        else:
            task = self._calls[call] = self._tasks.report_on_failure(type(action).__name__, self._run_action(action))
            task.add_done_callback(partial(self._on_requested_action_done, call))

    def _on_requested_action_done(self, call: int, task: asyncio.Task[object]) -> None:
        del self._calls[call]
        if call in self._cancelled:
            self._cancelled.remove(call)
            self._step(events.CallReturned(call))
        elif not task.cancelled():
            error = task.exception()
            self._step(events.CallReturned(call, None if error else task.result(), error))
        # Report an unrequested cancellation as an error: it means that something the task awaited was cancelled. A
        # requested cancellation happens only when this process exits, so it needs no report.
        elif not task.cancelling():
            self._step(events.CallReturned(call, error=RuntimeError("something that it waited for was cancelled")))

    def _save(self, action: effects.SaveCheckpoint) -> str:
        try:
            self._checkpoint_file.write(action.page)
        except OSError as error:
            return error.strerror or repr(error)
        except Exception as error:  # noqa: BLE001 - the state machine waits for the result, and logs it
            return f"internal error: {error}"
        return ""

    async def _run_action(self, action: effects.Action[Any]) -> object:
        match action:
            case effects.StartResource() if why := await self._why_start_unsafe(action):
                failure = events.ResourceFailure(action.resource, why, fatal=True)
                return effects.StartResult(ok=False, transient=False, took_ms=0, failure=failure)
            case effects.GroupAction():
                return await self._drivers[action.handle].perform(action)
            case effects.Sleep():
                await asyncio.sleep(action.ms / 1000)
            case effects.PrepareStart():
                # The suffix ".prepare" tracks these processes separately from those of the group's real start.
                context = self._context(f"{action.group.name}.prepare", 0, PREPARE)
                await GroupDriver(action.group, context, self._tools).prepare_start(action.kinds)
            case effects.PreloadAgents():
                for name in action.agents:
                    try:
                        await self._tools.agents.metadata(name)
                    except AgentError as error:
                        log.warning("%s", error)
        return None

    async def _why_start_unsafe(self, action: effects.StartResource) -> str:
        driver = self._drivers[action.handle]
        return await self._disks.fence.why_start_unsafe(driver.spec, driver.resources[action.resource].spec)

    def _context(self, group: str, epoch: int, evidence: str) -> AgentContext:
        return AgentContext(group, epoch, evidence, self._core.memory.cluster, self._settings.node, self._patience_ms)

    def _is_stray_scan_due(self) -> bool:
        """True if a scan for stray resources is due. IP address changes are ignored here, as they trigger their own."""
        return self._mounts.changed() or self._last_clean_state != self._expected_state() or self._stray_services.is_due

    def _expected_state(self) -> object:
        """Return all the state that decides which addresses and mounts belong on this node."""
        return self._core.free_groups(), [(group.spec, group.epoch, group.state) for group in self._core.held.values()]

    def _begin_stray_scan(self) -> None:
        self._tasks.report_on_failure("patrol", self._scan())

    async def _scan(self) -> None:
        self._last_clean_state = None
        expected = self._expected_state()
        scan_number = self._scan_count = self._scan_count + 1
        if not self._core.may_remove_strays:
            return
        try:
            present = kernel_checks.local_addresses()
        except OSError as error:
            log.warning("this node cannot be checked: %s", error)
            return
        for group in self._core.held.values():
            self._drivers[group.resources.handle].check_addresses(present)
        has_all_addresses = all(addresses_of_group(group.spec) <= present for group in self._core.held.values())
        if await self._strays.scan(present) and has_all_addresses and scan_number == self._scan_count:
            self._last_clean_state = expected
        await self._stray_services.scan()

    async def _remove_stray(self, spec: GroupSpec, stray_names: frozenset[str]) -> list[str]:
        """Remove IP addresses or services of a group that should not run here. Return what could not be removed."""
        services = frozenset(resource.name for resource in spec.resources if resource.name in stray_names)
        addresses = frozenset(resource.name for resource in spec.resources if addresses_of(resource) & stray_names)
        return await self._run_job(events.RemoveStray(spec, services, addresses))
