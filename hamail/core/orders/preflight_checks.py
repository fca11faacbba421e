"""The individual preflight checks: of the target node, of the group and its owner, and of a command's risks.

Preflight checks run before a command such as a switchover, and `preflight` combines them for each command. A group's
owner is the node that runs it now, and the target is the node that it would move to.
"""

from hamail.core.decide import client_outages, cluster_facts, connectivity, failover_check, placement
from hamail.core.decide.cluster_facts import Facts
from hamail.core.decide.coordinator import fence_attempts
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.client_access import ClientAccess, describe_ports
from hamail.core.model.cluster_spec import RequiredProof, ResourceSpec, Timings
from hamail.core.model.node_report import NodeReport
from hamail.core.model.plan import NodeFacts
from hamail.core.model.preflight import PreflightCheck, PreflightVerdict
from hamail.core.model.reason import Reason, reason
from hamail.core.model.rehearsals import SpareProof
from hamail.core.model.resource_kinds import ResourceKind, resource_kind
from hamail.core.model.resource_reports import (
    CAUSE_ADDRESS_CONFLICT,
    CAUSE_STORAGE_CLAIM,
    CAUSE_STORAGE_HELD,
    CAUSE_UNWATCHED,
    administrators_order,
    describe_flaws,
)
from hamail.core.model.state import ClusterState, Phase
from hamail.core.resource_order import direct_dependents
from hamail.core.state import placement_vetoes, resource_changes
from hamail.core.state.proof_of_stop import (
    DOUBTFUL_PHASES,
    RUNNING_PHASES,
    trusted_devices,
    why_lease_expiry_is_no_proof,
)
from hamail.core.wording import render_remedy, render_statement


def make_check(name: str, verdict: PreflightVerdict, cause: Reason, step: Reason | None = None) -> PreflightCheck:
    """Build the result of a preflight check. If `step` is given, it replaces the advice that `cause` contains."""
    cause = Reason(cause.code, cause.values, step or cause.remedy)
    return PreflightCheck(
        name=name, verdict=verdict, reason=render_statement(cause), next_step=render_remedy(cause), cause=cause
    )


CLOCK_NOTE_US = 1_000_000  # A clock that is off by this many microseconds gets a note.
CLOCK_WARNING_US = 30_000_000  # A clock that is off by this many microseconds gets a warning.


def check_target(
    state: ClusterState,
    facts: Facts,
    group: GroupName,
    target: NodeName | None,
    report: NodeReport | None,
    gone: NodeName | None = None,
) -> list[PreflightCheck]:
    """Check whether `target` can take the group. The node `gone` will be off after the move, so it is no spare."""
    owner = state.group(group).owner
    if stop_veto := placement_vetoes.stop_veto(group, state.group(group)):
        return [make_check("group", PreflightVerdict.BAD, stop_veto)]
    if target is None:
        others = [
            candidate
            for candidate in placement.candidates(state, facts, group)
            if candidate.node in state.spec.groups[group].nodes
        ]
        refusals = [_refusal_reason(candidate.node, candidate.cause) for candidate in others if candidate.node != owner]
        return [
            make_check("target", PreflightVerdict.BAD, why)
            for why in refusals or [reason("check.only_node", group=group)]
        ]
    if target == owner:
        return [_invalid_target(state, group, target, reason("check.already_owner", target=target, group=group))]
    if configuration_veto := placement_vetoes.configuration_veto(state.spec, group, target):
        return [_invalid_target(state, group, target, _refusal_reason(target, configuration_veto))]
    if storage_claim := failover_check.why_no_node_can_start(state, facts, group, (CAUSE_STORAGE_CLAIM,)):
        return [make_check("storage claim", PreflightVerdict.BAD, storage_claim, reason("advice.reclaim", owner=owner))]
    eligibility = _check_eligible(state, facts, group, target)
    if eligibility.verdict is PreflightVerdict.BAD:
        return [eligibility]
    return [
        eligibility,
        _check_start_test(facts, group, target, report),
        *_check_same_users(state, facts, group, target, report, planned=gone is None),
        *_check_release(facts, group, target, report, planned=gone is None),
        *_check_mail_outside_storage(facts, group, owner),
        _check_recent_failure(state, facts, group, target),
        *_check_gateway(facts, group, target),
        _check_fence_device(state, facts, group, target),
        *_check_storage(state, group, target, report),
        _check_clock(target, report),
        _check_spare_afterwards(state, facts, group, target, gone),
    ]


