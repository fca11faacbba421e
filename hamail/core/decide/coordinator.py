"""Decides what the coordinator proposes next, from the replicated state and the heartbeats.

The coordinator is the current Raft leader. For a moment two nodes may both act as coordinator, or a coordinator may act
on outdated facts. Therefore the coordinator only makes proposals. Each proposal names the group's epoch (the number of
its current assignment to a node). When the proposal is applied, every node checks that epoch again and refuses the
proposal if it is outdated.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.decide import (
    connectivity,
    decision_facts,
    failover_blockers,
    phase_durations,
    placement,
    power_restore,
)
from hamail.core.decide.cluster_facts import Facts, is_log_stuck, is_owner_stuck
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence, GroupName, LogIndex, NodeName
from hamail.core.model.cluster_spec import FenceDeviceSpec, RequiredProof, Timings
from hamail.core.model.reason import Text, reason
from hamail.core.model.resource_kinds import has_mail_server
from hamail.core.model.state import ClusterState, ExpiringSetting, GroupState, Phase, TimedSetting, Trigger
from hamail.core.quorum.lease import MS
from hamail.core.state import placement_vetoes, proof_of_stop
from hamail.core.state.changes.drills import nodes_cut_off
from hamail.core.state.proof_of_stop import HELD_PHASES, lease_expiry_proves_stop, owner_may_keep_group
from hamail.core.timing import stretched_ms, watchdog_reset_delay_ms

# The most time-limited settings, such as bans, that one tick may end. The rest are ended in later ticks.
EXPIRIES_MAX = 16


def expiring_settings(state: ClusterState) -> Iterator[tuple[ExpiringSetting, GroupName, NodeName, LogIndex, int]]:
    """Yield each setting with a time limit, such as a ban or maintenance.

    Each is (kind, group, node, index of the log entry that made the setting, expiry time).
    """
    if state.maintenance.on and state.maintenance.until_ms:
        yield ExpiringSetting.MAINTENANCE, "", "", state.maintenance.since, state.maintenance.until_ms
    for name, node_state in sorted(state.nodes.items()):
        node_settings: tuple[tuple[ExpiringSetting, TimedSetting | None], ...] = (
            (ExpiringSetting.QUARANTINE, node_state.quarantine),
            (ExpiringSetting.STANDBY, node_state.standby_term if node_state.standby else None),
            (ExpiringSetting.NODE_MAINTENANCE, node_state.maintenance),
        )
        for kind, setting in node_settings:
            if setting is not None and setting.until_ms:
                yield kind, "", name, setting.since, setting.until_ms
    for name, group_state in sorted(state.groups.items()):
        if group_state.maintenance is not None and group_state.maintenance.until_ms:
            yield (
                ExpiringSetting.GROUP_MAINTENANCE,
                name,
                "",
                group_state.maintenance.since,
                group_state.maintenance.until_ms,
            )
        for node, setting in sorted(group_state.bans.items()):
            yield ExpiringSetting.BAN, name, node, setting.since, setting.until_ms


def due_expiries(state: ClusterState, at_ms: int) -> tuple[c.ExpireSetting, ...]:
    """Return a command to end each setting that has expired. Applying the command checks the time again."""
    # `setting[4]` is the expiry time.
    expired = (setting for setting in expiring_settings(state) if at_ms >= setting[4])
    return tuple(
        c.ExpireSetting(at_ms=at_ms, lapse=kind, group=group, node=node, since=since, reason=reason("term.expired"))
        for kind, group, node, since, _ in list(expired)[:EXPIRIES_MAX]
    )


def next_setting_expiry_ms(state: ClusterState) -> int | None:
    """Return the Unix time of the next expiry, or None if no setting has a time limit."""
    return min((until_ms for *_, until_ms in expiring_settings(state)), default=None)


READY_AFTER_JOIN_MS = 2000  # The longest time from a node's join until its heartbeats report it as ready.


def decide(state: ClusterState, facts: Facts, t: Timings) -> tuple[c.AnyCommand, ...]:
    """Return the commands to propose now. Related commands are proposed together, without waiting for a commit."""
    result: list[c.AnyCommand] = [*due_expiries(state, facts.at_ms)]
    if state.maintenance.on:
        return tuple(result)
    # A copy of the state plus the assignments proposed so far, which affect where the next group is placed.
    projected_state, by_group = state, {}
    for name in sorted(state.spec.groups):
        if commands := _group_commands(projected_state, facts, name, t):
            by_group[name] = commands
        for command in commands:
            if isinstance(command, c.Grant) and state.spec.placement:
                granted = replace(state.group(name), owner=command.node, target=None)
                projected_state = replace(projected_state, groups={**projected_state.groups, name: granted})
    fences: set[NodeName] = set()  # Nodes to fence. Each is fenced once, however many groups it owns.
    # Mail comes first, so that it does not wait in the log behind many other groups.
    for name in sorted(by_group, key=lambda name: not has_mail_server(state.spec.groups[name])):
        for command in by_group[name]:
            if isinstance(command, c.OrderFence):
                if command.target in fences:
                    continue
                fences.add(command.target)
            result.append(command)
    for target in sorted(state.spec.nodes):
        result += [
            *_close_unanswered_fence(state, facts, target),
            *_refence_surviving_node(state, facts, target),
            *power_restore.power_on_commands(state, facts, target),
        ]
    return tuple(decision_facts.attach_decision_facts(state, facts, command) for command in result)


def decide_for_group(state: ClusterState, facts: Facts, name: GroupName, timings: Timings) -> tuple[c.AnyCommand, ...]:
    """Return the commands that `decide` would propose for this one group."""
    commands = [] if state.maintenance.on else _group_commands(state, facts, name, timings)
    return tuple(decision_facts.attach_decision_facts(state, facts, command) for command in commands)


def _group_commands(state: ClusterState, facts: Facts, name: GroupName, t: Timings) -> list[c.AnyCommand]:
    """Return the next commands for one group: assign it, declare its owner lost or back, or fence that owner."""
    group_state = state.group(name)
    if placement_vetoes.maintenance_reason(state, name):
        return []
    if group_state.owner is None:  # A group has no owner if and only if it is idle.
        return _assign_group_or_retry_start(state, facts, name, group_state)
    # In `HELD_PHASES` the owner starts, runs or stops the group. It is `suspected` if a majority misses it.
    is_owner_lost = group_state.phase in HELD_PHASES and facts.node(group_state.owner).suspected
    if (
        is_owner_lost
        and failover_blockers.is_failover_wanted(state, facts, name)
        and not failover_blockers.is_failover_premature(state, facts, name)
    ):
        return _declare_owner_lost(state, facts, name, group_state.owner)
    # The owner is heard, or a failover is not wanted yet. It loses the group only if it no longer follows the log.
    if group_state.phase in HELD_PHASES:
        stuck_commands = (
            _declare_owner_stuck(state, facts, name, group_state.owner)
            if is_owner_stuck(state, facts, name, group_state.owner)
            else []
        )
        return stuck_commands or [*failover_blockers.owner_contact_reports(state, facts, name)]
    # From here on, the cluster is waiting for proof that the owner has stopped. An owner that responds again keeps the
    # group, unless a fence is under way or a voter has already declared its lease expired.
    if (
        _is_owner_back(facts, group_state.owner, t)
        and not is_owner_stuck(state, facts, name, group_state.owner)
        and owner_may_keep_group(group_state)
        and state.node(group_state.owner).fence is None
        and not _is_epoch_revoked(facts, name, group_state)
    ):
        return [c.OwnerBack(at_ms=facts.at_ms, group=name, node=group_state.owner, epoch=group_state.epoch)]
    grant_commands = _grant_after_expiry(state, facts, name, t)
    if (
        grant_commands
        or group_state.phase is not Phase.FENCING
        or not failover_blockers.is_failover_wanted(state, facts, name)
    ):
        return grant_commands
    return _order_next_fence(state, facts, group_state.owner, group_state.sentence)


def _declare_owner_lost(state: ClusterState, facts: Facts, name: GroupName, node: NodeName) -> list[c.AnyCommand]:
    owner = facts.node(node)
    lost = c.OwnerLost(
        at_ms=facts.at_ms,
        group=name,
        node=node,
        epoch=state.group(name).epoch,
        silent_ms=owner.silent_ms,
        voters=owner.accusers,
    )
    if owner.found_off_by and owner.silent_ms < state.spec.detection_ms:
        why = reason(
            "move.owner_off", voters=lost.voters, node=node, silent_ms=lost.silent_ms, device=owner.found_off_by
        )
        lost = replace(lost, reason=why)
    return [lost, *_order_next_fence(state, facts, node, reason("fence.not_heard", node=node))]


def _declare_owner_stuck(state: ClusterState, facts: Facts, name: GroupName, node: NodeName) -> list[c.AnyCommand]:
    """Return commands that take the group from an owner with a stalled log, which keeps its lease but serves no one.

    Return no commands if hamail could not prove that the owner is off, or if no other node could take over.
    """
    group_state = state.group(name)
    can_prove_off = fence_attempts(state, facts, node) or not proof_of_stop.why_lease_expiry_is_no_proof(
        state.spec.groups[name].requires, group_state, state.node(node), state.maintenance
    )
    if not can_prove_off or all(
        placement.blocking_test_error(state, facts, name, spare)
        for spare in failover_blockers.successors(state, facts, name)
    ):
        return []
    stuck_command = c.OwnerStuck(
        at_ms=facts.at_ms,
        group=name,
        node=node,
        epoch=group_state.epoch,
        behind_ms=facts.behind_ms[node],
        detail=facts.node(node).problem or "",
    )
    return [stuck_command, *_order_next_fence(state, facts, node, reason("fence.stuck", node=node))]


def _is_owner_back(facts: Facts, node: NodeName, timings: Timings) -> bool:
    owner = facts.node(node)
    return owner.alive and owner.ready and not owner.suspected and not is_log_stuck(facts, node, timings)


def _is_epoch_revoked(facts: Facts, name: GroupName, group_state: GroupState) -> bool:
    """True if a voter has promised never to renew the owner's lease, which may therefore never get a majority again."""
    return bool(facts.released_by.get((name, group_state.epoch)))


