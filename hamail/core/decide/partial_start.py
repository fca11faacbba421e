"""When a group may run without what cannot start: IMAP is better than nothing."""

from hamail.core.decide import copy_vetoes, placement
from hamail.core.decide.facts import Facts
from hamail.model.ids import GroupName, NodeName
from hamail.model.state import ClusterState


def allowed(state: ClusterState, facts: Facts, group: GroupName, me: NodeName) -> bool:
    """Could no other node run all of it, by all that is known? Else it goes there if something cannot start here.

    Also once every node has failed: each of them may lack something else.
    """
    if state.group(group).retries:
        return True
    # The copy of a former owner is about to be started again.
    rated = [c for c in placement.candidates(state, facts, group) if c.node != me]
    others = [c.node for c in rated if c.could or c.cause.code == copy_vetoes.DOWN]
    return not others and not [n for n in placement.last_resorts(state, facts, group) if n != me]
