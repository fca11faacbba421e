"""Explains why a group is where it is, and why an event or a move in the history happened.

Events are explained from the Raft log alone. So any node, including the witness, can explain an event even long
afterwards.

This is the code behind `hamailctl why`. Most functions return `Reason`s, which are codes with values that
`core.wording` turns into sentences. A group's owner is the node that runs it.
"""

from hamail.core.decide import failover_blockers, placement, power_restore, start_retries
from hamail.core.decide.cluster_facts import Facts
from hamail.core.explain import group_status
from hamail.core.model.base import GroupName, LogIndex
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import ClusterState, Event, Move, Phase
from hamail.core.state import authorization, failure_policy, placement_vetoes, proof_of_stop
from hamail.core.wording import with_sentences
from hamail.core.wording.render import format_time


def describe_protection(state: ClusterState, group: GroupName) -> Reason:
    """Describe the mechanism that keeps a second node from running the group."""
    spec = state.spec
    group_spec = spec.groups[group]
    devices = sorted(
        {device.name for node in group_spec.nodes for device in proof_of_stop.trusted_devices(spec, state.node, node)}
    )
    if group_spec.requires is RequiredProof.COPIES:
        return (
            reason("protection.fencing_or_copies", devices=tuple(devices)) if devices else reason("protection.copies")
        )
    if group_spec.requires is RequiredProof.FENCING:
        if not devices:
            has_device = any(spec.fence_devices_for(node) for node in group_spec.nodes)
            return reason("protection.no_device", configured=has_device)
        return reason("protection.fencing", devices=tuple(devices))
    if group_spec.requires is RequiredProof.WATCHDOG:
        return reason("protection.watchdog")
    return reason("protection.lease")


def _candidate_lines(state: ClusterState, facts: Facts, group: GroupName) -> list[Reason]:
    """Explain for each node other than the owner whether it could run the group."""
    group_state, lines = state.group(group), list[Reason]()
    if group_state.phase is Phase.IDLE and placement.choose_node(state, facts, group) is None:
        lines.append(reason("why.no_candidate", group=group))
        lines += [
            reason("why.refused_node", node=rating.node, why=rating.cause)
            for rating in placement.candidates(state, facts, group)
        ]
        if next_retry := start_retries.describe_next_retry(state, facts, group):
            lines.append(reason("why.retry", why=next_retry))
    elif group_state.owner is not None:
        for rating in placement.candidates_for_display(state, facts, group):
            if rating.node != group_state.owner and rating.node in state.spec.groups[group].nodes:
                lines.append(reason("why.candidate", node=rating.node, could=rating.can_take_over, why=rating.cause))
    return lines


def _failed_fence_lines(state: ClusterState, facts: Facts, group: GroupName) -> list[Reason]:
    """Explain which of the group's nodes a failed fence has switched off after all, or may still switch off."""
    lines = []
    for name in state.spec.groups[group].nodes:
        node = state.node(name)
        if node.is_off_by_late_fence and not facts.node(name).alive:
            power = power_restore.describe_power_state(state, name, facts.at_ms)
            lines.append(reason("why.off_by_late_fence", node=name, power=power))
        elif node.incarnation is not None:
            lines += [
                reason("why.fence_unsettled", node=name, devices=fence.devices, at_ms=fence.at_ms)
                for fence in node.unsettled.values()
            ]
    return lines


def explain_group(state: ClusterState, facts: Facts, group: GroupName) -> tuple[Reason, ...]:
    """Explain how the group came to be where it is, newest fact first, and then what keeps it there."""
    if group not in state.spec.groups:
        groups = tuple(sorted(state.spec.groups))
        return (reason("why.unknown_group", group=group, groups=groups),)
    group_state = state.group(group)
    blocker = failover_blockers.why_no_failover(state, facts, group)
    lines = [reason("why.probably_down", group=group, why=blocker) if blocker else _headline(state, group)]
    if stopped := group_status.why_stopped(state, group):
        lines = [stopped]
    if group_state.sentence:
        lines.append(reason("why.last_step", since_ms=group_state.since_ms, step=group_state.sentence))
    moves = [move for move in state.moves if move.group == group]
    if moves:
        move = moves[-1]
        actor = "" if move.actor == "hamail" else move.actor
        lines.append(
            reason(
                "why.last_start" if state.spec.is_single else "why.last_move",
                started_at_ms=move.started_at_ms,
                result=move.result,
                trigger=move.trigger,
                actor=actor,
                why=move.reason,
                detail=move.detail,
            )
        )
    if not stopped:
        lines += _candidate_lines(state, facts, group)
    if group_state.owner is not None and (failure := state.node(group_state.owner).fence_failure):
        lines.append(reason("why.fence_failed", failure=failure))
        heard = facts.node(group_state.owner).alive
        lines.append(reason("why.fence_goes_on_heard" if heard else "why.fence_goes_on", owner=group_state.owner))
    lines += _failed_fence_lines(state, facts, group)
    if steps := group_status.describe_ongoing_repairs(state, facts, group):
        lines.append(reason("chain.listed", chain=group_status.describe_escalation_policy(state.spec.groups[group])))
        lines += [reason("chain.step", why=step) for step in steps]
    lines += group_status.change_and_placement_reasons(state, facts, group)
    if state.spec.is_single:
        lines.append(reason("why.single"))
    else:
        lines.append(reason("why.protection", means=describe_protection(state, group)))
    reached_limit = failure_policy.exhausted_limit(state.spec.groups[group], group_state, facts.at_ms)
    if reached_limit is not None and reached_limit.limit and not state.spec.is_single:
        lines.append(reason("why.failovers_used_up", why=failure_policy.limit_reached_reason(group, reached_limit)))
    if not state.maintenance.on and (maintenance := placement_vetoes.maintenance_reason(state, group)):
        lines.append(reason("why.hands_off", why=maintenance))
    if state.maintenance.on:
        lines.append(reason("why.single_maintenance" if state.spec.is_single else "why.maintenance"))
    return tuple(lines)


