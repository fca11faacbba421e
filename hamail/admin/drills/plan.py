"""Plan a drill without any I/O: what it will do, how long the outage may last, and whether the cluster is ready.

A drill injects a fault on purpose, to show that the cluster recovers. The `source` is the node that is active before
the drill, and the `target` is the node that should be active afterwards. The `objective` is the longest outage that the
configuration allows, in milliseconds.
"""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.drills.kinds import NETWORK_LOSS, NODE_LOSS, SERVICE_KILL, SITE_LOSS, STORAGE_LOSS, SWITCHOVER
from hamail.admin.drills.report import Check, Expectation, limit_ms
from hamail.core.forecast import sandbox
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec, RequiredProof, Timings
from hamail.core.model.drills import Fault
from hamail.core.model.group_parts import agent_type
from hamail.core.model.state import ClusterState, Phase
from hamail.core.model.status import Status
from hamail.core.state import placement_vetoes, proof_of_stop
from hamail.core.wording import render_reason

# The fault that each drill injects. A switchover needs none.
FAULTS = {
    SERVICE_KILL: Fault.SERVICE_KILL,
    NODE_LOSS: Fault.POWER_OFF,
    NETWORK_LOSS: Fault.NETWORK_LOSS,
    STORAGE_LOSS: Fault.STORAGE_LOSS,
    SITE_LOSS: Fault.SITE_LOSS,
}
CUTS_POWER = (NODE_LOSS, NETWORK_LOSS)  # The drills in which the active node may be switched off.
# A drill may move a group only if the group has been on its node for at least this long.
SINCE_MOVE_MIN_MS = 10_000
DEEP_CHECK_MS = 30_000  # The longest time that hamail may need to notice the loss of a file system that is idle.
GRANT_MARGIN_MS = 3000  # A lost site must stay away for this long after the lease of its active node has ended.


class DrillPlan(Struct, frozen=True, kw_only=True):
    """The plan of one drill, in which `group` starts out on `source` and is expected to end up on `target`.

    `node` is the node that injects the fault. `device` is the fence device that can switch `source` off and on.
    """

    name: str
    group: str
    source: str
    target: str
    epoch: int  # The group's epoch before the drill. It grows when the group is granted again, as after a move.
    node: str
    device: str = ""
    power_by: str = ""  # The node that can use the fence device to power `source` on again after the drill.
    duration_ms: int  # How long a fault such as the loss of the network lasts.
    resource: str = ""  # The resource to pass to the node that injects the fault, or "".
    site_nodes: tuple[str, ...] = ()  # The nodes that site-loss cuts off.
    expected: Expectation


def plan_drill(
    state: ClusterState, timings: Timings, name: str, group: str, duration_ms: int, resource: str, objective: int | None
) -> DrillPlan:
    """Plan the drill called `name`. The group must be configured and have an active node."""
    spec = state.spec
    group_state = state.group(group)
    source = group_state.owner or ""
    site_nodes = spec.site_of(source) if name == SITE_LOSS else ()
    surviving_nodes = (node for node in spec.groups[group].nodes if node not in (source, *site_nodes))
    eligible_spares = [node for node in surviving_nodes if not placement_vetoes.first_veto(state, group, node)]
    first_spare = next(iter(eligible_spares), "")
    target = source if name == SERVICE_KILL else first_spare
    device, fencing_node = _choose_fence_device(state, source)
    return DrillPlan(
        name=name,
        group=group,
        source=source,
        target=target,
        epoch=group_state.epoch,
        node=fencing_node if name == NODE_LOSS else source,
        device=device,
        power_by=fencing_node,
        duration_ms=duration_ms,
        resource=resource,
        site_nodes=site_nodes,
        expected=_expected_outage(state, timings, name, group, source, target, objective),
    )


def with_postscreen_delay(plan: DrillPlan, delay_ms: int) -> DrillPlan:
    """Return the plan with its expected outage extended by `delay_ms`, the wait that Postfix's postscreen imposes.

    The wait occurs because postscreen on the new active node does not know the drill's test client yet.
    """
    if not delay_ms:
        return plan
    expected = plan.expected
    total = plan.expected.rto_ms + delay_ms
    # A limit that the administrator has configured as the objective is not extended.
    limit = expected.limit_ms + (delay_ms if expected.objective_ms is None else 0)
    basis = f"postscreen's wait {delay_ms} ms + {expected.basis}"
    return replace(plan, expected=replace(expected, rto_ms=total, limit_ms=limit, basis=basis))


def _choose_fence_device(state: ClusterState, target: str) -> tuple[str, str]:
    """Choose a fence device for `target`, and a live node that can operate the device. Return (device, node)."""
    for device in state.spec.fence_devices_for(target):
        for node in state.spec.fence_executors(device, target):
            # A node has an incarnation from when it joins the cluster until it is fenced.
            if state.node(node).incarnation is not None:
                return device.name, node
    return "", ""


