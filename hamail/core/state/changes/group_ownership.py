"""Applies changes of a group's owner, and the reports from and about owners, to the replicated state.

These rules keep a group from having two owners. A group gets a new owner only with proof that the former owner has
stopped. If the group's settings allow it, a majority's confirmation that the lease has expired is proof enough. Each
period of ownership has a number (the epoch). Every command names the epoch that it is about, so a delayed command
cannot affect a later owner.

`tx` is the working copy of the state for one log entry, and `tx.edition` is the version of the rules that applies to
it. Old entries are replayed after each restart, so the rules of older editions must stay.
"""

from hamail.core.model import log_commands as c
from hamail.core.model.base import Epoch, Evidence, GroupName, Milestone, NodeName, ResourceName
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.reason import Reason, Text, reason, reason_code
from hamail.core.model.state import GroupState, Phase, Severity, TimedSetting, Trigger
from hamail.core.state import edition_0, manual_mount_cleanup
from hamail.core.state.changes import failure_records, replica_records
from hamail.core.state.changes.failure_records import node_refusal
from hamail.core.state.group_transitions import GroupEvent
from hamail.core.state.placement_vetoes import SOFT_VETOES
from hamail.core.state.proof_of_stop import (
    HELD_PHASES,
    MANUAL_FAILOVER_TRIGGERS,
    RUNNING_PHASES,
    choose_proof_method,
    is_silent_without_spare,
    nodes_needing_cleanup,
    owner_may_keep_group,
    trusted_devices,
    why_lease_expiry_is_no_proof,
    why_no_trusted_device,
)
from hamail.core.state.replica_eligibility import copies_on, why_not_current
from hamail.core.state.transaction import Rejected, Transaction


def require_epoch(tx: Transaction, group: GroupName, expected_epoch: Epoch) -> GroupState:
    """Return the group's state. Raise Rejected if the group is unknown, or has been reassigned since the command."""
    if group not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=group))
    group_state = tx.group(group)
    if group_state.epoch != expected_epoch:
        raise Rejected(
            reason("refused.other_epoch", group=group, epoch=group_state.epoch, expected_epoch=expected_epoch)
        )
    return group_state


def require_owner(tx: Transaction, group: GroupName, node: NodeName, epoch: Epoch) -> None:
    """Raise Rejected unless `node` owns the group in the period `epoch`, so that delayed commands have no effect."""
    if group not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=group))
    group_state = tx.group(group)
    if group_state.epoch != epoch or group_state.owner != node:
        raise Rejected(
            reason(
                "refused.other_grant",
                group=group,
                epoch=group_state.epoch,
                owner=group_state.owner,
                expected_epoch=epoch,
                node=node,
            )
        )


def clear_group_owner(tx: Transaction, group: GroupName, evidence: Evidence) -> None:
    """Record that the group has no owner any more, with the `evidence` that the former owner has stopped."""
    group_state = tx.group(group)
    assert group_state.owner is not None
    tx.set_group(
        group,
        owner=None,
        former=group_state.owner,
        evidence=evidence,
        released_epoch=group_state.epoch,
        stuck=False,
        alone=None,
    )
    # Drop the pending resource changes, because the next start uses the current configuration anyway.
    tx.set_group(group, changes=None)
    if group_state.stopped is not None and evidence is not Evidence.RELEASED:
        tx.event("stop", reason("event.stays_stopped", group=group, actor=group_state.stopped.actor), group=group)
    if evidence is not Evidence.RELEASED and group_state.owner in tx.maintenance.suspended:
        # The owner was lost during maintenance, so someone may have mounted the storage by hand.
        manual_mount_cleanup.require_cleanup(tx, group, tx.maintenance.since)
    _reset_fence_attempts(tx, group_state.owner)
    if tx.edition and all(failure_records.is_node_barred(tx, group, node) for node in tx.spec.groups[group].nodes):
        # No node may run the group now, so show the move as stopped. The move stays open, and continues once a node may
        # run the group.
        tx.update_open_move(group, result="stopped")