def _refusal_reason(node: NodeName, why: Reason) -> Reason:
    return reason("candidate.refused", node=node, why=why, remedy=why.remedy)


def _invalid_target(state: ClusterState, group: GroupName, target: NodeName, cause: Reason) -> PreflightCheck:
    """Return a failed check for a node that can never be the move's target, and suggest the other nodes."""
    names = tuple(node_name for node_name in state.spec.groups[group].nodes if node_name != target)
    return make_check("target", PreflightVerdict.BAD, cause, reason("advice.name_other", nodes=names, group=group))


def _check_eligible(state: ClusterState, facts: Facts, group: GroupName, target: NodeName) -> PreflightCheck:
    """Check that the target is online, has joined, is ready, and is not vetoed."""
    why = placement.why_ineligible(state, facts, group, target)
    if why:
        return make_check("target", PreflightVerdict.BAD, _refusal_reason(target, why))
    return make_check("target", PreflightVerdict.GOOD, reason("check.target_ready", target=target))


def _newest_facts(
    facts: Facts, group: GroupName, target: NodeName, report: NodeReport | None
) -> NodeReport | NodeFacts:
    """Return the target's fresh report if that has tested the group, and otherwise what its heartbeats have said."""
    return report if report is not None and group in report.spare else facts.node(target)


def _check_start_test(facts: Facts, group: GroupName, target: NodeName, report: NodeReport | None) -> PreflightCheck:
    """Check the target's last test of whether it could start the group (service settings, storage, disk space)."""
    name = "tested"
    newest = _newest_facts(facts, group, target, report)
    error = newest.spare.get(group)
    folders = newest.unlinked.get(group)
    if error is None:
        return make_check(name, PreflightVerdict.UNKNOWN, reason("check.untested", target=target, group=group))
    if not error and not folders:
        if report is not None and (report.spare_is_old or group not in report.spare):
            return make_check(name, PreflightVerdict.UNKNOWN, reason("check.not_retested", target=target))
        return make_check(name, PreflightVerdict.GOOD, reason("check.test_passed", target=target, group=group))
    step = reason("advice.correct_target", target=target)
    if not error:
        return make_check(
            name, PreflightVerdict.WARNING, reason("check.mail_not_linked", target=target, folders=folders), step
        )
    return make_check(
        name, PreflightVerdict.WARNING, reason("check.test_failed", group=group, target=target, detail=error), step
    )


def _check_same_users(
    state: ClusterState, facts: Facts, group: GroupName, target: NodeName, report: NodeReport | None, *, planned: bool
) -> list[PreflightCheck]:
    """Check that the target would serve the same users. Only a planned move is refused, and only if it could harm."""
    newest = _newest_facts(facts, group, target, report)
    owner = state.group(group).owner
    serving = not client_outages.serves_nobody(state, facts, group)
    findings = []
    if flaws := newest.flaws.get(group, ()):
        troubles = facts.node(owner or "").troubles.get(group, {})
        is_harmful = any(
            flaw.outage or (serving and not flaw.is_part_of(troubles.get(flaw.resource))) for flaw in flaws
        )
        cause = reason("check.target_flawed", target=target, detail=describe_flaws(flaws))
        findings.append(("users", cause, reason("advice.correct_target", target=target), is_harmful))
    proof = facts.node(target).proofs.get(group, SpareProof())
    if owner and (names := newest.differences.get(group)):
        cause = reason("check.target_differs", target=target, owner=owner, names=names)
        advice = reason("advice.equal_by_hand") if proof.releases else reason("advice.sync")
        findings.append(("settings", cause, advice, serving))
    if owner and proof.unsettled and not proof.releases:
        cause = reason("check.target_no_twin", target=target, owner=owner, names=proof.unsettled)
        findings.append(("twin", cause, reason("advice.sync"), False))
    if owner and (ports := facts.node(owner).clients.get(group, ClientAccess()).closed.get(target)):
        cause = reason("clients.closed", node=target, ports=describe_ports(ports))
        findings.append(("firewall", cause, reason("advice.open_ports", node=target), True))
    troubles = facts.node(owner or "").troubles.get(group, {})
    kept_stopped = state.group(group).stopped_services
    if order := administrators_order({name: troubles[name] for name in troubles if name not in kept_stopped}):
        resource, trouble = order
        if trouble.paused:
            cause = reason("check.releases_paused", owner=owner, setting=trouble.paused, target=target)
        else:
            cause = reason("check.starts_stopped", resource=resource, owner=owner, target=target)
        findings.append(("paused", cause, reason("advice.end_order", owner=owner), True))
    refusal = PreflightVerdict.WARNING
    note = PreflightVerdict.NOTE
    return [
        make_check(name, refusal, cause, step) if planned and is_harmful else make_check(name, note, cause)
        for name, cause, step, is_harmful in findings
    ]


