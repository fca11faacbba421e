"""One wrong clock must not end a timed setting early, or start a scheduled move early (S17)."""

from hamail.core.decide import coordinator
from hamail.core.model import log_commands as c
from hamail.core.model.base import NodeName
from hamail.core.model.state import ClusterState
from hamail.core.quorum.cluster_clock import TOLERANCE_MS
from simulator.checkers.findings import Findings
from simulator.node.machine import Machine

GRACE_MS = TOLERANCE_MS + 1000


class ExpiryChecker:
    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        # These nodes have had a wrong clock at some time, and others may still rely on its readings.
        self.wrong_clocks: set[NodeName] = set()

    def clock_set(self, machine: Machine) -> None:
        self.wrong_clocks.add(machine.name)

    def committed(self, before: ClusterState, command: c.AnyCommand) -> None:
        if not isinstance(command, c.ExpireSetting | c.RunScheduledSwitchover) or 2 * len(self.wrong_clocks) >= len(
            self._findings.world.machines
        ):
            return
        if isinstance(command, c.ExpireSetting):
            what = (command.lapse, command.group, command.node, command.since)
            ends = [until_ms for *known, until_ms in coordinator.expiring_settings(before) if tuple(known) == what]
        else:
            ends = [order.due_ms for order in before.scheduled if order.id == command.order]
        early_ms = max(ends, default=0) - self._findings.world.wall_ms
        if early_ms > GRACE_MS:
            named = command.lapse if isinstance(command, c.ExpireSetting) else f"the scheduled move {command.order}"
            wrong = f"; the clock of {', '.join(self.wrong_clocks)} is wrong" if self.wrong_clocks else ""
            self._findings.found("S17", command.group, f"{named} comes {early_ms / 1000:.1f} s early{wrong}")
