"""A group may only move for a network problem that its owner really has, and that the new node does not have (S16).

The problem is a lost gateway or a lost first network.
"""

from collections import Counter

from hamail.core.model import log_commands as c
from hamail.core.model.base import NodeName
from hamail.core.model.reason import Reason, reason, reason_code
from hamail.core.timing import with_drift_margin
from simulator.checkers.findings import Findings
from simulator.node.machine import Machine

ROUND_MS = 1000
FIRST_NETWORK_LOST_MS = 5000
DOUBT_MS = 3000  # After this long without an answer, a node reports to the others that its connection is in doubt.


class GatewayChecker:
    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._gateway_ms = Counter[NodeName]()  # These count for how long each node has had no answer.
        self._first_network_ms = Counter[NodeName]()

    def round_ended(self, node: NodeName, gateway: bool, first_network: bool) -> None:
        for silent_ms, answered in ((self._gateway_ms, gateway), (self._first_network_ms, first_network)):
            silent_ms[node] = 0 if answered else silent_ms[node] + ROUND_MS

    def proposed(self, machine: Machine, command: c.AnyCommand) -> None:
        if (
            not isinstance(command, c.RequestSwitchover | c.RequestFailover)
            or reason_code(command.reason) != "gateway.lost"
        ):
            return
        assert isinstance(command.reason, Reason)
        world, owner, target = self._findings.world, machine.name, command.target or ""
        check = world.state.spec.gateway if machine.daemon is None else machine.daemon.engine.spec.gateway
        silent_ms = self._gateway_ms
        if command.reason.values["what"] == reason("gateway.its_first_network"):
            check, silent_ms = None, self._first_network_ms
        news_ms = (
            with_drift_margin(world.state.detection_ms_max) + world.network.in_flight_ns(target, owner) // 1_000_000
        )
        if check is not None and not check.move:
            why = "such moves are switched off"
        elif silent_ms[owner] < (check.lost_after_ms if check else FIRST_NETWORK_LOST_MS):
            why = f"it has only been silent for {silent_ms[owner] / 1000:g} s"
        elif silent_ms[target] > DOUBT_MS + ROUND_MS + news_ms:
            why = f"{target} has not reached it for {silent_ms[target] / 1000:g} s either"
        else:
            return
        self._findings.found(
            "S16", command.group, f"{owner} gives {command.group} to {target} for its network, but {why}"
        )
