"""When a group may run without the resources that cannot start: IMAP alone is better than nothing."""

from hamail.core.decide import copy_vetoes, placement
from hamail.core.decide.facts import Facts
from hamail.model.ids import GroupName, NodeName
from hamail.model.state import ClusterState


def allowed(state: ClusterState, facts: Facts, group: GroupName, me: NodeName) -> bool:
    """Is no other node known to be able to run the whole group? Otherwise it moves there if a start fails here.

    This is also true once every node has failed: each may lack a different resource.
    """
    if state.group(group).retries:
        return True
    # The copy of a former owner is about to be started again.
    rated = [c for c in placement.candidates(state, facts, group) if c.node != me]
    others = [c.node for c in rated if c.could or c.cause.code == copy_vetoes.DOWN]
    return not others and not [n for n in placement.last_resorts(state, facts, group) if n != me]