def _check_release(
    facts: Facts, group: GroupName, target: NodeName, report: NodeReport | None, *, planned: bool
) -> list[PreflightCheck]:
    """Check a target with another release of the operating system. Its settings need a passed rehearsal."""
    newest = _newest_facts(facts, group, target, report)
    proof = newest.proofs.get(group)
    if proof is None or proof.releases is None:
        return []
    name = "release"
    cause = reason("check.other_release", target=target, release=proof.releases.spare, active=proof.releases.active)
    if planned and proof.untested:
        cause = reason("check.release_untested", difference=cause, why=proof.untested)
        return [make_check(name, PreflightVerdict.WARNING, cause, reason("advice.rehearse", target=target))]
    return [make_check(name, PreflightVerdict.NOTE, cause)]


def _check_mail_outside_storage(facts: Facts, group: GroupName, owner: NodeName | None) -> list[PreflightCheck]:
    detail = facts.node(owner).outside.get(group) if owner and facts.node(owner).alive else None
    if not detail:
        return []
    cause = reason("check.mail_outside", owner=owner, detail=detail)
    step = reason("advice.correct_first")
    return [make_check("mail folders", PreflightVerdict.WARNING, cause, step)]


def _check_gateway(facts: Facts, group: GroupName, target: NodeName) -> list[PreflightCheck]:
    cause = reason("check.target_no_gateway", target=target, group=group)
    return [make_check("gateway", PreflightVerdict.WARNING, cause)] if facts.node(target).gateway.counts_as_lost else []


def _check_recent_failure(state: ClusterState, facts: Facts, group: GroupName, target: NodeName) -> PreflightCheck:
    name = "recent failure"
    cause = placement.recent_failure_reason(state, facts, group, target)
    if not cause:
        return make_check(name, PreflightVerdict.GOOD, reason("check.no_recent_failure", group=group, target=target))
    return make_check(name, PreflightVerdict.WARNING, cause, reason("advice.investigate", group=group))


def _check_fence_device(state: ClusterState, facts: Facts, group: GroupName, target: NodeName) -> PreflightCheck:
    """Check that the target could be fenced later, because otherwise its failure would need an administrator."""
    name = "fence device"
    if not state.spec.fence_devices_for(target):
        needed = state.spec.groups[group].requires is RequiredProof.FENCING
        return make_check(name, PreflightVerdict.NOTE, reason("check.target_no_device", target=target, needed=needed))
    problems = failover_check.device_problems(state, facts, target, already_off=False)
    checked = {
        fence_device.name
        for fence_device, by in fence_attempts(state, facts, target)
        if fence_device.name in facts.node(by).fence_ready
    }
    ready = sorted(device for device, problem in problems.items() if not problem and device in checked)
    if ready:
        return make_check(
            name, PreflightVerdict.GOOD, reason("check.target_fenceable", target=target, devices=tuple(ready))
        )
    broken = [reason("list.item", name=device, why=problem) for device, problem in sorted(problems.items()) if problem]
    if broken:
        cause = reason("check.target_devices_failing", target=target, devices=tuple(broken))
        return make_check(name, PreflightVerdict.WARNING, cause, reason("advice.repair_device"))
    return make_check(name, PreflightVerdict.UNKNOWN, reason("check.target_devices_unchecked", target=target))


