"""Builds the details of a group for `hamailctl status` and `why`: addresses, failures, copies and policy.

A group's owner is the node that runs it, and a copy is a node's replica of a disk or a database. The `View` records
that are built here are only displayed, and no decision depends on them.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import asdict, replace

from hamail.core import resource_order
from hamail.core.decide import client_outages, network_loss_moves, placement
from hamail.core.decide.cluster_facts import Facts
from hamail.core.model.base import GroupName, Milestone, NodeName, ResourceName
from hamail.core.model.client_access import describe_outages
from hamail.core.model.cluster_spec import GroupSpec, RateLimit, RequiredProof
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.resource_kinds import ResourceKind, effective_kinds
from hamail.core.model.resource_reports import CopyReport, Data, Link, Peer, Role, without_resource_name
from hamail.core.model.state import ClusterState, CopyRecord, FailureRecord, Phase
from hamail.core.model.status import Candidate, CopyView, FailoverLimitView, FailureView, PolicyView, Status
from hamail.core.orders import scheduled_moves
from hamail.core.state import failure_policy, placement_vetoes, replica_eligibility, resource_changes
from hamail.core.timing import timings_of
from hamail.core.wording import render_reason

# How long the status shows a failure: a full day, so that a failure at night is still seen in the morning.
FAILURE_SHOWN_MS = 86_400_000
WORKING_STATES = ("up", "degraded")
NOT_WORKING_STATES = ("failed", "down", "starting", "stopping")


def floating_addresses(spec: GroupSpec) -> tuple[str, ...]:
    """Return the group's IP addresses without prefix lengths."""
    return tuple(dict.fromkeys(GroupParts(spec).written_addresses))


def resources_without_storage(spec: GroupSpec, states: Mapping[ResourceName, str]) -> dict[ResourceName, ResourceName]:
    """Map each resource that is reported as running, although its storage is down, to that storage.

    Such reports are outdated: the executor stops these resources while it restarts the storage, but reports only the
    final result.
    """
    broken = [name for name, state in states.items() if state in NOT_WORKING_STATES]
    parts = effective_kinds(spec.resources) if broken else {}
    return {
        name: storage
        for storage in broken
        if parts[storage] is ResourceKind.STORAGE
        for name in resource_order.all_dependents(spec.resources, storage)
        if states[name] in WORKING_STATES
    }


def moved_from(state: ClusterState, group: GroupName) -> NodeName | None:
    """Return the node on which the group's last move began."""
    return next((move.source for move in reversed(state.moves) if move.group == group), None)


def failure_views(state: ClusterState, group: GroupName, at_ms: int) -> tuple[FailureView, ...]:
    return (*unresolved_failures(state, group, at_ms), *_restart_views(state, group, at_ms))


def unresolved_failures(state: ClusterState, group: GroupName, at_ms: int) -> Iterator[FailureView]:
    """Yield the last failure of the group on each node, unless the group has run successfully on that node since.

    Failures are dropped after a day. Failures of replicated resources are kept, because no test on a spare can show
    that promoting its replica works again.
    """
    group_state = state.group(group)
    for node in state.spec.groups[group].nodes if group_state.failures else ():
        failure = next(
            (record for record in reversed(group_state.failures) if record.node == node and record.resource), None
        )
        if failure is None or (group_state.owner == node and group_state.phase is Phase.ACTIVE):
            continue
        if at_ms - failure.at_ms >= FAILURE_SHOWN_MS and failure.resource not in group_state.copies:
            continue
        moves = [move for move in reversed(state.moves) if move.group == group]
        if not any(move.target == node and move.stamps.get(Milestone.DONE, 0) > failure.at_ms for move in moves):
            earlier = (move for move in moves if node in move.failures and move.started_at_ms <= failure.at_ms)
            yield _failure_view(failure, next((move.failures[node] for move in earlier), ""))


