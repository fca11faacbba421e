"""Applies the settings that can expire to the replicated state: bans, quarantine, and node or group maintenance.

Each handler changes `tx`, the working copy of the state for one log entry, or raises Rejected.

A ban keeps one group off one node. A node in quarantine gets a group only if no other node can. During maintenance,
hamail watches but does not act.
"""

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import ExpiringSetting, Maintenance, Phase, TimedSetting, Trigger
from hamail.core.state import manual_mount_cleanup
from hamail.core.state.changes.failure_records import maintenance_refusal, record_node_return
from hamail.core.state.changes.joins_and_fences import require_node
from hamail.core.state.changes.moves import initial_milestones, ordered_by_reason
from hamail.core.state.group_transitions import GroupEvent
from hamail.core.state.placement_vetoes import configuration_veto
from hamail.core.state.proof_of_stop import RUNNING_PHASES
from hamail.core.state.transaction import Rejected, Transaction

BAN_MS_MAX = 30 * 86_400_000  # 30 days.
STABLE_PHASES = (Phase.IDLE, Phase.ACTIVE)  # The phases in which a group is not moving.


def _new_setting(tx: Transaction, command: c.Command, until_ms: int) -> TimedSetting:
    return TimedSetting(
        since=tx.index, since_ms=tx.at_ms, until_ms=until_ms, actor=command.actor, reason=command.reason
    )


def set_ban(tx: Transaction, command: c.SetBan) -> None:
    """Forbid the group to run on a node until a given time. If the group runs there, begin to move it away."""
    name = command.group
    node = command.node
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    require_node(tx, node)
    if configuration_veto(tx.spec, name, node):
        raise Rejected(reason("refused.ban_needless", node=node, group=name))
    if not command.at_ms < command.until_ms <= command.at_ms + BAN_MS_MAX:
        raise Rejected(reason("refused.ban_end"))
    group_state = tx.group(name)
    runs_here = group_state.owner == node
    if runs_here and (why := maintenance_refusal(tx, name)):
        raise Rejected(why)
    if runs_here and group_state.phase not in RUNNING_PHASES:
        raise Rejected(reason("refused.group_busy_on_node", group=name, phase=group_state.phase, node=node))
    target = None if runs_here or group_state.target == node else group_state.target
    tx.set_group(name, bans={**group_state.bans, node: _new_setting(tx, command, command.until_ms)}, target=target)
    text = reason("event.banned", actor=command.actor, group=name, node=node, until_ms=command.until_ms)
    tx.event("ban", text, group=name, node=node, actor=command.actor, reason=command.reason)
    if runs_here:
        tx.open_move(name, Trigger.BAN, command, stamps=initial_milestones(command))
        tx.set_group(name, failed_on=())
        tx.transition(name, GroupEvent.ORDERED_AWAY, node=node, target=None, why=ordered_by_reason(command))


def unban(tx: Transaction, command: c.Unban) -> None:
    _end_ban(
        tx,
        command.group,
        command.node,
        reason("event.unbanned", actor=command.actor, group=command.group, node=command.node),
    )


def _end_ban(tx: Transaction, group: str, node: str, text: Reason) -> None:
    bans = tx.group(group).bans
    if node not in bans:
        raise Rejected(reason("refused.not_banned", group=group, node=node, remedy=reason("remedy.see_bans")))
    tx.set_group(group, bans={node_name: term for node_name, term in bans.items() if node_name != node})
    tx.event("ban", text, group=group, node=node)


def clear_quarantine(tx: Transaction, command: c.ClearQuarantine) -> None:
    if require_node(tx, command.node).quarantine is None:
        raise Rejected(reason("refused.not_quarantined", node=command.node, remedy=reason("remedy.see_quarantine")))
    tx.set_node(command.node, quarantine=None, returns=())
    text = reason("event.quarantine_lifted", actor=command.actor, node=command.node)
    tx.event("quarantine", text, node=command.node, actor=command.actor, reason=command.reason)


def set_scoped_maintenance(tx: Transaction, command: c.SetScopedMaintenance) -> None:
    """Switch the maintenance of one group or one node on or off."""
    if bool(command.group) == bool(command.node):
        raise Rejected(reason("refused.group_or_node"))
    if command.on and command.until_ms and command.until_ms <= command.at_ms:
        raise Rejected(reason("refused.end_in_past"))
    (_set_group_maintenance if command.group else _set_node_maintenance)(tx, command)


def _set_group_maintenance(tx: Transaction, command: c.SetScopedMaintenance) -> None:
    name = command.group
    if name not in tx.spec.groups:
        raise Rejected(reason("refused.unknown_group", group=name))
    group_state = tx.group(name)
    _reject_if_unchanged(name, group_state.maintenance, command)
    if command.on and group_state.phase not in STABLE_PHASES:
        raise Rejected(reason("refused.group_busy", group=name, phase=group_state.phase))
    if group_state.maintenance is not None and not command.on:
        manual_mount_cleanup.after_maintenance(tx, group_state.maintenance.since, name)
    tx.set_group(name, maintenance=_new_setting(tx, command, command.until_ms) if command.on else None)
    text = (
        reason("event.group_maintenance_on", group=name)
        if command.on
        else reason("event.group_maintenance_off", group=name)
    )
    tx.event("maintenance", text, group=name, actor=command.actor, reason=command.reason)


