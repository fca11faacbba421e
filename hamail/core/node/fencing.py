"""Carries out the fence and power-on requests assigned to this node, and checks each fence device regularly.

To "fence" a node is to cut its power, or its access to the storage, through a device. The coordinator writes each
request to the log as an "order", which is identified by its log index. The executor operates the device.
"""

from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import DeviceName, LogIndex, NodeName
from hamail.core.model.cluster_spec import FenceDeviceSpec
from hamail.core.model.fence_kinds import device_kind, uses_reservations
from hamail.core.model.state import FenceOrder
from hamail.core.node import power_requests
from hamail.core.node.early_checks import EarlyChecker
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.node.fence_crosscheck import DeviceCrosscheck, last_heard_boot
from hamail.core.node.fence_outcomes import FenceOutcomeFinder
from hamail.core.node.fence_verifier import FenceVerifier
from hamail.core.node.log_reports import PendingReports
from hamail.core.quorum.lease import MS
from hamail.core.state import proof_of_stop

RETRY_MS = 30_000  # The pause before each attempt to restore power feeds that a failed fence has cut.


class PartialCut(Struct, frozen=True):
    """A failed fence that has cut some of its target's power feeds, which must be switched on again."""

    target: NodeName
    device: DeviceName
    due_ns: int  # The earliest time to restore the power.


class PowerOnRunner:
    """Switches nodes on through their fence devices: when the log orders it, and after a failed fence."""

    def __init__(
        self, ctx: EngineContext, host: LocalMachine, reports: PendingReports, give: Callable[[a.SwitchOn], None]
    ) -> None:
        self.ctx = ctx
        self.host = host
        self.reports = reports
        self._send = give  # A callback that sends a request to the executor.
        self._running: set[LogIndex] = set()  # The power-on orders that this node has begun.
        self._partial_cuts: dict[LogIndex, PartialCut] = {}  # Fences that cut only some power feeds of their target.

    def on_reconnected(self) -> None:
        """Repeat the unfinished power-on requests after the executor has reconnected, because their results may have
        been lost. Switching a node on twice does no harm.
        """
        self._running.clear()

    def restore_power(self, fence: LogIndex, target: NodeName, device: DeviceName) -> None:
        """Schedule a power-on of the feeds that a failed fence cut, for when the node is up and not being fenced."""
        self._partial_cuts[fence] = PartialCut(target, device, self.ctx.now_ns + RETRY_MS * MS)

    def _restore_partial_cuts(self) -> None:
        ctx, spec = self.ctx, self.ctx.state.spec
        for fence, partial_cut in list(self._partial_cuts.items()):
            device = spec.fencing.get(partial_cut.device)
            if device is None or partial_cut.target not in device.targets:
                del self._partial_cuts[fence]
            elif (
                ctx.now_ns >= partial_cut.due_ns
                and ctx.state.node(partial_cut.target).fence is None
                and partial_cut.target not in ctx.missed_nodes()
            ):
                self._partial_cuts[fence] = replace(partial_cut, due_ns=ctx.now_ns + RETRY_MS * MS)
                self._send(
                    power_requests.switch_on_request(self.host.next_id(), fence, spec, device, partial_cut.target)
                )

    @property
    def busy(self) -> bool:
        """True while power feeds that a failed fence has cut still have to be switched on again."""
        return bool(self._partial_cuts)

    def step(self) -> None:
        """Restore the power after failed fences, and start each power-on that the log assigns to this node."""
        self._restore_partial_cuts()
        ctx = self.ctx
        for target, node_state in sorted(ctx.state.nodes.items()):
            order = node_state.power_on
            if (
                order is None
                or not order.is_open
                or order.by != ctx.me
                or order.order in self._running
                or node_state.fence
            ):
                continue
            self._running.add(order.order)
            device = ctx.state.spec.fencing.get(order.devices[0]) if order.devices else None
            if device is None or target not in device.targets:
                self._report_failure(order.order, target, "its fence device is not configured any more")
                continue
            request = power_requests.switch_on_request(self.host.next_id(), order.order, ctx.state.spec, device, target)
            self._send(request)

    def on_result(self, result: a.SwitchedOn) -> None:
        """Report the result of an ordered power-on to the log. Restoring power after a failed fence needs no report."""
        if result.order in self._partial_cuts:
            if result.ok or result.final:
                del self._partial_cuts[result.order]
            return
        ctx = self.ctx
        done = c.PowerOnDone(
            at_ms=ctx.at_ms,
            node=ctx.me,
            target=result.target,
            order=result.order,
            ok=result.ok,
            final=result.final,
            detail=result.detail,
        )
        self.reports.submit(f"power on {result.order}", done)

    def _report_failure(self, order: LogIndex, target: str, why: str) -> None:
        self.on_result(a.SwitchedOn(order=order, target=target, ok=False, detail=why, final=True))


