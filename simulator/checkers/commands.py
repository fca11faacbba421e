"""hamail must respect what administrators have stopped, agreed to and chosen.

- S20: A stopped group stays stopped.
- S21: A change of the configuration only interrupts a resource if an administrator has agreed.
- S22: Groups with `never_with` stay apart, and a failback does not undo an administrator's switchover.
"""

from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.state import ClusterState
from simulator.checkers.findings import Findings
from simulator.node.host_state import ResourceInstance
from simulator.node.machine import Machine


class CommandChecker:
    """Checks that hamail respects administrators' commands.

    It keeps its own record of the commands, because the cluster's state may be wrong about them.
    """

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._stopped: dict[GroupName, bool] = {}  # The value is True once the log shows the stop as complete.
        self._chosen: dict[GroupName, NodeName] = {}
        # This is the epoch in which an administrator last agreed to an interruption.
        self._agreed: dict[GroupName, Epoch] = {}

    def committed(self, before: ClusterState, command: c.AnyCommand, state: ClusterState) -> None:
        match command:
            case c.RequestStop(group=group):
                self._stopped[group] = False
            case c.RequestStart(group=group):
                self._stopped.pop(group, None)
            case c.RequestSwitchover(group=group, target=node) if command.actor != "hamail":
                if (placement := state.spec.placement.get(group)) is not None and placement.failback:
                    self._chosen[group] = node
            case c.ActivateConfig(group=group) | c.RequestRestart(group=group):
                self._agreed[group] = state.group(group).epoch
            case c.Grant():
                self._granted(command, state)
            case c.Failback(group=group) if self._chosen.get(group) == before.group(group).owner:
                self._findings.found("S22", group, f"{group} fails back from the node that an administrator chose")
            case _:
                pass
        self._stopped = {g: state.group(g).owner is None for g in self._stopped if g in state.spec.groups}

    def _granted(self, grant: c.Grant, state: ClusterState) -> None:
        group = grant.group
        if group in self._stopped:
            self._findings.found("S20", group, f"{group} is granted to {grant.node} although it was stopped")
        if self._chosen.get(group) != grant.node:
            self._chosen.pop(group, None)
        for name, placement in state.spec.placement.items():
            for other in (x for x in placement.never_with if group in (name, x)):
                if state.group(name).owner == state.group(other).owner:
                    self._findings.found("S22", group, f"{name} and {other} are both on {grant.node}")

    def resource_added(
        self, machine: Machine, group: GroupName, name: ResourceName, instance: ResourceInstance
    ) -> None:
        if not instance.epoch:
            return
        if self._stopped.get(group):
            self._findings.found("S20", group, f"{machine.name} starts {name} of {group}, which counts as stopped")
        if not any(r.name == name for held in machine.checkpoint.groups for r in held.spec.resources):
            self._findings.found(
                "S21", group, f"{machine.name} starts {name} of {group}, which its ledger does not name"
            )

    def agent_called(self, machine: Machine, group: GroupName, name: ResourceName, action: str) -> None:
        held = machine.executor.groups.get(group) if machine.executor is not None else None
        if action != "stop" or held is None or held.state != "up" or self._agreed.get(group, 0) >= held.epoch:
            return
        if held.changes.under_way and not held.restarts.running_repairs() and name not in held.resources.on_trial:
            self._findings.found(
                "S21", group, f"a change stops {name} of {group} on {machine.name}, and nobody has agreed"
            )

    def redefined(self, machine: Machine, old: GroupSpec, new: GroupSpec) -> None:
        """Check that every running resource keeps the definition with which it was started."""
        after = {r.name: r for r in new.resources}
        for r in (r for r in old.resources if r.name in machine.host_state.of(old.name)):
            now = after.get(r.name)
            if now is None or (now.agent, now.parameters) != (r.agent, r.parameters):
                self._findings.found("S21", old.name, f"{machine.name} forgets how it started {r.name} of {old.name}")
