"""Applies reports about fence devices and watchdogs, and commands that switch a node on again.

A device that reports a running node as off would let a failover start a second active node, so it loses its trust.
Switching on is dangerous too: a virtual machine that was only suspended would resume with its old mounts. So hamail
switches a node on automatically only after its own fence, if a suspension is ruled out, and only a few times an hour.

`tx` is the working copy of the state for one log entry, and `tx.edition` is the version of the rules that applies to
it. Old entries are replayed after each restart, so the rules of older editions must stay.
"""

from collections.abc import Hashable

from msgspec.structs import replace

from hamail.core.model import fence_kinds, log_commands
from hamail.core.model import log_commands as c
from hamail.core.model.base import DeviceName, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec, RequiredProof
from hamail.core.model.fence_kinds import (
    addressing_parameters,
    agent_basename,
    detects_refused_power_off,
)
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.state import (
    POWER_ONS_KEPT,
    POWER_ONS_MAX,
    POWER_ONS_WINDOW_MS,
    POWER_TRIES_MAX,
    FenceDeviceReport,
    GroupState,
    NodeState,
    Phase,
    PowerOnOrder,
    Severity,
)
from hamail.core.state import decision_record, proof_of_stop
from hamail.core.state.changes import joins_and_fences, unsettled_fences
from hamail.core.state.changes.group_ownership import seek_proof_of_stop
from hamail.core.state.changes.joins_and_fences import require_node
from hamail.core.state.transaction import Rejected, Transaction


def recent_power_ons(times: tuple[int, ...], at_ms: int) -> int:
    """Count the automatic power-ons in `times` that fall within the time window of their limit."""
    return sum(abs(at_ms - time_ms) < POWER_ONS_WINDOW_MS for time_ms in times)


def why_needs_manual_power_on(spec: ClusterSpec, node: NodeState, target: NodeName, at_ms: int) -> Reason | None:
    """Return why an administrator must switch the node on again, or None if hamail does so automatically."""
    last_fence = node.cut
    manual_step = reason("remedy.fence_on", node=target)
    if last_fence is None or last_fence.since < node.joined_at:
        return reason("power.not_fenced", node=target)
    if not last_fence.devices:
        return reason("power.off_by_hand", actor=last_fence.actor)
    if fence_kinds.only_isolate(spec, last_fence.devices):
        return reason("power.storage_only", devices=last_fence.devices)
    fence_devices = [spec.fencing.get(name) for name in last_fence.devices]
    if last_fence.was_off and any(
        device is None or fence_kinds.possible_state_when_off(device.agent, device.kind) for device in fence_devices
    ):
        return reason("power.off_or_suspended", step=manual_step)
    # The last fence was a test after which the node is to be switched on, although an administrator requested it.
    if node.fence_test is not None and node.fence_test.switch_on and node.fence_test.fenced == last_fence.since:
        return None
    if last_fence.actor or last_fence.shut_down:
        return (
            reason("power.wanted_off", actor=last_fence.actor, remedy=manual_step)
            if last_fence.actor
            else reason("power.shut_down", remedy=manual_step)
        )
    if device := _device_that_may_miss_a_suspension(spec, target, last_fence.devices):
        return reason("power.maybe_suspended", device=device, node=target, step=manual_step)
    if not spec.power_on_after_fence:
        return reason("power.disabled", remedy=manual_step)
    if recent_power_ons(node.power_ons, at_ms) >= POWER_ONS_MAX:
        return reason("power.too_often", count=POWER_ONS_MAX, remedy=manual_step)
    return None


def _device_that_may_miss_a_suspension(spec: ClusterSpec, target: NodeName, devices: tuple[DeviceName, ...]) -> str:
    """Return a fence device that may have reported a successful power-off when the target was only being suspended.
    Return "" if there is none.

    The result is always "" if all of the target's groups require fencing.
    """
    if proof_of_stop.all_groups_require_fencing(spec, target):
        return ""
    used = [spec.fencing[name] for name in devices if name in spec.fencing]
    return next(
        (device.name for device in used if not device.never_suspended and not detects_refused_power_off(device.agent)),
        "",
    )


