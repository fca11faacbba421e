"""Ranks the nodes that may run a group, with a reason for each. Unhealthy nodes are excluded; there are no scores.

Promoting a replica that lacks acknowledged writes would lose mail. So only the Raft log decides whether a replica is up
to date. A replica's own status report can exclude its node, but can never make it eligible.

A replica, or "copy", is a node's own instance of a replicated disk or database. To promote it is to make it the
primary, which takes the writes. A veto is a reason that rules a node out.
"""

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from hamail.core.decide.cluster_facts import Facts
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import Replication
from hamail.core.model.reason import Reason, Text, reason, reason_code
from hamail.core.model.rehearsals import SpareProof
from hamail.core.model.resource_reports import CopyReport, Data, Role, describe_flaws
from hamail.core.model.state import ClusterState, CopyRecord, FailureRecord, Trigger
from hamail.core.model.thresholds import Reachability
from hamail.core.state import failure_policy, placement_vetoes, proof_of_stop, replica_eligibility
from hamail.core.state.decision_record import ellipsize
from hamail.core.state.proof_of_stop import RUNNING_PHASES

# The reason codes for a replica that is not running, and for one that may have lost writes in a restart.
COPY_DOWN = "veto.copy_down"
COPY_RESTARTED = "veto.copy_restarted"


def copy_report(facts: Facts, group: GroupName, resource: ResourceName, node: NodeName) -> CopyReport | None:
    return facts.node(node).copies.get(group, {}).get(resource)