def _reset_fence_attempts(tx: Transaction, node: NodeName) -> None:
    """Reset the node's count of fence attempts, so that its next fence starts without a retry pause.

    Do nothing while one of the node's groups still waits for the node to be fenced.
    """
    if not any(group_state.owner == node and group_state.phase is Phase.FENCING for _, group_state in tx.groups()):
        tx.set_node(node, fence_attempts=0)
        if tx.edition >= 2:
            tx.set_node(node, fence_failure="")


def seek_proof_of_stop(tx: Transaction, group: GroupName, why: Text) -> None:
    """Handle an owner that may still be active: fence it, wait for its lease to expire, or ask an administrator."""
    group_state = tx.group(group)
    assert group_state.owner is not None
    why_not = why_lease_expiry_is_no_proof(
        tx.spec.groups[group].requires, group_state, tx.node(group_state.owner), tx.maintenance
    )
    fenceable = bool(trusted_devices(tx.spec, tx.node, group_state.owner))
    because = (
        why_not
        if fenceable
        else reason("proof.none", waiting=why_not, fencing=why_no_trusted_device(tx.spec, tx.node, group_state.owner))
    )
    tx.transition(group, choose_proof_method(fenceable, why_not), node=group_state.owner, why=why, because=because)


def grant(tx: Transaction, command: c.Grant) -> None:
    """Give the group to a new owner under a new epoch. Raises Rejected unless its former owner has provably stopped."""
    name, node = command.group, command.node
    group_state = require_epoch(tx, name, command.expected_epoch)
    if why := node_refusal(tx, name, node, SOFT_VETOES):
        raise Rejected(why)
    uncleaned_nodes = set(nodes_needing_cleanup(tx.spec.groups[name], name, group_state, tx.node)) - set(
        command.unheard
    )
    uncleaned_nodes |= {other for other in group_state.awaited if manual_mount_cleanup.may_be_running(tx.node(other))}
    if uncleaned_nodes:
        raise Rejected(reason("refused.not_cleaned", nodes=tuple(sorted(uncleaned_nodes)), group=name))
    evidence = group_state.evidence if group_state.phase is Phase.IDLE else _verify_lease_expired(tx, command)
    if not group_state.move:
        is_retry = group_state.trigger in (Trigger.CLEARED, Trigger.TRIED_AGAIN)
        tx.open_move(name, group_state.trigger if is_retry else Trigger.FIRST_START, command)
    former = group_state.owner or group_state.former
    tx.transition(
        name,
        GroupEvent.GRANTED,
        node=node,
        epoch=tx.index,
        evidence=_describe_evidence(evidence, former, tx.spec.groups[name].requires),
        why=command.sentence,
    )
    tx.set_group(
        name,
        owner=node,
        former=former,
        epoch=tx.index,
        evidence=evidence,
        released_epoch=group_state.epoch,
        stuck=False,
    )
    if tx.edition >= 2 and group_state.owner is not None:
        _reset_fence_attempts(tx, group_state.owner)
    if group_state.target is not None and group_state.target != node:
        tx.record_move_failure(
            name,
            group_state.target,
            reason("move.not_taken", why=_why_not_chosen(command.sentence, group_state.target)),
            again=False,
        )
    tx.add_milestones(name, {Milestone.GRANTED: command.at_ms}, target=node)
    replica_records.update_for_new_owner(tx, name, node, evidence)
    tx.set_group(name, changes=None, awaited=())
    failure_records.record_placement_for_failback(tx, name, node)
    failure_records.count_failover(tx, name, former, node)
    failure_records.record_outage_start(tx, name, command.served_ms)
    tx.update_open_move(name, evidence=evidence, epoch=tx.index, result="running")


