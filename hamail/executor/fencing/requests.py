"""Handles hamaild's fencing requests: reads the devices' secrets, runs the fence agents, and reports the results.

A fence cuts a node off, usually by switching its power off, so that another node can take over safely. A plug is a
fence device's name for one outlet or one virtual machine. Each result goes to hamaild as a notice.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from hamail.core.model import executor_messages as a
from hamail.core.model.fence_kinds import switches_power, uses_reservations
from hamail.executor.allowlist import Policy
from hamail.executor.fencing.agent_calls import DeviceSettings
from hamail.executor.fencing.disk_fence import DiskFence
from hamail.executor.fencing.jobs import FenceJobs
from hamail.executor.fencing.power import DeviceCheck, FenceAgents, FenceOutcome, PowerFeed
from hamail.executor.runner.job_runner import JobRunner
from hamail.executor.runner.process_sets import ProcessSets
from hamail.system.tasks import Supervisor
from hamail.system.trusted_files import Untrusted, read_secret

AnyFence: TypeAlias = a.RunFence | a.CheckFence | a.SwitchPowerForDrill | a.SwitchOn

CONCURRENT_MAX = 16  # The most requests that run at once.
PLUGS_MAX = 256  # The most plugs that one fencing request may name.
CANCEL_WAIT_S = 0.5  # How long a fence waits for the power switching that it has cancelled.
# The growing pauses between attempts to restore a node's power after a fence has cut only some of its plugs. The
# attempts are spread out because a failed device may be unreachable for a while.
RESTORE_PAUSES_S = (10, 30, 60, 120, 240, 480)
TIMEOUT_MAX_MS = 600_000

log = logging.getLogger("hamail.executor.fences")


@dataclass(frozen=True, eq=False)
class PartialFence:
    """A fence that has cut only some plugs (`feeds`), so the server may still run on its other power supplies."""

    fence: a.RunFence
    feeds: tuple[PowerFeed, ...]


class FenceRequests:
    """Runs fences, checks of fence devices, and requests to switch power.

    A fence interrupts a running check of the same device, because many devices allow only one session at a time.
    """

    def __init__(
        self,
        processes: JobRunner,
        sets: ProcessSets,
        tell: Callable[[a.AnyNotice], None],
        policy: Policy,
        disks: DiskFence | None = None,
    ) -> None:
        self._policy = policy
        self._send_notice = tell
        self.jobs = FenceJobs(processes, sets, "fence")
        self._agents = FenceAgents(self.jobs.run_agent)
        self._disks = disks
        self._fencing: dict[str, int] = {}  # Maps each device to the number of its running fences.
        self._idle: dict[str, asyncio.Event] = {}  # Each device's event is set while no fence uses it.
        self._checks: dict[str, asyncio.Task[DeviceCheck]] = {}  # Maps each device to the task that is querying it.
        # The fence devices whose check has not finished, including checks that are waiting for a fence to end.
        self._checking: set[str] = set()
        self._supervisor = Supervisor()
        self._tasks: dict[asyncio.Task[None], AnyFence] = {}  # Maps each running task to its request.
        # Maps each node whose fence failed halfway to that fence and the plugs that must be switched on again.
        self._partly_fenced: dict[str, PartialFence] = {}
        # The running tasks that switch such plugs on again.
        self._restoring: dict[asyncio.Task[None], PartialFence] = {}

    def handle(self, request: a.RunFence | a.CheckFence | a.SwitchOn) -> str:
        """Start carrying out a request. Return why it is refused, or ""."""
        match request:
            case a.RunFence():
                return self.run(request)
            case a.CheckFence():
                return self.check(request)
            case a.SwitchOn():
                return self.switch(request)

    def run(self, request: a.RunFence) -> str:
        """Start a fence. Return why it is refused, or ""."""
        return self._begin(request, self._fence)

    def switch(self, request: a.SwitchPowerForDrill | a.SwitchOn) -> str:
        """Start to switch power on, or off for a drill. Return why that is refused, or "". A fence has priority."""
        if any(
            isinstance(running, a.RunFence) and _share_target_or_device(running, request)
            for running in self._tasks.values()
        ):
            return f"{request.target} is being fenced, or {' and '.join(sorted(_devices(request)))} is busy"
        return self._begin(
            request, self._switch_for_drill if isinstance(request, a.SwitchPowerForDrill) else self._switch_on
        )

    def check(self, request: a.CheckFence) -> str:
        """Start checking whether a fence device works. Return why that is refused, or ""."""
        return self._begin(request, self._check)

    def _begin(self, request: AnyFence, work: Callable[..., Coroutine[None, None, None]]) -> str:
        fence_count = sum(isinstance(running, a.RunFence) for running in self._tasks.values())
        # Limit concurrent requests. For a new fence only other fences count, so that hanging checks cannot block it.
        competing_count = fence_count if isinstance(request, a.RunFence) else len(self._tasks)
        if competing_count >= CONCURRENT_MAX:
            return f"{CONCURRENT_MAX} fence agents are already running"
        if not 0 < request.timeout_ms <= TIMEOUT_MAX_MS:
            return f"a time limit of {request.timeout_ms} ms is outside 1..{TIMEOUT_MAX_MS}"
        if _plug_count(request) > PLUGS_MAX:
            return f"more than {PLUGS_MAX} plugs in one request"
        task = self._supervisor.report_on_failure(type(request).__name__, work(request))
        self._tasks[task] = request
        task.add_done_callback(self._on_task_done)
        return ""

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        """Clean up after a request's task, and answer the request even if the task has failed because of a bug."""
        request = self._tasks.pop(task)
        if isinstance(request, a.RunFence):
            self._restore_partly_fenced()
        if task.cancelled():
            self._report_interrupted(request)
            return
        if (error := task.exception()) is None:
            return
        why = f"internal error: {error!r}; outcome unknown"
        match request:
            case a.SwitchPowerForDrill():
                self._send_notice(a.FaultResult(order=request.order, result="refused", detail=why))
            case a.SwitchOn():
                self._send_notice(a.SwitchedOn(order=request.order, target=request.target, ok=False, detail=why))
            case a.RunFence():
                self._send_notice(
                    a.FenceResult(order=request.order, target=request.target, ok=False, detail=why, took_ms=0)
                )
            case a.CheckFence():
                self._send_notice(a.FenceChecked(device=request.device, ok=False, detail=why))

    def _report_interrupted(self, request: AnyFence) -> None:
        why = "it was interrupted by a fence"
        if isinstance(request, a.SwitchPowerForDrill):
            # Report a drill's power-off as done, because the interrupting fence switches the power off anyway.
            result = "refused" if request.on else "done"
            self._send_notice(a.FaultResult(order=request.order, result=result, detail=why))
        elif isinstance(request, a.SwitchOn):
            self._send_notice(a.SwitchedOn(order=request.order, target=request.target, ok=False, detail=why))

    async def _fence(self, request: a.RunFence) -> None:
        began = time.monotonic()
        devices = sorted(_devices(request))
        log.warning("fencing %s by device %s (order %d)", request.target, " and ".join(devices), request.order)
        for name in devices:
            self._fencing[name] = self._fencing.get(name, 0) + 1
            self._idle.setdefault(name, asyncio.Event()).clear()
            if (check := self._checks.get(name)) is not None:
                check.cancel()
        outcome = FenceOutcome()
        try:
            await self._cancel_power_switching(request)
            outcome = await self._cut_off(request)
        except Untrusted as error:
            outcome = FenceOutcome(why=f"{error}; definitely not done")
        finally:
            for name in devices:
                self._fencing[name] -= 1
                if not self._fencing[name]:
                    self._idle[name].set()
        why = outcome.why
        took_ms = round((time.monotonic() - began) * 1000)
        log.warning("fence of %s %s after %d ms", request.target, f"failed: {why}" if why else "confirmed", took_ms)
        detail = why or _confirmation_message(request)
        if outcome.revived and not why:
            detail += ", after it was switched on and off again, since it might have been suspended"
        if outcome.was_off:
            detail += ", which it was already"
        self._send_notice(
            a.FenceResult(
                order=request.order,
                target=request.target,
                ok=not why,
                detail=detail,
                took_ms=took_ms,
                was_off=outcome.was_off,
            )
        )
        earlier_fence = self._partly_fenced.pop(request.target, None)
        earlier_feeds = earlier_fence.feeds if earlier_fence is not None else ()
        feeds_to_restore = [feed for feed in earlier_feeds if feed not in outcome.cut_feeds]
        # This fence has succeeded, so cancel the plan to restore plugs that an earlier, failed fence cut on these
        # devices. Those plugs come back when the server is later switched on through the same devices.
        if not why:
            feeds_to_restore = [feed for feed in feeds_to_restore if feed.device.name not in devices]
        if feeds_to_restore or outcome.cut_feeds:
            self._partly_fenced[request.target] = PartialFence(request, (*feeds_to_restore, *outcome.cut_feeds))

    async def _cut_off(self, request: a.RunFence) -> FenceOutcome:
        """Lock the target out of the request's disks, and cut its plugs. Raises Untrusted."""
        feeds = self._power_feeds_of_target(request)
        disk_feeds = [feed for feed in feeds if uses_reservations(feed.device.agent)]
        if disk_feeds and self._disks is not None:
            devices = [feed.device for feed in disk_feeds]
            outcome = await self._disks.fence(devices, request.target, request.timeout_ms)
            feeds = tuple(feed for feed in feeds if feed not in disk_feeds)
            if outcome.why or not feeds:
                return outcome
        return await self._agents.fence(
            feeds,
            request.target,
            request.timeout_ms,
            seen_on=request.seen_on,
            revive=request.revive,
            life=request.joined,
        )

    def _restore_partly_fenced(self) -> None:
        """Restore the plugs that failed fences have cut, except where a running fence involves the server or device."""
        fences = [request for request in self._tasks.values() if isinstance(request, a.RunFence)]
        for partial_fence in self._partly_fenced.values():
            if partial_fence not in self._restoring.values() and not any(
                _share_target_or_device(request, partial_fence.fence) for request in fences
            ):
                task = self._supervisor.report_on_failure(
                    f"restoring power to {partial_fence.fence.target}", self._restore_power(partial_fence)
                )
                self._restoring[task] = partial_fence
                task.add_done_callback(lambda t: self._restoring.pop(t, None))

    async def _restore_power(self, partial_fence: PartialFence) -> None:
        """Switch on again the power supplies that a failed fence has cut.

        If the server had lost all power, it now boots. Devices that only block access to storage stay off, because the
        server could otherwise write its cached data while another node uses the storage.
        """
        target = partial_fence.fence.target
        supplies = [feed for feed in partial_fence.feeds if not await self._agents.why_not_power_switch(feed.device)]
        if supplies:
            for pause_s in (*RESTORE_PAUSES_S, None):
                why = await self._agents.switch_on(supplies, target, partial_fence.fence.timeout_ms)
                log.warning(
                    "partly switched off: %s %s",
                    target,
                    f"still lacks power: {why}" if why else "has all its power again",
                )
                if not why or pause_s is None:
                    break
                await asyncio.sleep(pause_s)
        if self._partly_fenced.get(target) is partial_fence:
            del self._partly_fenced[target]

    async def _cancel_power_switching(self, fence: a.RunFence) -> None:
        """Cancel all power switching that involves the fence's target or devices, so that nothing undoes the fence."""
        conflicting = [
            other_task
            for other_task, request in self._tasks.items()
            if isinstance(request, a.SwitchPowerForDrill | a.SwitchOn) and _share_target_or_device(fence, request)
        ]
        conflicting += [
            other_task
            for other_task, partial_fence in self._restoring.items()
            if _share_target_or_device(fence, partial_fence.fence)
        ]
        for task in conflicting:
            task.cancel()
        if conflicting:
            # Wait briefly for the cancelled tasks. Their fence agents were killed, so they end soon.
            await asyncio.wait(conflicting, timeout=CANCEL_WAIT_S)

    async def _switch_on(self, request: a.SwitchOn) -> None:
        final = False
        try:
            feeds = self._power_feeds_of_target(request)
            why = await self._why_cannot_switch(feeds)
            final = bool(why)
            why = why or await self._agents.switch_on(feeds, request.target, request.timeout_ms)
        except Untrusted as error:
            why = str(error)
        log.warning("power of %s: %s", request.target, f"not switched on: {why}" if why else "switched on")
        notice = a.SwitchedOn(order=request.order, target=request.target, ok=not why, detail=why, final=final)
        self._send_notice(notice)

    async def _switch_for_drill(self, request: a.SwitchPowerForDrill) -> None:
        try:
            why = await self._try_drill_switch(request)
        except Untrusted as error:
            why = str(error)
        self._send_notice(a.FaultResult(order=request.order, result="refused" if why else "done", detail=why))

    async def _try_drill_switch(self, request: a.SwitchPowerForDrill) -> str:
        """Switch the power for a drill, or only rehearse that. Return why it failed, or "". Raises Untrusted."""
        feeds = self._power_feeds_of_target(request)
        if why := await self._why_cannot_switch(feeds):
            return why
        if request.rehearse:
            for feed in feeds:
                checked = await self._agents.check(feed.device, {request.target: feed.plugs}, request.timeout_ms)
                if checked.why:
                    return checked.why
            return ""
        if request.on:
            return await self._agents.switch_on(feeds, request.target, request.timeout_ms)
        return (await self._agents.fence(feeds, request.target, request.timeout_ms)).why

    async def _why_cannot_switch(self, feeds: Sequence[PowerFeed]) -> str:
        for feed in feeds:
            if why := await self._agents.why_not_power_switch(feed.device):
                return why
        return ""

    async def _check(self, request: a.CheckFence) -> None:
        if request.device in self._checking:
            return  # This device is already being checked, and the running check's result also answers this request.
        self._checking.add(request.device)
        try:
            result, took_ms = await self._check_device(request)
        except Untrusted as error:
            result = DeviceCheck(why=str(error))
            took_ms = 0
        finally:
            self._checking.discard(request.device)
        self._send_notice(
            a.FenceChecked(
                device=request.device,
                ok=not result.why,
                detail=result.why,
                off=dict(result.off),
                took_ms=took_ms,
                id=request.id,
            )
        )

    async def _check_device(self, request: a.CheckFence) -> tuple[DeviceCheck, int]:
        """Check a device, and repeat the check if a fence interrupts it. Raises Untrusted.

        Return the result, and how many milliseconds the check that was completed took.
        """
        plugs = _plugs_by_target(request)
        device = self._device(request, plugs)
        checker = self._disks if self._disks and uses_reservations(device.agent) else self._agents
        result: DeviceCheck | None = None
        while result is None:
            if self._fencing.get(request.device):
                await self._idle[request.device].wait()
            began = time.monotonic()
            asking = checker.check(device, plugs, request.timeout_ms)
            check = self._supervisor.report_on_failure(f"check of {request.device}", asking)
            self._checks[request.device] = check
            await asyncio.wait((check,))
            del self._checks[request.device]
            result = None if check.cancelled() else check.result()
        return result, round((time.monotonic() - began) * 1000)

    def _power_feeds_of_target(self, request: a.RunFence | a.SwitchPowerForDrill | a.SwitchOn) -> tuple[PowerFeed, ...]:
        """Return the fenced node's plugs, grouped by device. Raises Untrusted for a forbidden or unsafe device."""
        plugs: dict[str, tuple[str, ...]] = {}
        first_outlets: dict[str, a.DeviceOutlets] = {}
        for outlets in _outlets(request):
            plugs[outlets.device] = (*plugs.get(outlets.device, ()), *outlets.plugs)
            first_outlets.setdefault(outlets.device, outlets)
        return tuple(
            PowerFeed(
                device=self._device(outlets, {request.target: plugs[name]}),
                plugs=plugs[name],
                never_suspended=outlets.never_suspended,
                kind=request.kinds.get(name, "") if isinstance(request, a.RunFence) else "",
            )
            for name, outlets in first_outlets.items()
        )

    def _device(self, source: a.CheckFence | a.DeviceOutlets, plugs: Mapping[str, tuple[str, ...]]) -> DeviceSettings:
        """Return a device with its secrets. Raises Untrusted if the policy forbids it or a secret file is unsafe."""
        if refused := self._policy.refuse_fence(source.agent, source.parameters, plugs, source.secret_files):
            raise Untrusted(refused)
        return DeviceSettings(
            name=source.device,
            agent=source.agent,
            parameters=source.parameters,
            secrets=_read_secrets(source.secret_files),
        )


