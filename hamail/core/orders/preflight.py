"""Runs the preflight checks, which show before a command such as a switchover whether it is safe to carry out.

The checks do no I/O, and serve both typed and scheduled commands. A BAD result always refuses the command, and a
WARNING can be overruled. A check that cannot be made does not fail.

The parameter `report` contains the target node's own details about its machine. It is None when the coordinator runs
the checks, because the coordinator does not have those details.
"""

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from hamail.core.decide import failover_blockers, placement
from hamail.core.decide.cluster_facts import Facts
from hamail.core.decide.phase_durations import fence_and_expiry_budgets, start_budget, stop_budget
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import Timings
from hamail.core.model.node_report import NodeReport
from hamail.core.model.preflight import PhaseBudget, Preflight, PreflightCheck, PreflightRequest, PreflightVerdict
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import ClusterState, Phase, Trigger
from hamail.core.orders import preflight_checks
from hamail.core.orders.preflight_checks import make_check, switchover_risks
from hamail.core.state import placement_vetoes, replica_eligibility
from hamail.core.state.changes import pending_resource_changes
from hamail.core.state.changes.moves import RESTART_STALE_MS
from hamail.core.state.resource_changes import deferred_to_next_start, pending_changes
from hamail.core.wording import render_reason


def ban_findings(
    state: ClusterState, facts: Facts, timings: Timings, group: GroupName, node: NodeName
) -> list[PreflightCheck]:
    """Check whether banning `node` would move the group, and which nodes could take over while the ban lasts."""
    group_state = state.group(group)
    if placement_vetoes.configuration_veto(state.spec, group, node):
        return [make_check("node", PreflightVerdict.BAD, reason("check.ban_needless", node=node, group=group))]
    checks = []
    if group_state.owner == node:
        checks += [
            preflight_checks.check_maintenance(state, group),
            preflight_checks.check_no_other_move(state, group),
            preflight_checks.check_owner_can_stop(state, facts, timings, group),
            *preflight_checks.check_destination(state, facts, group),
        ]
    else:
        checks.append(
            make_check(
                "group", PreflightVerdict.GOOD, reason("check.ban_moves_nothing", group=group, owner=group_state.owner)
            )
        )
    return [*checks, _check_remaining_nodes(state, facts, group, node)]


