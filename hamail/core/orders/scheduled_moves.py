"""Decides when the coordinator starts a failback to a preferred node, or a move that was scheduled.

Both are ordinary switchovers, and must pass the same preflight checks.

A failback moves a group back to a node that it prefers, once that node has been ready for long enough. The coordinator
is the leader of the Raft log, and the preflight checks are those that run before `hamailctl switchover`.
"""

from hamail.core.decide import placement, resource_failover_rules
from hamail.core.decide.cluster_facts import Facts
from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.cluster_spec import Timings
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.state import ClusterState, Phase, ScheduledMove
from hamail.core.orders import preflight
from hamail.core.state import placement_vetoes
from hamail.core.state.changes import failure_records


def more_preferred_nodes(state: ClusterState, group: GroupName) -> list[NodeName]:
    """Return the nodes that the group prefers over the node where it runs now, best first."""
    group_state = state.group(group)
    order = placement_vetoes.preferred_nodes(state.spec, state.group, group)
    return (
        order[: order.index(group_state.owner)]
        if group_state.phase is Phase.ACTIVE and group_state.owner in order
        else []
    )


def why_unready_for_failback(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> Reason | str:
    """Return why the node is not ready to take the group back (a failback), or "".

    The `failback_after` delay runs only while the node is ready.
    """
    node_facts = facts.node(node)
    if node_facts.gateway.counts_as_lost:
        return reason("check.target_no_gateway", target=node, group=group)
    return (
        placement.why_ineligible(state, facts, group, node)
        or placement.start_test_error(facts, group, node)
        or node_facts.problem
        or ""
    )


def due_failbacks(state: ClusterState, facts: Facts, t: Timings) -> tuple[c.Failback, ...]:
    """Return the command for a due failback (a move back to a preferred node).

    Return at most one, so that the next decision can take the moved group's new place into account.
    """
    for (name, node), steady_ms in _failback_targets(state, facts).items():
        if failure_records.failback_obstacle(name, state.group(name)) or _why_failback_waits(
            state, facts, t, name, node
        ):
            continue
        why = reason("failback.due", node=node, steady_ms=steady_ms)
        epoch = state.group(name).epoch
        return (c.Failback(at_ms=facts.at_ms, group=name, target=node, expected_epoch=epoch, reason=why),)
    return ()


def _failback_targets(state: ClusterState, facts: Facts) -> dict[tuple[GroupName, NodeName], int]:
    """Map (group, its most preferred ready node) to how long that node has been ready.

    Less preferred nodes are left out, because waiting for the best node saves a second move.
    """
    ready_ms = {}
    groups = {name for name, _ in facts.steady_ms if placement_vetoes.placement_preferences(state.spec, name).failback}
    for name in sorted(groups):
        if node := _best_ready_node(state, facts, name):
            ready_ms[name, node] = facts.steady_ms[name, node]
    return ready_ms


def _best_ready_node(state: ClusterState, facts: Facts, group: GroupName) -> NodeName | None:
    return next((node for node in more_preferred_nodes(state, group) if (group, node) in facts.steady_ms), None)


def _why_failback_waits(
    state: ClusterState, facts: Facts, t: Timings, group: GroupName, node: NodeName
) -> Reason | None:
    """Return why the group may not move back to `node` yet, or None if it may."""
    preference = placement_vetoes.placement_preferences(state.spec, group)
    steady_ms = facts.steady_ms.get((group, node))
    if why := why_unready_for_failback(state, facts, group, node):
        return reason("failback.unready", node=node, why=why)
    if steady_ms is None or steady_ms < preference.failback_after_ms:
        return reason("failback.unsteady", steady_ms=steady_ms or 0)
    usable_windows = [window for window in preference.windows if window.zone in facts.utc_offsets_s]
    if preference.windows and not any(
        window.is_open(facts.at_ms, facts.utc_offsets_s[window.zone]) for window in usable_windows
    ):
        unknown = [window.zone for window in preference.windows if window not in usable_windows]
        return reason("failback.unknown_zone", zone=unknown[0]) if unknown else reason("failback.closed")
    if state.group(group).changes is not None:
        return reason("failback.changes")
    troubles = facts.node(state.group(group).owner or "").troubles.get(group, {})
    if order := resource_failover_rules.why_move_undoes_order(troubles):
        return order
    if _is_cluster_busy(state):
        return reason("failback.busy")
    objections = preflight.check_switchover(state, facts, t, group, node).causes()
    return reason("failback.checks", why=objections) if objections else None


def _is_cluster_busy(state: ClusterState) -> bool:
    """True if a move, a restart, a resource change, a drill or a fence is under way."""
    for group_state in state.groups.values():
        if (
            group_state.phase not in (Phase.IDLE, Phase.ACTIVE)
            or group_state.restart
            or (group_state.changes is not None and group_state.changes.order)
        ):
            return True
    return state.drill is not None or any(node.fence is not None for node in state.nodes.values())


def failback_outlook(
    state: ClusterState, group: GroupName, facts: Facts | None = None, t: Timings | None = None
) -> Reason | None:
    """Describe whether the group will move back to a preferred node.

    If `facts` and `t` are given, also describe what delays that move.
    """
    better = more_preferred_nodes(state, group)
    preference = placement_vetoes.placement_preferences(state.spec, group)
    if not better:
        return None
    if not preference.failback:
        return reason("failback.off", group=group, node=better[0])
    if why := failure_records.failback_obstacle(group, state.group(group)):
        return why
    node = better[0]
    waits = None
    if facts is not None and t is not None:
        node = _best_ready_node(state, facts, group) or node
        waits = placement_vetoes.maintenance_reason(state, group) or _why_failback_waits(state, facts, t, group, node)
    windows = tuple(map(str, preference.windows))
    return reason(
        "failback.rule", group=group, node=node, after_ms=preference.failback_after_ms, windows=windows, waits=waits
    )


# A scheduled move that is this much overdue is skipped, because a move at an unexpected time would surprise people.
LATE_LIMIT_MS = 15 * 60_000


def due_scheduled_moves(state: ClusterState, facts: Facts, timings: Timings) -> tuple[c.RunScheduledSwitchover, ...]:
    """Return a command for each due scheduled move, which either starts the move or records why it was skipped."""
    commands: list[c.RunScheduledSwitchover] = []
    for order in state.scheduled:
        if facts.at_ms < order.due_ms or not (facts.settled or is_too_late(facts.at_ms, order)):
            continue
        planned_state = state
        for earlier in commands:
            if earlier.group != order.group and not earlier.refusal:
                planned_state = placement.assume_moving(planned_state, earlier.group, earlier.target)
        commands.append(_scheduled_move_command(planned_state, facts, timings, order))
    return tuple(commands)


def is_too_late(at_ms: int, order: ScheduledMove) -> bool:
    return at_ms > order.due_ms + LATE_LIMIT_MS


def _scheduled_move_command(
    state: ClusterState, facts: Facts, timings: Timings, order: ScheduledMove
) -> c.RunScheduledSwitchover:
    refusal: Text = ""
    target = order.target
    if is_too_late(facts.at_ms, order):
        refusal = reason("schedule.too_late", window_ms=LATE_LIMIT_MS)
    elif order.group not in state.spec.groups:
        refusal = reason("schedule.group_removed", group=order.group)
    else:
        result = preflight.check_switchover(state, facts, timings, order.group, order.target)
        target = result.target
        if objections := result.causes(order.force):
            explanations = tuple(reason("schedule.objection", why=why, step=why.remedy) for why in objections)
            refusal = reason("schedule.preflight", objections=explanations)
    return c.RunScheduledSwitchover(
        at_ms=facts.at_ms,
        order=order.id,
        group=order.group,
        target=target,
        expected_epoch=state.group(order.group).epoch,
        refusal=refusal,
    )
