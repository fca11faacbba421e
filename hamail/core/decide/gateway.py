"""Whether a group moves because the active node has lost its gateway.

Nodes with second addresses stay in touch when their first network fails, so nobody is fenced for that. Unless a
gateway is pinged, the first network takes its place here.
"""

from msgspec import Struct

from hamail.core.decide import placement
from hamail.core.decide.facts import Facts
from hamail.core.state import failure_policy, maintenance_scopes
from hamail.model.ids import GroupName, NodeName
from hamail.model.reason import Reason, reason
from hamail.model.spec import ClusterSpec
from hamail.model.state import ClusterState, Phase, Trigger
from hamail.model.thresholds import Gateway, Reach

PAUSE_MS = 600_000  # after a move for the gateway; doubled by each further one within a day
DAY_MS = 86_400_000
FIRST_NETWORK = Gateway(lost_after_ms=5000)


class Verdict(Struct, frozen=True):
    why: Reason
    target: NodeName | None = None  # None: the group stays


def settings(spec: ClusterSpec) -> Gateway | None:
    """None: nothing is checked."""
    return spec.gateway or (FIRST_NETWORK if any(node.second for node in spec.nodes.values()) else None)


def watched(spec: ClusterSpec) -> Reason:
    return reason("gateway.its_gateway") if spec.gateway else reason("gateway.its_first_network")


def verdict(state: ClusterState, facts: Facts, group: GroupName) -> Verdict | None:
    """None unless the group is active on a node that has lost its gateway."""
    g, spec, check = state.group(group), state.spec.groups[group], settings(state.spec)
    if check is None or g.owner is None or g.phase is not Phase.ACTIVE:
        return None
    if not facts.node(g.owner).alive or facts.node(g.owner).gateway is not Reach.LOST:
        return None
    if not check.move:
        return Verdict(reason("gateway.move_off"))
    if off := maintenance_scopes.from_group(state, group):
        return Verdict(off)
    others = [c for c in placement.candidates(state, facts, group) if c.node != g.owner and c.node in spec.nodes]
    objections = {c.node: _objection(state, facts, group, c) for c in others}
    target = next((node for node, why in objections.items() if why is None), None)
    if target is None:
        whys = tuple(why for why in objections.values() if why is not None)
        return Verdict(reason("gateway.no_target", whys=whys) if whys else reason("stay.no_other_node"))
    if full := failure_policy.used_up(spec, g, facts.at_ms):
        return Verdict(failure_policy.exhausted(group, full))
    # A gateway may merely ignore pings. A node that reaches no other is surely cut off, and that cannot wait.
    if check is not FIRST_NETWORK and (until_ms := _pause_ends_ms(state, group, facts.at_ms)) > facts.at_ms:
        return Verdict(reason("gateway.pause", until_ms=until_ms))
    return Verdict(reason("gateway.lost", node=g.owner, what=watched(state.spec), target=target), target)


def _objection(state: ClusterState, facts: Facts, group: GroupName, rating: placement.Rating) -> Reason | None:
    """The services work where they are, so the other node must be better beyond doubt."""
    node, reach = rating.node, facts.node(rating.node).gateway
    if not rating.eligible:
        return reason("gateway.unable", node=node, why=rating.cause)
    if reach is Reach.LOST:
        return reason("gateway.lost_too", node=node)
    if reach is not Reach.REACHED:
        return reason("gateway.not_known", node=node)
    if doubt := placement.obstacle(state, facts, group, node) or rating.unlinked:
        return reason("stay.test_failed", node=node, detail=doubt)
    return placement.recent_failure(state, facts, group, node)


def _pause_ends_ms(state: ClusterState, group: GroupName, at_ms: int) -> int:
    """This also holds with `failovers = "off"`, and after a move that was rolled back."""
    times = tuple(m.started_at_ms for m in state.moves if m.group == group and m.trigger is Trigger.GATEWAY_LOST)
    recent = failure_policy.recent(times, at_ms, DAY_MS)
    return recent[-1] + min(PAUSE_MS << len(recent) - 1, DAY_MS) if recent else 0