def copy_veto(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> Reason | None:
    """Return why the node's replicas rule it out as the group's next owner, or None."""
    group_state = state.group(group)
    if group_state.owner == node:
        return None
    for resource, limit in replica_eligibility.replicated_resources(state.spec.groups[group]).items():
        copy, report = group_state.copies.get(resource, {}).get(node), copy_report(facts, group, resource, node)
        if why := copy_report_veto(resource, copy, report):
            return why
        if (
            copy
            and not copy.current
            and not copy.accepted
            and not _is_last_usable_copy(state, facts, group, resource, limit, node)
        ):
            return replica_eligibility.why_not_current(group, resource, node, copy)
    return None


def copy_report_veto(resource: ResourceName, copy: CopyRecord | None, report: CopyReport | None) -> Reason | None:
    """Return why the replica must not be promoted, judging by the status that it reports.

    `copy` is the Raft log's record of that replica, if there is one.
    """
    # `accepted` means that an administrator allows the promotion despite missing writes, and `forced` that such a
    # promotion has happened. `tolerable` means that the missing writes are within the setting `loss`.
    by_force = copy is not None and (copy.forced or bool(copy.accepted))
    usable = {Data.WHOLE, Data.STALE} if copy is not None and copy.tolerable else {Data.WHOLE}
    # Partial data is never promoted, not even by force.
    if report is not None and (report.data is Data.PARTIAL or not (by_force or report.data in usable)):
        return reason("veto.copy_unusable", resource=resource, data=report.data.value, detail=report.detail)
    if by_force or (copy is not None and copy.primary):
        # Allow the promotion even if the replica is not running. A former primary, or a replica that an administrator
        # forced into use, is started together with the group.
        return None
    if report is None or report.role is not Role.COPY:
        return reason("veto.copy_down", resource=resource, detail=report.detail if report else "")
    if copy is not None and not report.has_kept_writes_since(copy.run):
        return reason("veto.copy_restarted", resource=resource)
    return None


def _is_last_usable_copy(
    state: ClusterState, facts: Facts, group: GroupName, resource: ResourceName, limit: Replication, node: NodeName
) -> bool:
    """True if this outdated replica may be promoted as a last resort.

    All up-to-date replicas must be on lost nodes, and the data loss must be within the configured `loss` limit.
    """
    copies = state.group(group).copies[resource]
    current = [other for other, copy in copies.items() if copy.current]
    reports = (copy_report(facts, group, resource, other) for other in current)
    return (
        copies[node].tolerable
        and facts.settled
        and all(facts.node(other).suspected for other in current)
        and all(
            replica_eligibility.is_loss_tolerable(limit, report.peers[node])
            for report in reports
            if report and node in report.peers
        )
    )


def has_delayed_replica(state: ClusterState, group: GroupName, node: NodeName) -> bool:
    """True if a replica on this node is configured to lag, so that its promotion would take long."""
    return any(
        node in limit.delays_ms for limit in replica_eligibility.replicated_resources(state.spec.groups[group]).values()
    )


# The length limit for a node's error text about why it cannot start a group. Log commands of limited size carry it.
TEST_ERROR_CHARS_MAX = 400
LEFTOVER_CHECK_MS = 30_000  # The time that a node gets to check for leftover resources after a config change.
# How long a resource failure stays in the status, and causes a warning on a switchover to the node where it happened.
RECENT_FAILURE_MS = 3_600_000


class NodeRating(Struct, frozen=True, kw_only=True):
    """How well a node suits a group. `Candidate` is its form in the status output."""

    node: NodeName
    eligible: bool
    cause: Reason  # Why the node may run the group, or why not.
    doubt: str  # The error from the node's last test of whether it could start the group.
    soon: bool  # True if the node becomes eligible once the clean-up after a configuration change has ended.
    unlinked: str  # The mail that users would not see there, because a link to the group's storage is missing.
    flaws: str  # Why the node would not serve all users, although the group would start there.
    differences: str  # The files and accounts that differ from the active node's.
    proof: SpareProof | UnsetType = UNSET  # The results of its trial run, and of its comparison with the active node.

    @property
    def can_take_over(self) -> bool:
        """True if the node would take over the group, as far as is known."""
        return (self.eligible or self.soon) and not self.doubt

    @property
    def cause_with_name(self) -> Reason:
        return reason("list.item", name=self.node, why=self.cause)


def why_ineligible(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> Reason | None:
    """Return why `node` may not be given `group`, or None if it may."""
    why = why_unfit(state, facts, group, node) or placement_vetoes.first_veto(
        state, group, node, ignoring={replica_eligibility.VETO_TOLERABLE}
    )
    return (
        None if reason_code(why) == placement_vetoes.QUARANTINED and _is_last_resort(state, facts, group, node) else why
    )


def _veto_besides_quarantine(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> Reason | None:
    ignoring = {placement_vetoes.QUARANTINED, replica_eligibility.VETO_TOLERABLE}
    return why_unfit(state, facts, group, node) or placement_vetoes.first_veto(state, group, node, ignoring)


def _is_last_resort(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> bool:
    """True if the quarantined `node` may get the group, because the group is down and no other node could run it soon.

    Only nodes outside quarantine count as alternatives. An unstable node is better than no mail service.
    """
    if state.group(group).phase in RUNNING_PHASES or not facts.settled:
        return False
    others = [other for other in state.spec.groups[group].nodes if other != node]
    stable = (other for other in others if state.node(other).quarantine is None)
    return all(
        _veto_besides_quarantine(state, facts, group, other) and not facts.node(other).restarting for other in stable
    )


def why_unfit(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> Reason | None:
    """Return why `node` cannot run `group` now, ignoring earlier failures there."""
    return (
        placement_vetoes.first_veto(state, group, node, ignoring=placement_vetoes.SOFT_VETOES)
        or _why_unready(facts, node)
        or _why_leftover_check_pending(state, facts, group)
        or copy_veto(state, facts, group, node)
    )


def _why_leftover_check_pending(state: ClusterState, facts: Facts, group: GroupName) -> Reason | None:
    """Return why a reconfigured group cannot start yet, if some nodes have yet to check for its leftover resources."""
    unclean = proof_of_stop.nodes_needing_cleanup(state.spec.groups[group], group, state.group(group), state.node)
    if nodes := tuple(other for other in unclean if is_reachable(facts, other)):
        return reason("veto.unverified", group=group, nodes=nodes, remedy=reason("remedy.see_events", node=nodes[0]))
    return None


def _is_eligible_soon(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> bool:
    """True if the node is ineligible only until the check for leftover resources after a configuration change ends."""
    recent = 0 <= facts.at_ms - state.config.applied_at_ms < LEFTOVER_CHECK_MS
    return (
        recent
        and reason_code(why_unfit(state, facts, group, node)) == "veto.unverified"
        and not placement_vetoes.first_veto(state, group, node)
    )


def _why_unready(facts: Facts, node: NodeName) -> Reason | None:
    node_facts = facts.node(node)
    if node_facts.suspected or not node_facts.is_known:
        return reason("veto.not_heard", silent_ms=node_facts.silent_ms)
    if node_facts.restarting:
        return reason("veto.restarting")
    if not node_facts.ready:
        return reason("veto.not_ready", why=node_facts.problem)
    return reason("veto.cut_off") if has_lost_first_network(facts, node) else None


def has_lost_first_network(facts: Facts, node: NodeName) -> bool:
    """True if the node reaches no peer over the main network while other nodes do. Clients cannot reach it either."""
    lost = facts.node(node).first_network is Reachability.LOST
    return lost and any(is_on_first_network(facts, other) for other in facts.nodes)


def is_on_first_network(facts: Facts, node: NodeName) -> bool:
    """True if the node steadily reaches a peer over the main network."""
    node_facts = facts.node(node)
    return node_facts.alive and node_facts.first_network is Reachability.REACHED


def is_reachable(facts: Facts, node: NodeName) -> bool:
    """True unless a majority suspects that the node is lost."""
    return not facts.node(node).suspected


def assume_moving(state: ClusterState, group: GroupName, node: NodeName | None) -> ClusterState:
    """Return the state by which to place the other groups, while this group's move to `node` is not yet in the log."""
    if node is None or not state.spec.placement or placement_vetoes.maintenance_reason(state, group):
        return state
    moving = replace(state.group(group), target=node, move=state.applied + 1)
    return replace(state, groups={**state.groups, group: moving})


def candidates(state: ClusterState, facts: Facts, group: GroupName) -> tuple[NodeRating, ...]:
    """Return all nodes of the cluster, best first: the requested target of a move, then the rest by preference.

    Ineligible nodes come last. Before them come the nodes that failed their readiness test, and before those the nodes
    with a lesser drawback, such as a flaw or a delayed replica.
    """
    group_state = state.group(group)
    order = preferred_nodes(state, group)
    order += [other for other in sorted(state.spec.nodes) if other not in order]
    if group_state.target in order:
        order.remove(group_state.target)
        order.insert(0, group_state.target)
    ratings = []
    less_preferred: list[NodeName] = []
    for node in order:
        why_not = why_ineligible(state, facts, group, node)
        failed_there_too, test_error = (
            _why_failed_there_too(state, group, node, facts.at_ms),
            start_test_error(facts, group, node),
        )
        impairment = facts.node(node).problem
        if not why_not and failed_there_too:
            less_preferred.append(node)
        cause = why_not or _add_preference_reason(
            state, group, node, _why_eligible(state, group, node, failed_there_too, test_error, impairment)
        )
        soon = bool(why_not) and _is_eligible_soon(state, facts, group, node)
        shown_error = test_error if soon or not why_not else ""
        node_facts = facts.node(node)
        rating = NodeRating(
            node=node,
            eligible=not why_not,
            cause=cause,
            doubt=shown_error,
            soon=soon,
            unlinked=node_facts.unlinked.get(group, ""),
            flaws=describe_flaws(node_facts.flaws.get(group, ())) if node_facts.is_known else "",
            differences=node_facts.differences.get(group, "") if node_facts.is_known else "",
            proof=node_facts.proofs.get(group, UNSET) if node_facts.is_known else UNSET,
        )
        lacking = rating.unlinked or rating.flaws or rating.differences or has_delayed_replica(state, group, node)
        if (lacking or node_facts.gateway.counts_as_lost) and node != group_state.target:
            less_preferred.append(node)
        ratings.append(rating)
    return tuple(
        sorted(
            ratings,
            key=lambda rated: (
                not rated.eligible,
                bool(rated.doubt) and rated.node != group_state.target,
                rated.node in less_preferred,
            ),
        )
    )


def preferred_nodes(state: ClusterState, group: GroupName) -> list[NodeName]:
    """Return the group's nodes, best first.

    When a stopped group is started again, the node where it last ran comes first, unless that conflicts with an `avoid`
    rule.
    """
    order = placement_vetoes.preferred_nodes(state.spec, state.group, group)
    if not any(_ran_last_on(state, group, node) for node in order):
        return order
    conflicts = {node: placement_vetoes.rank(state.spec, state.group, group, node).conflicts for node in order}
    return sorted(order, key=lambda node: (conflicts[node], not _ran_last_on(state, group, node)))


def _ran_last_on(state: ClusterState, group: GroupName, node: NodeName) -> bool:
    group_state = state.group(group)
    return group_state.trigger is Trigger.START and group_state.owner is None and group_state.former == node


def _add_preference_reason(state: ClusterState, group: GroupName, node: NodeName, why: Reason) -> Reason:
    if _ran_last_on(state, group, node):
        return reason("candidate.ran_last", why=why, group=group)
    if not state.spec.placement:
        return why
    groups_on_node, groups_to_avoid = (
        placement_vetoes.other_groups_on(state.spec, state.group, group, node),
        placement_vetoes.groups_to_avoid(state.spec, group),
    )
    if conflicts := tuple(name for name in groups_on_node if name in groups_to_avoid):
        return reason("candidate.wish", why=why, wish=reason("wish.conflict", others=conflicts, group=group))
    if placement_vetoes.placement_preferences(state.spec, group).spread:
        return reason("candidate.wish", why=why, wish=reason("wish.load", count=len(groups_on_node)))
    return (
        reason("candidate.wish", why=why, wish=reason("wish.apart", others=tuple(sorted(groups_to_avoid))))
        if groups_to_avoid
        else why
    )


def start_test_error(facts: Facts, group: GroupName, node: NodeName) -> str:
    """Return the error from the node's last test of whether it could start the group, or "" if there is none.

    An error only lowers the node's rank, because a wrong test must not keep mail down.
    """
    return ellipsize(facts.node(node).spare.get(group, ""), TEST_ERROR_CHARS_MAX)


def has_critical_fault(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> bool:
    """True if the node's last readiness test found a fault in a resource without which the group cannot start."""
    faults = facts.node(node).spare_faults.get(group, ())
    return any(resource.critical and resource.name in faults for resource in state.spec.groups[group].resources)


def blocking_test_error(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> str:
    """Return the error from the node's last test of whether it could start the group.

    Return "" if only non-critical resources failed, because they must not prevent a move.
    """
    node_facts = facts.node(node)
    faults = node_facts.spare_faults.get(group)
    harmless = (
        faults and "" not in faults and not node_facts.detail and not has_critical_fault(state, facts, group, node)
    )
    return "" if harmless else start_test_error(facts, group, node)


def can_start(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> bool:
    """True if the node can run the group now and passed its readiness test. Earlier failures there are ignored."""
    return not why_unfit(state, facts, group, node) and not start_test_error(facts, group, node)


def recent_failure_reason(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> Reason | None:
    """Describe the recent failure of one of the group's resources on this node, or return None.

    Only resource failures count. An outage of the whole node is not held against the node once it is ready again.
    """
    failure = last_recent_failure(state, group, node, facts.at_ms)
    if failure is None:
        return None
    ago_ms = max(0, facts.at_ms - failure.at_ms)
    return reason("candidate.recent_failure", resource=failure.resource, group=group, node=node, ago_ms=ago_ms)


def last_recent_failure(state: ClusterState, group: GroupName, node: NodeName, at_ms: int) -> FailureRecord | None:
    failures = [failure for failure in state.group(group).failures if failure.node == node and failure.resource]
    last = max(failures, key=lambda failure: failure.at_ms, default=None)
    return last if last is not None and at_ms - last.at_ms < RECENT_FAILURE_MS else None


def candidates_for_display(state: ClusterState, facts: Facts, group: GroupName) -> tuple[NodeRating, ...]:
    """Return the candidates, with a note on each eligible node where the group has failed recently."""
    return tuple(
        replace(rating, cause=reason("candidate.failed_recently", why=rating.cause, failed=failed))
        if rating.eligible
        and rating.node != state.group(group).owner
        and (failed := recent_failure_reason(state, facts, group, rating.node))
        else rating
        for rating in candidates(state, facts, group)
    )


def _why_eligible(
    state: ClusterState, group: GroupName, node: NodeName, worse: Reason | None, test_error: str, impairment: Text
) -> Reason:
    if node == state.group(group).target:
        return reason("candidate.requested")
    if state.node(node).quarantine is not None:
        return reason("candidate.last_resort")
    if impairment:
        return reason("candidate.impaired", why=impairment)
    if test_error:
        return reason("candidate.test_failed", group=group, detail=test_error)
    return reason("candidate.ready_although", why=worse) if worse else reason("candidate.ready")


def _why_failed_there_too(state: ClusterState, group: GroupName, node: NodeName, at_ms: int) -> Reason | None:
    """If a failed resource is causing the group's move and has also failed on `node`, describe its failure there."""
    group_state = state.group(group)
    if group_state.owner is not None or group_state.trigger is not Trigger.SERVICE_FAILED or not group_state.failures:
        return None
    return failure_policy.why_move_is_futile(
        state.spec.groups[group], group_state, node, group_state.failures[-1].resource, at_ms
    )


def last_resort_nodes(state: ClusterState, facts: Facts, group: GroupName) -> tuple[NodeName, ...]:
    """Return the quarantined nodes that would get the group if its owner were off and no other node could take it."""
    group_state = state.group(group)
    nodes = (
        other
        for other in state.spec.groups[group].nodes
        if other != group_state.owner and state.node(other).quarantine is not None
    )
    return tuple(other for other in nodes if not _veto_besides_quarantine(state, facts, group, other))


def best_spare(state: ClusterState, facts: Facts, group: GroupName) -> NodeName | None:
    """Return the node that a switchover goes to if the administrator names none."""
    owner = state.group(group).owner
    return next(
        (rating.node for rating in candidates(state, facts, group) if rating.eligible and rating.node != owner), None
    )


def choose_node(state: ClusterState, facts: Facts, group: GroupName) -> NodeName | None:
    """Return the node that should get a group without an owner, or None if no node is eligible."""
    best = candidates(state, facts, group)[:1]
    return best[0].node if best and best[0].eligible else None
