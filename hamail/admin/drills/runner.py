"""Run a drill: inject the fault, wait until service is back, restore redundancy, and report the measurements.

However the drill ends, it undoes as much of the fault as it can.

The `probe` is a test client that keeps connecting to the mail services. The cluster is "redundant" when every node is
ready again, so that it could survive another fault. An `order` is a command to the cluster.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from math import inf

from msgspec.structs import replace

from hamail.admin.drills.abort import is_confirmed_off
from hamail.admin.drills.kinds import NODE_LOSS, SERVICE_KILL, STORAGE_LOSS, SWITCHOVER
from hamail.admin.drills.names import NameWatch
from hamail.admin.drills.plan import FAULTS, DrillPlan
from hamail.admin.drills.probe import Probe, services_are_stable
from hamail.admin.drills.report import Check, DrillReport, Gap, Mails, Told
from hamail.admin.drills.report import Phase as Span
from hamail.api.client import BadAnswer, ControlClient, ControlError, OutcomeUnknown, SurelyNotDone
from hamail.core.model.api_requests import DrillRequest, EndDrillRequest, SwitchoverRequest
from hamail.core.model.base import Milestone
from hamail.core.model.drills import DRILL_MS_MIN, DrillOrder, Fault
from hamail.core.model.state import ClusterState, Move, Phase
from hamail.core.wording import render_reason
from hamail.monitoring.probe import result_records
from hamail.monitoring.probe.availability import answer_times, longest_gap_after
from hamail.system.waiting import wait_until

POLL_S = 0.1
ANSWER_TIMEOUT_S = 90.0  # How long to wait for the result from the node that injects the fault.
RECOVERY_TIMEOUT_MIN_S = 60.0
REDUNDANT_S = 180.0  # How long to wait until every node is ready again.
POWER_TRIES_MAX = 3
# How long a drill that has killed a service waits for the cluster to react, for example with a restart. After this
# time, successful test connections count as recovery even if the cluster has not reacted.
OUTAGE_WAIT_MS = 1500.0
EVENTS_MAX = 100
ENDED_ELSEWHERE = "somebody ended it (hamailctl drill --abort)"
# The report's name for the time between two milestones of a move.
PHASE_NAMES: dict[tuple[str, str], str] = {
    (Milestone.DETECTED, Milestone.DECIDED): "deciding",
    (Milestone.DECIDED, Milestone.STOPPED): "stopping",
    (Milestone.DECIDED, Milestone.FENCED): "fencing",
    (Milestone.STOPPED, Milestone.GRANTED): "granting",
    (Milestone.FENCED, Milestone.GRANTED): "granting",
    (Milestone.DECIDED, Milestone.GRANTED): "waiting and granting",
    (Milestone.GRANTED, Milestone.STORAGE): "mounting",
    (Milestone.STORAGE, Milestone.SERVICES): "starting services",
    (Milestone.SERVICES, Milestone.ADDRESS): "taking the address",
    (Milestone.ADDRESS, Milestone.ANSWERED): "first answer",
    (Milestone.ADDRESS, Milestone.DONE): "reporting",
}


class DrillAborted(Exception):
    """The administrator has stopped the drill."""


class Drill:
    """One run of a drill. `say` prints progress, and `stop` returns True if the administrator wants to abort."""

    def __init__(
        self,
        client: ControlClient,
        plan: DrillPlan,
        probe: Probe,
        services: Sequence[str],
        say: Callable[[str], None],
        stop: Callable[[], bool],
    ) -> None:
        self.client = client
        self.plan = plan
        self.probe = probe
        self.services = tuple(services)
        self._say = say
        self._stop = stop
        self.fault_ms: float | None = None  # When the fault was injected, or None if it was not.
        self.fault = ""  # What was done, or why nothing was done, for the report.
        self.redundant_ms: float | None = None  # The time from the fault until every node was ready.
        self.aborted = ""  # Why the drill was aborted, or "".
        self.notes: list[str] = []
        self.first_event = 0  # The log index at the start. Later events belong to the drill.
        # The id of the cluster command that injected the fault. It is used to notice that `hamailctl drill --abort`
        # has ended the fault.
        self._fault_order_id = 0
        self._state: ClusterState | None = None
        self._reachable = set(plan.site_nodes)  # The nodes of the lost site that have not been missed yet.
        self.names = NameWatch(self.state().spec, plan.group, plan.source, probe.now_ms)

    def state(self) -> ClusterState:
        """Return the latest cluster state, or the previous one if hamaild is briefly unavailable during the drill."""
        try:
            self._state = self.client.state()
        except (BadAnswer, SurelyNotDone):
            if self._state is None:
                raise
        return self._state

    def _wait_until(self, condition: Callable[[], bool], seconds: float, *, even_if_stopped: bool = False) -> bool:
        def holds() -> bool:
            if condition():
                return True
            if not even_if_stopped and not self.aborted:
                self._raise_if_aborted()
            return False

        return wait_until(holds, seconds, POLL_S)

    def _raise_if_aborted(self) -> None:
        """Raise DrillAborted if the administrator has stopped the drill, in this process or with `drill --abort`."""
        if self._stop():
            self.aborted = "the administrator stopped it"
        elif self._was_aborted_elsewhere():
            self.aborted = ENDED_ELSEWHERE
        if self.aborted:
            raise DrillAborted

    def _was_aborted_elsewhere(self) -> bool:
        state = self._state
        fault_order_id = self._fault_order_id
        if not fault_order_id or state is None:
            return False
        # A command's id is its index in the log, and `applied` is the last index that this node has reached.
        if state.applied < fault_order_id:  # This node's state does not show the fault yet.
            return False
        return state.drill is None or state.drill.id != fault_order_id

    def rehearse(self, node: str) -> Check:
        """Check that `node` could inject the fault, without injecting it."""
        if self.plan.name == SWITCHOVER:
            preflight = self.client.preflight("switchover", self.plan.group, self.plan.target or None, examine=False)
            reasons = (*preflight.refusals, *preflight.warnings)
            return Check(name="the move would be accepted", ok=not reasons, detail="; ".join(reasons))
        name = f"{node or 'nobody'} could do it"
        if not node:
            return Check(name=name, ok=False, detail=f"no fence device can switch {self.plan.source}")
        try:
            order = self._request_fault(FAULTS[self.plan.name], rehearse=True, node=node)
        except ControlError as error:
            return Check(name=name, ok=False, detail="; ".join((error.reason, *error.reasons)))
        if not order.result:
            return Check(name=name, ok=False, detail=f"{node} has not answered")
        return Check(name=name, ok=order.result == "done", detail=render_reason(order.detail))

    def _request_fault(self, fault: Fault, *, rehearse: bool = False, node: str = "") -> DrillOrder:
        """Ask a node to inject `fault`, and wait for its result.

        Return the request as recorded in the cluster state. Its `result` is empty if the node has not answered in time.
        """
        plan = self.plan
        is_power_fault = fault in (Fault.POWER_ON, Fault.POWER_OFF)
        body = DrillRequest(
            fault=fault,
            group=plan.group,
            epoch=plan.epoch,
            node=node or plan.node,
            target=plan.source,
            device=plan.device if is_power_fault else "",
            resource=plan.resource,
            duration_ms=max(DRILL_MS_MIN, plan.duration_ms),
            rehearse=rehearse,
            reason="rehearsal" if rehearse else f"drill {plan.name}",
        )
        accepted = self.client.send_order(body)
        if not rehearse and fault is not Fault.POWER_ON:
            self._fault_order_id = accepted.index
        latest = DrillOrder(
            id=accepted.index, fault=fault, group=plan.group, epoch=plan.epoch, node=body.node, target=plan.source
        )

        def is_answered() -> bool:
            nonlocal latest
            state = self.state()
            if state.drill is not None and state.drill.id == accepted.index:
                latest = state.drill
                return bool(latest.result)
            return state.applied >= accepted.index  # The request has been ended or replaced.

        # True if the node is about to cut its own network. It then cannot report a result until the network is back, so
        # wait only briefly.
        cut_off = fault in (Fault.NETWORK_LOSS, Fault.SITE_LOSS) and not rehearse
        self._wait_until(is_answered, 1.0 if cut_off else ANSWER_TIMEOUT_S, even_if_stopped=True)
        return latest

    def run(self) -> None:
        """Inject the fault, wait for recovery, and restore redundancy. Cluster errors become notes in the report."""
        self.first_event = self.state().applied
        if self.plan.name != SERVICE_KILL:
            self.names.start()
        try:
            self._inject_fault()
            if self.fault_ms is not None:
                self._wait_for_recovery()
        except DrillAborted:
            self._say(
                f"Stopping, since {self.aborted}: undoing as much as possible. Press Ctrl-C again to exit at once."
            )
        except ControlError as error:
            self.notes.append("; ".join((f"hamaild: {error.reason}", *error.reasons)))
            if self.fault_ms is None:
                self.fault = error.reason
        self.probe.end_sessions()
        self._restore_redundancy()

    def _inject_fault(self) -> None:
        at_ms = self.probe.now_ms()
        if self.plan.name == SWITCHOVER:
            done = self.client.send_order(
                SwitchoverRequest(group=self.plan.group, to=self.plan.target or None, reason="drill switchover")
            )
            self.fault_ms = at_ms
            self.fault = f"move {done.move} was requested"
            return
        # Record the time before the request, because the fault may be injected even if the request gets no reply.
        self.fault_ms = at_ms
        try:
            order = self._request_fault(FAULTS[self.plan.name])
        except OutcomeUnknown as error:
            self.notes.append(f"it is unknown whether the fault was injected: {error.reason}")
            return
        except ControlError:
            self.fault_ms = None
            raise
        if order.result == "refused":
            self.fault_ms = None
            self.fault = render_reason(order.detail) or "refused"
            return
        self.fault = f"{order.fault} by {order.node}" + (f": {order.detail}" if order.detail else "")

    def _wait_for_recovery(self) -> None:
        """Wait until service is back for clients, or a generous limit has passed."""
        limit_s = max(RECOVERY_TIMEOUT_MIN_S, 3 * self.plan.expected.limit_ms / 1000)
        assert self.fault_ms is not None
        if not self._wait_until(lambda: self._has_cluster_reacted() and self._is_steady(), limit_s):
            self.notes.append(f"service was not stable again within {limit_s:.0f} s")
            return
        self._say("Service is back for clients.")

    def _has_cluster_reacted(self) -> bool:
        """True if the cluster has reacted to the injected fault, for example with a failover or a restart.

        Before that reaction, a successful test connection does not prove that the service has recovered.
        """
        if self._reachable:
            with suppress(BadAnswer, SurelyNotDone):
                self._reachable -= {node.name for node in self.client.status().nodes if not node.alive}
        state = self.state()
        group = state.group(self.plan.group)
        # Ending the drill gives the fence devices back, so every group must have left a lost site by then.
        has_group_in_lost_site = any(other.owner in self.plan.site_nodes for other in state.groups.values())
        if group.phase is not Phase.ACTIVE or has_group_in_lost_site:
            return False
        if group.epoch != self.plan.epoch:
            return True
        if self.plan.name in (SERVICE_KILL, STORAGE_LOSS):
            repaired = any(
                event.group == self.plan.group and event.kind not in ("drill", "note")
                for event in state.events
                if event.index > self.first_event
            )
            assert self.fault_ms is not None
            waited = self.plan.name == SERVICE_KILL and self.probe.now_ms() - self.fault_ms > OUTAGE_WAIT_MS
            return repaired or waited
        return False

    def _is_steady(self) -> bool:
        assert self.fault_ms is not None
        return services_are_stable(self.probe.lines(), self.services, self.probe.now_ms(), self.fault_ms)

    def _restore_redundancy(self) -> None:
        """End the fault, switch a fenced node on again, and wait until every node is ready."""
        try:
            running = self.state().drill
            if not self.aborted and self._was_aborted_elsewhere():
                self.aborted = ENDED_ELSEWHERE
            if self.plan.name != SWITCHOVER and running is not None:
                self.client.send_order(EndDrillRequest(reason="the drill is over"))
        except ControlError as error:
            self.notes.append(f"the drill was not ended in the cluster: {error.reason}")
        if self.fault_ms is None:
            return
        try:
            self._wait_until(
                lambda: self._is_redundant() or self._is_source_fenced(), REDUNDANT_S, even_if_stopped=True
            )
            if self._is_source_fenced():
                self._switch_on()
            if self._wait_until(self._is_redundant, REDUNDANT_S, even_if_stopped=True):
                self.redundant_ms = self.probe.now_ms() - self.fault_ms
                self._say("The cluster is redundant again.")
            else:
                self.notes.append("not every node is ready again; hamailctl status shows why")
        except ControlError as error:
            self.notes.append(f"hamaild: {error.reason}")

    def _is_redundant(self) -> bool:
        try:
            status = self.client.status()
        except (BadAnswer, SurelyNotDone):
            return False
        for group in status.groups:
            if group.phase is not Phase.ACTIVE:
                return False
            if group.name == self.plan.group and group.copies and not group.spares:
                return False  # The former owner's copy is still catching up.
        for node in status.nodes:
            is_ready = node.witness or (node.joined and node.ready)
            if not node.alive or not is_ready or node.fence is not None:
                return False
        return not self._is_failover_pending()

    def _is_failover_pending(self) -> bool:
        """True if the drill has powered off the active node, but the failover has not happened yet.

        During this time, the cluster may still list the powered-off node as alive.
        """
        if self.plan.name != NODE_LOSS:
            return False
        return self.state().group(self.plan.group).epoch == self.plan.epoch

    def _is_source_fenced(self) -> bool:
        """True if the formerly active node has been fenced. Only then may the drill switch that node on again."""
        state = self.state()
        source = self.plan.source
        return is_confirmed_off(state, source) and state.node(source).fenced_at > self.first_event

    def _switch_on(self) -> None:
        if not self.plan.power_by:
            self.notes.append(f"{self.plan.source} is off and no node can switch it on: do it by hand")
            return
        self._say(f"Switching {self.plan.source} on again.")
        why = ""
        for _ in range(POWER_TRIES_MAX):
            if not self._is_source_fenced():
                return  # The node is no longer fenced, because `drill --abort` has already switched it on.
            try:
                order = self._request_fault(Fault.POWER_ON, node=self.plan.power_by)
                self.client.send_order(EndDrillRequest(reason="the drill is over"))
            except ControlError as error:
                why = "; ".join((error.reason, *error.reasons))
                time.sleep(1.0)
                continue
            if order.result == "done":
                return
            why = render_reason(order.detail)
        self.notes.append(f"{self.plan.source} was not switched on ({why}): do it by hand")

    def complete_report(self, report: DrillReport) -> DrillReport:
        """Return `report` with the drill's measurements filled in. Call this after the probe has stopped."""
        lines = self.probe.lines()
        state = self.state()
        moves = [move for move in state.moves if move.id > self.first_event and move.group == self.plan.group]
        if len(moves) > 1:
            self.notes.append(f"{self.plan.group} moved {len(moves)} times")
        group = state.group(self.plan.group)
        # After a storage-loss drill, the group may stay on its original node, because remounting there also fixes the
        # fault.
        also_allowed = (self.plan.source,) if self.plan.name == STORAGE_LOSS else ()
        if self.fault_ms is not None and self.plan.target and group.owner not in (self.plan.target, *also_allowed):
            self.notes.append(f"{self.plan.group} is on {group.owner or 'no node'}, not on {self.plan.target}")
        events = [event for event in state.events if event.index > self.first_event][:EVENTS_MAX]
        dns = self.names.result(group.owner or "", self.fault_ms or 0, wait=not self.aborted)
        return replace(
            report,
            dns=dns,
            reachable=() if self.aborted else tuple(sorted(self._reachable)),
            target=group.owner or "",
            ended_ms=self.probe.now_ms(),
            fault_ms=self.fault_ms,
            fault=self.fault,
            phases=tuple(phase for move in moves for phase in move_phases(move)),
            told=tuple(Told(at_ms=event.at_ms, sentence=render_reason(event.sentence)) for event in events),
            gaps=() if self.fault_ms is None else service_outages(lines, self.services, self.fault_ms),
            failed_checks=count_failed_checks(lines, self.fault_ms),
            mails=mail_statistics(lines),
            sessions_held=self.probe.sessions_held,
            sessions_dropped=self.probe.sessions_dropped,
            redundant_ms=self.redundant_ms,
            aborted=self.aborted,
            notes=tuple(self.notes),
        )