def _check_storage(
    state: ClusterState, group: GroupName, target: NodeName, report: NodeReport | None
) -> list[PreflightCheck]:
    """Check that the target sees each of the group's storage devices."""
    name = "storage"
    storage = report.machine.storage if report is not None and report.machine is not None else None
    if storage is None:
        why = report.machine_problem if report is not None else ""
        return [make_check(name, PreflightVerdict.UNKNOWN, reason("check.storage_unknown", target=target, why=why))]
    result = []
    for key, facts in sorted(storage.items()):
        if key.partition("/")[0] != group:
            continue
        if facts.present:
            result.append(
                make_check(
                    name, PreflightVerdict.GOOD, reason("check.storage_seen", target=target, device=facts.device)
                )
            )
        else:
            cause = reason("check.storage_missing", target=target, device=facts.device, detail=facts.problem)
            result.append(make_check(name, PreflightVerdict.BAD, cause, reason("advice.check_storage")))
    return result


def _check_clock(target: NodeName, report: NodeReport | None) -> PreflightCheck:
    """Check the largest difference between the target's clock and those of its peers."""
    name = "clock"
    offsets_us = (
        [] if report is None else [link.offset_us for link in report.links.values() if link.offset_us is not None]
    )
    if not offsets_us:
        return make_check(name, PreflightVerdict.UNKNOWN, reason("check.clock_unknown", target=target))
    worst_us = max(abs(us) for us in offsets_us)
    cause = reason("check.clock_offset", target=target, offset_us=worst_us)
    if worst_us < CLOCK_NOTE_US:
        return make_check(name, PreflightVerdict.GOOD, cause)
    verdict = PreflightVerdict.WARNING if worst_us >= CLOCK_WARNING_US else PreflightVerdict.NOTE
    return make_check(name, verdict, cause, reason("advice.set_clocks"))


def _check_spare_afterwards(
    state: ClusterState, facts: Facts, group: GroupName, target: NodeName, gone: NodeName | None
) -> PreflightCheck:
    """Check which nodes could take over from the target after the move."""
    name = "afterwards"
    listed = [node_name for node_name in state.spec.groups[group].nodes if node_name not in (target, gone)]
    others = [node_name for node_name in listed if placement.can_start(state, facts, group, node_name)]
    if others and (why := failover_check.failover_obstacle(state, facts, group, target)):
        return make_check(name, PreflightVerdict.NOTE, reason("check.no_failover", target=target, why=why))
    if others:
        return make_check(name, PreflightVerdict.GOOD, reason("check.spare", others=tuple(others), target=target))
    return make_check(name, PreflightVerdict.NOTE, reason("check.no_spare", target=target, gone=gone))


def check_destination(state: ClusterState, facts: Facts, group: GroupName) -> list[PreflightCheck]:
    """Check the node that would get the group when its owner must give it up.

    If no node can take it, only warn, because mail would be down but no data would be at risk.
    """
    if (target := placement.best_spare(state, facts, group)) is not None:
        checks = check_target(state, facts, group, target, None)
        destination = make_check(group, PreflightVerdict.GOOD, reason("check.goes_to", group=group, target=target))
        shown = (PreflightVerdict.WARNING, PreflightVerdict.BAD)
        return [destination, *(check for check in checks if check.verdict in shown)]
    checks = check_target(state, facts, group, None, None)
    step = reason("advice.force_stop")
    why = [check.cause for check in checks if check.cause]
    return [make_check(group, PreflightVerdict.WARNING, reason("check.would_stop", group=group, why=tuple(why)), step)]


def check_remaining_spares(state: ClusterState, facts: Facts, node: NodeName) -> list[PreflightCheck]:
    """Report the groups that have no spare while this node is in standby."""
    checks = []
    for group, spec in sorted(state.spec.groups.items()):
        able_nodes = [
            node_name
            for node_name in spec.nodes
            if node_name != node and placement.can_start(state, facts, group, node_name)
        ]
        if node in spec.nodes and len(able_nodes) == 1:
            cause = reason("check.no_spare_in_standby", node=node, group=group, remaining=able_nodes[0])
            checks.append(make_check("afterwards", PreflightVerdict.NOTE, cause))
    return checks