def _why_not_chosen(choice: Text, node: NodeName) -> Text:
    """Return why the coordinator did not choose `node` as the new owner, without advice on how to fix that."""
    unknown = reason("grant.no_longer_eligible")
    if isinstance(choice, str):
        return edition_0.parse_why_not_chosen(choice, node) or unknown
    others = choice.values.get("others")
    for other in others if isinstance(others, tuple) else ():
        match other:
            case Reason(values={"node": name, "why": Reason() as why}) if name == node:
                return Reason(why.code, why.values)
    return unknown


def retry_start(tx: Transaction, command: c.RetryStart) -> None:
    """Let the group be tried again on the nodes where its start has failed."""
    name = command.group
    group_state = require_epoch(tx, name, command.expected_epoch)
    # True if the group may be paused for moving too often. Only hamail 0.1.0's log rules have such a pause.
    moved_often = tx.edition == 0 and bool(group_state.failures) and not group_state.pardoned
    if group_state.phase is not Phase.IDLE or not (group_state.failed_on or moved_often):
        raise Rejected(reason("refused.no_retry_due", group=name, phase=group_state.phase))
    if why := failure_records.maintenance_refusal(tx, name):
        raise Rejected(why)
    manual_mount_cleanup.require_cleanup_before_retry(tx, name)
    tx.set_group(name, failed_on=(), retries=group_state.retries + 1, pardoned=tx.edition == 0)
    if not group_state.move:
        tx.set_group(name, trigger=Trigger.TRIED_AGAIN)
    if group_state.failed_on:
        text = reason(
            "event.retry", group=name, nodes=tuple(sorted(group_state.failed_on)), attempt=group_state.retries + 1
        )
    else:
        text = reason("event.retry_after_moves", group=name, attempt=group_state.retries + 1)
    tx.event("retry", text, group=name)


def has_other_eligible_node(tx: Transaction, group: GroupName) -> bool:
    """True if the log allows any node other than the owner to run the group."""
    return any(
        node_name != tx.group(group).owner and not node_refusal(tx, group, node_name, SOFT_VETOES)
        for node_name in tx.spec.groups[group].nodes
    )


def _verify_lease_expired(tx: Transaction, command: c.Grant) -> Evidence:
    """Verify that the former owner's lease has expired, and that this is proof enough. Raises Rejected."""
    name, group_state = command.group, tx.group(command.group)
    if (
        group_state.phase not in (Phase.WAITING, Phase.FENCING)
        or command.evidence is not Evidence.EXPIRED
        or group_state.owner is None
    ):
        raise Rejected(reason("refused.still_held", group=name, phase=group_state.phase, owner=group_state.owner))
    why_not = why_lease_expiry_is_no_proof(
        tx.spec.groups[name].requires, group_state, tx.node(group_state.owner), tx.maintenance
    )
    if why_not:
        raise Rejected(reason("refused.expiry_no_proof", owner=group_state.owner, group=name, why=why_not))
    # Without a fence, only a copy that the former owner waits for keeps that owner from acknowledging writes.
    for resource, copy in sorted(copies_on(group_state, command.node).items()):
        if tx.spec.groups[name].requires is RequiredProof.COPIES and not copy.current:
            why = why_not_current(name, resource, command.node, copy)
            raise Rejected(reason("refused.expiry_no_proof", owner=group_state.owner, group=name, why=why))
    # Refuse if the set of voters has changed since the voters confirmed the lease's expiry. A voter's name may now
    # belong to another machine.
    if command.voters_since != tx.roster.since:
        raise Rejected(reason("refused.other_voters"))
    confirming = set(command.voters) & set(tx.spec.voters())
    if len(confirming) < tx.spec.majority():
        raise Rejected(reason("refused.too_few_expired", count=len(confirming), owner=group_state.owner))
    return Evidence.EXPIRED