def _headline(state: ClusterState, group: GroupName) -> Reason:
    group_state = state.group(group)
    if group_state.phase is Phase.FENCING and proof_of_stop.lease_expiry_proves_stop(state, group):
        return reason("why.fencing_or_waiting", group=group, owner=group_state.owner)
    return {
        Phase.IDLE: reason("why.idle", group=group),
        Phase.STARTING: reason("why.starting", group=group, owner=group_state.owner, epoch=group_state.epoch),
        Phase.ACTIVE: reason(
            "why.active", group=group, owner=group_state.owner, since_ms=group_state.since_ms, epoch=group_state.epoch
        ),
        Phase.STOPPING: reason("why.stopping", group=group, owner=group_state.owner),
        Phase.FENCING: reason("why.fencing", group=group, owner=group_state.owner),
        Phase.WAITING: reason("why.waiting", group=group, owner=group_state.owner),
        Phase.BLOCKED: reason("why.blocked", group=group, owner=group_state.owner),
    }[group_state.phase]


# How many events are shown for one move.
MOVE_EVENTS_MAX = 40


def find_move(state: ClusterState, number: LogIndex) -> Move | None:
    return next((move for move in reversed(state.moves) if move.id == number), None)


def events_of_entry(state: ClusterState, number: LogIndex) -> tuple[Event, ...]:
    return tuple(event for event in state.events if event.index == number)


def events_of_move(state: ClusterState, move: Move) -> tuple[Event, ...]:
    """Return the events of the move, oldest first. If there are too many, only the newest are returned."""
    events = [
        event
        for event in state.events
        if event.index == move.id or (event.decision is not None and event.decision.move == move.id)
    ]
    return tuple(events[-MOVE_EVENTS_MAX:])


def explain_event(event: Event) -> tuple[str, ...]:
    """Return the output lines for one event in the history, including the rule and the facts that led to it."""
    event = with_sentences(event)
    lines = [f"{format_time(event.at_ms)}  [{event.index}]  {event.sentence}"]
    if event.actor not in ("", "hamail"):
        lines.append(f"  by      {event.actor}" + (f": {event.reason}" if event.reason else ""))
    decision = event.decision
    if decision is None:
        return tuple(lines)
    if decision.trigger:
        lines.append(
            f"  trigger {decision.trigger}"
            + (f" (move {decision.move})" if decision.move and decision.move != event.index else "")
        )
    rule_text = authorization.rule_sentence(decision.rule)
    lines.append(f"  rule    {decision.rule}" + (f": {rule_text}" if rule_text else ""))
    whose = f" as {decision.by} saw them" if decision.by else ""
    if decision.facts:
        lines.append(f"  facts{whose}")
        lines += [f"    {name}: {value}" for name, value in decision.facts.items()]
    if decision.rejected:
        lines.append("  rejected")
        lines += [f"    {what}: {why}" for what, why in decision.rejected.items()]
    return tuple(lines)


def explain_move(state: ClusterState, move: Move) -> tuple[str, ...]:
    """Return a summary of the move, followed by each of its decisions."""
    move = with_sentences(move)
    asked = f", requested by {move.actor}" if move.actor not in ("", "hamail") else ""
    because = f": {move.reason}" if move.reason else ""
    lines = [
        f"Move {move.id} of {move.group} from {move.source or 'nowhere'} to {move.target or 'nowhere'}: {move.result}.",
        f"Triggered by {move.trigger}{asked}{because}",
    ]
    if move.evidence is not None:
        lines.append(f"Proof that no node held {move.group} any more: {move.evidence}.")
    events = events_of_move(state, move)
    if not events:
        lines.append("Its entries have left the history; the timeline is kept.")
    for event in events:
        lines += explain_event(event)
    return tuple(lines)


def explain_entry(state: ClusterState, number: LogIndex) -> tuple[str, ...]:
    """Explain the event or move with this number. Return no lines if the history does not have it."""
    move = find_move(state, number)
    if move is not None:
        return explain_move(state, move)
    return tuple(line for event in events_of_entry(state, number) for line in explain_event(event))
