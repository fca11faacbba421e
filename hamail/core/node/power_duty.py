"""This node's part in switching a fenced node on again: it runs the orders addressed to it."""

from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.node import power_requests
from hamail.core.node.context import Context, Host
from hamail.core.node.log_reports import Reports
from hamail.core.quorum.lease import MS
from hamail.model import actions as a
from hamail.model import commands as c
from hamail.model.ids import DeviceName, LogIndex, NodeName

RETRY_MS = 30_000


class Half(Struct, frozen=True):
    target: NodeName
    device: DeviceName
    due_ns: int  # not before


class PowerDuty:
    def __init__(self, ctx: Context, host: Host, reports: Reports, give: Callable[[a.SwitchOn], None]) -> None:
        self.ctx = ctx
        self.host = host
        self.reports = reports
        self._give = give  # to the executor
        self._running: set[LogIndex] = set()
        self._half: dict[LogIndex, Half] = {}  # fence -> what it has cut of a node that runs on with the rest

    def reconnected(self) -> None:
        """An answer may be lost. To switch on what is on does no harm."""
        self._running.clear()

    def give_back(self, fence: LogIndex, target: NodeName, device: DeviceName) -> None:
        """Once the node is heard and nobody is at it."""
        self._half[fence] = Half(target, device, self.ctx.now_ns + RETRY_MS * MS)

    def _step_half(self) -> None:
        ctx, spec = self.ctx, self.ctx.state.spec
        for fence, half in list(self._half.items()):
            device = spec.fencing.get(half.device)
            if device is None or half.target not in device.targets or not self.host.knows_outlets:
                del self._half[fence]
            elif (
                ctx.now_ns >= half.due_ns
                and ctx.state.node(half.target).fence is None
                and half.target not in ctx.missed()
            ):
                self._half[fence] = replace(half, due_ns=ctx.now_ns + RETRY_MS * MS)
                self._give(power_requests.switch_on(self.host.next_id(), fence, spec, device, half.target))

    @property
    def busy(self) -> bool:
        """Has a node yet to get a part of its power back?"""
        return bool(self._half)

    def step(self) -> None:
        self._step_half()
        ctx = self.ctx
        for target, known in sorted(ctx.state.nodes.items()):
            order = known.power_on
            if order is None or not order.open or order.by != ctx.me or order.order in self._running or known.fence:
                continue
            self._running.add(order.order)
            device = ctx.state.spec.fencing.get(order.devices[0]) if order.devices else None
            if device is None or target not in device.targets:
                self._failed(order.order, target, "its fence device is not configured any more")
                continue
            request = power_requests.switch_on(self.host.next_id(), order.order, ctx.state.spec, device, target)
            if power_requests.needs_new_executor(request) and not self.host.knows_outlets:
                self._failed(order.order, target, power_requests.OLD_EXECUTOR)
            else:
                self._give(request)

    def switched(self, n: a.SwitchedOn) -> None:
        if n.order in self._half:
            if n.ok or n.final:
                del self._half[n.order]
            return
        ctx = self.ctx
        done = c.PowerOnDone(
            at_ms=ctx.at_ms, node=ctx.me, target=n.target, order=n.order, ok=n.ok, final=n.final, detail=n.detail
        )
        self.reports.tell(f"power on {n.order}", done)

    def _failed(self, order: LogIndex, target: str, why: str) -> None:
        self.switched(a.SwitchedOn(order=order, target=target, ok=False, detail=why, final=True))
