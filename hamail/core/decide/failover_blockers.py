"""Delays a failover or a start while no node could safely take over.

If the active node (the owner) stops sending heartbeats and no other node could take over, the owner keeps its group and
is not fenced. Fencing would only remove the chance that the owner is still serving mail. The data stays safe, because
an owner that cannot renew its lease stops the group in time. The failover begins as soon as another node can take over.

Spares regularly test whether they could start the group. If a spare failed that test, the failover to it is only
delayed. The delay helps because most heartbeat outages end sooner. The spare is then tried anyway, because the test may
be wrong and some services may still run.

A spare that persistently lacks the storage or the address is not tried. The owner then stays unfenced while the test is
repeated, and an administrator can force the failover. An owner that is online but cannot prove that it has stopped the
group is also left unfenced in that case.

Finally, a group does not start while an unreachable node may have the group's storage mounted by hand (ADR 48).
"""

from hamail.core.decide import connectivity, placement, resource_failover_rules
from hamail.core.decide.cluster_facts import Facts
from hamail.core.model import log_commands
from hamail.core.model.base import GroupName, LogIndex, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.reason import Reason, reason, reason_code
from hamail.core.model.state import ClusterState, Phase
from hamail.core.state import manual_mount_cleanup
from hamail.core.state.placement_vetoes import stop_veto
from hamail.core.state.proof_of_stop import HELD_PHASES, is_manual_failover, is_silent_without_spare


def nodes_awaiting_cleanup(state: ClusterState, facts: Facts, group: GroupName) -> tuple[NodeName, ...]:
    """Return the nodes that must check for a manual mount of the group's storage before the group may start.

    A node that was fenced and sends no heartbeats is exempt.
    """
    nodes = state.group(group).awaited
    return tuple(
        name for name in nodes if manual_mount_cleanup.may_be_running(state.node(name)) or facts.node(name).alive
    )


def start_obstacle(state: ClusterState, facts: Facts, group: GroupName) -> Reason | None:
    """Return why the group cannot start, if an unreachable node may have its storage mounted by hand.

    That node must first come back or be confirmed as off.
    """
    return _manual_mount_obstacle(state, facts, group, state.group(group).awaited)


def expected_start_obstacle(state: ClusterState, facts: Facts, group: GroupSpec, began: LogIndex) -> Reason | None:
    """Return what would block the group's start if its maintenance or manual stop ended now.

    `began` is the log index at which the maintenance or stop began.
    """
    return _manual_mount_obstacle(state, facts, group.name, manual_mount_cleanup.nodes_to_clean(state, group, began))


def configuration_obstacles(state: ClusterState, facts: Facts, new: ClusterSpec) -> tuple[Reason, ...]:
    """Return what would block the start of each group that gets a new disk in the configuration `new`.

    For a running group, the same obstacle would block a failover.
    """
    names = manual_mount_cleanup.groups_with_new_disks(state.spec, new)
    return tuple(
        filter(None, (expected_start_obstacle(state, facts, new.groups[name], state.applied + 1) for name in names))
    )


def _manual_mount_obstacle(
    state: ClusterState, facts: Facts, group: GroupName, among: tuple[NodeName, ...]
) -> Reason | None:
    """Return a reason that names the unreachable nodes in `among` that may still be running, or None."""
    nodes = tuple(
        name for name in among if manual_mount_cleanup.may_be_running(state.node(name)) and facts.node(name).suspected
    )
    if not nodes:
        return None
    remedy = reason("remedy.confirm_off", node=nodes[0])
    return reason("alone.may_be_mounted", group=group, nodes=nodes, remedy=remedy)


# If every spare will probably fail to start the group, a failover waits this long after the owner's last heartbeat.
RISKY_FAILOVER_DELAY_MS = 30_000


def successors(state: ClusterState, facts: Facts, group: GroupName) -> tuple[NodeName, ...]:
    """Return the nodes that are allowed and able to run the group once its owner is off."""
    owner = state.group(group).owner
    able = tuple(
        rating.node for rating in placement.candidates(state, facts, group) if rating.eligible and rating.node != owner
    )
    return able or placement.last_resort_nodes(state, facts, group)


def is_failover_wanted(state: ClusterState, facts: Facts, group: GroupName) -> bool:
    """True if a ready spare or an administrator's command justifies taking the group from its unreachable owner."""
    group_state = state.group(group)
    if group_state.stopped is not None and group_state.owner is not None and facts.node(group_state.owner).suspected:
        # An administrator has stopped the group and relies on it being off, so the unreachable owner must be proven to
        # be off.
        return True
    others = (*successors(state, facts, group), *_failed_nodes_to_retry(state, facts, group))
    # `unable` lists the groups that a node cannot start, however often it tries. Such a node counts only if it is the
    # requested target of the move.
    return is_manual_failover(group_state) or any(
        node == group_state.target or group not in facts.node(node).unable for node in others
    )