def fence_device_reported(tx: Transaction, command: log_commands.FenceDeviceReported) -> None:
    """Record the power state that a device has reported for a running node.

    A report of "off" ends the trust in that device, so the proof of the node's stop is chosen again.
    """
    target = command.target
    name = command.device
    node = require_node(tx, target)
    device = tx.spec.fencing.get(name)
    if device is None or command.node not in tx.spec.fence_executors(device, target) or target not in device.targets:
        raise Rejected(reason("refused.may_not_ask_device", by=command.node, device=name, node=target))
    # `said` keeps each device's last report on the node. `command.fence` is not 0 if the node has kept running after a
    # fence with this device, and a stored report keeps that fact as `ran_on`.
    previous_report = node.said.get(name)
    survived_fence = bool(command.fence)
    same = previous_report is not None and (previous_report.on, previous_report.plugs) == (command.on, command.plugs)
    nothing_new = same or proof_of_stop.needs_manual_trust(tx.spec, node, device, target)
    if previous_report is not None and (previous_report.ran_on or (nothing_new and not survived_fence)):
        raise Rejected(reason("refused.device_report_known", device=name, node=target))
    report = FenceDeviceReport(
        on=command.on, by=command.node, at_ms=command.at_ms, since=tx.index, plugs=command.plugs, ran_on=survived_fence
    )
    tx.set_node(target, said={**node.said, name: report})
    if survived_fence:
        _record_survived_fence(tx, target, name)
        return
    if command.on:
        if previous_report is not None:
            text = reason("event.device_right_again", device=name, node=target)
            tx.event("fence", text, node=target)
        _choose_proof_of_stop_again(tx, target)
        return
    text = reason("event.device_wrong", device=name, node=target)
    off_plugs = proof_of_stop.partly_off_plugs(tx.spec, device, target, report)
    if off_plugs and not proof_of_stop.is_miswired(tx.spec, tx.node(target), device, target):
        text = reason("event.plugs_off", device=name, plugs=off_plugs, node=target)
    tx.event("fence", text, node=target, severity=Severity.CRITICAL)
    last_fence = node.cut
    if (
        node.incarnation is None
        and last_fence is not None
        and name in last_fence.devices
        and last_fence.life == command.life
    ):
        # This device fenced the target earlier in the same boot, and has now turned out to be faulty. So that fence no
        # longer proves that the target was off.
        joins_and_fences.record_ineffective_fence(tx, target, heard=False)
    _choose_proof_of_stop_again(tx, target)


def _record_survived_fence(tx: Transaction, target: NodeName, device: DeviceName) -> None:
    """Record that the target kept running after a fence with this device."""
    text = reason("event.heard_after_fence", device=device, node=target)
    tx.event("fence", text, node=target, severity=Severity.CRITICAL)
    # Reset the attempts, so that the next fence starts at once, with the first device that is still trusted.
    tx.set_node(target, fence_attempts=0)
    for name in sorted(tx.spec.nodes):
        _choose_proof_of_stop_again(
            tx, name, reason("fence.still_heard", node=target, device=device) if name == target else ""
        )


def _choose_proof_of_stop_again(tx: Transaction, target: NodeName, why: Text = "") -> None:
    """Decide again whether to fence, wait or ask an administrator, for each group that the target may still run."""
    fenceable = bool(proof_of_stop.trusted_devices(tx.spec, tx.node, target))
    why = why or (reason("fence.devices_trusted_again", node=target) if fenceable else "")
    for name, group_state in tx.groups():
        if group_state.owner != target or group_state.phase not in proof_of_stop.DOUBTFUL_PHASES:
            continue
        expiry_is_proof = not proof_of_stop.why_lease_expiry_is_no_proof(
            tx.spec.groups[name].requires, group_state, tx.node(target), tx.maintenance
        )
        phase_still_fits = {
            Phase.FENCING: fenceable,
            Phase.WAITING: expiry_is_proof,
            Phase.BLOCKED: not fenceable and not expiry_is_proof,
        }
        if not phase_still_fits[group_state.phase]:
            seek_proof_of_stop(tx, name, why)


def watchdog_reported(tx: Transaction, command: log_commands.WatchdogReported) -> None:
    """Record that a node's watchdog has become armed or disarmed."""
    target = command.target
    armed = command.armed
    node = require_node(tx, target)
    if command.life != node.incarnation_index or node.incarnation is None:
        raise Rejected(reason("refused.other_incarnation", node=target))
    if armed == node.watchdog_armed:
        raise Rejected(reason("refused.watchdog_known", node=target))
    tx.set_node(target, watchdog_armed=armed)
    text = reason("event.watchdog_armed", node=target) if armed else reason("event.watchdog_disarmed", node=target)
    needed = any(
        group.requires is RequiredProof.WATCHDOG and target in group.nodes for group in tx.spec.groups.values()
    )
    severity = Severity.WARNING if needed and not armed else Severity.INFO
    tx.event("node", text, node=target, severity=severity)
    _choose_proof_of_stop_again(tx, target, text)