def check_pending_changes(state: ClusterState, group: GroupName, name: str = "changes") -> list[PreflightCheck]:
    """Report configuration changes that the group has not applied yet, because a move would put them into effect."""
    changes = state.group(group).changes
    if changes is None or not (
        names := resource_changes.pending_changes(changes.running, state.spec.groups[group].resources)
    ):
        return []
    if changes.problem:
        cause = reason("check.change_failed", group=group, problem=changes.problem)
        return [make_check(name, PreflightVerdict.WARNING, cause, reason("advice.change_failed", group=group))]
    return [make_check(name, PreflightVerdict.NOTE, reason("check.applies_changes", resources=names))]


def check_maintenance(state: ClusterState, group: GroupName, name: str = "maintenance") -> PreflightCheck:
    why = placement_vetoes.maintenance_reason(state, group)
    if not why:
        return make_check(name, PreflightVerdict.GOOD, reason("check.no_maintenance"))
    step = reason("advice.end_maintenance") if state.maintenance.on else None
    return make_check(name, PreflightVerdict.BAD, why, step)


def check_no_other_move(state: ClusterState, group: GroupName) -> PreflightCheck:
    group_state = state.group(group)
    name = "other move"
    if group_state.phase in (Phase.ACTIVE, Phase.IDLE) and not (group_state.move and group_state.phase is Phase.ACTIVE):
        return make_check(name, PreflightVerdict.GOOD, reason("check.at_rest"))
    if group_state.phase is Phase.STARTING:
        cause = reason("check.still_starting", group=group, owner=group_state.owner)
        return make_check(name, PreflightVerdict.WARNING, cause, reason("advice.wait_for_start"))
    wait = (
        reason("advice.wait_or_cancel", move=group_state.move)
        if group_state.move
        else reason("advice.wait_or_why", group=group)
    )
    step = reason("advice.failover", group=group) if group_state.phase in DOUBTFUL_PHASES else wait
    return make_check(
        name,
        PreflightVerdict.BAD,
        reason("check.moving", group=group, phase=str(group_state.phase), why=group_state.sentence),
        step,
    )


def why_owner_unhealthy(state: ClusterState, facts: Facts, timings: Timings, node: NodeName) -> Reason | None:
    """Return why the owner cannot be relied on to stop cleanly."""
    node_facts = facts.node(node)
    if node_facts.suspected or not node_facts.alive:
        return reason("check.owner_not_heard", node=node, silent_ms=node_facts.silent_ms)
    if cluster_facts.is_log_stuck(facts, node, timings):
        return reason("check.owner_stuck", node=node)
    if not node_facts.ready and not node_facts.restarting:
        return reason("check.owner_not_ready", node=node, why=node_facts.problem)
    return None


def check_owner_can_stop(
    state: ClusterState, facts: Facts, timings: Timings, group: GroupName, resource: str = ""
) -> PreflightCheck:
    """Check that the owner can stop the group. If `resource` is given, check only that resource and its dependents."""
    owner = state.group(group).owner
    if owner is None:
        return make_check("source", PreflightVerdict.NOTE, reason("check.only_started", group=group))
    why = why_owner_unhealthy(state, facts, timings, owner)
    if why:
        step = reason("advice.failover", group=group)
        return make_check("source", PreflightVerdict.BAD, reason("check.owner_cannot_stop", why=why, group=group), step)
    fine = make_check("source", PreflightVerdict.GOOD, reason("check.owner_can_stop", owner=owner, group=group))
    return next(iter(check_stop_risks(state, facts, group, resource=resource)), fine)


