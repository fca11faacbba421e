"""Applies `stop`, `start`, failbacks, shutdowns of nodes and manual takeovers to the replicated state.

`tx` is the working copy of the state for one log entry, and `tx.edition` is the version of the rules that applies to
it. Old entries are replayed after each restart, so the rules of older editions must stay.
"""

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import LastPlacement, PlacementCause
from hamail.core.model.manual_takeover import MAINTENANCE_REASON
from hamail.core.model.reason import reason
from hamail.core.model.state import GroupState, NodeShutdown, Phase, Severity, TimedSetting, Trigger
from hamail.core.state import manual_mount_cleanup, placement_vetoes
from hamail.core.state.changes import failure_records
from hamail.core.state.changes.failure_records import maintenance_refusal
from hamail.core.state.changes.group_ownership import require_epoch, require_owner
from hamail.core.state.changes.joins_and_fences import require_node
from hamail.core.state.changes.moves import initial_milestones, ordered_by_reason, require_eligible_target
from hamail.core.state.changes.replica_records import record_out_of_date, update_copy, withdraw_accepted_loss
from hamail.core.state.group_transitions import GroupEvent
from hamail.core.state.placement_vetoes import stop_veto
from hamail.core.state.proof_of_stop import RUNNING_PHASES, is_manual_failover
from hamail.core.state.shutdown_reasons import describe_for_move, describe_in_progress
from hamail.core.state.transaction import Rejected, Transaction


def _require_group(tx: Transaction, name: GroupName) -> GroupState:
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    return tx.group(name)


def request_stop(tx: Transaction, command: c.RequestStop) -> None:
    """Mark the group as stopped by an administrator, and make its owner stop it."""
    name = command.group
    group_state = _require_group(tx, name)
    if why := stop_veto(name, group_state) or (
        maintenance_refusal(tx, name) if group_state.owner is not None else None
    ):
        raise Rejected(why)
    term = TimedSetting(since=tx.index, since_ms=tx.at_ms, actor=command.actor, reason=command.reason)
    _open_move(tx, name, Trigger.STOP, command, None)
    tx.set_group(name, stopped=term)
    text = reason("event.stop_ordered", actor=command.actor, group=name, note=command.reason)
    tx.event("stop", text, group=name, actor=command.actor, reason=command.reason)
    if group_state.phase in RUNNING_PHASES:
        tx.transition(name, GroupEvent.ORDERED_TO_STOP, node=group_state.owner, why=ordered_by_reason(command))
    elif group_state.phase is Phase.IDLE:
        tx.update_open_move(name, result="stopped")


def request_start(tx: Transaction, command: c.RequestStart) -> None:
    """Start a group that an administrator had stopped.

    The group's storage or services may have been used by hand in the meantime, so all nodes clean up first (ADR 9).
    """
    name = command.group
    target = command.target
    group_state = _require_group(tx, name)
    if group_state.stopped is None:
        raise Rejected(reason("refused.not_stopped", group=name, remedy=reason("advice.why", group=name)))
    if group_state.stopped.since != command.since:
        raise Rejected(reason("refused.stopped_again", group=name, actor=group_state.stopped.actor))
    if why := maintenance_refusal(tx, name):
        raise Rejected(why)
    tx.set_group(name, stopped=None, changed_at=tx.index, move=0 if group_state.owner is None else group_state.move)
    if group_state.owner is None:  # The group is fully stopped, so someone may have mounted its storage by hand.
        manual_mount_cleanup.require_cleanup(tx, name, group_state.stopped.since)
    if target is not None:
        require_node(tx, target)
        require_eligible_target(tx, name, target)
        failure_records.record_manual_placement(tx, name, target, command)
    _open_move(tx, name, Trigger.START, command, target)
    tx.set_group(name, retries=0, since_ms=tx.at_ms if group_state.owner is None else group_state.since_ms)
    text = reason("event.start_ordered", actor=command.actor, group=name, note=command.reason)
    tx.event("start", text, group=name, actor=command.actor, reason=command.reason)


def record_stopped_services(tx: Transaction, command: c.ReportStoppedServices) -> None:
    """Store which services an administrator has stopped on the group's owner."""
    name = command.group
    require_owner(tx, name, command.node, command.epoch)
    for resource in command.resources:
        if resource not in tx.group(name).stopped_services:
            text = reason("event.service_stopped", group=name, resource=resource, node=command.node)
            tx.event("note", text, group=name, node=command.node, resource=resource)
    tx.set_group(name, stopped_services=command.resources)


def _open_move(tx: Transaction, name: GroupName, trigger: Trigger, command: c.Command, target: NodeName | None) -> None:
    """Begin a move for `hamailctl stop` or `hamailctl start`.

    This replaces the recorded cause of the group's move (`trigger`). But a manual failover, a requested fence or a lost
    lease stays recorded as the cause, because later decisions depend on it.
    """
    group_state = tx.group(name)
    tx.open_move(name, trigger, command, target=target, stamps=initial_milestones(command))
    tx.set_group(
        name, target=target, failed_on=tuple(node for node in group_state.failed_on if node == group_state.owner)
    )
    # Keep the old cause: a lost lease for a group without an owner, or else a manual failover or fence.
    if group_state.trigger is Trigger.LEASE_LOST if group_state.owner is None else is_manual_failover(group_state):
        tx.set_group(name, trigger=group_state.trigger)


