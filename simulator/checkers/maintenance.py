"""During maintenance, hamail must not start, stop, fence or grant anything (S14)."""

from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.state import ClusterState
from simulator.checkers.findings import Findings
from simulator.node.machine import Machine

ACTIONS = (c.Grant, c.OrderFence, c.OwnerLost, c.OwnerStuck, c.RetryStart)


class MaintenanceChecker:
    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        # These stops and restarts began before the maintenance.
        self._in_progress: set[tuple[NodeName, GroupName]] = set()

    def agent_called(self, machine: Machine, group: GroupName, name: ResourceName, action: str) -> None:
        """Check that no agent starts or stops a resource on a node that has acknowledged the maintenance."""
        m = self._findings.world.state.maintenance
        if machine.shutting_down and action != "start":
            return  # A machine that shuts down has to stop its resources.
        if m.on and machine.name in m.acknowledged and (machine.name, group) not in self._in_progress:
            self._findings.found("S14", group, f"{machine.name} calls {action} of {name} of {group} during maintenance")

    def acknowledged(self, node: NodeName) -> None:
        """Record the actions that are in progress when the node acknowledges the maintenance. They may finish."""
        executor = self._findings.world.machines[node].executor
        held = executor.groups if executor is not None else {}
        self._in_progress = {key for key in self._in_progress if key[0] != node}
        busy = {
            name for name, g in held.items() if g.state in ("stopping", "stop_failed") or g.restarts.running_repairs()
        }
        busy |= {name for name, g in held.items() if g.changes.under_way}
        self._in_progress |= {(node, name) for name in busy}

    def committed(self, before: ClusterState, command: c.AnyCommand) -> None:
        if not isinstance(command, (*ACTIONS, c.GroupFailed, c.RequestSwitchover, c.RequestFence)):
            return
        group, what = getattr(command, "group", ""), type(command).__name__
        if before.maintenance.on and isinstance(command, ACTIONS):
            self._findings.found("S14", group, f"{what} is accepted during maintenance")
        if group and before.group(group).maintenance is not None:
            self._findings.found("S14", group, f"{what} is accepted during maintenance of {group}")
        concerned = getattr(command, "target", "") or getattr(command, "node", "")
        owner = before.group(group).owner or ""
        for node in {concerned, owner}:
            if node and before.node(node).maintenance is not None:
                self._findings.found("S14", group, f"{what} is accepted during maintenance of {node}")
        if isinstance(command, c.Grant) and command.node in before.group(group).bans:
            self._findings.found("S14", group, f"{group} is granted to {command.node}, from which it is banned")
