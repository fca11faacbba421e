"""S16 for gateways: a group only moves for a gateway that its owner has really lost, and to a node that still has it.

In a cluster with second addresses and no gateway, the first network takes the place of the gateway.
"""

from collections import Counter
from typing import TYPE_CHECKING

from hamail.core.timing import stretched
from hamail.model import commands as c
from hamail.model.ids import NodeName
from hamail.model.reason import code_of

if TYPE_CHECKING:
    from simulator.checkers.checker import Checker
    from simulator.machine import Machine

ROUND_MS = 1000
FIRST_NETWORK_LOST_MS = 5000
DOUBT_MS = 3000  # after this long without an answer, a node tells the others that it is no longer sure


class GatewayMoves:
    def __init__(self, checker: "Checker") -> None:
        self._c = checker
        self._silent_ms = Counter[NodeName]()  # the unanswered rounds in a row, as a duration

    def round_ended(self, node: NodeName, *, answered: bool) -> None:
        self._silent_ms[node] = 0 if answered else self._silent_ms[node] + ROUND_MS

    def proposed(self, machine: "Machine", command: c.AnyCommand) -> None:
        if not isinstance(command, c.RequestMove) or code_of(command.reason) != "gateway.lost":
            return
        world, owner, target = self._c.world, machine.name, command.target or ""
        check = world.state.spec.gateway if machine.daemon is None else machine.daemon.engine.spec.gateway
        news_ms = stretched(world.state.detection_ms_max) + world.network.under_way_ns(target, owner) // 1_000_000
        if check is not None and not check.move:
            why = "such moves are switched off"
        elif self._silent_ms[owner] < (check.lost_after_ms if check else FIRST_NETWORK_LOST_MS):
            why = f"it has only been silent for {self._silent_ms[owner] / 1000:g} s"
        elif self._silent_ms[target] > DOUBT_MS + ROUND_MS + news_ms:
            why = f"{target} has not reached it for {self._silent_ms[target] / 1000:g} s either"
        else:
            return
        self._c.found("S16", command.group, f"{owner} gives {command.group} to {target} for its gateway, but {why}")