def check_majority_after_fence(state: ClusterState, facts: Facts, group: GroupName) -> list[PreflightCheck]:
    """Report if fencing the owner would cost the cluster its majority.

    A stop that fails needs a fence. Without one, a planned move would leave the group down.
    """
    owner = state.group(group).owner
    why = connectivity.why_every_fence_ends_majority(state.spec, facts, owner) if owner else None
    if why is None:
        return []
    verdict = PreflightVerdict.NOTE if client_outages.serves_nobody(state, facts, group) else PreflightVerdict.WARNING
    cause = reason("check.stop_without_fence", owner=owner, why=why)
    return [make_check("majority", verdict, cause, reason("advice.restore_majority"))]


def check_stop_risks(
    state: ClusterState, facts: Facts, group: GroupName, name: str = "source", resource: str = ""
) -> list[PreflightCheck]:
    """Report problems that make a planned stop risky.

    Either the stop could fail and lead to a fence, or no node would be able to start the group again.
    """
    owner = state.group(group).owner
    resources = state.spec.groups[group].resources
    stopped = {resource} if resource else {r.name for r in resources}
    for _ in resources:
        stopped |= {r.name for r in resources if stopped.intersection(r.after)}
    troubles = facts.node(owner).troubles.get(group, {}) if owner else {}
    concerned = [trouble for resource_name, trouble in sorted(troubles.items()) if resource_name in stopped]
    risks = []
    if detail := "; ".join(t.text for t in concerned if t.cause in (CAUSE_STORAGE_HELD, CAUSE_UNWATCHED)):
        risks.append(reason("check.stop_may_fail", owner=owner, group=group, detail=detail))
    if detail := "; ".join(t.text for t in concerned if t.cause in (CAUSE_ADDRESS_CONFLICT, CAUSE_STORAGE_CLAIM)):
        risks.append(reason("check.no_way_back", owner=owner, group=group, detail=detail))
    return [make_check(name, PreflightVerdict.WARNING, cause, reason("advice.correct_first")) for cause in risks]


def check_failover_justified(
    state: ClusterState, facts: Facts, timings: Timings, group: GroupName
) -> list[PreflightCheck]:
    """Check that the owner is unhealthy or already being replaced, as a failover requires."""
    name = "source"
    group_state = state.group(group)
    if group_state.owner is None:
        return [
            make_check(
                name,
                PreflightVerdict.BAD,
                reason("check.no_owner", group=group),
                reason("advice.switchover_or_why", group=group),
            )
        ]
    why = why_owner_unhealthy(state, facts, timings, group_state.owner)
    if group_state.phase in DOUBTFUL_PHASES:
        return [
            make_check(
                name,
                PreflightVerdict.GOOD,
                reason("check.failover_under_way", owner=group_state.owner, why=group_state.sentence),
            )
        ]
    if why:
        return [make_check(name, PreflightVerdict.GOOD, why)]
    if group_state.phase in RUNNING_PHASES:
        cause = reason("check.owner_healthy", owner=group_state.owner, group=group)
        return [make_check(name, PreflightVerdict.BAD, cause, reason("advice.switchover", group=group))]
    cause = reason("check.owner_stopping", owner=group_state.owner, group=group)
    return [make_check(name, PreflightVerdict.BAD, cause, reason("advice.wait_or_fence", owner=group_state.owner))]


def check_off_is_provable(state: ClusterState, facts: Facts, group: GroupName, owner: NodeName) -> PreflightCheck:
    """Check that a fence or the expiry of the lease can prove that the owner is off."""
    name = "proof"
    why_no_wait = why_lease_expiry_is_no_proof(
        state.spec.groups[group].requires, state.group(group), state.node(owner), state.maintenance
    )
    devices = state.spec.fence_devices_for(owner)
    if not devices and why_no_wait:
        cause = reason("check.owner_no_device", owner=owner)
        return make_check(name, PreflightVerdict.BAD, cause, reason("advice.switch_off", owner=owner))
    if not devices:
        return make_check(name, PreflightVerdict.GOOD, reason("check.expiry", owner=owner))
    if why_no_wait and (why := connectivity.why_every_fence_ends_majority(state.spec, facts, owner)):
        remedy = reason("remedy.restore_majority", nodes=why.values["nodes"], node=owner)
        return make_check(name, PreflightVerdict.BAD, reason("check.unprovable", owner=owner, why=why), remedy)
    problems = failover_check.device_problems(state, facts, owner, already_off=False)
    if ready := sorted(device for device, problem in problems.items() if not problem):
        return make_check(
            name, PreflightVerdict.GOOD, reason("check.owner_fenceable", owner=owner, devices=tuple(ready))
        )
    if not why_no_wait:
        return make_check(name, PreflightVerdict.NOTE, reason("check.expiry_only", owner=owner))
    if not problems:
        cause = reason("check.unprovable", owner=owner, why=failover_check.why_no_fence_device(state, owner))
        return make_check(name, PreflightVerdict.BAD, cause, reason("advice.switch_off", owner=owner))
    broken = tuple(reason("list.item", name=device, why=problem) for device, problem in problems.items())
    cause = reason("check.owner_devices_failing", owner=owner, devices=broken)
    return make_check(name, PreflightVerdict.WARNING, cause, reason("advice.confirm_fence", owner=owner))