def _expected_outage(
    state: ClusterState, timings: Timings, name: str, group: str, source: str, target: str, objective: int | None
) -> Expectation:
    """Estimate the drill's outage as the sum of its phases, and set the limit with which the drill passes."""
    estimates = sandbox.estimates_for(state, group)
    spec = state.spec.groups[group]
    if name == SITE_LOSS:
        needs_fence = False  # A lost site takes its fence devices with it.
    elif spec.requires is RequiredProof.COPIES:
        needs_fence = bool(state.spec.fence_devices_for(source))
    else:
        needs_fence = spec.requires is RequiredProof.FENCING
    wait = {"fencing": estimates.fence_ms} if needs_fence else {"waiting for the lease": _lease_wait_ms(spec, timings)}
    node_loss_phases = {"detection": timings.detection_ms, **wait, "start": estimates.start_ms}
    ms_by_phase = {
        SWITCHOVER: {"stop": estimates.stop_ms, "start": estimates.start_ms},
        SERVICE_KILL: {"restart": estimates.restart_ms},
        NODE_LOSS: node_loss_phases,
        NETWORK_LOSS: node_loss_phases,
        SITE_LOSS: node_loss_phases,
        STORAGE_LOSS: {"noticing": _storage_detection_ms(spec), "stop": estimates.stop_ms, "start": estimates.start_ms},
    }[name]
    total = sum(ms_by_phase.values())
    basis = " + ".join(f"{phase} {ms} ms" for phase, ms in ms_by_phase.items())
    origin = "assumed, since no move has measured it yet"
    if estimates.seen:
        origin = f"as in the last {estimates.seen} moves"
    return Expectation(
        rto_ms=total,
        limit_ms=limit_ms(total, objective),
        objective_ms=objective,
        rpo=state.spec.objectives.rpo,
        basis=f"{basis} ({origin})",
        steps=tuple(_describe_steps(state.spec, group, name, source, target or "a spare", needs_fence)),
    )


def _lease_wait_ms(spec: GroupSpec, timings: Timings) -> int:
    """Return the time from detecting a node's failure until its group may start elsewhere without a fence."""
    wait = timings.watchdog_wait_ms if spec.requires is RequiredProof.WATCHDOG else timings.wait_ms
    return max(0, wait - timings.detection_ms)


def _storage_detection_ms(spec: GroupSpec) -> int:
    intervals = [resource.monitor_interval_ms for resource in spec.resources if agent_type(resource) == "filesystem"]
    return min([DEEP_CHECK_MS, *intervals])


def _describe_steps(spec: ClusterSpec, group: str, name: str, source: str, target: str, fenced: bool) -> Iterator[str]:
    if name == SWITCHOVER:
        yield f"{group} is stopped on {source} and started on {target}; it stays there"
    elif name == SERVICE_KILL:
        yield f"a service of {group} is killed on {source} (SIGKILL), as in a crash"
        yield f"it should be restarted on {source}; if it cannot be, {group} moves"
    elif name == NODE_LOSS:
        yield f"the power of {source} is cut through its fence device, without warning the cluster"
        yield f"the others must notice, fence {source}, and start {group} on {target}"
        yield f"then {source} is switched on again and joins as a spare"
    elif name == NETWORK_LOSS:
        yield f"{source} loses its network; its own kernel restores it when the drill's time is up"
        if fenced:
            yield f"the others must notice and CUT THE POWER of {source}, then start {group} on {target}"
            yield f"then {source} is switched on again and joins as a spare"
        else:
            yield f"the others must wait until the lease of {source} has ended, then start {group} on {target}"
    elif name == SITE_LOSS:
        nodes = ", ".join(spec.site_of(source)) or source
        yield f"the site of {source} is cut off: {nodes}; the network returns when the drill's time is up"
        yield f"no fence device is used: the others wait until the lease has ended, then start {group} on {target}"
        yield f"if {source} cannot stop in time, as when writes wait for its copy, its watchdog RESETS it"
    else:
        yield f"the file system of {group} on {source} is shut down as if its device had disappeared"
        yield "unsynced data is lost, as in a power cut; a mount brings it back"
        yield f"hamail must notice, and mount it again on {source} or start {group} on {target}"
    yield "clients are cut off during that time; no acknowledged mail may be missing afterwards"