def _describe_evidence(evidence: Evidence, former: NodeName | None, requires: RequiredProof) -> Reason:
    if evidence is Evidence.EXPIRED and requires is RequiredProof.COPIES:
        return reason("proof.copies", node=former)
    return {
        Evidence.NEVER_OWNED: reason("proof.never_owned"),
        Evidence.RELEASED: reason("proof.released", node=former),
        Evidence.FENCED: reason("proof.fenced", node=former),
        Evidence.CONFIRMED: reason("proof.confirmed", node=former),
        Evidence.EXPIRED: reason("proof.expired", node=former),
        Evidence.REJOINED: reason("proof.rejoined", node=former),
    }[evidence]


def group_started(tx: Transaction, command: c.GroupStarted) -> None:
    """Record that the owner runs the group, which completes the move."""
    require_owner(tx, command.group, command.node, command.epoch)
    if tx.group(command.group).phase is Phase.ACTIVE:
        tx.add_milestones(command.group, command.stamps)
        return
    tx.transition(command.group, GroupEvent.STARTED, node=command.node)
    tx.add_milestones(command.group, {**command.stamps, Milestone.DONE: command.at_ms})
    tx.close_move(command.group, command.node)


def start_failed(tx: Transaction, command: c.StartFailed) -> None:
    """Record a failed start. The group is free again if the owner has cleaned up, and otherwise needs proof."""
    require_owner(tx, command.group, command.node, command.epoch)
    name = command.group
    why = reason("move.resource_error", resource=command.resource, detail=command.detail)
    _mark_failed_on(tx, name, command.node, command.resource)
    tx.record_move_failure(name, command.node, reason("move.not_started", why=why))
    if not command.clean:
        tx.set_group(name, stuck=True)
        seek_proof_of_stop(tx, name, reason("move.unclean_start", group=name, why=why))
        return
    tx.transition(name, GroupEvent.START_FAILED, node=command.node, why=why)
    clear_group_owner(tx, name, Evidence.RELEASED)
    if set(tx.spec.groups[name].nodes) <= set(tx.group(name).failed_on):
        tx.fail_move(name)
        pause_s = failure_records.retry_pause_ms(tx.group(name).retries) // 1000
        tx.event(
            "group",
            reason("event.started_nowhere", group=name, pause_s=pause_s),
            group=name,
            severity=Severity.CRITICAL,
        )


def group_failed(tx: Transaction, command: c.GroupFailed) -> None:
    """Record that the owner gives the group up because of a failed resource, and so must stop it."""
    require_owner(tx, command.group, command.node, command.epoch)
    group_state = tx.group(command.group)
    if group_state.phase not in RUNNING_PHASES:
        raise Rejected(reason("refused.already_in_phase", group=command.group, phase=group_state.phase))
    if refusal := failure_records.maintenance_refusal(tx, command.group):
        raise Rejected(refusal)
    why = reason("move.resource_error", resource=command.resource, detail=command.detail)
    if not group_state.move:
        stamps: dict[str, int] = {Milestone.DETECTED: command.at_ms, Milestone.DECIDED: command.at_ms}
        tx.open_move(command.group, Trigger.SERVICE_FAILED, command, why=why, stamps=stamps)
    tx.set_group(command.group, target=None)
    _mark_failed_on(tx, command.group, command.node, command.resource)
    tx.record_move_failure(command.group, command.node, reason("move.not_kept", why=why))
    failure_records.record_outage_start(tx, command.group, command.served_ms)
    tx.transition(command.group, GroupEvent.FAILED, node=command.node, why=why)


def _mark_failed_on(tx: Transaction, group: GroupName, node: NodeName, resource: ResourceName) -> None:
    failure_records.record_failure(tx, group, node, resource)
    tx.set_group(group, failed_on=tuple(dict.fromkeys((*tx.group(group).failed_on, node))))