def watchdog_reset_reported(tx: Transaction, command: log_commands.ReportWatchdogReset) -> None:
    """Record in the history, once for each boot, that a node's watchdog has reset it."""
    node = require_node(tx, command.node)
    if node.incarnation is None or command.boot != node.incarnation.boot_token:
        raise Rejected(reason("refused.other_incarnation", node=command.node))
    if command.boot == node.watchdog_boot:
        raise Rejected(reason("refused.watchdog_known", node=command.node))
    tx.set_node(command.node, watchdog_boot=command.boot)
    tx.event("node", reason("event.watchdog_reset", node=command.node), node=command.node, severity=Severity.WARNING)


def fence_refuted(tx: Transaction, command: log_commands.FenceRefuted) -> None:
    """Record that a node still runs in the boot that its last fence should have ended."""
    node = require_node(tx, command.target)
    if node.cut is None or node.cut.since != command.cut or node.cut.life != command.life:
        raise Rejected(reason("refused.other_fence", node=command.target))
    joins_and_fences.refute_fence_if_same_boot(tx, command.target, command.life)


def trust_fence(tx: Transaction, command: log_commands.TrustFence) -> None:
    """Trust the target's fence devices again, for `hamailctl fence trust`."""
    target = command.target
    node = require_node(tx, target)
    off_reports = {name: report for name, report in node.said.items() if not report.on}
    if node.refuted is None and not off_reports:
        raise Rejected(reason("refused.already_trusted", node=target))
    tx.set_node(
        target, refuted=None, said={device: report for device, report in node.said.items() if device not in off_reports}
    )
    if tx.edition >= 3 and node.incarnation is not None and node.cut is not None and node.cut.life == node.boot_token:
        # The node has survived its fence and rejoined. Without its boot in the record, that is not reported again.
        tx.set_node(target, cut=replace(node.cut, life=""))
    text = reason("event.devices_trusted", actor=command.actor, node=target)
    tx.event("fence", text, node=target, actor=command.actor, reason=command.reason)
    for name in sorted(tx.spec.nodes):
        _choose_proof_of_stop_again(tx, name)


def carry_over_device_reports(tx: Transaction, before: ClusterSpec) -> None:
    """After a configuration change, keep the power reports of each fence device whose outlets are unchanged."""
    unsettled_fences.forget_removed_devices(tx)
    for target in sorted(tx.spec.nodes):
        node = tx.node(target)
        matching_devices = [
            (old, new)
            for old in before.fencing.values()
            for new in tx.spec.fencing.values()
            if target in old.targets
            and target in new.targets
            and _outlet_identity(old, target) == _outlet_identity(new, target)
        ]
        kept_reports = {
            new.name: report
            # Several old devices may match one new device. Sort a match with the same name last, so that its report
            # wins.
            for old, new in sorted(matching_devices, key=lambda pair: pair[0].name == pair[1].name)
            if (report := node.said.get(old.name)) is not None
            and (report.on or _wiring(tx.spec, new, target) <= _wiring(before, old, target))
        }
        if kept_reports != node.said:
            tx.set_node(target, said=kept_reports)
        if (refuted := node.refuted) is not None:
            renamed = (new.name for old, new in matching_devices if old.name in refuted.devices)
            tx.set_node(target, refuted=replace(refuted, devices=tuple(dict.fromkeys((*refuted.devices, *renamed)))))


def _outlet_identity(device: FenceDeviceSpec, target: NodeName) -> Hashable:
    """Return what identifies the target's outlets on this device, even if the device is renamed."""
    return agent_basename(device.agent), frozenset(device.plugs(target)), addressing_parameters(device.parameters)


def _wiring(spec: ClusterSpec, device: FenceDeviceSpec, target: NodeName) -> set[Hashable]:
    """Return the identities of all outlets that a fence with this device cuts."""
    return {_outlet_identity(part, target) for part in spec.paired_devices(device, target)}


def request_power_on(tx: Transaction, command: log_commands.RequestPowerOn) -> None:
    target = command.target
    node = require_node(tx, target)
    if not tx.spec.fence_devices_for(target):
        raise Rejected(reason("refused.no_fence_device", node=target))
    if why := _power_on_refusal(tx, target, node):
        raise Rejected(why)
    if node.power_on is not None and node.power_on.is_open:
        raise Rejected(reason("refused.already_powering_on", node=target))
    record_power_on_request(tx, target, command)


def record_power_on_request(tx: Transaction, target: NodeName, command: c.Command) -> None:
    """Record an administrator's request to switch the node on, unless a power-on is already under way."""
    power_on = tx.node(target).power_on
    if power_on is not None and power_on.is_open:
        return
    tx.set_node(target, power_on=PowerOnOrder(since=tx.index, at_ms=command.at_ms, actor=command.actor or "a person"))
    text = reason("event.power_on_requested", actor=command.actor, node=target)
    tx.event("power", text, node=target, actor=command.actor, reason=command.reason)


