"""Applies switchovers and requested failovers, their scheduling and cancellation, and restarts to the state.

`tx` is the working copy of the state for one log entry, and `tx.edition` is the version of the rules that applies to
it. Old entries are replayed after each restart, so the rules of older editions must stay.
"""

from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, LogIndex, Milestone, NodeName
from hamail.core.model.reason import Reason, reason, reason_code
from hamail.core.model.state import SCHEDULED_MOVES_MAX, Move, Phase, RestartOrder, ScheduledMove, Severity, Trigger
from hamail.core.state import manual_mount_cleanup
from hamail.core.state.changes import failure_records, pending_resource_changes
from hamail.core.state.changes.failure_records import maintenance_refusal, node_refusal
from hamail.core.state.changes.group_ownership import seek_proof_of_stop
from hamail.core.state.changes.joins_and_fences import require_node
from hamail.core.state.group_transitions import GroupEvent
from hamail.core.state.placement_vetoes import FAILED_THERE, QUARANTINED, configuration_veto, stop_veto
from hamail.core.state.proof_of_stop import (
    DOUBTFUL_PHASES,
    RUNNING_PHASES,
    choose_proof_method,
    trusted_devices,
    why_lease_expiry_is_no_proof,
    why_no_trusted_device,
)
from hamail.core.state.transaction import PLANNED_MOVE_TRIGGERS, Rejected, Transaction

# A switchover can be scheduled at most this far ahead. A later date is probably a typing mistake.
SCHEDULE_AHEAD_MS_MAX = 90 * 86_400_000


def request_switchover(tx: Transaction, command: c.RequestSwitchover) -> None:
    """Begin a switchover of the group to the command's target. If the group runs, its owner must now stop it."""
    name = command.group
    target = command.target
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    require_node(tx, target)
    group_state = tx.group(name)
    if group_state.epoch != command.expected_epoch:
        raise Rejected(
            reason(
                "refused.moved_meanwhile", group=name, epoch=group_state.epoch, expected_epoch=command.expected_epoch
            )
        )
    require_eligible_target(tx, name, target, command)
    if group_state.owner == target:
        raise Rejected(reason("refused.already_owner", node=target, group=name, remedy=reason("remedy.see_candidates")))
    if group_state.phase not in RUNNING_PHASES and group_state.phase is not Phase.IDLE:
        raise Rejected(reason("refused.group_busy", group=name, phase=group_state.phase))
    trigger = Trigger.GATEWAY_LOST if reason_code(command.reason) == "gateway.lost" else Trigger.SWITCHOVER
    manual_mount_cleanup.require_cleanup_before_retry(tx, name)
    if tx.edition >= 2 and isinstance(command.reason, Reason) and command.reason.code == "clients.move":
        _open_move_for_clients(tx, command, command.reason)
    else:
        tx.open_move(name, trigger, command, target=target, stamps=initial_milestones(command))
    tx.set_group(name, target=target, failed_on=())
    failure_records.record_manual_placement(tx, name, target, command)
    if group_state.phase in RUNNING_PHASES:
        tx.transition(
            name, GroupEvent.ORDERED_AWAY, node=group_state.owner, target=target, why=ordered_by_reason(command)
        )


def _open_move_for_clients(tx: Transaction, command: c.RequestSwitchover, why: Reason) -> None:
    """Begin a move away from a node on which clients are not served. It counts as a failure and as a failover."""
    name = command.group
    group_state = tx.group(command.group)
    if group_state.phase is not Phase.ACTIVE or group_state.owner is None:
        raise Rejected(reason("refused.group_busy", group=name, phase=group_state.phase))
    # `back` is set if the group returns to the node that a switchover has just taken it from.
    if why.values.get("back"):
        what = why.values.get("what")
        detail = why.values.get("detail")
        undone = reason(
            "clients.not_served", group=name, node=group_state.owner, source=command.target, what=what, detail=detail
        )
        tx.reject_last_move(name, undone)
    tx.open_move(name, Trigger.SERVICE_FAILED, command, target=command.target, stamps=initial_milestones(command))
    tx.record_move_failure(name, group_state.owner, reason("move.not_kept", why=why))
    failure_records.record_failure(tx, name, group_state.owner, str(why.values.get("resource", "")))
    if isinstance(since_ms := why.values.get("since_ms"), int):
        failure_records.record_outage_start(tx, name, since_ms)


def require_eligible_target(
    tx: Transaction, group: GroupName, target: NodeName, command: c.Command | None = None
) -> None:
    """Raise Rejected if the group may not move to `target`.

    A target in quarantine is accepted if the group moves because its owner cannot reach the gateway.
    """
    has_lost_gateway = tx.edition >= 2 and command is not None and reason_code(command.reason) == "gateway.lost"
    ignored_vetoes = {FAILED_THERE, QUARANTINED} if has_lost_gateway else {FAILED_THERE}
    if why := node_refusal(tx, group, target, ignored_vetoes):
        raise Rejected(why)


def initial_milestones(command: c.Command) -> dict[str, int]:
    """Return the first timestamps of a move that a command starts, and that is thus decided at once."""
    return {Milestone.DETECTED: command.at_ms, Milestone.DECIDED: command.at_ms}