def switchover_risks(source: NodeName | None) -> tuple[Reason, ...]:
    """Return what a switchover puts at risk, for the administrator to confirm."""
    if source is None:
        return ()
    return (reason("risk.sessions_end"),)


def failover_risks(state: ClusterState, group: GroupName, owner: NodeName) -> tuple[Reason, ...]:
    """Return what a failover from `owner` puts at risk, for the administrator to confirm."""
    spec = state.spec.groups[group]
    mirrored = any(
        resource.replication and resource_kind(resource) is ResourceKind.STORAGE for resource in spec.resources
    )
    if mirrored or spec.requires is RequiredProof.COPIES:
        mail_risk = reason("risk.mail_mirrored")
    else:
        mail_risk = reason("risk.mail_kept") if spec.shared_storage else reason("risk.unreplicated_mail", owner=owner)
    risks = [reason("risk.sessions_drop"), mail_risk, reason("risk.unsynced_data")]
    others = [
        group_name
        for group_name in sorted(state.spec.groups)
        if group_name != group and state.group(group_name).owner == owner
    ]
    if others and trusted_devices(state.spec, state.node, owner):
        risks.append(reason("risk.other_groups", owner=owner, others=tuple(others)))
    return tuple(risks)


def describe_required_proof(state: ClusterState, timings: Timings, group: GroupName, owner: NodeName) -> Reason:
    """Describe the proof that the owner is off, such as a fence, which is needed before the group starts elsewhere."""
    requires = state.spec.groups[group].requires
    ways = []
    devices = [device.name for device in trusted_devices(state.spec, state.node, owner)]
    if devices:
        ways.append(reason("risk.proof_fence", owner=owner, devices=tuple(devices)))
    if not why_lease_expiry_is_no_proof(requires, state.group(group), state.node(owner), state.maintenance):
        wait_ms = timings.watchdog_wait_ms if requires is RequiredProof.WATCHDOG else timings.wait_ms
        ways.append(
            reason("risk.proof_expiry", owner=owner, watchdog=requires is RequiredProof.WATCHDOG, wait_ms=wait_ms)
        )
    if not ways:
        return reason("risk.proof_operator", owner=owner)
    begun = state.group(group).phase in DOUBTFUL_PHASES
    return reason("risk.proof", ways=tuple(ways), owner=owner, begun=begun)


def check_interrupted_resources(resources: tuple[ResourceSpec, ...], resource: ResourceName) -> PreflightCheck:
    """Report which other resources a restart interrupts."""
    if not resource:
        return make_check("interrupts", PreflightVerdict.NOTE, reason("check.restarts_all"))
    dependents, todo = [], [resource]
    while todo:
        new_dependents = [
            resource_spec.name
            for resource_spec in direct_dependents(resources, todo.pop())
            if resource_spec.name not in dependents
        ]
        dependents += new_dependents
        todo += new_dependents
    names = [resource_spec.name for resource_spec in resources if resource_spec.name in dependents]
    if not names:
        return make_check("interrupts", PreflightVerdict.GOOD, reason("check.no_dependents", resource=resource))
    return make_check(
        "interrupts", PreflightVerdict.NOTE, reason("check.dependents", resources=tuple(names), resource=resource)
    )
