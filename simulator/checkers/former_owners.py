"""With `requires = "copies"`, a former owner may run on beside its successor, but only within these limits.

- S1: It stops within one lease of its own running time. Only a node that is unable to stop may take longer.
- S4: No write is acknowledged under an older epoch than an earlier write.

This applies only to what the node has started before it lost the group without a fence. All else must obey S1 and S2.
"""

from functools import partial

from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, Evidence, GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.state import ClusterState
from hamail.core.timing import with_drift_margin
from simulator.checkers.findings import Findings
from simulator.context import Hazard
from simulator.event_queue import MS
from simulator.infrastructure.replicated_storage import Store, Write
from simulator.node.host_state import ResourceInstance
from simulator.node.machine import Machine
from simulator.spec import longest_timings

LATE_STOP = frozenset({Hazard.UNSTOPPABLE, Hazard.SLOW_STOP, Hazard.WILD_CLOCK})
PAUSED_CHECK_MS = 100


class FormerOwnerChecker:
    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        # Each value is the epoch that the node lost without a fence, and the running time by which it must stop.
        self._replaced: dict[tuple[NodeName, GroupName], tuple[Epoch, int]] = {}
        self._newest: dict[Store, Epoch] = {}
        self.ran_on = 0  # This counts the grants at which the former owner still had resources of the group.

    def granted(self, before: ClusterState, command: c.Grant) -> None:
        world, group, g = self._findings.world, command.group, before.group(command.group)
        unfenced = command.evidence is Evidence.EXPIRED and before.spec.groups[group].requires is RequiredProof.COPIES
        if not unfenced or g.owner is None or group not in world.mirrored:
            return
        machine, lease_ms = world.machines[g.owner], with_drift_margin(longest_timings(before).lease_ms)
        self._replaced[g.owner, group] = (g.epoch, machine.running_ns + lease_ms * MS)
        self.ran_on += bool(machine.host_state.of(group))
        self._watch(machine, group, g.epoch)

    def has_lost(self, node: NodeName, group: GroupName, epoch: Epoch) -> bool:
        """Return True if the node has lost the grant of this epoch without a fence."""
        return 0 < epoch <= self._replaced.get((node, group), (0, 0))[0]

    def others(self, machine: Machine, group: GroupName) -> dict[ResourceName, ResourceInstance]:
        """Return the machine's resources of the group, except those that may run on."""
        instances = machine.host_state.of(group)
        return {name: t for name, t in instances.items() if not self.has_lost(machine.name, group, t.epoch)}

    def _watch(self, machine: Machine, group: GroupName, epoch: Epoch) -> None:
        latest, until_ns = self._replaced[machine.name, group]
        if latest == epoch and (rest_ns := until_ns - machine.running_ns) > 0:
            again = partial(self._watch, machine, group, epoch)
            self._findings.world.event_queue.after_ms(max(rest_ns / MS, PAUSED_CHECK_MS), again)
        else:
            self.check_stopped(machine, group)

    def check_stopped(self, machine: Machine, group: GroupName) -> None:
        left = machine.host_state.of(group).keys() - self.others(machine, group).keys()
        late = left and machine.running_ns >= self._replaced[machine.name, group][1]
        if late and not self._findings.hazards & LATE_STOP:
            why = f"{machine.name} has lost {group}, and still has {', '.join(sorted(left))} after running for a lease"
            self._findings.found("S1", group, why)

    def acknowledges(self, store: Store, node: NodeName, _write: Write) -> None:
        instance = self._findings.world.machines[node].host_state.of(store.group).get(store.resource)
        if instance is None or not instance.epoch or not store.unfenced:
            return
        newest = self._newest[store] = max(instance.epoch, self._newest.get(store, 0))
        if instance.epoch < newest:
            why = f"{node} acknowledges a write under epoch {instance.epoch} after a write under {newest}"
            self._findings.found("S4", store.group, why)
