"""Decides whether a group moves because the active node has lost its gateway or its main network.

The code calls the main network the "first network". Nodes that also have addresses in a second network stay in touch
when the main network fails. A node that reaches no peer over the main network is certainly out of service, so its
groups move as if the node were lost. An unanswered gateway ping is weaker evidence, so it moves a group only under
stricter limits.
"""

from msgspec import Struct

from hamail.core.decide import failover_blockers, placement, resource_failover_rules
from hamail.core.decide.cluster_facts import Facts
from hamail.core.model import log_commands as c
from hamail.core.model.base import DAY_MS, GroupName, NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.reason import Reason, reason
from hamail.core.model.resource_reports import Link
from hamail.core.model.state import ClusterState, Phase, Trigger
from hamail.core.model.thresholds import GatewaySpec, Reachability
from hamail.core.state import failure_policy, placement_vetoes
from hamail.core.state.proof_of_stop import HELD_PHASES

# The minimum time between two moves of a group that are caused by a lost gateway. The time doubles with each further
# such move within a day.
MOVE_PAUSE_MS = 600_000
# The settings with which the main network is monitored, in the same form as for a gateway.
FIRST_NETWORK_CHECK = GatewaySpec(lost_after_ms=5000)
# The longest time from the loss of a node's main network until the node begins to suspect that loss.
LOSS_NOTICED_MS = 5000


class NetworkVerdict(Struct, frozen=True):
    """Whether, where and why a group moves after its owner has lost its gateway or its main network."""

    lost: Reason  # What the group's owner can no longer reach: its gateway or its main network.
    why: Reason
    target: NodeName | None = None  # The node to move the group to, or None if the group stays.
    after_ms: int = 0  # The group moves only after the owner's main network has been down for this long.
    # True if the group cannot be stopped cleanly, so the move is a failover that treats the owner as lost.
    forced: bool = False


def has_second_network(spec: ClusterSpec) -> bool:
    return any(node.optional_second_address for node in spec.nodes.values())


def network_verdict(state: ClusterState, facts: Facts, group: GroupName) -> NetworkVerdict | None:
    """Return whether and where to move a group whose owner has lost its main network or its gateway.

    Return None if the owner has lost neither.
    """
    owner = state.group(group).owner
    if owner is None or not facts.node(owner).alive:
        return None
    # A verdict that moves the group (it has a `target`) wins over one that does not. If both verdicts move it, or
    # neither does, the one about the main network wins.
    main_network_verdict = _first_network_verdict(state, facts, group, owner)
    if main_network_verdict is not None and (main_network_verdict.target or state.spec.gateway is None):
        return main_network_verdict
    gateway_verdict = _gateway_verdict(state, facts, group, owner)
    return (
        gateway_verdict
        if main_network_verdict is None or (gateway_verdict is not None and gateway_verdict.target)
        else main_network_verdict
    )


def move_command(
    state: ClusterState, facts: Facts, group: GroupName, silent_ms: int
) -> c.RequestFailover | c.RequestSwitchover | None:
    """Return the command with which the owner moves the group away after a network loss, or None.

    `silent_ms` is how long the owner has received nothing over its main network.
    """
    verdict = network_verdict(state, facts, group)
    if verdict is None or verdict.target is None or silent_ms < verdict.after_ms:
        return None
    kind = c.RequestFailover if verdict.forced else c.RequestSwitchover
    epoch = state.group(group).epoch
    return kind(at_ms=facts.at_ms, group=group, target=verdict.target, expected_epoch=epoch, reason=verdict.why)


def should_keep_waiting_for_copy(state: ClusterState, facts: Facts, node: NodeName, away_ms: int) -> bool:
    """True if this primary should keep waiting for the unreachable replica on `node`, as its own network may be down.

    A primary that has lost its main network can still write to the Raft log over the second network. If it marked the
    replica as outdated in the log, no node could take over.
    """
    if not has_second_network(state.spec) or not placement.is_on_first_network(facts, node):
        return False
    return away_ms < LOSS_NOTICED_MS or facts.node(facts.me).first_network in (Reachability.DOUBTFUL, Reachability.LOST)


