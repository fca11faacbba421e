"""Does hamail act on a group or a node now? Maintenance has three scopes, and this is where they are read.

Only maintenance of the whole cluster suspends the dead-man's switches. In the two smaller scopes every lease, deadline
and boot hold stays in force. They only withhold grants, moves, repairs and fences, so they can never make a second node
active.
"""

from collections.abc import Callable

from hamail.model.ids import GroupName, NodeName
from hamail.model.reason import Reason, reason
from hamail.model.state import ClusterState, GroupState, Maintenance, NodeState


def why(
    maintenance: Maintenance, name: GroupName, g: GroupState, node: Callable[[NodeName], NodeState]
) -> Reason | None:
    """Why nothing is done about this group, whatever happens to it; None when it is looked after."""
    if maintenance.on:
        return reason("hands_off.cluster")
    if g.maintenance is not None:
        return reason("hands_off.group", group=name, remedy=reason("remedy.end_group_maintenance", group=name))
    if g.owner is not None and node(g.owner).maintenance is not None:
        return reason(
            "hands_off.owner", owner=g.owner, group=name, remedy=reason("remedy.end_node_maintenance", node=g.owner)
        )
    return None


def from_group(state: ClusterState, name: GroupName) -> Reason | None:
    return why(state.maintenance, name, state.group(name), state.node)
