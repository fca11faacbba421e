"""Decides what proves that an unreachable owner has stopped.

A silent owner may still be running and writing, so its group starts elsewhere only with proof. A fence is proof only if
its device is trusted, and a device loses that trust when it reports a running node as off. The expiry of the lease is
proof only if the group's `requires` allows it (see `accepts_lease_expiry`) and nothing is known that would keep the
owner from stopping in time. With neither proof, the group is blocked until an administrator confirms.

With `requires = "copies"`, the expiry does not prove that the owner has stopped. It only ends the owner's right to the
group, and the successor's copies keep the owner from acknowledging anything (ADR 57).
"""

from collections.abc import Callable

from hamail.core.model import fence_kinds
from hamail.core.model.base import DeviceName, GroupName, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec, GroupSpec, RequiredProof, accepts_lease_expiry
from hamail.core.model.fence_kinds import possible_state_when_off, switches_power
from hamail.core.model.protection import wiring_of
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.state import ClusterState, FenceDeviceReport, GroupState, Maintenance, NodeState, Phase, Trigger
from hamail.core.state import replica_eligibility
from hamail.core.state.group_transitions import GroupEvent

# The phases in which a group has an owner.
OWNED_PHASES = frozenset({Phase.STARTING, Phase.ACTIVE, Phase.STOPPING, Phase.FENCING, Phase.WAITING, Phase.BLOCKED})
RUNNING_PHASES = frozenset({Phase.STARTING, Phase.ACTIVE})  # The owner starts or runs the group.
# The owner has the group, and may renew its lease.
HELD_PHASES = frozenset({Phase.STARTING, Phase.ACTIVE, Phase.STOPPING})
# The owner may still run the group, and the cluster needs proof that it has stopped.
DOUBTFUL_PHASES = frozenset({Phase.FENCING, Phase.WAITING, Phase.BLOCKED})
# The causes of a move with which an administrator takes a group from its owner by force.
MANUAL_FAILOVER_TRIGGERS = frozenset({Trigger.FENCE_REQUESTED, Trigger.FAILOVER})


def why_lease_expiry_is_no_proof(
    requires: RequiredProof, group_state: GroupState, owner: NodeState, maintenance: Maintenance
) -> Reason | None:
    """Return why the owner may still run the group after its lease has expired, or None if it must have stopped."""
    if not accepts_lease_expiry(requires):
        return reason("proof.needs_fence")
    if replica_eligibility.needs_fence(group_state):
        return reason("proof.old_copy", owner=group_state.owner)
    if group_state.owner in maintenance.suspended:
        return reason("proof.switch_suspended", owner=group_state.owner)
    if requires is RequiredProof.WATCHDOG and not owner.watchdog_armed:
        return reason("proof.no_watchdog", owner=group_state.owner)
    if requires in (RequiredProof.LEASE, RequiredProof.COPIES) and group_state.stuck:
        return reason("proof.not_stopped")
    return None


def lease_expiry_proves_stop(state: ClusterState, group: GroupName) -> bool:
    """True if the group may start elsewhere once its owner's lease has expired at the voters."""
    group_state = state.group(group)
    if (
        group not in state.spec.groups
        or group_state.owner is None
        or group_state.phase not in (Phase.FENCING, Phase.WAITING)
    ):
        return False
    return not why_lease_expiry_is_no_proof(
        state.spec.groups[group].requires, group_state, state.node(group_state.owner), state.maintenance
    )


def why_device_distrusted(
    spec: ClusterSpec, node: Callable[[NodeName], NodeState], device: FenceDeviceSpec, target: NodeName
) -> Reason | None:
    """Return why the device cannot be trusted when it reports the target as off, or None if it is trusted.

    If several devices feed the target's redundant power supplies, all of them must be trusted, because one faulty
    device leaves the target running.
    """
    for paired in spec.paired_devices(device, target):
        for name in sorted(spec.nodes):
            if survived_fence(node(name), paired.name):
                return reason(
                    "proof.ran_on", node=name, device=paired.name, remedy=reason("remedy.fence_trust", node=name)
                )
        report = node(target).said.get(paired.name)
        if report is not None and not report.on:
            if plugs := partly_off_plugs(spec, paired, target, report):
                return reason("proof.plugs_off", device=paired.name, plugs=plugs, node=target)
            return reason("proof.device_wrong", device=paired.name, node=target)
    return None