def _outlets(request: AnyFence) -> tuple[a.DeviceOutlets, ...]:
    match request:
        case a.SwitchOn():
            return request.outlets
        case a.CheckFence():
            plugs = tuple(
                plug for names in request.plugs.values() for plug in ((names,) if isinstance(names, str) else names)
            )
            also: tuple[a.DeviceOutlets, ...] = ()
        case _:
            plugs = (request.plug,)
            also = request.also
    first = a.DeviceOutlets(
        device=request.device,
        agent=request.agent,
        plugs=plugs,
        parameters=request.parameters,
        secret_files=request.secret_files,
        never_suspended=isinstance(request, a.RunFence) and request.never_suspended,
    )
    return (first, *also)


def _plugs_by_target(request: a.CheckFence) -> dict[str, tuple[str, ...]]:
    return {target: (names,) if isinstance(names, str) else names for target, names in request.plugs.items()}


def _devices(request: AnyFence) -> set[str]:
    return {outlets.device for outlets in _outlets(request)}


def _plug_count(request: AnyFence) -> int:
    return sum(len(outlets.plugs) for outlets in _outlets(request))


def _confirmation_message(request: a.RunFence) -> str:
    if uses_reservations(request.agent) and not request.also:
        return f"device {request.device} shows that {request.target} is locked out of the disks"
    state = "off" if any(switches_power(outlets.agent) for outlets in _outlets(request)) else "cut off"
    if not request.also:
        return f"device {request.device} reports {request.target} {state}"
    plugs = [f"plug {plug} of {outlets.device}" for outlets in _outlets(request) for plug in outlets.plugs]
    return f"{' and '.join(plugs)} report {request.target} {state}"


def _share_target_or_device(fence: a.RunFence, other: a.RunFence | a.SwitchPowerForDrill | a.SwitchOn) -> bool:
    return fence.target == other.target or bool(_devices(fence) & _devices(other))


def _read_secrets(files: Mapping[str, str]) -> dict[str, str]:
    secrets = {}
    for key, name in files.items():
        try:
            secrets[key] = read_secret(Path(name))
        except Untrusted as error:
            raise Untrusted(f"secret file for {key}: {error}") from error
    return secrets