def precondition_checks(state: ClusterState, status: Status, plan: DrillPlan, here_only: bool) -> Iterator[Check]:
    """Yield the checks that show whether the cluster is ready for the drill.

    `here_only` is True if the drill's test client runs on this machine.
    """
    group = next((view for view in status.groups if view.name == plan.group), None)
    yield Check(
        name="this node hears a majority",
        ok=status.quorum and not status.why_not_ready,
        detail=status.why_not_ready or ("" if status.quorum else f"{status.node} does not"),
    )
    maintenance = placement_vetoes.maintenance_reason(state, plan.group)
    yield Check(
        name="no maintenance", ok=not maintenance, detail=f"{render_reason(maintenance)}: nothing would be taken over"
    )
    if group is None:
        yield Check(name="the group runs", ok=False, detail=f"there is no group {plan.group}")
        return
    not_up = [name for name, resource_state in group.resources.items() if resource_state != "up"]
    active = group.phase is Phase.ACTIVE
    yield Check(
        name="the group runs and all of it is up",
        ok=active and not not_up,
        detail=f"{', '.join(not_up)} not up" if active else group.phase.value,
    )
    since_move_ms = status.at_ms - group.since_ms
    yield Check(
        name="it has not just moved",
        ok=since_move_ms >= SINCE_MOVE_MIN_MS or plan.name == SERVICE_KILL,
        detail=f"it moved {max(0, since_move_ms) // 1000} s ago; wait for {SINCE_MOVE_MIN_MS // 1000} s",
    )
    spares = [candidate for candidate in group.candidates if candidate.node != group.owner]
    able_spares = [spare for spare in spares if spare.can_take_over]
    why = "; ".join(f"{spare.node}: {spare.reason}" for spare in spares if not spare.can_take_over)
    yield Check(name="another node could take over", ok=bool(able_spares), detail=why)
    nodes_by_name = {node.name: node for node in status.nodes}
    source = nodes_by_name.get(plan.source)
    broken_devices = (
        {} if source is None else {device: error for device, error in source.fence_devices.items() if error}
    )
    has_working_device = source is not None and len(broken_devices) < len(source.fence_devices)
    if plan.name in CUTS_POWER:
        fence_errors = (
            "; ".join(f"{device}: {error}" for device, error in broken_devices.items()) or "no device is configured"
        )
        if plan.name == NODE_LOSS and state.spec.groups[plan.group].requires is RequiredProof.COPIES:
            fence_errors += f"; the drill {NETWORK_LOSS} tests a failover without one"
        needs_device = plan.name == NODE_LOSS or state.spec.groups[plan.group].requires is RequiredProof.FENCING
        if needs_device or has_working_device:
            yield Check(name=f"a fence device of {plan.source} answers", ok=has_working_device, detail=fence_errors)
    lost = [node.name for node in status.nodes if not node.alive]
    yield Check(name="every node is heard", ok=not lost, detail=f"{', '.join(lost)} unreachable")
    if plan.name != SERVICE_KILL and here_only:
        may_run_group = status.node in state.spec.groups[plan.group].nodes
        detail = f"{status.node} may run {plan.group}: run the drill on the witness, or name another --prober"
        yield Check(name="the probe looks from outside", ok=not may_run_group, detail=detail if may_run_group else "")
    has_other_drill = state.drill is not None and not state.drill.rehearse
    yield Check(name="no other drill", ok=not has_other_drill, detail="hamailctl drill --abort ends it")


def site_checks(state: ClusterState, status: Status, plan: DrillPlan, timings: Timings) -> Iterator[Check]:
    """Yield the checks that show whether the other sites could take over automatically."""
    spec = state.spec
    lost_nodes = plan.site_nodes
    needed_ms = 0
    yield Check(
        name=f"{plan.source} names its site", ok=bool(lost_nodes), detail="set `site` for each node in cluster.toml"
    )
    remaining_voters = [node for node in spec.voters() if node not in lost_nodes]
    detail = f"only {len(remaining_voters)} of {len(spec.voters())} nodes would be left"
    yield Check(name="the other sites have a majority", ok=len(remaining_voters) >= spec.majority(), detail=detail)
    witnesses = " and ".join(node for node in lost_nodes if spec.nodes[node].witness)
    detail = f"hamail has no rights to block the network of a witness ({witnesses})"
    yield Check(name="every node of the site can be cut off", ok=not witnesses, detail=detail)
    yield Check(
        name="this node is in another site", ok=status.node not in lost_nodes, detail="run the drill on the witness"
    )
    lost_groups = [group for group in status.groups if group.owner in lost_nodes]
    for group in lost_groups:
        group_state = state.group(group.name)
        group_spec = spec.groups[group.name]
        why = proof_of_stop.why_lease_expiry_is_no_proof(
            group_spec.requires, group_state, state.node(group_state.owner or ""), state.maintenance
        )
        yield Check(name=f"{group.name} can move without a fence", ok=not why, detail=render_reason(why or ""))
        nodes_with_old_copy = {copy.node for copy in group.copies if not copy.current}
        detail = (
            f"the copy on {' and '.join(sorted(nodes_with_old_copy))} is old"
            if nodes_with_old_copy
            else "no spare there is ready"
        )
        has_ready_spare = not group.no_failover and bool(set(group.spares) - nodes_with_old_copy - set(lost_nodes))
        yield Check(name=f"another site could run {group.name}", ok=has_ready_spare, detail=group.no_failover or detail)
        needed_ms = max(needed_ms, timings.detection_ms + _lease_wait_ms(group_spec, timings) + GRANT_MARGIN_MS)
    detail = f"give --duration {needed_ms // 1000 + 1}s or more"
    yield Check(name="the site stays away until the lease has ended", ok=plan.duration_ms >= needed_ms, detail=detail)
