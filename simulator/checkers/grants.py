"""A group may only be granted to a node when it runs nowhere else, and only that node may start it.

- S2: When a group is granted, its former owner has stopped it and has no lease on it any more.
- S3: Epochs only grow, and each belongs to one node. A node starts resources only under an epoch that it still holds.
"""

from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, Evidence, GroupName, LogIndex, NodeName, ResourceName
from hamail.core.model.state import ClusterState, GroupState, Phase
from simulator.checkers.findings import Findings
from simulator.checkers.former_owners import FormerOwnerChecker
from simulator.context import Hazard
from simulator.node.host_state import ResourceInstance
from simulator.node.machine import Machine

WRONG_CLOCK = frozenset({Hazard.PAUSED_GUEST, Hazard.WILD_CLOCK})  # An owner may then count on a lease that has ended.


class GrantChecker:
    def __init__(self, findings: Findings, former: FormerOwnerChecker) -> None:
        self._findings = findings
        self._former = former
        self._newest: dict[GroupName, Epoch] = {}
        self._ended: dict[tuple[NodeName, GroupName], Epoch] = {}
        self.holders: dict[tuple[GroupName, Epoch], NodeName] = {}

    def granted(self, before: ClusterState, command: c.Grant, epoch: LogIndex) -> None:
        """Check that a committed grant has a new epoch, and that the former owner has really stopped."""
        group, found = command.group, self._findings.found
        g = before.group(group)
        last = self._newest.get(group, 0)
        if epoch <= last:
            found("S3", group, f"epoch {epoch} of {group} comes after {last}")
        self._newest[group] = max(epoch, last)
        self.holders[group, epoch] = command.node
        for name, machine in self._findings.world.machines.items():
            if self._former.others(machine, group):
                found("S2", group, f"{group} was granted to {command.node} while {name} is active for it")
        if g.phase is not Phase.IDLE and command.evidence is Evidence.EXPIRED and g.owner is not None:
            self._check_lease_expired(g.owner, group, g)

    def _check_lease_expired(self, owner: NodeName, group: GroupName, g: GroupState) -> None:
        machine = self._findings.world.machines[owner]
        if not machine.powered or machine.daemon is None:
            return
        if self._former.has_lost(owner, group, g.epoch) and self._findings.hazards & WRONG_CLOCK:
            return
        lease = machine.daemon.engine.local.leases.get(group)
        if lease is not None and lease.epoch == g.epoch and machine.local_ns < lease.until_ns:
            self._findings.found("S2", group, f"{owner} still has a lease on epoch {g.epoch} of {group}")

    def ended(self, machine: Machine, group: GroupName, epoch: Epoch) -> None:
        """Record that the executor has reported this epoch as stopped. Other nodes rely on that."""
        self._ended[machine.name, group] = max(epoch, self._ended.get((machine.name, group), 0))

    def resource_added(
        self, machine: Machine, group: GroupName, name: ResourceName, instance: ResourceInstance
    ) -> None:
        holder = self.holders.get((group, instance.epoch))
        if instance.epoch and holder != machine.name:
            who = f"which is {holder}'s" if holder else "which was never granted"
            self._findings.found(
                "S3", group, f"{machine.name} starts {name} of {group} under epoch {instance.epoch}, {who}"
            )
        if 0 < instance.epoch <= self._ended.get((machine.name, group), 0):
            why = f"{machine.name} starts {name} of {group} under epoch {instance.epoch}, whose end it has told"
            self._findings.found("S3", group, why)