def failback(tx: Transaction, command: c.Failback) -> None:
    """Begin to move an active group to a node that it prefers over its owner."""
    name = command.group
    target = command.target
    group_state = require_epoch(tx, name, command.expected_epoch)
    require_eligible_target(tx, name, target)
    if why := failure_records.failback_obstacle(name, group_state):
        raise Rejected(why)
    is_preferred = group_state.owner is not None and (
        placement_vetoes.rank(tx.spec, tx.group, name, target)
        < placement_vetoes.rank(tx.spec, tx.group, name, group_state.owner)
    )
    if (
        group_state.phase is not Phase.ACTIVE
        or not placement_vetoes.placement_preferences(tx.spec, name).failback
        or not is_preferred
    ):
        raise Rejected(reason("refused.no_failback_due", group=name, node=target))
    tx.open_move(name, Trigger.FAILBACK, command, target=target, stamps=initial_milestones(command))
    tx.set_group(
        name,
        target=target,
        failed_on=(),
        placed=LastPlacement(how=PlacementCause.FAILBACK, node=target, at_ms=tx.at_ms),
    )
    tx.transition(
        name,
        GroupEvent.ORDERED_AWAY,
        node=group_state.owner,
        target=target,
        why=reason("failback.step", why=command.reason),
    )


def leave(tx: Transaction, command: c.Leave) -> None:
    """Record a node's clean shutdown, and start a planned move of its groups. No failure is counted.

    A shutdown is recorded even during maintenance, but other nodes then do not start the groups.
    """
    name = command.node
    node = require_node(tx, name)
    if command.life not in (None, node.incarnation_index):
        raise Rejected(reason("refused.other_incarnation", node=name))
    if node.left is not None:
        raise Rejected(reason("refused.already_leaving", node=name, how=describe_in_progress(node.left.how)))
    shutdown = NodeShutdown(
        since=tx.index, since_ms=tx.at_ms, how=command.how, actor=command.actor, reason=command.reason
    )
    tx.set_node(name, left=shutdown)
    # Forget that the node has acknowledged maintenance. A node cannot rejoin during maintenance, so only its next
    # acknowledgement can show that it is back from this shutdown.
    if tx.edition >= 2:
        tx.maintenance = replace(
            tx.maintenance,
            acknowledged=tuple(node_name for node_name in tx.maintenance.acknowledged if node_name != name),
        )
    text = reason("event.leaving", node=name, how=describe_in_progress(command.how))
    tx.event("leave", text, node=name, actor=command.actor, reason=command.reason)
    for group, group_state in tx.groups():
        if group_state.target == name:
            tx.set_group(group, target=None)
        if group_state.owner == name and group_state.phase in RUNNING_PHASES:
            tx.open_move(
                group,
                Trigger.LEFT,
                command,
                why=describe_for_move(name, command.how),
                stamps=initial_milestones(command),
            )
            tx.set_group(group, target=None, failed_on=())
            tx.transition(group, GroupEvent.LEFT, node=name, why=text)


def cancel_leave(tx: Transaction, command: c.CancelLeave) -> None:
    """Record that a node which had announced a shutdown takes part again."""
    node = require_node(tx, command.node)
    if node.left is None:
        raise Rejected(reason("refused.not_left", node=command.node))
    if command.left not in (None, node.left.since):
        raise Rejected(reason("refused.left_again", node=command.node))
    tx.set_node(command.node, left=None)
    tx.event(
        "leave", reason("event.back", node=command.node), node=command.node, actor=command.actor, reason=command.reason
    )


def record_takeover(tx: Transaction, command: c.ReportTakeover) -> None:
    """Record that an administrator ran `hamailctl takeover` on a node (ADR 52).

    In the log, the previous owner keeps the group until that owner is fenced or joins again.
    """
    name = command.group
    node = command.node
    require_node(tx, node)
    group_state = require_epoch(tx, name, command.expected_epoch)
    resources = [resource for resource in command.taken.promoted if node in group_state.copies.get(resource, {})]
    if command.taken.overruled:
        text = reason("event.takeover_overruled", node=node, group=name)
        tx.event("copy", text, group=name, node=node, severity=Severity.CRITICAL)
        for resource in resources:
            record_out_of_date(
                tx, name, resource, node, reason("copy.by_hand", node=node), diverged=True, tolerable=False, seed=0
            )
        return
    text = reason("event.took_over", node=node, group=name)
    tx.event("maintenance", text, group=name, node=node, severity=Severity.WARNING)
    term = TimedSetting(since=tx.index, since_ms=tx.at_ms, actor=node, reason=MAINTENANCE_REASON)
    tx.set_group(name, maintenance=term, target=node)
    for resource in resources:
        _make_the_only_current_copy(tx, command, resource)
    withdraw_accepted_loss(tx, name)


def _make_the_only_current_copy(tx: Transaction, command: c.ReportTakeover, resource: ResourceName) -> None:
    """Record the promoted replica as up to date, and all other replicas as out of date.

    If the promoted replica lacked writes, the other replicas are also marked as diverged, because they may hold the
    only copy of those writes.
    """
    name = command.group
    node = command.node
    copies = tx.group(name).copies[resource]
    lacked_writes = resource in command.taken.forced or not copies[node].current
    for other in (other for other in copies if other != node):
        diverged = copies[other].diverged or (lacked_writes and bool(copies[other].since))
        record_out_of_date(
            tx, name, resource, other, reason("copy.by_hand", node=node), diverged=diverged, tolerable=False
        )
    update_copy(
        tx, name, resource, node, current=True, primary=True, since=tx.index, since_ms=tx.at_ms, mark=tx.index, run=""
    )
    update_copy(
        tx, name, resource, node, diverged=False, suspended=False, tolerable=False, forced=lacked_writes, seed=0
    )