def _restart_views(state: ClusterState, group: GroupName, at_ms: int) -> Iterator[FailureView]:
    """Yield the last restart of each resource that was recently restarted on the owner."""
    group_state = state.group(group)
    if group_state.owner is None or not group_state.restarts:
        return
    counts = failure_policy.restart_counts(state.spec.groups[group], group_state, group_state.owner, at_ms)
    for resource, count in counts.items():
        last = next(
            record
            for record in reversed(group_state.restarts)
            if (record.node, record.resource) == (group_state.owner, resource)
        )
        place = ("restart", group, group_state.owner, resource)
        events = (
            event for event in reversed(state.events) if (event.kind, event.group, event.node, event.resource) == place
        )
        yield _failure_view(last, next((event.sentence for event in events), ""), count)


def _failure_view(failure: FailureRecord, why: Text, restarts: int = 0) -> FailureView:
    view = FailureView(resource=failure.resource, node=failure.node, at_ms=failure.at_ms, error="", restarts=restarts)
    error = _original_error(why)
    match error:
        case Reason("clients.move", {"detail": str(detail)} as values):
            return replace(view, error=detail, unserved=True, unit=str(values.get("unit") or ""))
    return replace(view, error=without_resource_name(render_reason(error), failure.resource))


def _original_error(why: Text) -> Text:
    """Return the error from the program or its agent, without the sentences that hamail has put around it."""
    match why:
        case (
            Reason("move.not_started" | "move.not_kept", {"why": Reason() | str() as inner})
            | Reason("repair.given_up", {"failure": Reason() | str() as inner})
            | Reason(
                "move.resource_error" | "repair.restart_failed" | "event.restarted",
                {"detail": Reason() | str() as inner},
            )
        ):
            return _original_error(inner)
    return why


def copy_views(state: ClusterState, facts: Facts, group: GroupName) -> tuple[CopyView, ...]:
    """Return the group's replicas for display, combining their records in the log with the agents' reports."""
    spec = state.spec.groups[group]
    return tuple(
        _copy_view(state, facts, group, resource, node)
        for resource in replica_eligibility.replicated_resources(spec)
        for node in spec.nodes
    )


def _copy_view(state: ClusterState, facts: Facts, group: GroupName, resource: ResourceName, node: NodeName) -> CopyView:
    def heard(name: NodeName | None) -> CopyReport | None:
        return placement.copy_report(facts, group, resource, name) if name and facts.node(name).alive else None

    group_state = state.group(group)
    report = heard(node)
    recorded = group_state.copies.get(resource, {}).get(node)
    primary = heard(group_state.owner)
    copy = recorded or CopyRecord()
    peer = primary.peers.get(node) if primary is not None else None
    cause = _copy_condition(group, resource, node, recorded, report, peer)
    return CopyView(
        resource=resource,
        node=node,
        role=report.role if report is not None else "unknown",
        current=copy.current,
        since_ms=copy.since_ms,
        state=render_reason(cause),
        cause=cause,
        generation=(report and report.generation) or copy.generation,
        link=peer.link if peer is not None else "",
        lag_bytes=peer.lag_bytes if peer is not None else None,
        lag_ms=peer.lag_ms if peer is not None else None,
        replay_ms=report.replay_ms if report is not None else None,
        delay_ms=replica_eligibility.replicated_resources(state.spec.groups[group])[resource].delays_ms.get(node, 0),
        waiting=report is not None and report.waiting,
        detail=report.detail if report is not None else "",
    )


def _copy_condition(
    group: GroupName,
    resource: ResourceName,
    node: NodeName,
    copy: CopyRecord | None,
    report: CopyReport | None,
    peer: Peer | None,
) -> Reason:
    if copy is None:
        return reason("standing.unrecorded")
    if report is not None and report.diskless:
        return reason("standing.diskless")
    if copy.seed:
        return reason("standing.seeding")
    if copy.diverged or (report is not None and report.data is Data.DIVERGED):
        seed = reason("remedy.seed", group=group, node=node, resource=resource)
        return reason("standing.diverged", remedy=seed)
    if copy.current:
        running = report is not None and report.role is not Role.PRIMARY
        doubt = placement.copy_report_veto(resource, copy, report) if running else None
        return reason("standing.doubted", why=doubt) if doubt else reason("standing.current")
    if copy.suspended:
        return reason("standing.suspended", since_ms=copy.since_ms)
    if peer is not None and peer.link is not Link.AWAY:
        return reason("standing.catching_up", since_ms=copy.since_ms)
    return reason("standing.old", since_ms=copy.since_ms) if copy.since_ms else reason("standing.never")


