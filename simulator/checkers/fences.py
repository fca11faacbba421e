"""A fence must really cut the power of the right node, and only when that is necessary.

- S2: A node only counts as fenced when a device has confirmed it.
- S12: A fence hits its target, and never a node that rightly holds its groups. Mail servers never all fence each other.
- S23: A running node is not fenced for a failed stop while the shared disk works on no node.
- S25: A device ends the wait for a silent node only if that node has been without power since its last heartbeat.
"""

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, LogIndex, NodeName
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.reason import reason_code
from hamail.core.model.state import ClusterState, Phase, Trigger
from hamail.core.state.proof_of_stop import DOUBTFUL_PHASES, HELD_PHASES
from hamail.core.state.proof_of_stop import is_manual_failover as asked_for
from simulator.checkers.findings import Findings
from simulator.checkers.heartbeats import Heartbeats
from simulator.context import Hazard

EVIDENCE_NS = 15_000_000_000  # All nodes find out within this time that the array has failed.


def _is_eligible(state: ClusterState, groups: list[GroupName], name: NodeName) -> bool:
    node = state.node(name)
    banned = all(name in state.group(group).bans for group in groups)
    return node.incarnation is not None and not node.standby and node.maintenance is None and not banned


class FenceChecker:
    def __init__(self, findings: Findings, heartbeats: Heartbeats) -> None:
        self._findings = findings
        self._heartbeats = heartbeats
        self._orders: dict[LogIndex, NodeName] = {}
        self._confirmed: set[LogIndex] = set()  # A device has confirmed these fences.
        self._off_by_fence: set[NodeName] = set()
        self._booted_ns: dict[NodeName, int] = {}
        # A device has falsely confirmed these fences. The value is True if the cluster already distrusted it.
        self._lies: dict[LogIndex, bool] = {}
        # Each cut is (at_ns, log index of the fence, node that lost its power).
        self.cuts: list[tuple[int, LogIndex, NodeName]] = []

    def ordered(self, command: c.OrderFence, index: LogIndex, state: ClusterState) -> None:
        target = command.target
        self._orders[index] = target
        if command.by == target:
            self._findings.found("S12", "", f"{target} is to fence itself")
        owned = [(name, g) for name, g in state.groups.items() if g.owner == target]
        taken = [name for name, g in owned if g.phase is Phase.FENCING and not asked_for(g)]
        others = {n for name in taken for n in state.spec.groups[name].nodes if n != target}
        if taken and len(taken) == len(owned) and not any(_is_eligible(state, taken, n) for n in others):
            self._findings.found("S12", taken[0], f"{target} is to be fenced, but no other node may have {taken[0]}")
        fencing = [name for name, g in owned if g.phase is Phase.FENCING]
        if taken and taken == fencing and all(self._array_is_to_blame(name, target, state) for name in taken):
            self._findings.found(
                "S23", taken[0], f"{target} is to be fenced, but the disk of {taken[0]} works on no node"
            )
        asked = any(g.trigger is Trigger.FENCE_REQUESTED for _, g in owned)
        if owned and not asked and all(g.phase in HELD_PHASES for _, g in owned):
            names = ", ".join(f"{name} ({g.phase})" for name, g in owned)
            self._findings.found(
                "S12", owned[0][0], f"{target} is to be fenced though it validly holds all it owns: {names}"
            )

    def _array_is_to_blame(self, group: GroupName, target: NodeName, state: ClusterState) -> bool:
        """Return True if the stop failed because the array is down, and all nodes have had the chance to learn that."""
        world, lun = self._findings.world, self._findings.world.lun(group)
        executor, nodes = world.machines[target].executor, state.spec.groups[group].nodes
        if lun.down_since_ns is None or world.now_ns - lun.down_since_ns < EVIDENCE_NS or world.stores_of(group):
            return False
        stuck = executor is not None and group in executor.groups and state.group(group).stuck
        down = set(nodes) <= lun.hung | lun.cut_off
        return stuck and down and all(self._heartbeats.heard(target, node) for node in nodes if node != target)

    def lied(self, order: LogIndex, known: bool) -> None:
        """Record that a device has falsely confirmed a fence.

        If the cluster already distrusts the device (`known`), the report may be passed on, but must not count as proof.
        Otherwise nobody can detect the lie, unless the target's heartbeats still arrive.
        """
        self._lies[order] = known

    def proposed(self, by: NodeName, command: c.FenceDone) -> None:
        """Check that a node does not report a fence as done while it still hears the target."""
        order, target = command.order, command.target
        if self._lies.get(order) is not False or order in self._confirmed:
            return
        if self._findings.world.state.node(target).joined_at < order and self._heartbeats.heard(target, by):
            self._findings.found("S2", "", f"{by} says that {target} is off, but {target} is heard all the time")
        self._confirmed.add(order)
        self._findings.hazard(Hazard.FENCE_LIES)

    def declared_lost(self, by: NodeName, command: c.OwnerLost) -> None:
        """Check a loss that a device has hastened. Nobody can know of a device that has only just been miswired."""
        if reason_code(command.reason) != "move.owner_off":
            return
        world, node = self._findings.world, command.node
        heard_ns = min(self._heartbeats.last_heard_ns(node, voter) for voter in command.voters)
        excused_ns = max(self._booted_ns.get(node, 0), world.grid.misreported_ns.get(node, 0))
        if world.machines[node].powered and excused_ns < heard_ns:
            self._findings.found("S25", command.group, f"{by} stops waiting for {node}, which has had power throughout")

    def result_reported(self, notice: a.FenceResult) -> None:
        if not notice.ok or notice.order in self._lies:
            return
        self._confirmed.add(notice.order)
        if not any(order == notice.order and hit == notice.target for _, order, hit in self.cuts):
            self._findings.found("S2", "", f"an executor says that {notice.target} is off; no device has said so")

    def done(self, command: c.FenceDone, index: LogIndex, state: ClusterState) -> None:
        cut = state.node(command.target).cut
        distrusted = command.order in self._lies and (cut is None or cut.since != index)
        if command.ok and command.order not in self._confirmed and not distrusted:
            self._findings.found("S2", "", f"{command.target} counts as fenced, but no device has said so")

    def power_back(self, command: c.RequestPowerOn | c.OrderPowerOn, state: ClusterState) -> None:
        """Check that a node is not switched on while its groups are being taken over, because it might use them again.

        An administrator may switch it on between two attempts to fence it, if only a fence can free its groups.
        """
        target, node = command.target, state.node(command.target)
        taken = [name for name, g in state.groups.items() if g.owner == target and g.phase in DOUBTFUL_PHASES]
        by_hand = node.power_on is not None and bool(node.power_on.actor)
        waits = all(g.requires is RequiredProof.FENCING for g in state.spec.groups.values() if target in g.nodes)
        if taken and not (by_hand and waits and node.fence is None):
            why = f"{target} is to get its power back while {', '.join(taken)} is being taken from it"
            self._findings.found("S12", taken[0], why)

    def cut(self, order: a.RunFence, by: NodeName, hit: NodeName) -> None:
        """Check a fence just before the device cuts the power of `hit`."""
        world = self._findings.world
        self._lies.pop(order.order, None)  # A lie in an earlier attempt no longer matters.
        if hit != order.target:
            self._findings.hazard(Hazard.FENCE_WRONG)
            self.lied(order.order, known=False)
            self._findings.found("S12", "", f"{by} fences {order.target}, and {hit} loses its power")
        if self._orders.get(order.order) != order.target:
            self._findings.found("S12", "", f"{by} fences {order.target} without an order in the log")
        if world.machines[hit].powered:
            self._off_by_fence.add(hit)
        self.cuts.append((world.now_ns, order.order, hit))
        mail = [n for n, m in world.machines.items() if not m.witness]
        if all(n in self._off_by_fence for n in mail):
            self._findings.found("S12", "", f"{' and '.join(mail)} have fenced each other: nobody is left")

    def powered_on(self, node: NodeName) -> None:
        self._off_by_fence.discard(node)
        self._booted_ns[node] = self._findings.world.now_ns
