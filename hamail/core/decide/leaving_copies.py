"""Decides how long the copies on a node that is shutting down stay in use (ADR 64).

When a whole site is shut down, the servers begin some seconds apart. If the first one gave up its copy at once, only
the last one could start the group again. So a leaving node stays up for a while, and writes keep reaching its copy.
This affects no safety rule: writes wait for every copy that the log records as current.

A copy is a node's replica of a disk or a database. The primary is the replica on the active node, which takes the
writes.
"""

from hamail.core.decide.cluster_facts import Facts
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.state import ClusterState, NodeState, Phase
from hamail.core.state.proof_of_stop import HELD_PHASES
from hamail.core.state.replica_eligibility import copies_on
from hamail.core.timing import stretched_ms

# How long a shutdown waits to see whether other nodes are shutting down too. Simultaneous shutdowns begin at slightly
# different times.
SHUTDOWN_SPREAD_MS = 1000
POWER_OFF_SPREAD_MS = 20_000  # The same for a power-off, because the software of a UPS reaches the servers in turn.
RELEASE_WAIT_MS = 5000  # After that, a leaving node gives the active node this long to mark its copies as old.
STOP_WAIT_MS = 30_000  # It waits this long instead if the active node is stopping the group.


def _spread_ms(node: NodeState) -> int:
    return POWER_OFF_SPREAD_MS if node.is_powering_off else SHUTDOWN_SPREAD_MS


def stays_connected(state: ClusterState, facts: Facts, group: GroupName, name: NodeName) -> bool:
    """True if the node is shutting down, but still keeps its copies of the group's data running for the primary."""
    node = state.node(name)
    if node.left is None or node.incarnation is None or facts.node(name).suspected:
        return False
    return state.group(group).phase is Phase.STOPPING or abs(facts.at_ms - node.left.since_ms) < _spread_ms(node)


def groups_awaited(state: ClusterState, facts: Facts, age_ms: int) -> list[GroupName]:
    """Return the groups for whose copies this node delays its shutdown, which began `age_ms` ago."""
    return [
        group
        for group in sorted(state.spec.groups)
        if _has_copy_in_use(state, facts, group) and age_ms < _longest_wait_ms(state, facts, group)
    ]


def _has_copy_in_use(state: ClusterState, facts: Facts, group: GroupName) -> bool:
    """True if writes may wait for a copy on this node. The primary needs a moment to release a copy that is old."""
    copies = copies_on(state.group(group), facts.me).values()
    return any(copy.current or abs(facts.at_ms - copy.since_ms) < SHUTDOWN_SPREAD_MS for copy in copies)


def _longest_wait_ms(state: ClusterState, facts: Facts, group: GroupName) -> int:
    """Return how long this node delays its shutdown at most for the group, or 0 if no other node needs its copies."""
    group_state = state.group(group)
    spread_ms = _spread_ms(state.node(facts.me))
    others = [name for name in state.spec.groups[group].nodes if name != facts.me and facts.node(name).alive]
    if group_state.owner in others and group_state.phase in HELD_PHASES:
        release_ms = stretched_ms(RELEASE_WAIT_MS, state.spec.detection_ms)
        return spread_ms + (STOP_WAIT_MS if group_state.phase is Phase.STOPPING else release_ms)
    may_start = (
        group_state.owner is None
        and group_state.stopped is None
        and any(state.node(name).left is None for name in others)
    )
    return spread_ms if may_start else 0