def restarted_in_place(tx: Transaction, command: c.RestartedInPlace) -> None:
    require_owner(tx, command.group, command.node, command.epoch)
    failure_records.record_restart(tx, command.group, command.node, command.resource)
    tx.event(
        "restart",
        reason("event.restarted", resource=command.resource, node=command.node, detail=command.detail),
        group=command.group,
        node=command.node,
        resource=command.resource,
        severity=Severity.WARNING,
    )


def group_released(tx: Transaction, command: c.GroupReleased) -> None:
    """Record the owner's verified stop of the group, which frees the group for another node."""
    require_owner(tx, command.group, command.node, command.epoch)
    group_state = tx.group(command.group)
    if not group_state.move:
        why = _release_reason(command.reason)
        match why:
            # hamail 0.1.0's log format stores reasons as plain text, so its entries fall through to LEASE_LOST.
            case Reason("move.released", {"why": Reason("stop.executor_stopped")}):
                trigger = Trigger.EXECUTOR_STOPPED
            case _:
                trigger = Trigger.LEASE_LOST
        tx.open_move(command.group, trigger, command, why=why, stamps={Milestone.DETECTED: command.at_ms})
    tx.transition(command.group, GroupEvent.RELEASED, node=command.node, why=command.reason)
    tx.add_milestones(command.group, {Milestone.STOPPED: command.at_ms, **command.stamps})
    failure_records.record_outage_start(tx, command.group, command.served_ms)
    replica_records.forbid_automatic_lossy_promotion(tx, command.group)
    clear_group_owner(tx, command.group, Evidence.RELEASED)


def _release_reason(given: Text) -> Text:
    """Reword the reason why an owner stopped its group, so that it can stand alone as the reason for a move."""
    if isinstance(given, str):
        return edition_0.parse_move_reason(given)
    return reason("move.released", why=given.values.get("why")) if given.code == "move.released_because" else given


def stop_failed(tx: Transaction, command: c.StopFailed) -> None:
    """Record that the owner could not stop the group, so that other proof of a stop is needed."""
    require_owner(tx, command.group, command.node, command.epoch)
    group_state = tx.group(command.group)
    if group_state.stuck and group_state.phase not in HELD_PHASES:
        raise Rejected(reason("refused.already_in_phase", group=command.group, phase=group_state.phase))
    fault = reason("move.stop_error", resource=command.resource, detail=command.detail)
    why = reason("move.still_running", why=fault, group=command.group)
    if not group_state.move:
        tx.open_move(command.group, Trigger.STOP_FAILED, command, why=why)
    _mark_failed_on(tx, command.group, command.node, command.resource)
    tx.record_move_failure(command.group, command.node, reason("move.not_stopped", why=fault))
    tx.set_group(command.group, stuck=True)
    seek_proof_of_stop(tx, command.group, why)


def owner_lost(tx: Transaction, command: c.OwnerLost) -> None:
    """Begin a failover, because a majority of the voters no longer hears the owner."""
    require_owner(tx, command.group, command.node, command.epoch)
    if len(set(command.voters) & set(tx.spec.voters())) < tx.spec.majority():
        raise Rejected(reason("refused.too_few_miss", count=len(command.voters), node=command.node))
    why = reason("move.owner_silent", voters=command.voters, node=command.node, silent_ms=command.silent_ms)
    is_found_off = reason_code(command.reason) == "move.owner_off"
    _begin_failover(tx, command, Trigger.NODE_LOST, command.reason if is_found_off else why)
    # Record how long the owner sent no heartbeats. Skip this if the owner was lost while it was receiving the group in
    # an unfinished move, because that move's duration already includes the time.
    if tx.open_move_to_current_owner(command.group) is None:
        tx.update_open_move(command.group, silent_ms=command.silent_ms)