def _check_remaining_nodes(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> PreflightCheck:
    """Check which nodes could still run the group while `node` is banned."""
    other_nodes = [node_name for node_name in state.spec.groups[group].nodes if node_name != node]
    able_nodes = [node_name for node_name in other_nodes if placement.can_start(state, facts, group, node_name)]
    name = "afterwards"
    if not able_nodes and state.group(group).phase is not Phase.IDLE:
        cause = reason("check.ban_leaves_nobody", group=group)
        return make_check(name, PreflightVerdict.WARNING, cause, reason("advice.shorter_ban"))
    if len(able_nodes) == 1:
        return make_check(
            name, PreflightVerdict.NOTE, reason("check.ban_leaves_no_spare", group=group, remaining=able_nodes[0])
        )
    return make_check(name, PreflightVerdict.GOOD, reason("check.ban_leaves_others", nodes=tuple(able_nodes)))


def stop_findings(state: ClusterState, facts: Facts, t: Timings, group: GroupName) -> list[PreflightCheck]:
    """Check whether the group can be stopped, and add notes on what the stop means for it afterwards."""
    group_state = state.group(group)
    if why := placement_vetoes.stop_veto(group, group_state):
        return [make_check("group", PreflightVerdict.BAD, why)]
    if group_state.owner is None:
        checks = [make_check("group", PreflightVerdict.NOTE, reason("check.not_running", group=group))]
    elif problem := preflight_checks.why_owner_unhealthy(state, facts, t, group_state.owner):
        unsure = make_check(
            "source", PreflightVerdict.WARNING, reason("check.stop_needs_proof", why=problem, owner=group_state.owner)
        )
        checks = [preflight_checks.check_maintenance(state, group), unsure]
    else:
        checks = [
            preflight_checks.check_maintenance(state, group),
            preflight_checks.check_owner_can_stop(state, facts, t, group),
        ]
    if copies := tuple(replica_eligibility.replicated_resources(state.spec.groups[group])):
        checks.append(make_check("copies", PreflightVerdict.NOTE, reason("check.copies_stay", resources=copies)))
    for order in (order for order in state.scheduled if order.group == group):
        dropped = reason("check.scheduled_dropped", order=order.id, group=group, due_ms=order.due_ms)
        checks.append(make_check("scheduled", PreflightVerdict.NOTE, dropped))
    if start_obstacle := failover_blockers.expected_start_obstacle(
        state, facts, state.spec.groups[group], state.applied + 1
    ):
        later = reason("check.start_will_wait", group=group, nodes=start_obstacle.values["nodes"])
        checks.append(make_check("nodes", PreflightVerdict.NOTE, later))
    return [*checks, make_check("afterwards", PreflightVerdict.NOTE, reason("check.stops", group=group))]


def start_findings(
    state: ClusterState, facts: Facts, group: GroupName, to: NodeName | None
) -> tuple[list[PreflightCheck], NodeName | None]:
    """Return the check results for starting a stopped group, and the node where it would start.

    Faults of that node block the start only if the administrator named it in `to`.
    """
    group_state = state.group(group)
    if group_state.stopped is None:
        why = reason("refused.not_stopped", group=group)
        return [make_check("group", PreflightVerdict.BAD, why, reason("advice.why", group=group))], None
    spec = state.spec.groups[group]
    start_obstacle = (
        failover_blockers.expected_start_obstacle(state, facts, spec, group_state.stopped.since)
        if group_state.owner is None
        else None
    )
    if start_obstacle:
        return [make_check("nodes", PreflightVerdict.BAD, start_obstacle)], None
    started = replace(
        group_state,
        stopped=None,
        failed_on=(),
        trigger=Trigger.START,
        owner=None,
        former=group_state.owner or group_state.former,
    )
    state = replace(state, groups={**state.groups, group: started})
    checks, target = (
        [preflight_checks.check_maintenance(state, group)],
        to or placement.choose_node(state, facts, group),
    )
    if target is None:
        candidates = (x for x in placement.candidates(state, facts, group) if x.node in state.spec.groups[group].nodes)
        later = reason("check.starts_later", group=group, why=tuple(x.cause_with_name for x in candidates))
        return [*checks, make_check("target", PreflightVerdict.WARNING, later)], None
    failed_checks = [
        x for x in preflight_checks.check_target(state, facts, group, target, None) if x.verdict in _FAILING_VERDICTS
    ]
    checks += failed_checks if to else [replace(x, verdict=PreflightVerdict.NOTE) for x in failed_checks]
    if not (to and failed_checks):
        checks.append(
            make_check("target", PreflightVerdict.GOOD, reason("check.starts_on", group=group, target=target))
        )
    cleanup_notes = (
        []
        if start_obstacle or state.spec.is_single
        else [make_check("before", PreflightVerdict.NOTE, reason("check.cleans_first", group=group))]
    )
    return [*checks, *cleanup_notes], target


_FAILING_VERDICTS = (PreflightVerdict.WARNING, PreflightVerdict.BAD)


def check_switchover(
    state: ClusterState,
    facts: Facts,
    timings: Timings,
    group: GroupName,
    to: NodeName | None = None,
    report: NodeReport | None = None,
) -> Preflight:
    """Check a planned move of the group to the node `to`, or to the best spare."""
    group_state = state.group(group)
    target = to or placement.best_spare(state, facts, group)
    checks = [
        preflight_checks.check_maintenance(state, group),
        preflight_checks.check_no_other_move(state, group),
        preflight_checks.check_owner_can_stop(state, facts, timings, group),
        *preflight_checks.check_majority_after_fence(state, facts, group),
        *preflight_checks.check_pending_changes(state, group),
        *preflight_checks.check_target(state, facts, group, target, report),
    ]
    phases = ((stop_budget(state, group),) if group_state.owner else ()) + (start_budget(state, group),)
    return _build_preflight(
        "switchover",
        checks,
        group=group,
        source=group_state.owner,
        target=target,
        budget=phases,
        loss=switchover_risks(group_state.owner),
    )


def check_failover(
    state: ClusterState,
    facts: Facts,
    timings: Timings,
    group: GroupName,
    to: NodeName | None = None,
    report: NodeReport | None = None,
) -> Preflight:
    """Check a forced move of the group away from its unhealthy owner, to the node `to` or to the best spare."""
    group_state = state.group(group)
    target = to or placement.best_spare(state, facts, group)
    checks = [
        preflight_checks.check_maintenance(state, group),
        *preflight_checks.check_failover_justified(state, facts, timings, group),
    ]
    if group_state.owner is not None:
        checks.append(preflight_checks.check_off_is_provable(state, facts, group, group_state.owner))
    checks += preflight_checks.check_target(state, facts, group, target, report, gone=group_state.owner)
    loss = preflight_checks.failover_risks(state, group, group_state.owner) if group_state.owner else ()
    phases = (
        *(fence_and_expiry_budgets(state, group, group_state.owner, timings) if group_state.owner else ()),
        start_budget(state, group),
    )
    proof = (
        preflight_checks.describe_required_proof(state, timings, group, group_state.owner)
        if group_state.owner
        else None
    )
    return _build_preflight(
        "failover", checks, group=group, source=group_state.owner, target=target, budget=phases, loss=loss, proof=proof
    )


def check_standby(state: ClusterState, facts: Facts, node: NodeName) -> Preflight:
    """Check whether the node can go into standby, which moves all its groups away."""
    node_state = state.node(node)
    checks = []
    if state.spec.nodes[node].witness:
        step = reason("advice.witness_needs_nothing")
        checks.append(make_check("node", PreflightVerdict.BAD, reason("check.witness", node=node), step))
    elif node_state.standby:
        checks.append(make_check("node", PreflightVerdict.GOOD, reason("check.already_standby", node=node)))
    owned = [name for name in sorted(state.spec.groups) if state.group(name).owner == node]
    phases: tuple[PhaseBudget, ...] = ()
    for group in owned:
        if state.maintenance.on:
            checks.append(make_check(group, PreflightVerdict.NOTE, reason("check.moves_after_maintenance")))
            continue
        checks.append(preflight_checks.check_maintenance(state, group, group))
        checks += preflight_checks.check_destination(state, facts, group)
        checks += preflight_checks.check_stop_risks(state, facts, group, group)
        checks += preflight_checks.check_pending_changes(state, group, group)
        phases = _move_budget(state, group)
    if not owned:
        checks.append(make_check("groups", PreflightVerdict.GOOD, reason("check.owns_nothing", node=node)))
    checks += preflight_checks.check_remaining_spares(state, facts, node)
    return _build_preflight(
        "standby", checks, node=node, source=node, budget=phases, loss=switchover_risks(node) if owned else ()
    )


def check_ban(state: ClusterState, facts: Facts, timings: Timings, group: GroupName, node: NodeName) -> Preflight:
    group_state = state.group(group)
    phases, loss = tuple[PhaseBudget, ...](), tuple[Reason, ...]()
    if group_state.owner == node:
        phases, loss = (_move_budget(state, group), switchover_risks(node))
    checks = ban_findings(state, facts, timings, group, node)
    return _build_preflight("ban", checks, group=group, node=node, source=group_state.owner, budget=phases, loss=loss)


def check_restart(
    state: ClusterState, facts: Facts, timings: Timings, group: GroupName, resource: ResourceName
) -> Preflight:
    """Check a restart of one resource, or of the whole group if `resource` is ""."""
    group_state, spec = state.group(group), state.spec.groups[group]
    resource_names = [resource_spec.name for resource_spec in spec.resources]
    checks = [preflight_checks.check_maintenance(state, group)]
    if resource and resource not in resource_names:
        cause = reason("check.unknown_resource", group=group, resource=resource, known=tuple(resource_names))
        checks.append(make_check("resource", PreflightVerdict.BAD, cause))
    if group_state.phase is not Phase.ACTIVE or group_state.owner is None:
        cause = reason("check.not_active", group=group, phase=str(group_state.phase))
        checks.append(make_check("group", PreflightVerdict.BAD, cause, reason("advice.why", group=group)))
    else:
        checks.append(
            make_check("group", PreflightVerdict.GOOD, reason("check.active", group=group, owner=group_state.owner))
        )
        checks.append(preflight_checks.check_owner_can_stop(state, facts, timings, group, resource))
    if group_state.restart is not None and facts.at_ms < group_state.restart.ordered_at_ms + RESTART_STALE_MS:
        cause = reason(
            "check.already_restarting", subject=group_state.restart.resource or group, order=group_state.restart.id
        )
        checks.append(make_check("other restart", PreflightVerdict.BAD, cause, reason("advice.wait")))
    checks.append(preflight_checks.check_interrupted_resources(spec.resources, resource))
    running = pending_resource_changes.running_resources(state.spec, group, group_state)
    changed, deferred = (find(running, spec.resources) for find in (pending_changes, deferred_to_next_start))
    if changed := tuple(name for name in changed if resource in ("", name) and name not in deferred):
        checks.append(make_check("changes", PreflightVerdict.NOTE, reason("check.applies_changes", resources=changed)))
    restarted = (
        [resource_spec for resource_spec in spec.resources if resource_spec.name == resource]
        if resource
        else list(spec.resources)
    )
    timeouts_ms = [
        (resource_spec.stop_timeout_ms or 0) + (resource_spec.start_timeout_ms or 0)
        for resource_spec in restarted
        if resource_spec.stop_timeout_ms and resource_spec.start_timeout_ms
    ]
    limit_ms = sum(timeouts_ms) if len(timeouts_ms) == len(restarted) and timeouts_ms else None
    phases = (PhaseBudget(phase="restart", limit_ms=limit_ms),)
    return _build_preflight(
        "restart",
        checks,
        group=group,
        resource=resource,
        source=group_state.owner,
        target=group_state.owner,
        budget=phases,
    )


def check_stop(state: ClusterState, facts: Facts, timings: Timings, group: GroupName) -> Preflight:
    owner, checks = state.group(group).owner, stop_findings(state, facts, timings, group)
    if owner is None:
        return _build_preflight("stop", checks, group=group)
    phases = (stop_budget(state, group),)
    return _build_preflight("stop", checks, (reason("risk.service_ends"),), group=group, source=owner, budget=phases)


def check_start(state: ClusterState, facts: Facts, group: GroupName, to: NodeName | None) -> Preflight:
    checks, target = start_findings(state, facts, group, to)
    return _build_preflight("start", checks, group=group, target=target, budget=(start_budget(state, group),))


def check_command(
    state: ClusterState, facts: Facts, timings: Timings, ask: PreflightRequest, report: NodeReport | None = None
) -> Preflight:
    """Run the checks for the command that `ask` names."""
    match ask.order:
        case "switchover":
            return check_switchover(state, facts, timings, ask.group, ask.to, report)
        case "failover":
            return check_failover(state, facts, timings, ask.group, ask.to, report)
        case "standby":
            return check_standby(state, facts, ask.node)
        case "stop":
            return check_stop(state, facts, timings, ask.group)
        case "start":
            return check_start(state, facts, ask.group, ask.to)
        case "ban":
            assert ask.to is not None, "a ban names its node"
            return check_ban(state, facts, timings, ask.group, ask.to)
        case _:
            return check_restart(state, facts, timings, ask.group, ask.resource)


def _move_budget(state: ClusterState, group: GroupName) -> tuple[PhaseBudget, ...]:
    return stop_budget(state, group), start_budget(state, group)


def _build_preflight(
    order: str,
    checks: Iterable[PreflightCheck],
    loss: tuple[Reason, ...] = (),
    proof: Reason | None = None,
    **fields: Any,
) -> Preflight:
    """Combine the checks into one result. `loss` lists what the command puts at risk."""
    results = tuple(checks)
    refusals = tuple(_describe_finding(check) for check in results if check.verdict is PreflightVerdict.BAD)
    warnings = tuple(_describe_finding(check) for check in results if check.verdict is PreflightVerdict.WARNING)
    return Preflight(
        order=order,
        checks=results,
        refusals=refusals,
        warnings=warnings,
        loss=tuple(map(render_reason, loss)),
        loss_causes=loss,
        proof=render_reason(proof),
        proof_cause=proof,
        **fields,
    )


def _describe_finding(check: PreflightCheck) -> str:
    return f"{check.reason} ({check.next_step})" if check.next_step else check.reason
