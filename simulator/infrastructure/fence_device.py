"""A simulated fence device cuts the power of nodes. It can also fail in the ways that real devices do."""

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Protocol

from hamail.core.model.base import DeviceName, LogIndex, NodeName
from hamail.core.model.executor_messages import RunFence
from hamail.core.model.state import ClusterState
from simulator.context import Context, Hazard, Signal

LATE_MS = 2000  # A slow device cuts the power this long after the agent's timeout.
NO_ROUTE_MS = 1000


class DeviceMode(StrEnum):
    WORKS = "works"
    FAILS = "fails"
    SLOW = "slow"  # It cuts the power only after the agent's timeout.
    SILENT = "silent"  # The agent never returns.
    LIES = "lies"  # It reports success, but does nothing.
    UNUSED = "calls all off"  # Its outlets feed nothing, and it reports every node as off.
    # It is like UNUSED, but refuses to fence until the cluster has noticed its false reports.
    REWIRED = "is being rewired"
    WRONG = "hits the wrong node"  # Its outlets are mixed up, so another node loses its power.


Result = Callable[[bool, str, float], None]  # The arguments are ok, detail and took_ms.


class Powered(Protocol):
    """A machine, as a fence device sees it."""

    powered: bool

    @property
    def paused(self) -> bool: ...

    def power_on(self) -> None: ...

    def power_off(self) -> None: ...


class PowerGrid:
    """The grid connects fence devices to machines. A machine with two power supplies runs until both are cut."""

    def __init__(self, ctx: Context, machines: Mapping[NodeName, Powered], state: Callable[[], ClusterState]) -> None:
        self.ctx = ctx
        self.machines = machines
        self._state = state
        self._cut: dict[NodeName, set[DeviceName]] = {}
        self.cutting = Signal[[RunFence, NodeName, NodeName]]()  # The nodes are the sender and the one that is hit.
        self.misreported_ns: dict[NodeName, int] = {}  # When a miswired device last reported on each node.
        self.lied = Signal[[LogIndex, bool]]()  # The flag is True if the cluster already distrusts the device.

    def cut(self, device: DeviceName, node: NodeName) -> bool:
        """Cut one power supply of the node, and return True if it was the last one."""
        spec = self.ctx.spec
        supplies = spec.paired_devices(spec.fencing[device], node) if device in spec.fencing else ()
        cut_by = self._cut.setdefault(node, set()) | {device}
        self._cut[node] = cut_by
        return {d.name for d in supplies} <= cut_by

    def powered_on(self, node: NodeName) -> None:
        self._cut.pop(node, None)

    def is_off(self, device: DeviceName, node: NodeName) -> bool:
        return device in self._cut.get(node, ()) or not self.machines[node].powered

    def distrusted(self, device: DeviceName, node: NodeName) -> bool:
        """Return True if the cluster knows that the device has reported this running node as off."""
        report = self._state().node(node).said.get(device)
        return report is not None and not report.on


class FenceDevice:
    def __init__(self, name: str) -> None:
        self.name = name
        self.mode = DeviceMode.WORKS
        self.takes_ms = 200.0
        self.check_ms = 50
        self.suspends = False  # If True, it is a hypervisor that reports a paused machine as off.
        self.unreachable_from: set[NodeName] = set()
        self.mixed_up_with: NodeName | None = None  # In the mode WRONG, this node loses its power.

    def problem(self, node: NodeName) -> str:
        """Return why a check from `node` fails, or "". A device that lies or is miswired passes every check."""
        if node in self.unreachable_from:
            return "no route to the device"
        return "the device does not answer" if self.mode in (DeviceMode.FAILS, DeviceMode.SILENT) else ""

    def hit_instead_of(self, grid: PowerGrid, node: NodeName) -> NodeName:
        """Return the node that is really plugged into the outlet of `node`."""
        return self.mixed_up_with or next((n for n, m in grid.machines.items() if n != node and m.powered), node)

    def reports_off(self, grid: PowerGrid, node: NodeName) -> bool:
        """Return True if the device reports the node as off, whether or not that is true."""
        if self.mode in (DeviceMode.UNUSED, DeviceMode.REWIRED, DeviceMode.WRONG):
            grid.misreported_ns[node] = grid.ctx.now_ns
        if self.mode in (DeviceMode.UNUSED, DeviceMode.REWIRED) or (self.suspends and grid.machines[node].paused):
            return True
        return grid.is_off(self.name, self.hit_instead_of(grid, node) if self.mode is DeviceMode.WRONG else node)

    def run(
        self,
        grid: PowerGrid,
        by: NodeName,
        r: RunFence,
        after: Callable[[float, Callable[[], None]], None],
        result: Result,
    ) -> None:
        """Fence the target of the request, and pass the outcome to `result`.

        `after` only runs its callbacks while the executor lives. The power is cut even if the executor has died.
        """
        takes_ms, limit_ms = self.takes_ms, r.timeout_ms

        def cut() -> None:
            hit = r.target
            if self.mode is DeviceMode.WRONG:
                hit = self.hit_instead_of(grid, r.target)
            if grid.cut(self.name, hit):
                grid.cutting.emit(r, by, hit)
                grid.machines[hit].power_off()

        if by in self.unreachable_from:
            after(NO_ROUTE_MS, lambda: result(False, "no route to the device", NO_ROUTE_MS))
        elif not r.seen_on and self.mode in (DeviceMode.UNUSED, DeviceMode.REWIRED):
            after(takes_ms, lambda: result(False, "it was off before, and was never seen on", takes_ms))
        elif self.mode is DeviceMode.FAILS or (
            self.mode is DeviceMode.REWIRED and not grid.distrusted(self.name, r.target)
        ):
            after(takes_ms, lambda: result(False, "the device refused", takes_ms))
        elif self.mode is DeviceMode.SLOW:
            grid.ctx.hazards.add(Hazard.FENCE_LATE)
            after(limit_ms, lambda: result(False, f"no answer within {limit_ms / 1000:g} s", limit_ms))
            grid.ctx.event_queue.after_ms(limit_ms + LATE_MS, cut)
        elif self.mode is not DeviceMode.SILENT:
            if self.mode in (DeviceMode.LIES, DeviceMode.UNUSED, DeviceMode.REWIRED):
                grid.lied.emit(r.order, grid.distrusted(self.name, r.target))
            else:
                grid.ctx.event_queue.after_ms(takes_ms, cut)
            after(takes_ms, lambda: result(True, "the device reports it off", takes_ms))