def is_failover_premature(state: ClusterState, facts: Facts, group: GroupName) -> bool:
    """True if a failover should wait, because the owner was lost only recently and no spare is likely to succeed."""
    group_state = state.group(group)
    others = successors(state, facts, group)
    if group_state.owner is None or is_manual_failover(group_state) or not others or group_state.target in others:
        return False
    return facts.node(group_state.owner).silent_ms < RISKY_FAILOVER_DELAY_MS and all(
        placement.has_critical_fault(state, facts, group, node) for node in others
    )


def _failed_nodes_to_retry(state: ClusterState, facts: Facts, group: GroupName) -> list[NodeName]:
    """Return the nodes that failed to run the group in this move, but will be retried once the group has no owner."""
    group_state = state.group(group)
    return [
        node
        for node in group_state.failed_on
        if node != group_state.owner
        and state.node(node).quarantine is None
        and not placement.why_unfit(state, facts, group, node)
    ]


def why_no_successor(state: ClusterState, facts: Facts, group: GroupName) -> Reason:
    """Return why no other node can take over the group from its owner."""
    owner, listed = state.group(group).owner, state.spec.groups[group].nodes
    if stopped_by_administrator := stop_veto(group, state.group(group)):
        return stopped_by_administrator
    others = [
        rating for rating in placement.candidates(state, facts, group) if rating.node != owner and rating.node in listed
    ]
    if not others:
        return reason("alone.only_node")
    # `doubt` is the error from a spare's last test. A spare with such an error is still tried after a delay, unless its
    # fault is permanent (`unable`).
    tried = any(rating.eligible and rating.doubt and group not in facts.node(rating.node).unable for rating in others)
    nodes = tuple(_why_cannot_take_over(group, rating) for rating in others)
    return reason("alone.others_unable", nodes=nodes, tried_after_ms=RISKY_FAILOVER_DELAY_MS if tried else 0)


def _why_cannot_take_over(group: GroupName, other: placement.NodeRating) -> Reason:
    if other.eligible and other.doubt:
        return reason("alone.test_failed", node=other.node, group=group, detail=other.doubt)
    return reason("candidate.refused", node=other.node, why=other.cause)


def owner_contact_reports(
    state: ClusterState, facts: Facts, group: GroupName
) -> list[log_commands.OwnerLostWithoutSpare | log_commands.OwnerHeardAgain]:
    """Return a command to record that the owner is unreachable with no spare to take over, or is reachable again."""
    group_state = state.group(group)
    assert group_state.owner is not None
    owner = facts.node(group_state.owner)
    if owner.suspected and not is_silent_without_spare(group_state):
        return [
            log_commands.OwnerLostWithoutSpare(
                at_ms=facts.at_ms,
                group=group,
                node=group_state.owner,
                epoch=group_state.epoch,
                silent_ms=owner.silent_ms,
                voters=owner.accusers,
                reason=why_no_successor(state, facts, group),
            )
        ]
    if owner.alive and not owner.suspected and is_silent_without_spare(group_state):
        return [
            log_commands.OwnerHeardAgain(
                at_ms=facts.at_ms, group=group, node=group_state.owner, epoch=group_state.epoch
            )
        ]
    return []


def why_no_failover(state: ClusterState, facts: Facts, group: GroupName) -> Reason | None:
    """Return why hamail does not start or fail over the group, or None if nothing prevents that.

    This covers the cases in which a node is unreachable or would have to be fenced, or the shared disk has failed.
    """
    group_state = state.group(group)
    if (
        group_state.stopped is None
        and group_state.phase in (Phase.IDLE, Phase.WAITING)
        and (obstacle := start_obstacle(state, facts, group))
    ):
        return obstacle
    if outage := resource_failover_rules.describe_disk_outage(state, facts, group):
        return outage
    if group_state.owner is None:
        return None
    owner = facts.node(group_state.owner)
    has_failed_stop = (
        group_state.phase in HELD_PHASES and owner.alive and reason_code(owner.cause) == "unready.stop_failed"
    )
    if has_failed_stop and (tried := resource_failover_rules.why_disk_failed_everywhere(state, group, facts.at_ms)):
        return tried
    if not (owner.suspected or group_state.phase is Phase.FENCING) or state.node(group_state.owner).fence is not None:
        return None
    if group_state.phase is Phase.FENCING and (
        why := connectivity.why_every_fence_ends_majority(state.spec, facts, group_state.owner)
    ):
        remedy = reason("remedy.restore_majority", nodes=why.values["nodes"], node=group_state.owner)
        return reason("alone.last_majority", node=group_state.owner, group=group, why=why, remedy=remedy)
    if is_failover_wanted(state, facts, group) and not (
        group_state.phase in HELD_PHASES and is_failover_premature(state, facts, group)
    ):
        return None
    others = why_no_successor(state, facts, group)
    if owner.suspected:
        return reason("alone.not_heard", node=group_state.owner, group=group, others=others)
    return reason("alone.stop_unproven", node=group_state.owner, group=group, why=owner.problem, others=others)