def why_stopped(state: ClusterState, group: GroupName) -> Reason | None:
    """Return the first line of `hamailctl why` if an administrator has stopped the group."""
    group_state = state.group(group)
    if (why := placement_vetoes.stop_veto(group, group_state)) is None:
        return None
    if group_state.owner is None:
        return reason("why.stopped", group=group, why=why)
    code = "why.single_stop_unfinished" if state.spec.is_single else "why.stop_unfinished"
    return reason(code, why=why, owner=group_state.owner, group=group)


def pending_changes(state: ClusterState, group: GroupName) -> Reason | None:
    """Describe the resources of the group that do not yet run as configured."""
    group_state = state.group(group)
    configured = state.spec.groups[group].resources
    if group_state.changes is None or not (
        names := resource_changes.pending_changes(group_state.changes.running, configured)
    ):
        return None
    if group_state.changes.order:
        return reason("change.under_way", owner=group_state.owner, group=group, resources=names)
    needs_start = bool(resource_changes.deferred_to_next_start(group_state.changes.running, configured))
    step = reason("remedy.start_anew", group=group) if needs_start else reason("remedy.activate", group=group)
    return reason(
        "change.pending",
        group=group,
        resources=names,
        several=len(names) > 1,
        problem=group_state.changes.problem,
        since_ms=group_state.changes.since_ms,
        remedy=step,
    )


def change_and_placement_reasons(state: ClusterState, facts: Facts, group: GroupName) -> Iterator[Reason]:
    """Yield the lines of `hamailctl why` about pending changes and placement preferences."""
    if why := pending_changes(state, group):
        yield reason("why.changes", why=why)
    spec = state.spec
    owner = state.group(group).owner
    strict = placement_vetoes.incompatible_groups(spec, group)
    apart = placement_vetoes.groups_to_avoid(spec, group)
    if group not in spec.placement and not apart:
        return
    yield reason("why.preference", nodes=tuple(placement_vetoes.preferred_nodes(spec, state.group, group)))
    if placement_vetoes.placement_preferences(spec, group).spread:
        yield reason("why.spread")
    for others in filter(None, (strict, apart - strict)):
        yield reason("why.apart", others=tuple(sorted(others)), strict=others == strict)
    if owner is not None and (
        conflicts := apart.intersection(placement_vetoes.other_groups_on(spec, state.group, group, owner))
    ):
        yield reason("why.together", node=owner, others=tuple(sorted(conflicts)))
    if why := scheduled_moves.failback_outlook(state, group, facts, timings_of(spec)):
        yield reason("why.failback", why=why)


def describe_escalation_policy(spec: GroupSpec) -> Reason:
    """Describe the group's escalation steps: restarts, then failovers, then giving up."""
    if spec.requires is RequiredProof.NOTHING:
        return reason("chain.single", give_up_ms=spec.give_up_ms)
    failovers = tuple(map(str, spec.failovers))
    return reason("chain.whole", restarts=_restart_limit(spec), failovers=failovers, give_up_ms=spec.give_up_ms)


def _restart_limit(spec: GroupSpec) -> str:
    return str(RateLimit(limit=spec.restarts, window_ms=spec.restarts_window_ms))