def ordered_by_reason(command: c.Command) -> Reason:
    return reason("move.ordered_by", actor=command.actor, note=command.reason)


def request_failover(tx: Transaction, command: c.RequestFailover) -> None:
    """Treat the owner as lost at an administrator's request. The usual proof that it has stopped is still required."""
    name = command.group
    target = command.target
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    group_state = tx.group(name)
    if group_state.epoch != command.expected_epoch:
        raise Rejected(
            reason(
                "refused.moved_meanwhile", group=name, epoch=group_state.epoch, expected_epoch=command.expected_epoch
            )
        )
    require_eligible_target(tx, name, target, command)
    if group_state.owner is None:
        raise Rejected(reason("refused.no_owner", group=name, node=target))
    if group_state.owner == target:
        raise Rejected(reason("refused.already_owner", node=target, group=name, remedy=reason("remedy.see_candidates")))
    if why := why_stop_unprovable(tx, name, group_state.owner):
        raise Rejected(why)
    tx.open_move(name, Trigger.FAILOVER, command, target=target, stamps={Milestone.DETECTED: command.at_ms})
    tx.set_group(name, target=target, failed_on=())
    failure_records.record_manual_placement(tx, name, target, command)
    if group_state.phase in DOUBTFUL_PHASES and tx.node(group_state.owner).fence is None:
        # Reset the count of fence attempts, so that the next fence starts without a retry pause.
        tx.set_node(group_state.owner, fence_attempts=0)
    seek_proof_of_stop(tx, name, ordered_by_reason(command))


def why_stop_unprovable(tx: Transaction, group: GroupName, owner: NodeName) -> Reason | None:
    """Return why only an administrator could confirm that the owner is off, or None if there is another proof."""
    why_not = why_lease_expiry_is_no_proof(
        tx.spec.groups[group].requires, tx.group(group), tx.node(owner), tx.maintenance
    )
    if choose_proof_method(bool(trusted_devices(tx.spec, tx.node, owner)), why_not) is not GroupEvent.MUST_ASK:
        return None
    return reason(
        "refused.unprovable", owner=owner, waiting=why_not, fencing=why_no_trusted_device(tx.spec, tx.node, owner)
    )


