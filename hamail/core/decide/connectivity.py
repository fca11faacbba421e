"""Works out from the heartbeats which nodes reach each other, and whether they would still form a majority.

A fence that switches a node off also removes its vote. So before a fence, the coordinator (the leader of the Raft log)
checks here that the remaining voters could still elect a leader and record the result.
"""

from collections.abc import Mapping

from hamail.core.decide.cluster_facts import Facts
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec
from hamail.core.model.fence_kinds import switches_power
from hamail.core.model.plan import NodeFacts
from hamail.core.model.reason import Reason, reason, reason_code

# The reason codes with which a node reports that it no longer follows the Raft log.
STALLED_LOG_CODES = ("unready.fault", "unready.log_stalled", "unready.behind", "unready.old_log", "unready.too_old")


class Connectivity:
    """Which nodes can reach each other, as seen by `me`. `off` holds the lost nodes, and `cut` the broken links."""

    def __init__(self, spec: ClusterSpec, me: NodeName, heard: Mapping[NodeName, NodeFacts]) -> None:
        self._spec = spec
        nodes = {name: heard.get(name, NodeFacts()) for name in spec.nodes}
        self.off = {name for name, node in nodes.items() if node.suspected}  # A majority misses their heartbeats.
        # A link is a pair of nodes. It is broken if one of them, be it `me` or an "accuser", misses the other.
        self.cut = {frozenset((me, name)) for name, node in nodes.items() if not node.alive and not node.suspected}
        self.cut |= {frozenset((accuser, name)) for name, node in nodes.items() for accuser in node.accusers}
        self.stalled = {name for name, node in nodes.items() if reason_code(node.cause) in STALLED_LOG_CODES}

    def hears(self, a: NodeName, b: NodeName) -> bool:
        return a not in self.off and b not in self.off and (a == b or frozenset((a, b)) not in self.cut)

    def nodes_with_majority(self) -> set[NodeName]:
        """Return the nodes that can reach a majority of the voters, and could therefore get a lease."""
        return {name for name in self._spec.nodes if self._hears_majority(name, self._spec.voters())}

    def possible_leaders(self) -> tuple[NodeName, ...]:
        """Return the nodes that could become the coordinator. A voter with a stalled log cannot help to elect one."""
        voters = tuple(name for name in self._spec.voters() if name not in self.stalled)
        return tuple(name for name in voters if self._hears_majority(name, voters))

    def _hears_majority(self, name: NodeName, voters: tuple[NodeName, ...]) -> bool:
        return sum(self.hears(name, voter) for voter in voters) >= self._spec.majority()


def why_fence_ends_majority(
    spec: ClusterSpec, facts: Facts, device: FenceDeviceSpec, target: NodeName
) -> Reason | None:
    """Return a reason against the fence if it would leave the cluster without a majority, or else None.

    Nobody could record such a fence, start the group elsewhere, or switch the target on again.
    """
    if not switches_power(device.agent) or facts.node(target).suspected:
        return None
    links = Connectivity(spec, facts.me, facts.nodes)
    links.off.add(target)
    if links.possible_leaders():
        return None
    others = (name for name in spec.voters() if name != target)
    absent = tuple(name for name in others if name in links.off | links.stalled)
    return reason("takeover.no_majority", owner=target, nodes=absent)


def why_every_fence_ends_majority(spec: ClusterSpec, facts: Facts, target: NodeName) -> Reason | None:
    """Return the first reason against a fence if each of the target's devices has one, or else None."""
    whys = [why_fence_ends_majority(spec, facts, device, target) for device in spec.fence_devices_for(target)]
    return whys[0] if whys and all(whys) else None
