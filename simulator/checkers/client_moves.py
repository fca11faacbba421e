"""A group is restarted or moved for its clients only if they are shut out (S16). A shared cause moves it once (S24)."""

from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName
from hamail.core.model.reason import reason_code
from simulator.checkers.findings import Findings
from simulator.client_checks import Barrier
from simulator.node.machine import Machine

FOR_CLIENTS = ("clients.move", "clients.restart")


class ClientMoveChecker:
    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._moved_for: dict[GroupName, list[Barrier]] = {}  # These were on all nodes at each group's last such move.

    def proposed(self, machine: Machine, command: c.AnyCommand) -> None:
        if (
            not isinstance(command, c.RequestSwitchover | c.RequestRestart)
            or reason_code(command.reason) not in FOR_CLIENTS
        ):
            return
        if machine.name not in self._findings.world.client_checks.failing:
            self._findings.found("S16", command.group, f"{machine.name} serves {command.group}, but disturbs it")

    def committed(self, command: c.AnyCommand) -> None:
        world = self._findings.world
        if isinstance(command, c.ClearFailures):  # The administrator allows another attempt.
            self._moved_for.pop(command.group, None)
        elif isinstance(command, c.RequestSwitchover) and reason_code(command.reason) == "clients.move":
            shared = [barrier for barrier in world.client_checks.barriers if barrier.nodes >= world.machines.keys()]
            if any(barrier in shared for barrier in self._moved_for.get(command.group, ())):
                self._findings.found("S24", command.group, f"{command.group} moves again for a fault of all nodes")
            self._moved_for[command.group] = shared