def partly_off_plugs(
    spec: ClusterSpec, device: FenceDeviceSpec, target: NodeName, report: FenceDeviceReport
) -> tuple[str, ...]:
    """If only some of the target's power plugs are reported as off, return those plugs. Return () if all are off."""
    if not report.plugs or len(report.plugs) >= sum(len(d.plugs(target)) for d in spec.paired_devices(device, target)):
        return ()
    return report.plugs


def is_miswired(spec: ClusterSpec, node: NodeState, device: FenceDeviceSpec, target: NodeName) -> bool:
    """True if the target kept running with all its power plugs off, so it must get power from elsewhere.

    A hypervisor's report of "off" does not count, because the machine may have been suspended or on another host.
    """

    def all_off(d: FenceDeviceSpec) -> bool:
        report = node.said.get(d.name)
        return report is not None and not report.on and (not report.plugs or set(report.plugs) >= set(d.plugs(target)))

    return all(
        switches_power(d.agent) and not possible_state_when_off(d.agent, d.kind) and all_off(d)
        for d in spec.paired_devices(device, target)
    )


def needs_manual_trust(spec: ClusterSpec, node: NodeState, device: FenceDeviceSpec, target: NodeName) -> bool:
    """True if only an administrator, and no later correct report, can restore trust in this device for the target."""
    report = node.said.get(device.name)
    return report is not None and (report.ran_on or is_miswired(spec, node, device, target))


def survived_fence(node: NodeState, device: DeviceName) -> bool:
    """True if the node kept running after a fence with the device, and no administrator has cleared that since."""
    report = node.said.get(device)
    was_refuted = node.refuted is not None and device in node.refuted.devices
    was_heard_afterwards = report is not None and report.ran_on
    return was_refuted or was_heard_afterwards


def was_reported_powered_on(spec: ClusterSpec, node: NodeState, device: FenceDeviceSpec, target: NodeName) -> bool:
    """True if the fence device has reported the target as on while the target was running.

    All devices that must switch off together with it must have done so too, with their current settings.
    """
    return all((report := node.said.get(d.name)) is not None and report.on for d in spec.paired_devices(device, target))


def all_groups_require_fencing(spec: ClusterSpec, target: NodeName) -> bool:
    """True if all groups that may run on the target require fencing.

    Then no other node starts these groups until the target is certainly off. Until that time it is safe to switch the
    target on, even if it resumes from a suspension, because no other node has taken over its groups.
    """
    return all(group.requires is RequiredProof.FENCING for group in spec.groups.values() if target in group.nodes)


def trusted_devices(
    spec: ClusterSpec, node: Callable[[NodeName], NodeState], target: NodeName
) -> tuple[FenceDeviceSpec, ...]:
    """Return the fence devices whose report of "off" would prove that the target is off.

    Of devices that must switch off together, only the first is listed.
    """
    return tuple(
        device for device in spec.fence_devices_for(target) if not why_device_distrusted(spec, node, device, target)
    )


def why_no_trusted_device(spec: ClusterSpec, node: Callable[[NodeName], NodeState], target: NodeName) -> Reason:
    """Explain why the target has no trusted fence device. Call this only if it has none."""
    reasons = tuple(
        why for device in spec.fence_devices_for(target) if (why := why_device_distrusted(spec, node, device, target))
    )
    return reason("proof.no_trusted_device", devices=reasons) if reasons else reason("proof.no_device")


def count_trusted_fence_options(spec: ClusterSpec, node: Callable[[NodeName], NodeState], target: NodeName) -> int:
    """Count the ways to fence the target (a trusted device and a node that may operate it). Returns at least 1."""
    return max(1, sum(len(spec.fence_executors(device, target)) for device in trusted_devices(spec, node, target)))


def choose_proof_method(fenceable: bool, why_no_expiry: Reason | None) -> GroupEvent:
    """Return how to make certain that an unreachable owner has stopped: fence it, wait, or ask an administrator."""
    if fenceable:
        return GroupEvent.MUST_FENCE
    return GroupEvent.MUST_ASK if why_no_expiry else GroupEvent.MUST_WAIT


def nodes_needing_cleanup(
    spec: GroupSpec, group: GroupName, group_state: GroupState, node: Callable[[NodeName], NodeState]
) -> tuple[NodeName, ...]:
    """Return the nodes that have not cleaned up since the group last changed, so hand-started resources may remain."""
    return tuple(
        name
        for name in spec.nodes
        if node(name).incarnation is not None
        and name != group_state.owner
        and node(name).cleaned.get(group, 0) < group_state.changed_at
    )