# The pause before retrying a fence device check that the executor refused, for example because it was busy.
REFUSED_RETRY_MS = 1_000
# A request to check a fence device now is skipped if the device's last check is more recent than this.
FRESH_CHECK_MS = 5_000
# The pause after a check that has found a key or the reservation missing, because the nodes add those within seconds.
DISK_RECHECK_MS = 5_000
# How long a fence waits for a target that has just rebooted. If the target joins, the fence is no longer needed.
JOIN_WAIT_MS = 5_000


class JoinWait(Struct, frozen=True):
    """A fence order that is held back, because its target has rebooted and is about to join."""

    order: LogIndex
    boot: str  # The identifier of the target's new boot.
    until_ns: int


class FenceRunner:
    """Runs the fences that the log assigns to this node, and checks regularly that the fence devices work."""

    def __init__(self, ctx: EngineContext, host: LocalMachine, reports: PendingReports) -> None:
        self.ctx = ctx
        self.host = host
        self.reports = reports
        # For each fence device, the reason why a fence would fail, or "" if it would work.
        self.ready: dict[DeviceName, str] = {}
        # The result of each fence device's own check, without the failures of paired devices that `ready` includes.
        self._answers: dict[DeviceName, str] = {}
        # How each device was configured when it was checked.
        self._checked_specs: dict[DeviceName, FenceDeviceSpec] = {}
        self._running: set[LogIndex] = set()
        self._open_requests: dict[int, a.RunFence | a.SwitchOn] = {}
        self._join_waits: dict[NodeName, JoinWait] = {}
        self._check_ns: dict[DeviceName, int] = {}  # When each device is checked next. No entry means now.
        self._check_requests: dict[DeviceName, int] = {}  # The request id of each fence device's last check.
        self.early = EarlyChecker(ctx, host)
        self._crosscheck = DeviceCrosscheck(ctx)
        self._outcomes = FenceOutcomeFinder(ctx)
        self._power = PowerOnRunner(ctx, host, reports, self.send_request)
        self._verifier = FenceVerifier(ctx, self._report_result, self._power.restore_power)

    def reconfigure(self) -> None:
        """Adopt a new configuration, and schedule an immediate check of every fence device."""
        self._check_ns = {}
        self._crosscheck.reconfigure()
        spec = self.ctx.state.spec
        unchanged = {name for name, device in spec.fencing.items() if self._checked_specs.get(name) == device}
        # Keep the check results of unchanged fence devices only. Reconfigured devices are checked again at once.
        self._answers = {d: why for d, why in self._answers.items() if d in unchanged}
        self.ready = power_requests.paired_device_readiness(spec, self._answers)

    def on_reconnected(self) -> None:
        """Repeat the unanswered fence requests after the executor has reconnected, since their results may be lost."""
        self._running -= {request.order for request in self._open_requests.values()}
        self._open_requests.clear()
        # Check all fence devices again, because the executor may have been upgraded and now report more, such as the
        # state of each plug.
        self._check_ns.clear()
        self._power.on_reconnected()

    def send_request(self, request: a.RunFence | a.SwitchOn) -> None:
        self._open_requests[request.id] = request
        self.host.ask_executor(request)

    def _forget_requests(self, order: LogIndex) -> None:
        self._open_requests = {i: r for i, r in self._open_requests.items() if r.order != order}

    def on_fence_result(self, result: a.FenceResult) -> None:
        self._forget_requests(result.order)
        order = self.ctx.state.node(result.target).fence
        if order is None or order.id != result.order:
            return  # The log takes no result for an order that is not open.
        if result.ok:
            self._verifier.verify(order, result)
        else:
            self._report_result(result)

    def _report_result(self, n: a.FenceResult) -> None:
        ctx = self.ctx
        command = c.FenceDone(
            at_ms=ctx.at_ms, target=n.target, order=n.order, ok=n.ok, detail=n.detail, was_off=n.was_off
        )
        self.reports.submit(f"fence {n.order}", command)

    def on_switched_on(self, n: a.SwitchedOn) -> None:
        self._forget_requests(n.order)
        self._power.on_result(n)

    def on_device_checked(self, n: a.FenceChecked) -> None:
        if n.device not in self.ctx.state.spec.fencing:
            return  # Ignore the result, because the fence device has been removed from the configuration.
        if self.early.on_check_result(n) and self._check_requests.get(n.device, 0) < n.id:
            return  # An early check often meets a network fault, which must not make the device count as failing.
        self._crosscheck.on_check_result(n)
        self._outcomes.on_check_result(n)
        self._answers[n.device] = "" if n.ok else n.detail or "no reason given"
        self.ready = power_requests.paired_device_readiness(self.ctx.state.spec, self._answers)
        if uses_reservations(self.ctx.state.spec.fencing[n.device].agent) and (not n.ok or any(n.off.values())):
            self._check_ns[n.device] = self.ctx.now_ns + DISK_RECHECK_MS * MS

    def on_refused(self, request: int, why: str) -> None:
        """Handle a request that the executor has refused.

        A refused fence or power-on counts as failed. After a refused device check, the device keeps its last result and
        is checked again soon.
        """
        match self._open_requests.get(request):
            case a.RunFence(order=order, target=target):
                self.on_fence_result(a.FenceResult(order=order, target=target, ok=False, detail=why, took_ms=0))
            case a.SwitchOn(order=order, target=target):
                self.on_switched_on(a.SwitchedOn(order=order, target=target, ok=False, detail=why))
        for name in [name for name, asked in self._check_requests.items() if asked == request]:
            self._check_ns[name] = self.ctx.now_ns + REFUSED_RETRY_MS * MS
            if name not in self._answers:
                self.on_device_checked(
                    a.FenceChecked(device=name, ok=False, detail=f"it could not be asked yet: {why}")
                )

    def request_checks(self) -> frozenset[DeviceName]:
        """Schedule an immediate check of the fence devices. Return the devices that this node will check."""
        ctx, spec = self.ctx, self.ctx.state.spec
        ctx.request_tick()
        enough_ns = ctx.now_ns + (ctx.timings.fence_check_ms - FRESH_CHECK_MS) * MS
        due = {d.name for d in spec.fencing.values() if self._check_ns.get(d.name, 0) <= enough_ns}
        for name in due:
            self._check_ns.pop(name, None)
        own_devices = {d.name for d in spec.fencing.values() for n in d.targets if ctx.me in spec.fence_executors(d, n)}
        return frozenset(due & own_devices)

    @property
    def busy(self) -> bool:
        """True if fencing work other than the periodic device checks is under way."""
        return self._verifier.busy or self._power.busy or self._crosscheck.busy

    def check_times_ns(self) -> list[int]:
        """Return when each device is checked next."""
        return [self._check_ns.get(name, 0) for name in self.ctx.state.spec.fencing]

    def step(self) -> None:
        self._verifier.step()
        self._run_orders()
        self._power.step()
        self._check_devices()
        self._crosscheck.step()

    def _run_orders(self) -> None:
        """Run each new fence order of this node, or decline it if its target has restarted meanwhile."""
        ctx, spec = self.ctx, self.ctx.state.spec
        for target, node_state in sorted(ctx.state.nodes.items()):
            order = node_state.fence
            if order is None or order.by != ctx.me or order.id in self._running or order.device not in spec.fencing:
                continue
            wait = self._join_wait(order)
            if node_state.joined_at > order.id:
                self._decline(order, f"{target} has restarted and holds nothing, so it was left running")
            elif wait is None:
                self._run_order(order)
            elif ctx.now_ns >= wait.until_ns:
                # The order may have been closed without this node's knowledge, so the coordinator must decide again.
                self._decline(order, f"{target} has just rebooted, so it has until the next attempt to join")

    def _join_wait(self, order: FenceOrder) -> JoinWait | None:
        """Return this order's wait for a rebooted target, if any. Each boot of the target holds back only one order."""
        ctx = self.ctx
        target = order.target
        wait = self._join_waits.get(target)
        if wait is not None and wait.order == order.id:
            return wait
        boot = last_heard_boot(ctx, target)
        has_rebooted = target not in ctx.missed_nodes() and boot not in ("", ctx.state.node(target).boot_token)
        if not has_rebooted or (wait is not None and wait.boot == boot):
            return None
        self._join_waits[target] = JoinWait(order.id, boot, ctx.now_ns + JOIN_WAIT_MS * MS)
        return self._join_waits[target]

    def _run_order(self, order: FenceOrder) -> None:
        state = self.ctx.state
        target = order.target
        device = state.spec.fencing[order.device]
        devices = state.spec.paired_devices(device, target)
        request = replace(
            power_requests.fence_request(self.host.next_id(), order.id, state.spec, device, target),
            seen_on=all(self._crosscheck.has_reported_on(d.name, target) for d in devices),
            never_suspended=device.never_suspended,
            revive=proof_of_stop.may_power_cycle(state, target),
            joined=state.node(target).joined_at,
            kinds={d.name: device_kind(d, state.spec.nodes[target]) for d in devices},
        )
        self._running.add(order.id)
        self._verifier.watch(order)
        self.send_request(request)

    def _decline(self, order: FenceOrder, why: str) -> None:
        """Report the fence as failed, without running it."""
        self._running.add(order.id)
        self._report_result(a.FenceResult(order=order.id, target=order.target, ok=False, detail=why, took_ms=0))

    def _check_devices(self) -> None:
        """Ask the executor to check each fence device that is due and that this node may use."""
        ctx, spec = self.ctx, self.ctx.state.spec
        for name in self._crosscheck.devices_to_recheck() | self._outcomes.devices_to_recheck():
            self._check_ns.pop(name, None)
        for device in spec.fencing.values():
            if ctx.now_ns < self._check_ns.get(device.name, 0):
                continue
            self._check_ns[device.name] = ctx.now_ns + ctx.timings.fence_check_ms * MS
            targets = [node for node in device.targets if ctx.me in spec.fence_executors(device, node)]
            if not targets:
                continue
            request = power_requests.device_check_request(self.host.next_id(), device, targets)
            self._check_requests[device.name] = request.id
            self._checked_specs[device.name] = device
            self._crosscheck.on_check_requested(device.name, tuple(targets))
            self._outcomes.on_check_requested(device.name)
            self.host.ask_executor(request)