def owner_lost_without_spare(tx: Transaction, command: c.OwnerLostWithoutSpare) -> None:
    """Record that the owner sends no heartbeats but keeps the group, because no other node could run the group."""
    require_owner(tx, command.group, command.node, command.epoch)
    group_state = tx.group(command.group)
    if group_state.phase not in HELD_PHASES or is_silent_without_spare(group_state):
        raise Rejected(reason("refused.already_alone", group=command.group, phase=group_state.phase))
    if len(set(command.voters) & set(tx.spec.voters())) < tx.spec.majority():
        raise Rejected(reason("refused.too_few_miss", count=len(command.voters), node=command.node))
    tx.set_group(command.group, alone=TimedSetting(since=tx.index, since_ms=command.at_ms, reason=command.reason))
    text = reason(
        "event.owner_alone",
        voters=command.voters,
        node=command.node,
        silent_ms=command.silent_ms,
        group=command.group,
        why=command.reason,
    )
    tx.event("alone", text, group=command.group, node=command.node, severity=Severity.CRITICAL)


def owner_heard_again(tx: Transaction, command: c.OwnerHeardAgain) -> None:
    require_owner(tx, command.group, command.node, command.epoch)
    if not is_silent_without_spare(tx.group(command.group)):
        raise Rejected(reason("refused.not_missed", node=command.node))
    tx.set_group(command.group, alone=None)
    replica_records.withdraw_accepted_loss(tx, command.group)
    tx.event(
        "alone",
        reason("event.owner_heard", node=command.node, group=command.group),
        group=command.group,
        node=command.node,
    )


def owner_stuck(tx: Transaction, command: c.OwnerStuck) -> None:
    """Take the group from an owner that has stopped applying the log.

    Unlike the loss of an owner, this needs no confirmation by a majority. If the coordinator is mistaken, the only harm
    is a needless fence.
    """
    require_owner(tx, command.group, command.node, command.epoch)
    why = reason("move.owner_behind", behind_ms=command.behind_ms, detail=command.detail)
    _begin_failover(tx, command, Trigger.NODE_STUCK, why)


def _begin_failover(tx: Transaction, command: c.OwnerLost | c.OwnerStuck, trigger: Trigger, why: Text) -> None:
    group_state = tx.group(command.group)
    if group_state.phase not in HELD_PHASES:
        raise Rejected(reason("refused.already_in_phase", group=command.group, phase=group_state.phase))
    if refusal := failure_records.maintenance_refusal(tx, command.group):
        raise Rejected(refusal)
    failure_records.record_failure(tx, command.group, command.node)
    tx.set_group(command.group, alone=None)
    if not group_state.move:
        tx.open_move(command.group, trigger, command, why=why)
    tx.add_milestones(command.group, {Milestone.DETECTED: command.at_ms})
    tx.record_move_failure(
        command.group,
        command.node,
        reason("move.node_lost") if trigger is Trigger.NODE_LOST else reason("move.node_stuck"),
    )
    if group_state.target == command.node:
        tx.set_group(command.group, target=None)
    seek_proof_of_stop(tx, command.group, why)


def owner_back(tx: Transaction, command: c.OwnerBack) -> None:
    """Let an owner that counted as lost keep the group, unless it is being fenced or must give the group up."""
    require_owner(tx, command.group, command.node, command.epoch)
    if tx.node(command.node).fence is not None:
        raise Rejected(reason("refused.fence_irrevocable", node=command.node))
    group_state = tx.group(command.group)
    if not owner_may_keep_group(group_state) or (tx.edition == 0 and group_state.trigger in MANUAL_FAILOVER_TRIGGERS):
        raise Rejected(reason("refused.owner_not_trusted", node=command.node, group=command.group))
    tx.transition(command.group, GroupEvent.OWNER_BACK, node=command.node)
    if group_state.stopped is not None:
        why = reason("move.ordered_by", actor=group_state.stopped.actor, note=group_state.stopped.reason)
        tx.transition(command.group, GroupEvent.ORDERED_TO_STOP, node=command.node, why=why)
    replica_records.withdraw_accepted_loss(tx, command.group)
    _reset_fence_attempts(tx, command.node)
