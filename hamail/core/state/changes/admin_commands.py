"""Applies general commands to the replicated state, such as standby, maintenance and configuration.

Each handler takes the `Transaction` and one command from the log. It changes the state, or raises Rejected.

`tx` is the working copy of the state for one log entry, and `tx.edition` is the version of the rules that applies to
it. Old entries are replayed after each restart, so the rules of older editions must stay.
"""

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import EDITION
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.reason import reason
from hamail.core.model.state import ConfigRevision, Maintenance, Phase, Severity, TimedSetting, Trigger, trim_revisions
from hamail.core.state import manual_mount_cleanup
from hamail.core.state.changes import (
    failure_records,
    fence_trust_and_power_on,
    pending_resource_changes,
    replica_records,
)
from hamail.core.state.changes.failure_records import maintenance_refusal
from hamail.core.state.changes.joins_and_fences import require_node
from hamail.core.state.changes.moves import initial_milestones, ordered_by_reason
from hamail.core.state.group_transitions import GroupEvent
from hamail.core.state.proof_of_stop import DOUBTFUL_PHASES, RUNNING_PHASES
from hamail.core.state.transaction import Rejected, Transaction
from hamail.core.timing import setting_problems

NODES_ARE_FIXED = reason("refused.nodes_are_fixed")


def barrier(tx: Transaction, command: c.Barrier) -> None:
    """Apply a no-op entry. A node that sees it applied knows that it has applied all earlier entries."""


def set_standby(tx: Transaction, command: c.SetStandby) -> None:
    """Put a node into standby and begin to move its groups away, or take the node out of standby."""
    node = require_node(tx, command.node)
    if tx.spec.nodes[command.node].witness:
        raise Rejected(reason("refused.witness_standby", node=command.node))
    until_ms = node.standby_term.until_ms if node.standby_term else 0
    if node.standby == command.standby and until_ms == command.until_ms:
        if command.standby:
            raise Rejected(
                reason(
                    "refused.already_standby", node=command.node, remedy=reason("remedy.end_standby", node=command.node)
                )
            )
        raise Rejected(reason("refused.not_standby", node=command.node, remedy=reason("remedy.see_readiness")))
    running_groups = [
        (name, group_state)
        for name, group_state in tx.groups()
        if group_state.owner == command.node and group_state.phase in RUNNING_PHASES
    ]
    if command.standby and running_groups and tx.maintenance.on:
        raise Rejected(reason("refused.owner_in_maintenance", node=command.node, group=running_groups[0][0]))
    for name, _ in running_groups if command.standby else ():
        if why := maintenance_refusal(tx, name):
            raise Rejected(why)
    if command.standby and command.until_ms and command.until_ms <= command.at_ms:
        raise Rejected(reason("refused.end_in_past"))
    term = TimedSetting(
        since=tx.index, since_ms=tx.at_ms, until_ms=command.until_ms, actor=command.actor, reason=command.reason
    )
    tx.set_node(command.node, standby=command.standby, standby_term=term if command.standby else None)
    if command.standby:
        text = reason("event.standby_on", node=command.node, actor=command.actor, until_ms=command.until_ms)
    else:
        text = reason("event.standby_off", node=command.node, actor=command.actor)
    tx.event("standby", text, node=command.node, actor=command.actor, reason=command.reason)
    if not command.standby:
        return
    for name, _ in running_groups:
        tx.open_move(name, Trigger.STANDBY, command, stamps=initial_milestones(command))
        tx.set_group(name, target=None, failed_on=())
        tx.transition(name, GroupEvent.ORDERED_AWAY, node=command.node, target=None, why=ordered_by_reason(command))