def move_phases(move: Move) -> tuple[Span, ...]:
    """Split a failover or switchover into phases such as "fencing" and "mounting", using its recorded timestamps."""
    rank = {stamp.value: number for number, stamp in enumerate(Milestone)}
    points = sorted(move.stamps.items(), key=lambda item: (item[1], rank.get(item[0], len(rank))))
    return tuple(
        Span(name=PHASE_NAMES.get((begin, end), f"until {end}"), from_ms=from_ms, to_ms=to_ms)
        for (begin, from_ms), (end, to_ms) in pairwise(points)
        if to_ms > from_ms
    )


def service_outages(
    lines: Sequence[result_records.AnyRecord], services: Sequence[str], fault_ms: float
) -> tuple[Gap, ...]:
    """Return each service's outage, which is the longest gap between successful probes from the fault onwards."""
    times = answer_times(lines)
    gaps = []
    for service in services:
        from_ms, to_ms = longest_gap_after(times.get(service, []), fault_ms) or (fault_ms, inf)
        gaps.append(Gap(service=service, from_ms=from_ms, to_ms=None if to_ms == inf else to_ms))
    return tuple(gaps)


def count_failed_checks(lines: Sequence[result_records.AnyRecord], fault_ms: float | None) -> dict[str, int]:
    since = (line for line in lines if fault_ms is not None and line.at_ms >= fault_ms)
    return dict(
        Counter(line.service for line in since if isinstance(line, result_records.ConnectionAttempt) and not line.ok)
    )


def mail_statistics(lines: Sequence[result_records.AnyRecord]) -> Mails:
    end = next((line for line in reversed(lines) if isinstance(line, result_records.RunEnd)), None)
    if end is None:
        return Mails(problem="the prober did not end cleanly")
    return Mails(
        sent=end.sent,
        acknowledged=end.acknowledged,
        found=end.found,
        lost=end.lost,
        duplicated=len(end.duplicated),
        corrupt=len(end.corrupt),
        unknown=end.unknown,
        read=end.read,
        problem=end.problem,
    )