def describe_ongoing_repairs(state: ClusterState, facts: Facts, group: GroupName) -> tuple[Reason, ...]:
    """Describe what hamail is doing about each problem of an active group."""
    group_state = state.group(group)
    spec = state.spec.groups[group]
    if group_state.owner is None or group_state.phase is not Phase.ACTIVE or not facts.node(group_state.owner).alive:
        return ()
    repairs = []
    if verdict := network_loss_moves.network_verdict(state, facts, group):
        not_moved = reason("gateway.stays", node=group_state.owner, what=verdict.lost, group=group, why=verdict.why)
        repairs.append(reason("gateway.moves", group=group, why=verdict.why) if verdict.target else not_moved)
    view = client_outages.client_view(state, facts, group)
    if view is not None and view.outages:
        what = describe_outages(view.outages)
        not_moved = reason("clients.stays", what=what, group=group, why=view.why_not_moved)
        if state.spec.is_single:
            not_moved = reason("clients.single", what=what, resource=view.restart.resource if view.restart else "")
        repairs.append(
            reason("clients.moves", what=what, group=group, target=view.target) if view.target else not_moved
        )
    if placement_vetoes.maintenance_reason(state, group):
        return tuple(repairs)
    troubles = facts.node(group_state.owner).troubles.get(group, {})
    for name, trouble in sorted(troubles.items()):
        if trouble.given_up:
            repairs.append(failure_policy.gave_up_reason(spec, name, group_state.owner))
        elif trouble.down:
            repairs.append(reason("chain.retrying", resource=name, after_ms=spec.give_up_ms))
        elif trouble.cause not in ("starting", "restarting", "name-moving") and not trouble.outage:
            useless = reason("chain.useless", resource=name, shared=trouble.shared)
            repairs.append(reason("chain.single_useless", resource=name) if state.spec.is_single else useless)
    for name, count in sorted(failure_policy.restart_counts(spec, group_state, group_state.owner, facts.at_ms).items()):
        if name not in troubles and state.spec.is_single:
            repairs.append(reason("chain.single_restarted", resource=name, count=count))
        elif name not in troubles:
            repairs.append(reason("chain.restarted", resource=name, count=count, allowed=_restart_limit(spec)))
    return tuple(repairs)


def candidate_views(state: ClusterState, facts: Facts, name: GroupName) -> tuple[Candidate, ...]:
    return tuple(
        Candidate(reason=render_reason(rating.cause), **asdict(rating))
        for rating in placement.candidates_for_display(state, facts, name)
    )


def policy_view(state: ClusterState, name: GroupName, at_ms: int, facts: Facts | None = None) -> PolicyView:
    """Return the group's failure policy with its current counts, for `hamailctl status`."""
    spec = state.spec.groups[name]
    group_state = state.group(name)
    reached_limit = failure_policy.exhausted_limit(spec, group_state, at_ms)
    used_up = failure_policy.limit_reached_reason(name, reached_limit) if reached_limit else None
    maintenance = placement_vetoes.maintenance_reason(state, name)
    steps = describe_ongoing_repairs(state, facts, name) if facts else ()
    return PolicyView(
        restarts=_restart_limit(spec),
        restarted=failure_policy.restart_counts(spec, group_state, group_state.owner, at_ms)
        if group_state.owner is not None
        else {},
        failovers=tuple(
            FailoverLimitView(
                allowed=str(limit),
                limit=limit.limit,
                window_ms=limit.window_ms,
                used=usage.used,
                free_at_ms=usage.free_at_ms,
            )
            for limit, usage in zip(
                spec.failovers, failure_policy.failover_usages(spec, group_state, at_ms), strict=True
            )
        ),
        used_up=render_reason(used_up),
        used_up_cause=used_up,
        bans=group_state.bans,
        maintenance=group_state.maintenance,
        hands_off=render_reason(maintenance),
        hands_off_cause=maintenance,
        remedies=render_reason(describe_escalation_policy(spec)),
        steps=tuple(map(render_reason, steps)),
        steps_causes=steps,
    )


def is_serving(status: Status, group: GroupName) -> bool:
    """True if this node runs the group, holds a valid lease for it, and knows of no critical resource that is out.

    During maintenance, the lease is not required.
    """
    for view in status.groups:
        if view.name == group and view.owner == status.node and view.phase is Phase.ACTIVE:
            not_working = {name for name, state in view.resources.items() if state in NOT_WORKING_STATES} - set(
                view.optional
            )
            return not (not_working or view.denied) and (
                status.maintenance.on or bool(view.lease_ms and view.lease_ms > 0)
            )
    return False
