"""Runs this node's part of a failure drill, in which an administrator causes a fault on purpose to test failover.

The log holds the requested drill (`DrillOrder`). This node asks its executor to cause the fault, reports the result to
the log, and has the fault undone when the drill ends.
"""

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import LogIndex
from hamail.core.model.drills import ORDER_MAX_AGE_MS, POWER_FAULTS, DrillOrder, Fault
from hamail.core.model.reason import Text, reason
from hamail.core.model.state import Phase
from hamail.core.node import power_requests
from hamail.core.node.engine_interfaces import EngineContext, LocalMachine
from hamail.core.state.changes.drills import nodes_cut_off
from hamail.core.wording import render_reason


class DrillRunner:
    """Passes the drill that is in the log to the executor, and the executor's result back to the log."""

    def __init__(self, ctx: EngineContext, host: LocalMachine) -> None:
        self.ctx = ctx
        self.host = host
        self._sent_order: LogIndex = 0  # The log index of the last drill that this node has begun, or 0.
        self._active_order: LogIndex = 0  # The log index of the drill whose fault may still be in effect, or 0.
        self._answer: c.DrillDone | None = None  # The latest result, which `step` proposes to the log.

    def on_reconnected(self) -> None:
        """Resend the drill request after the executor has reconnected, because the result may have been lost.

        Resending is safe, because the executor never causes the same fault twice.
        """
        self._sent_order = 0

    def on_result(self, notice: a.FaultResult, why: Text = "") -> None:
        """Store the result of a drill for `step` to report. `why`, if given, replaces the result's own detail."""
        ctx = self.ctx
        self._answer = c.DrillDone(
            at_ms=ctx.at_ms, node=ctx.me, order=notice.order, result=notice.result, detail=why or notice.detail
        )
        if notice.result == "undone" and notice.order == self._active_order:
            self._active_order = 0

    def on_refused(self, request: a.InjectFault | a.SwitchPowerForDrill, why: str) -> None:
        self.on_result(a.FaultResult(order=request.order, result="refused", detail=why))

    def step(self) -> None:
        """Undo the fault of a drill that has ended, and begin the current drill or report its result."""
        ctx, order = self.ctx, self.ctx.state.drill
        if self._active_order and (order is None or order.id != self._active_order):
            self._active_order = 0
            self.host.ask_executor(a.UndoFault(id=self.host.next_id()))
        if order is None:
            return
        if order.node != ctx.me:
            # Another node leads this drill. This node takes part only if the drill cuts it off too.
            is_due = self._sent_order != order.id and abs(ctx.at_ms - order.at_ms) <= ORDER_MAX_AGE_MS
            if is_due and ctx.me in nodes_cut_off(ctx.state.spec, order):
                self._sent_order = order.id
                self._inject(order)
            return
        answer = self._answer
        if answer is not None and answer.order == order.id:
            was_undone_since = order.result == "done" and answer.result == "undone"
            if not order.result or was_undone_since:
                ctx.propose(f"drill {order.id} {answer.result}", answer)
        elif order.result:
            pass  # The log already has the result.
        elif order.fault is Fault.POWER_ON and not order.rehearse:
            self._await_power_on(order)
        elif self._sent_order != order.id:
            self._sent_order = order.id
            self._begin(order)

    def _begin(self, order: DrillOrder) -> None:
        """Cause the drill's fault, unless the request is too old or the group is no longer active as it was then."""
        ctx, group_state = self.ctx, self.ctx.state.group(order.group)
        if abs(ctx.at_ms - order.at_ms) > ORDER_MAX_AGE_MS:
            self._refuse(order, reason("duty.drill_late"))
        elif order.fault in POWER_FAULTS:
            self._switch_power(order)
        elif (
            group_state.owner != order.target
            or group_state.epoch != order.epoch
            or group_state.phase is not Phase.ACTIVE
        ):
            self._refuse(order, reason("duty.drill_group_gone", group=order.group))
        else:
            self._inject(order)

    def _inject(self, order: DrillOrder) -> None:
        """Ask the executor to cause the fault. On each node, the loss of a site is a loss of the network."""
        self._active_order = 0 if order.rehearse else order.id
        self.host.ask_executor(
            a.InjectFault(
                id=self.host.next_id(),
                order=order.id,
                fault=Fault.NETWORK_LOSS if order.fault is Fault.SITE_LOSS else order.fault,
                group=order.group if order.target == self.ctx.me else "",
                epoch=order.epoch,
                duration_ms=order.duration_ms,
                resource=order.resource,
                rehearse=order.rehearse,
            )
        )

    def _await_power_on(self, order: DrillOrder) -> None:
        """Report the drill's result once its target is switched on again, by a node that the coordinator picks."""
        power_on = self.ctx.state.node(order.target).power_on
        if power_on is None:
            self._refuse(order, reason("duty.drill_overtaken", target=order.target))
        elif power_on.result == "failed":
            self._refuse(order, power_on.detail)
        elif power_on.result:
            self.on_result(a.FaultResult(order=order.id, result="done"))
            self.step()

    def _switch_power(self, order: DrillOrder) -> None:
        device = self.ctx.state.spec.fencing.get(order.device)
        if device is None or order.target not in device.targets:
            self._refuse(order, reason("duty.drill_no_device", device=order.device, target=order.target))
            return
        request = power_requests.drill_request(
            self.host.next_id(),
            order.id,
            self.ctx.state.spec,
            device,
            order.target,
            on=order.fault is Fault.POWER_ON,
            rehearse=order.rehearse,
        )
        self.host.ask_executor(request)

    def _refuse(self, order: DrillOrder, why: Text) -> None:
        self.on_result(a.FaultResult(order=order.id, result="refused", detail=render_reason(why)), why)
        self.step()