def runs_despite_fence(node: NodeState) -> bool:
    """True if the node kept running after its last fence, and so may still use resources that other nodes now own."""
    return (
        node.incarnation is None
        and node.refuted is not None
        and node.cut is not None
        and node.refuted.since > node.cut.since
    )


def describe_refuted_fence(target: NodeName, node: NodeState) -> Reason | None:
    """Return a phrase that describes the fence that the node survived, or None if it survived no fence."""
    refuted = node.refuted
    if refuted is None:
        return None
    by = (
        reason("proof.by_fence", devices=refuted.devices)
        if refuted.devices
        else reason("proof.by_person", actor=refuted.actor)
    )
    return reason("proof.refuted", node=target, heard=refuted.heard, by=by)


def fence_failure(state: ClusterState, name: NodeName) -> Text:
    """Return the error of the node's last failed fence, or "" if the node no longer needs to be fenced."""
    node = state.node(name)
    needs_fence = any(
        group_state.owner == name and group_state.phase in DOUBTFUL_PHASES for group_state in state.groups.values()
    )
    return node.fence_failure if needs_fence or runs_despite_fence(node) else ""


def is_manual_failover(group_state: GroupState) -> bool:
    """True if an administrator wants the group taken from its present owner, even if that owner recovers.

    The trigger alone may be left over from the move that brought the group to this owner. So log indexes are compared
    too, to check that the administrator's request came after that move.
    """
    return group_state.trigger in MANUAL_FAILOVER_TRIGGERS and 0 < group_state.epoch <= group_state.move


def owner_may_keep_group(group_state: GroupState) -> bool:
    """True if an owner that counted as lost may keep the group once it responds again."""
    return not is_manual_failover(group_state) and group_state.owner not in group_state.failed_on


def is_silent_without_spare(group_state: GroupState) -> bool:
    """True if the log records that the owner sends no heartbeats, but keeps the group for lack of a spare node."""
    return group_state.alone is not None and group_state.alone.since > group_state.epoch


# The functions below decide whether a fence counts if its target is already off. They do not affect how log entries are
# applied, so they may change freely.


def may_power_cycle(state: ClusterState, target: NodeName) -> bool:
    """True if a fence may switch a seemingly off virtual machine on and off again, to rule out that it is suspended."""
    return all_groups_require_fencing(state.spec, target) and state.node(target).refuted is None


def has_passed_fence_test(state: ClusterState, device: FenceDeviceSpec, target: NodeName) -> bool:
    """True if the device, as it is wired now, has fenced this machine in a test, and the machine has rejoined."""
    node = state.node(target)
    test = node.fence_test
    if test is None or not (node.machine.since if node.machine else 0) < test.fenced < node.joined_at:
        return False
    devices = state.spec.paired_devices(device, target)
    if any(part.name in node.said and not node.said[part.name].on for part in devices):
        return False
    return test.wiring == {part.name: wiring_of(part, target) for part in devices}


def why_off_proves_nothing(
    state: ClusterState, device: FenceDeviceSpec, target: NodeName, *, mains_lost: bool = True
) -> Reason | None:
    """Return why this device could not confirm a fence of a target that has already lost power; None if it could.

    `mains_lost` means that the target's management board has lost power too. If it is False, the target is off but
    still plugged in, so its management board answers.
    """
    spec = state.spec
    if why := why_device_distrusted(spec, state.node, device, target):
        return why
    for part in spec.paired_devices(device, target):
        kind = fence_kinds.device_kind(part, spec.nodes[target])
        if mains_lost and kind == fence_kinds.BOARD:
            return reason("proof.board_without_power", device=part.name, node=target)
        if fence_kinds.unresolved_state_when_off(
            part.agent, kind, vouched=part.never_suspended, only_fences=may_power_cycle(state, target)
        ):
            return reason("proof.may_be_suspended", device=part.name, node=target)
        if state.edition == 1 and fence_kinds.is_unknown_agent(part.agent):
            return reason("proof.unknown_to_0_2_0", device=part.name)
    if state.edition and not was_reported_powered_on(spec, state.node(target), device, target):
        return reason("proof.never_seen_on", device=device.name, node=target)
    return None