def _set_node_maintenance(tx: Transaction, command: c.SetScopedMaintenance) -> None:
    name = command.node
    node_state = require_node(tx, name)
    if tx.spec.nodes[name].witness:
        raise Rejected(reason("refused.witness_maintenance", node=name))
    _reject_if_unchanged(name, node_state.maintenance, command)
    if command.on and node_state.fence is not None:
        raise Rejected(reason("refused.wait_for_fence", node=name))
    moving = [
        group
        for group, group_state in tx.groups()
        if group_state.owner == name and group_state.phase not in STABLE_PHASES
    ]
    if command.on and moving:
        raise Rejected(
            reason("refused.group_busy_on_node", group=moving[0], phase=tx.group(moving[0]).phase, node=name)
        )
    tx.set_node(name, maintenance=_new_setting(tx, command, command.until_ms) if command.on else None)
    text = (
        reason("event.node_maintenance_on", node=name)
        if command.on
        else reason("event.node_maintenance_off", node=name)
    )
    tx.event("maintenance", text, node=name, actor=command.actor, reason=command.reason)


def _reject_if_unchanged(name: str, term: TimedSetting | None, command: c.SetScopedMaintenance) -> None:
    if not command.on and term is None:
        raise Rejected(reason("refused.not_in_maintenance", subject=name, remedy=reason("remedy.see_maintenance")))
    if command.on and term is not None and term.until_ms == command.until_ms:
        raise Rejected(reason("refused.already_in_maintenance", subject=name))


def expire_setting(tx: Transaction, command: c.ExpireSetting) -> None:
    """End a ban, standby, quarantine or maintenance. Refused unless it has expired by the proposing node's clock."""
    kind = command.lapse
    group = command.group
    node = command.node
    since_and_until = _current_setting(tx, command)
    if since_and_until is None or since_and_until[0] != command.since:
        raise Rejected(reason("refused.other_term", what=kind))
    if not 0 < since_and_until[1] <= command.at_ms:
        raise Rejected(reason("refused.term_not_over", what=kind, until_ms=since_and_until[1]))
    match kind:
        case ExpiringSetting.BAN:
            _end_ban(tx, group, node, reason("event.ban_expired", group=group, node=node))
        case ExpiringSetting.QUARANTINE:
            tx.set_node(node, quarantine=None)
            tx.event("quarantine", reason("event.quarantine_expired", node=node), node=node)
        case ExpiringSetting.STANDBY:
            tx.set_node(node, standby=False, standby_term=None)
            tx.event("standby", reason("event.standby_expired", node=node), node=node)
        case ExpiringSetting.NODE_MAINTENANCE:
            tx.set_node(node, maintenance=None)
            tx.event("maintenance", reason("event.node_maintenance_expired", node=node), node=node)
        case ExpiringSetting.GROUP_MAINTENANCE:
            manual_mount_cleanup.after_maintenance(tx, command.since, group)
            tx.set_group(group, maintenance=None)
            tx.event("maintenance", reason("event.group_maintenance_expired", group=group), group=group)
        case ExpiringSetting.MAINTENANCE:
            manual_mount_cleanup.after_maintenance(tx, command.since)
            ended = Maintenance(
                suspended=tx.maintenance.suspended, since=tx.index, since_ms=tx.at_ms, actor=command.actor
            )
            tx.maintenance = replace(ended, reason=command.reason)
            tx.event("maintenance", reason("event.maintenance_expired"))


def _current_setting(tx: Transaction, command: c.ExpireSetting) -> tuple[int, int] | None:
    """Return the log index and expiry time of the current setting of this kind, or None if there is none."""
    node_state = tx.node(command.node)
    group_state = tx.group(command.group)
    if command.lapse is ExpiringSetting.MAINTENANCE:
        return (tx.maintenance.since, tx.maintenance.until_ms) if tx.maintenance.on else None
    settings = {
        ExpiringSetting.BAN: group_state.bans.get(command.node),
        ExpiringSetting.QUARANTINE: node_state.quarantine,
        ExpiringSetting.STANDBY: node_state.standby_term if node_state.standby else None,
        ExpiringSetting.NODE_MAINTENANCE: node_state.maintenance,
        ExpiringSetting.GROUP_MAINTENANCE: group_state.maintenance,
    }
    setting = settings[command.lapse]
    return None if setting is None else (setting.since, setting.until_ms)


def node_back(tx: Transaction, command: c.NodeBack) -> None:
    """Record that a node responds again after a silence, which counts towards its quarantine."""
    node = require_node(tx, command.node)
    if node.incarnation is None:
        raise Rejected(reason("refused.node_out", node=command.node))
    text = reason("event.heard_again", node=command.node, silent_ms=command.silent_ms)
    tx.event("node", text, node=command.node)
    record_node_return(tx, command.node)