def set_maintenance(tx: Transaction, command: c.SetMaintenance) -> None:
    """Switch cluster maintenance on or off.

    No group gets a new owner during maintenance, so nodes may suspend their dead-man's switch, which stops a group when
    its lease runs out. After maintenance, an expired lease proves that a node has stopped only once the node has
    reported that its switch works again.
    """
    if command.on and command.until_ms and command.until_ms <= command.at_ms:
        raise Rejected(reason("refused.end_in_past"))
    if tx.maintenance.on and command.on and tx.maintenance.until_ms != command.until_ms:
        # Maintenance is already on, so change only its end time, which needs no acknowledgement from the nodes. Keep
        # `since`, because the `ExpireSetting` command identifies the maintenance by that log index.
        tx.maintenance = replace(tx.maintenance, until_ms=command.until_ms)
        text = reason("event.maintenance_end_changed", until_ms=command.until_ms)
        tx.event("maintenance", text, actor=command.actor, reason=command.reason)
        return
    if not command.on and tx.maintenance.on and command.since not in (-1, tx.maintenance.since):
        raise Rejected(reason("refused.other_maintenance"))
    if tx.maintenance.on == command.on:
        raise Rejected(reason("refused.maintenance_unchanged", on=command.on))
    if command.on and any(group_state.phase not in (Phase.IDLE, Phase.ACTIVE) for _, group_state in tx.groups()):
        raise Rejected(reason("refused.some_group_moving"))
    if command.on and any(tx.node(node_name).fence is not None for node_name in tx.spec.nodes):
        raise Rejected(reason("refused.some_fence_under_way"))
    if not command.on:
        manual_mount_cleanup.after_maintenance(tx, tx.maintenance.since)
    mail_nodes = tuple(sorted(node_name for node_name, spec in tx.spec.nodes.items() if not spec.witness))
    tx.maintenance = Maintenance(
        on=command.on,
        suspended=mail_nodes if command.on else tx.maintenance.suspended,
        since=tx.index,
        actor=command.actor,
        reason=command.reason,
        since_ms=command.at_ms,
        until_ms=command.until_ms if command.on else 0,
    )
    for name, _ in tx.groups():
        replica_records.forbid_automatic_lossy_promotion(tx, name)
    text = reason("event.maintenance_on") if command.on else reason("event.maintenance_off")
    tx.event("maintenance", text, actor=command.actor, reason=command.reason)


def ack_maintenance(tx: Transaction, command: c.AckMaintenance) -> None:
    """Record that a node has followed the start or the end of the cluster's maintenance."""
    require_node(tx, command.node)
    if command.on != tx.maintenance.on or command.since != tx.maintenance.since:
        raise Rejected(reason("refused.stale_acknowledgement", on=tx.maintenance.on))
    if not command.on:
        tx.mark_deadman_resumed(command.node)
        return
    acknowledged = tuple(sorted({*tx.maintenance.acknowledged, command.node}))
    tx.maintenance = replace(tx.maintenance, acknowledged=acknowledged)


def clear_failures(tx: Transaction, command: c.ClearFailures) -> None:
    """Reset the group's failure counts, for `hamailctl clear`. If its stop has failed, try that stop again."""
    name = command.group
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    group_state = tx.group(name)
    if command.epoch not in (-1, group_state.epoch):
        raise Rejected(reason("refused.stale_clear", group=name))
    manual_mount_cleanup.require_cleanup_before_retry(tx, name)
    tx.set_group(name, failed_on=(), retries=0, failovers=(), failures=(), restarts=(), pardoned=False)
    failure_records.clear_failback_record(tx, name)
    if group_state.phase is not Phase.ACTIVE:
        tx.set_group(name, trigger=Trigger.CLEARED)
    if group_state.owner is not None:
        tx.set_node(group_state.owner, fence_attempts=0, fence_failure="")
    text = reason("event.cleared", actor=command.actor, group=name)
    tx.event("clear", text, group=name, actor=command.actor, reason=command.reason)
    if (
        group_state.stuck
        and group_state.phase in DOUBTFUL_PHASES
        and group_state.owner is not None
        and tx.node(group_state.owner).fence is None
    ):
        tx.transition(name, GroupEvent.TRY_AGAIN, node=group_state.owner, why=ordered_by_reason(command))


def apply_config(tx: Transaction, command: c.ApplyConfig) -> None:
    """Make the command's configuration the current revision, after checking that the change is allowed now."""
    current = tx.config
    if command.expected_revision != current.revision:
        raise Rejected(
            reason("refused.other_revision", revision=current.revision, expected_revision=command.expected_revision)
        )
    if unusable := setting_problems(command.spec.detection_ms, command.spec.watchdog_timeout_s):
        raise Rejected(reason("refused.timings", problems=tuple(unusable.values())))
    # Check each group's nodes here, although the configuration parser does so too. A forged command could bypass the
    # parser, and must not crash a node.
    for name, group in command.spec.groups.items():
        if not group.nodes or not set(group.nodes) <= set(command.spec.nodes):
            raise Rejected(reason("refused.bad_group_nodes", group=name))
    if current.revision:
        _check_config_change(tx, command.spec)
        tx.revisions = trim_revisions((*tx.revisions, current))
    else:
        tx.edition = max(tx.edition, min(command.edition, EDITION))
    before = tx.spec
    tx.spec = command.spec.with_non_voters(tx.spec.joining)
    tx.config = ConfigRevision(
        revision=current.revision + 1,
        index=tx.index,
        applied_at_ms=command.at_ms,
        actor=command.actor,
        reason=command.reason,
        source=command.source,
    )
    tx.keep_groups(set(command.spec.groups))
    fence_trust_and_power_on.carry_over_device_reports(tx, before)
    replica_records.after_config_change(tx, before)
    pending_resource_changes.order_nondisruptive_changes(tx, before)
    # Make the nodes clean up the groups that have gained resources. Skip this for the first configuration, because
    # every node cleans up when it joins.
    if current.revision:
        for name, group in command.spec.groups.items():
            if name not in before.groups or not _resource_identities(group) <= _resource_identities(
                before.groups[name]
            ):
                tx.set_group(name, changed_at=tx.index)
        manual_mount_cleanup.require_cleanup_for_new_disks(tx, before)
    text = reason("event.config_applied", revision=tx.config.revision)
    tx.event("config", text, actor=command.actor, reason=command.reason)