def _power_on_refusal(tx: Transaction, target: NodeName, node: NodeState) -> Reason | None:
    """Return why the node must not be switched on now, or None if it may be."""
    if node.fence is not None:
        return reason("refused.power_on_during_fence", node=target)
    if proof_of_stop.all_groups_require_fencing(tx.spec, target):
        # Switching on is safe. The target's groups require fencing, so they cannot have started elsewhere yet, and the
        # target can be fenced properly once it is on.
        return None
    taken = [
        name
        for name, group_state in tx.groups()
        if group_state.owner == target and group_state.phase in proof_of_stop.DOUBTFUL_PHASES
    ]
    return reason("refused.takeover_first", groups=tuple(taken), node=target) if taken else None


def order_power_on(tx: Transaction, command: log_commands.OrderPowerOn) -> None:
    """Assign a power-on to the node that is to carry it out, whether it was requested or is automatic."""
    target = command.target
    node = require_node(tx, target)
    if why := _power_on_refusal(tx, target, node):
        raise Rejected(why)
    device = tx.spec.fencing.get(command.devices[0]) if command.devices else None
    if device is None or target not in device.targets or command.by not in tx.spec.fence_executors(device, target):
        raise Rejected(reason("refused.cannot_power_on", by=command.by, node=target, devices=command.devices))
    request = node.power_on
    if request is None:
        if why := why_no_automatic_power_on(tx, target):
            raise Rejected(why)
        assert node.cut is not None
        if command.after != node.cut.since:
            raise Rejected(reason("refused.fenced_again", node=target))
        request = PowerOnOrder(since=tx.index, at_ms=command.at_ms)
    elif not request.is_open or request.order or command.after != request.since:
        raise Rejected(reason("refused.power_on_taken", node=target))
    order = replace(request, order=tx.index, by=command.by, devices=command.devices, tries=request.tries + 1)
    tx.set_node(target, power_on=order)
    if order.tries == 1:
        text = reason("event.power_on_ordered", by=command.by, node=target, devices=command.devices)
        tx.event("power", text, node=target)


def why_no_automatic_power_on(tx: Transaction, target: NodeName) -> Reason | None:
    """Return why hamail does not switch the node on automatically, or None if it does."""
    node = tx.node(target)
    holds = any(
        group_state.owner == target and not waits_for_its_owner(group_state, node) for _, group_state in tx.groups()
    )
    return why_needs_manual_power_on(tx.spec, node, target, tx.at_ms) or (
        reason("refused.holds_group", node=target) if holds else None
    )


def waits_for_its_owner(group_state: GroupState, owner: NodeState) -> bool:
    """True if a late fence has switched the owner off, and no other node could take the group over."""
    alone = group_state.phase in proof_of_stop.HELD_PHASES and proof_of_stop.is_silent_without_spare(group_state)
    return alone and owner.is_off_by_late_fence


def power_on_done(tx: Transaction, command: log_commands.PowerOnDone) -> None:
    """Record the result of a power-on. A failure that is not final leaves it open for a few more attempts."""
    target = command.target
    node = require_node(tx, target)
    order = node.power_on
    if order is None or not order.is_open or order.order != command.order:
        raise Rejected(reason("refused.power_on_not_open", node=target))
    detail = decision_record.truncate_text(command.detail, 300)
    if command.ok:
        done = replace(order, result="done", detail=detail, ended_ms=command.at_ms)
        power_on_times = node.power_ons if order.actor else (*node.power_ons, command.at_ms)[-POWER_ONS_KEPT:]
        tx.set_node(target, power_on=done, power_ons=power_on_times)
        tx.event("power", reason("event.powered_on", node=target, by=order.by), node=target)
        if not order.actor and recent_power_ons(power_on_times, command.at_ms) >= POWER_ONS_MAX:
            text = reason("event.power_on_limit", node=target)
            tx.event("power", text, node=target, severity=Severity.WARNING)
        return
    if not command.final and order.tries < POWER_TRIES_MAX:
        tx.set_node(target, power_on=replace(order, order=0, by="", detail=detail))
        return
    failed = replace(order, result="failed", detail=detail, ended_ms=command.at_ms)
    tx.set_node(target, power_on=failed)
    text = reason("event.power_on_failed", node=target, by=order.by, detail=detail)
    tx.event("power", text, node=target, severity=Severity.WARNING)