def _first_network_verdict(
    state: ClusterState, facts: Facts, group: GroupName, owner: NodeName
) -> NetworkVerdict | None:
    """Decide whether the group moves because its owner has lost the main network.

    Return None if that does not apply.
    """
    if facts.node(owner).first_network is not Reachability.LOST:
        return None
    phase, forced = state.group(group).phase, _is_blocked_by_unreachable_replica(state, facts, group, owner)
    if phase is not Phase.ACTIVE and not (forced and phase in HELD_PHASES):
        return None
    lost = reason("gateway.its_first_network")
    if maintenance := placement_vetoes.maintenance_reason(state, group):
        return NetworkVerdict(lost, maintenance)
    able = [node for node in failover_blockers.successors(state, facts, group) if group not in facts.node(node).unable]
    if not able:
        return NetworkVerdict(lost, failover_blockers.why_no_successor(state, facts, group))
    reached = [node for node in able if placement.is_on_first_network(facts, node)]
    if not reached:
        return NetworkVerdict(
            lost, _no_target_reason(tuple(_unreached_reason(node, facts.node(node).first_network) for node in able))
        )
    # If every reachable spare has failed its test, the move is delayed, in case the network comes back.
    doubted = all(placement.has_critical_fault(state, facts, group, node) for node in reached)
    why = reason("gateway.lost", node=owner, what=lost, target=reached[0])
    return NetworkVerdict(lost, why, reached[0], failover_blockers.RISKY_FAILOVER_DELAY_MS if doubted else 0, forced)


def _is_blocked_by_unreachable_replica(state: ClusterState, facts: Facts, group: GroupName, owner: NodeName) -> bool:
    """True if the primary's writes hang waiting for an unreachable replica, so that a clean stop would hang too."""
    reports = facts.node(owner).copies.get(group, {})
    return any(
        copy.current and node in report.peers and (report.waiting or report.peers[node].link is Link.AWAY)
        for resource, report in reports.items()
        for node, copy in state.group(group).copies.get(resource, {}).items()
    )


def _gateway_verdict(state: ClusterState, facts: Facts, group: GroupName, owner: NodeName) -> NetworkVerdict | None:
    """Decide whether the group moves because its owner has lost the gateway."""
    group_state, spec, check = state.group(group), state.spec.groups[group], state.spec.gateway
    if group_state.phase is not Phase.ACTIVE or facts.node(owner).gateway is not Reachability.LOST:
        return None
    if check is None:
        return None
    lost = reason("gateway.its_gateway")
    if not check.move:
        return NetworkVerdict(lost, reason("gateway.move_off"))
    if maintenance := placement_vetoes.maintenance_reason(state, group):
        return NetworkVerdict(lost, maintenance)
    if order := resource_failover_rules.why_move_undoes_order(
        resource_failover_rules.troubles_of_needed(state, facts, group)
    ):
        return NetworkVerdict(lost, order)
    others = [
        rating
        for rating in placement.candidates(state, facts, group)
        if rating.node != owner and rating.node in spec.nodes
    ]
    objections = {rating.node: _why_not_target(state, facts, group, rating) for rating in others}
    target = next((node for node, why in objections.items() if why is None), None)
    if target is None:
        return NetworkVerdict(lost, _no_target_reason(tuple(why for why in objections.values() if why is not None)))
    if reached_limit := failure_policy.exhausted_limit(spec, group_state, facts.at_ms):
        return NetworkVerdict(lost, failure_policy.limit_reached_reason(group, reached_limit))
    if (until_ms := _pause_ends_ms(state, group, facts.at_ms)) > facts.at_ms:
        return NetworkVerdict(lost, reason("gateway.pause", until_ms=until_ms))
    return NetworkVerdict(lost, reason("gateway.lost", node=owner, what=lost, target=target), target)


def _no_target_reason(whys: tuple[Reason, ...]) -> Reason:
    return reason("gateway.no_target", whys=whys) if whys else reason("stay.no_other_node")


def _unreached_reason(node: NodeName, reach: Reachability) -> Reason:
    return (
        reason("gateway.lost_too", node=node) if reach is Reachability.LOST else reason("gateway.not_known", node=node)
    )


def _why_not_target(state: ClusterState, facts: Facts, group: GroupName, rating: placement.NodeRating) -> Reason | None:
    """Return why the group should not move to this node after the owner has lost its gateway.

    The services still run on the owner, so the target must be clearly better.
    """
    node, reach = rating.node, facts.node(rating.node).gateway
    if not rating.eligible:
        return reason("gateway.unable", node=node, why=rating.cause)
    if reach is not Reachability.REACHED:
        return _unreached_reason(node, reach)
    if doubt := placement.blocking_test_error(state, facts, group, node) or rating.unlinked:
        return reason("stay.test_failed", node=node, detail=doubt)
    return placement.recent_failure_reason(state, facts, group, node)


def _pause_ends_ms(state: ClusterState, group: GroupName, at_ms: int) -> int:
    """Return the earliest time at which a lost gateway may move the group again.

    The pause applies even with `failovers = "off"` or after a rollback.
    """
    times = tuple(
        move.started_at_ms for move in state.moves if move.group == group and move.trigger is Trigger.GATEWAY_LOST
    )
    recent = failure_policy.times_in_window(times, at_ms, DAY_MS)
    return recent[-1] + min(MOVE_PAUSE_MS << len(recent) - 1, DAY_MS) if recent else 0