def schedule_switchover(tx: Transaction, command: c.ScheduleSwitchover) -> None:
    name = command.group
    target = command.target
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    if target is not None and configuration_veto(tx.spec, name, target):
        raise Rejected(reason("refused.may_not_own", node=target, group=name))
    if not command.at_ms < command.due_ms <= command.at_ms + SCHEDULE_AHEAD_MS_MAX:
        raise Rejected(
            reason("refused.time_out_of_range", due_ms=command.due_ms, days=SCHEDULE_AHEAD_MS_MAX // 86400000)
        )
    if len(tx.scheduled) >= SCHEDULED_MOVES_MAX:
        raise Rejected(
            reason("refused.too_many_scheduled", count=SCHEDULED_MOVES_MAX, remedy=reason("remedy.see_scheduled"))
        )
    order = ScheduledMove(
        id=tx.index,
        group=name,
        target=target,
        due_ms=command.due_ms,
        force=command.force,
        actor=command.actor,
        reason=command.reason,
        ordered_at_ms=command.at_ms,
        request=command.request,
    )
    tx.scheduled = (*tx.scheduled, order)
    text = reason("event.scheduled", actor=command.actor, group=name, node=target, due_ms=order.due_ms)
    tx.event("scheduled", text, group=name, node=target or "", actor=command.actor, reason=command.reason)


def run_scheduled_switchover(tx: Transaction, command: c.RunScheduledSwitchover) -> None:
    """Start a scheduled switchover that is due, and remove it from the schedule even if it cannot start."""
    order = _find_scheduled(tx, command.order)
    if order is None:
        raise Rejected(reason("refused.not_scheduled", order=command.order))
    if command.at_ms < order.due_ms:
        raise Rejected(reason("refused.not_due", order=order.id, due_ms=order.due_ms))
    _drop_scheduled(tx, order)
    why_not = command.refusal or ("" if command.target else reason("schedule.no_target"))
    if not why_not and command.target:
        switchover = c.RequestSwitchover(
            at_ms=command.at_ms,
            request=order.request,
            actor=order.actor,
            reason=order.reason,
            group=order.group,
            target=command.target,
            expected_epoch=command.expected_epoch,
        )
        try:
            request_switchover(tx, switchover)
        except Rejected as e:
            why_not = e.why
    if why_not:
        text = reason(
            "event.scheduled_not_made", group=order.group, actor=order.actor, due_ms=order.due_ms, why=why_not
        )
        tx.event("scheduled", text, group=order.group, severity=Severity.WARNING)


def cancel_move(tx: Transaction, command: c.CancelMove) -> None:
    """Drop a scheduled switchover, or turn a planned move that is under way back to its source."""
    order = _find_scheduled(tx, command.order)
    if order is not None:
        _drop_scheduled(tx, order)
        text = reason("event.scheduled_cancelled", actor=command.actor, group=order.group, due_ms=order.due_ms)
        tx.event("cancel", text, group=order.group, actor=command.actor, reason=command.reason)
        return
    for name, group_state in tx.groups():
        if group_state.restart is not None and group_state.restart.id == command.order:
            raise Rejected(reason("refused.restart_irrevocable", owner=group_state.owner))
        move = tx.open_move_of(name)
        if move is not None and move.id == command.order:
            _reverse_move(tx, name, move, command)
            return
    raise Rejected(reason("refused.unknown_order", order=command.order, remedy=reason("remedy.see_numbers")))


def _reverse_move(tx: Transaction, name: GroupName, move: Move, command: c.CancelMove) -> None:
    """Send a moving group back to its former node.

    If the new node is already starting the group, stop it there first.
    """
    group_state = tx.group(name)
    source = move.source
    if why := stop_veto(name, group_state):
        raise Rejected(why)
    if move.trigger not in PLANNED_MOVE_TRIGGERS:
        raise Rejected(reason("refused.move_not_ordered", group=name, trigger=move.trigger))
    if move.cancelled:
        raise Rejected(reason("refused.already_cancelled", group=name))
    if source is None:
        raise Rejected(reason("refused.no_source", group=name))
    if group_state.phase in DOUBTFUL_PHASES:
        raise Rejected(
            reason("refused.takeover_irrevocable", group=name, phase=group_state.phase, owner=group_state.owner)
        )
    if why := maintenance_refusal(tx, name):
        raise Rejected(why)
    if group_state.owner == source and group_state.phase is Phase.STARTING:
        raise Rejected(reason("refused.already_returning", group=name, node=source))
    require_eligible_target(tx, name, source)
    cancellation = reason("move.cancelled_by", actor=command.actor, note=command.reason)
    tx.update_open_move(name, cancelled=cancellation)
    tx.set_group(
        name, target=source, failed_on=tuple(node_name for node_name in group_state.failed_on if node_name != source)
    )
    text = reason("event.move_cancelled", actor=command.actor, group=name, note=command.reason)
    tx.event("cancel", text, group=name, actor=command.actor)
    if group_state.phase is Phase.STARTING:
        tx.transition(name, GroupEvent.ORDERED_AWAY, node=group_state.owner, target=source, why=cancellation)


def _find_scheduled(tx: Transaction, order: LogIndex) -> ScheduledMove | None:
    return next((move for move in tx.scheduled if move.id == order), None)


def _drop_scheduled(tx: Transaction, order: ScheduledMove) -> None:
    tx.scheduled = tuple(move for move in tx.scheduled if move.id != order.id)


# If the owner has not reported the result of a restart for this long, a new restart may be requested.
RESTART_STALE_MS = 15 * 60_000


def request_restart(tx: Transaction, command: c.RequestRestart) -> None:
    """Order the owner to restart one resource of an active group, or all of them if none is named."""
    name = command.group
    resource = command.resource
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    group_state = tx.group(name)
    resource_names = [resource_spec.name for resource_spec in tx.spec.groups[name].resources]
    if resource and resource not in resource_names:
        raise Rejected(
            reason("refused.unknown_resource", group=name, resource=resource, resources=tuple(resource_names))
        )
    if group_state.epoch != command.expected_epoch:
        raise Rejected(
            reason(
                "refused.moved_meanwhile", group=name, epoch=group_state.epoch, expected_epoch=command.expected_epoch
            )
        )
    if why := maintenance_refusal(tx, name):
        raise Rejected(why)
    if group_state.phase is not Phase.ACTIVE:
        raise Rejected(reason("refused.restart_not_active", group=name, phase=group_state.phase))
    if group_state.restart is not None and command.at_ms < group_state.restart.ordered_at_ms + RESTART_STALE_MS:
        raise Rejected(
            reason(
                "refused.already_restarting", subject=group_state.restart.resource or name, order=group_state.restart.id
            )
        )
    order = RestartOrder(
        id=tx.index,
        resource=resource,
        epoch=group_state.epoch,
        actor=command.actor,
        reason=command.reason,
        ordered_at_ms=command.at_ms,
    )
    tx.set_group(name, restart=order)
    pending_resource_changes.apply_changes_with_restart(tx, name, resource)
    text = reason("event.restart_ordered", owner=group_state.owner, resource=resource, group=name, actor=command.actor)
    if tx.edition >= 4 and reason_code(command.reason) == "clients.restart":
        text = reason(
            "event.restart_for_clients", owner=group_state.owner, resource=resource, group=name, why=command.reason
        )
    tx.event(
        "restart ordered",
        text,
        group=name,
        node=group_state.owner or "",
        resource=resource,
        actor=command.actor,
        reason=command.reason,
    )


def restart_ended(tx: Transaction, command: c.RestartEnded) -> None:
    name = command.group
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    group_state = tx.group(name)
    if group_state.restart is None or group_state.restart.id != command.order or group_state.owner != command.node:
        raise Rejected(reason("refused.restart_not_open", order=command.order, group=name))
    pending_resource_changes.close_restart(tx, name, "" if command.ok else command.detail, failed=not command.ok)