def adopt_edition(tx: Transaction, command: c.AdoptEdition) -> None:
    """Switch the cluster to a newer version (edition) of the log's rules."""
    if not tx.edition < command.edition <= EDITION:
        raise Rejected(reason("refused.bad_edition", edition=tx.edition, newest=EDITION))
    tx.edition = command.edition
    tx.event("config", reason("event.edition_adopted", edition=tx.edition))


def _resource_identities(group: GroupSpec) -> set[tuple[str, tuple[tuple[str, str], ...]]]:
    """Return each resource's agent and parameters, which identify its device, address or service despite renames."""
    return {(resource.agent, tuple(sorted(resource.parameters.items()))) for resource in group.resources}


def _replicated_identities(group: GroupSpec) -> set[tuple[str, str, bool]]:
    """Return the settings that identify the group's replicated resources. These settings must not change while the
    group runs.

    The executor manages only the replicated resources that a group had at its start, so it could not manage one that is
    added later.
    """
    return {
        (resource.name, resource.agent, resource.replication.any_loss)
        for resource in group.resources
        if resource.replication is not None
    }


def _check_config_change(tx: Transaction, spec: ClusterSpec) -> None:
    """Raise Rejected if `spec` changes something that may not change in the cluster's present state."""
    # No entry has a site or a public address before edition 2, so the older editions need no rule of their own.
    if spec.nodes_without_location() != tx.spec.nodes_without_location() or spec.name != tx.spec.name:
        raise Rejected(NODES_ARE_FIXED)
    for name, group_state in tx.groups():
        changed = spec.groups.get(name)
        if changed is None and group_state.phase is not Phase.IDLE:
            stop = reason("remedy.stop", group=name) if tx.edition else None
            raise Rejected(reason("refused.removes_owned_group", group=name, phase=group_state.phase, remedy=stop))
        if changed != tx.spec.groups[name] and group_state.phase not in (Phase.IDLE, Phase.ACTIVE):
            raise Rejected(reason("refused.group_busy", group=name, phase=group_state.phase))
        if (
            changed is not None
            and group_state.owner is not None
            and _replicated_identities(changed) != _replicated_identities(tx.spec.groups[name])
        ):
            raise Rejected(reason("refused.replication_changes", group=name, owner=group_state.owner))
        if changed is not None and group_state.owner is not None and group_state.owner not in changed.nodes:
            raise Rejected(reason("refused.removes_owner", owner=group_state.owner, group=name))
        if why := replica_records.config_refusal(tx, name, changed):
            raise Rejected(why)
    if why := pending_resource_changes.config_refusal(tx, spec) or manual_mount_cleanup.config_refusal(tx, spec):
        raise Rejected(why)
    for name in tx.spec.nodes:
        order = tx.node(name).fence
        if order is not None and spec.fencing.get(order.device) != tx.spec.fencing.get(order.device):
            raise Rejected(reason("refused.device_busy", device=order.device, node=name))


def annotate(tx: Transaction, command: c.Annotate) -> None:
    """Add a note to the history, or timestamps to the group's newest move."""
    if command.stamps:
        tx.add_late_milestones(command.group, command.epoch, command.stamps)
    if command.sentence:
        actor, note = ("", "") if command.actor == "hamail" else (command.actor, command.reason)
        kind = command.event or "note"
        level = Severity.WARNING if kind in ("node", "policy", "trouble") else Severity.INFO
        group = command.group
        node = command.node
        tx.event(kind, command.sentence, group=group, node=node, actor=actor, reason=note, severity=level)