def _assign_group_or_retry_start(
    state: ClusterState, facts: Facts, name: GroupName, group_state: GroupState
) -> list[c.AnyCommand]:
    """Assign a group without an owner to the best node.

    If no node is eligible, wait for a pause and then retry the nodes where the group has failed.
    """
    if failover_blockers.nodes_awaiting_cleanup(state, facts, name):
        return []
    node = placement.choose_node(state, facts, name)
    if node is None:
        due = facts.retry_in_ms.get(name) == 0
        return [c.RetryStart(at_ms=facts.at_ms, group=name, expected_epoch=group_state.epoch)] if due else []
    preferred = placement.preferred_nodes(state, name)[0]
    is_cold_start = (
        group_state.evidence in (Evidence.NEVER_OWNED, Evidence.REJOINED) and group_state.trigger is not Trigger.CLEARED
    )
    could_come = preferred not in group_state.failed_on and not state.node(preferred).standby
    if is_cold_start and node != preferred and could_come and not facts.settled:
        return []  # All nodes have just started, so give the preferred node time to come up.
    ready_ms = stretched_ms(READY_AFTER_JOIN_MS, state.spec.detection_ms)
    just_back = group_state.evidence is Evidence.REJOINED and abs(facts.at_ms - group_state.since_ms) < ready_ms
    if just_back and node != group_state.target and name in facts.node(node).unable:
        # Wait, because the chosen node cannot start the group, and the rejoined former owner may soon be ready.
        return []
    return [_grant_command(state, facts, name, node, group_state.evidence, ())]


