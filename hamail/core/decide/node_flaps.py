"""Counts how often a node without groups is lost and comes back. Nothing else in the log would record that.

Only the coordinator counts. For an owner this is in the log anyway: it is fenced and joins again.
"""

from msgspec import Struct

from hamail.core.decide.facts import Facts
from hamail.core.quorum.lease import MS
from hamail.model import commands as c
from hamail.model.ids import LogIndex, NodeName
from hamail.model.state import ClusterState, NodeState


class Absence(Struct, frozen=True):
    spoke_ns: int
    noticed_ns: int
    life: LogIndex


class NodeFlaps:
    def __init__(self) -> None:
        self._missed: dict[NodeName, Absence] = {}

    def forget(self) -> None:
        """The lead was won or lost."""
        self._missed.clear()

    @property
    def missing(self) -> frozenset[NodeName]:
        return frozenset(self._missed)

    def step(self, state: ClusterState, facts: Facts) -> tuple[c.NodeBack, ...]:
        """Call at each turn of the coordinator."""
        back = []
        for name in watched(state):
            heard, life = facts.node(name), state.node(name).joined_at
            spoke_ns, absence = facts.now_ns - heard.silent_ms * MS, self._missed.get(name)
            if heard.suspected:
                self._missed.setdefault(name, Absence(spoke_ns, facts.now_ns, life))
            # A silent node also counts as alive during a grace period, as after maintenance, so require a heartbeat.
            elif absence and heard.alive and heard.ready and spoke_ns >= absence.noticed_ns:
                del self._missed[name]
                if life == absence.life:  # otherwise it has restarted, and its join was counted
                    silent_ms = (facts.now_ns - absence.spoke_ns) // MS
                    back.append(c.NodeBack(at_ms=facts.at_ms, node=name, silent_ms=silent_ms))
        self._missed = {n: missed for n, missed in self._missed.items() if n in watched(state)}
        return tuple(back)


def watched(state: ClusterState) -> tuple[NodeName, ...]:
    """Mail servers that have joined and own nothing."""
    owners = {state.group(name).owner for name in state.spec.groups}
    return tuple(
        name
        for name, spec in sorted(state.spec.nodes.items())
        if not spec.witness and _there(state.node(name)) and name not in owners
    )


def _there(node: NodeState) -> bool:
    """Has it joined, and not left cleanly?"""
    return node.incarnation is not None and node.left is None