def _grant_command(
    state: ClusterState, facts: Facts, name: GroupName, node: NodeName, evidence: Evidence, voters: tuple[NodeName, ...]
) -> c.Grant:
    ranked = [
        rating for rating in placement.candidates(state, facts, name) if rating.node in state.spec.groups[name].nodes
    ]
    chosen = next(rating.cause for rating in ranked if rating.node == node)
    unclean = proof_of_stop.nodes_needing_cleanup(state.spec.groups[name], name, state.group(name), state.node)
    others = tuple(
        reason("grant.passed_over", node=rating.node, why=rating.cause)
        for rating in ranked
        if rating.node != node and not rating.can_take_over
    )
    return c.Grant(
        at_ms=facts.at_ms,
        group=name,
        node=node,
        expected_epoch=state.group(name).epoch,
        evidence=evidence,
        voters=voters,
        voters_since=state.roster.since if voters else 0,
        unheard=tuple(other for other in unclean if not placement.is_reachable(facts, other)),
        sentence=reason("grant.chosen", node=node, why=chosen, others=others),
    )


def _grant_after_expiry(state: ClusterState, facts: Facts, name: GroupName, timings: Timings) -> list[c.AnyCommand]:
    """Reassign the group once its owner's lease has expired and any required watchdog has had time to fire."""
    group_state = state.group(name)
    voters = facts.released_by.get((name, group_state.epoch), ())
    if not lease_expiry_proves_stop(state, name) or len(voters) < state.spec.majority():
        return []
    if state.spec.groups[name].requires is RequiredProof.WATCHDOG:
        # Wait until the owner's watchdog must have reset the machine. The wait counts from when a majority confirmed
        # that the lease had expired, because by then the owner has stopped feeding its watchdog.
        reset_delay_ms = watchdog_reset_delay_ms(max(state.watchdog_timeout_s_max, timings.watchdog_ms // 1000))
        if facts.now_ns - facts.majority_at_ns[name, group_state.epoch] < reset_delay_ms * MS:
            return []
    node = placement.choose_node(state, facts, name)
    if node is None or failover_blockers.nodes_awaiting_cleanup(state, facts, name):
        return []
    return [_grant_command(state, facts, name, node, Evidence.EXPIRED, voters)]


def _order_next_fence(
    state: ClusterState, facts: Facts, target: NodeName, why: Text, *, protects_data: bool = False
) -> list[c.AnyCommand]:
    """Return the command to fence `target` with the next (device, node) pair from `fence_attempts`, in rotation.

    No fence may end the majority, unless it `protects_data` that two nodes are writing to.
    """
    node = state.node(target)
    # After every way to fence the node has failed, there is a pause before the next round. The very first attempt is
    # never delayed.
    paused = node.fence_attempts and facts.now_ns < facts.fence_retry_at_ns.get(target, 0)
    # A lost site takes its fence devices with it, so a drill of that loss must work without them.
    drill = state.drill
    drilled = drill and target in nodes_cut_off(state.spec, drill) and facts.at_ms < drill.at_ms + drill.duration_ms
    if node.fence is not None or paused or drilled:
        return []
    attempts = [
        (device, by)
        for device, by in fence_attempts(state, facts, target)
        if protects_data or not connectivity.why_fence_ends_majority(state.spec, facts, device, target)
    ]
    if not attempts:
        return []
    device, by = attempts[node.fence_attempts % len(attempts)]
    return [c.OrderFence(at_ms=facts.at_ms, target=target, device=device.name, by=by, reason=why)]


def fence_attempts(state: ClusterState, facts: Facts, target: NodeName) -> tuple[tuple[FenceDeviceSpec, NodeName], ...]:
    """Return the ways to fence `target` now, as (device, node that runs the device), in the order to try them.

    Devices are sorted by their configured level. A device that failed its last readiness check comes last. So do the
    devices that must cut the power together with it, because a partial cut could remove power that other attempts need.
    A node that is itself being fenced is not used, because two nodes could otherwise switch each other off.
    """
    attempts = []
    for device in proof_of_stop.trusted_devices(state.spec, state.node, target):
        for by in state.spec.fence_executors(device, target):
            fencer = facts.node(by)
            if fencer.is_known and fencer.ready and not fencer.suspected and state.node(by).fence is None:
                unready = bool(fencer.fence_ready.get(device.name, ""))
                attempts.append((unready, device.level, device, by))
    attempts.sort(key=lambda attempt: (attempt[0], attempt[1]))  # Sort by readiness, and then by level.
    return tuple((device, by) for _, _, device, by in attempts)


def _refence_surviving_node(state: ClusterState, facts: Facts, target: NodeName) -> list[c.AnyCommand]:
    """Fence a node again if it survived its fence and still runs a group that has been assigned to another node.

    The surviving node was asked to stop the group at once, but may still write out data from its memory.
    """
    node = state.node(target)
    if not proof_of_stop.runs_despite_fence(node) or node.maintenance is not None:
        return []
    groups = ((name, state.group(name)) for name in facts.node(target).holds or () if name in state.spec.groups)
    taken = [
        reason("fence.held_group", group=name, owner=group_state.owner)
        for name, group_state in groups
        if group_state.owner not in (None, target)
        and group_state.phase in HELD_PHASES
        and not placement_vetoes.maintenance_reason(state, name)
    ]
    if taken and facts.node(target).alive:
        why = reason("fence.survivor", node=target, groups=tuple(taken))
        return _order_next_fence(state, facts, target, why, protects_data=True)
    asked = node.refuted.asked if node.refuted is not None else ""
    return _order_next_fence(state, facts, target, reason("fence.requested", actor=asked)) if asked else []


def _close_unanswered_fence(state: ClusterState, facts: Facts, target: NodeName) -> list[c.AnyCommand]:
    """Give up a fence request whose result will never arrive, so that the next attempt can begin."""
    order = state.node(target).fence
    if order is None:
        return []
    device = state.spec.fencing.get(order.device)
    limit_ms = phase_durations.fence_order_limit_ms(device)
    if facts.node(order.by).suspected:
        detail = reason("fence.executor_lost", by=order.by)
    elif facts.fence_open_ms.get(target, 0) > limit_ms:
        detail = reason("fence.timed_out", by=order.by, limit_ms=limit_ms)
    else:
        return []
    return [c.FenceDone(at_ms=facts.at_ms, target=target, order=order.id, ok=False, detail=detail)]
