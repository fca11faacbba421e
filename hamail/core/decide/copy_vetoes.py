"""A copy's own report can only rule a node out. Only the log decides whether a copy is current."""

from hamail.core.decide.facts import Facts
from hamail.core.state import copy_rules
from hamail.model.copies import Copy
from hamail.model.copy_reports import CopyReport, Data, Role
from hamail.model.ids import GroupName, NodeName, ResourceName
from hamail.model.reason import Reason, reason
from hamail.model.spec import Replication
from hamail.model.state import ClusterState

DOWN = "veto.copy_down"
RESTARTED = "veto.copy_restarted"
CODES = copy_rules.CODES | {"veto.copy_unusable", RESTARTED}  # only an administrator can override these


def report_of(facts: Facts, group: GroupName, resource: ResourceName, node: NodeName) -> CopyReport | None:
    return facts.node(node).copies.get(group, {}).get(resource)


def veto(state: ClusterState, facts: Facts, group: GroupName, node: NodeName) -> Reason | None:
    g = state.group(group)
    if g.owner == node:
        return None
    for resource, limit in copy_rules.replicated(state.spec.groups[group]).items():
        copy, seen = g.copies.get(resource, {}).get(node), report_of(facts, group, resource, node)
        if why := own_word(resource, copy, seen):
            return why
        if (
            copy
            and not copy.current
            and not copy.accepted
            and not _last_left(state, facts, group, resource, limit, node)
        ):
            return copy_rules.lack(group, resource, node, copy)
    return None


def own_word(resource: ResourceName, copy: Copy | None, seen: CopyReport | None) -> Reason | None:
    """Why it could not be promoted, whatever the log says. `copy` None: the log keeps no record of this resource."""
    by_force = copy is not None and (copy.forced or bool(copy.accepted))
    usable = {Data.WHOLE, Data.STALE} if copy is not None and copy.tolerable else {Data.WHOLE}
    if seen is not None and (seen.data is Data.PARTIAL or not (by_force or seen.data in usable)):
        return reason("veto.copy_unusable", resource=resource, data=seen.data.value, detail=seen.detail)
    if by_force or (copy is not None and copy.primary):
        return None  # it is started when the group is
    if seen is None or seen.role is not Role.COPY:
        return reason("veto.copy_down", resource=resource, detail=seen.detail if seen else "")
    if copy is not None and not seen.has_all_of(copy.run):
        return reason("veto.copy_restarted", resource=resource)
    return None


def _last_left(
    state: ClusterState, facts: Facts, group: GroupName, resource: ResourceName, limit: Replication, node: NodeName
) -> bool:
    """Are all current copies lost with their nodes, and is this one within the limit, also by their last heartbeats?"""
    copies = state.group(group).copies[resource]
    current = [other for other, copy in copies.items() if copy.current]
    reports = (report_of(facts, group, resource, other) for other in current)
    return (
        copies[node].tolerable
        and facts.settled
        and all(facts.node(other).suspected for other in current)
        and all(copy_rules.within(limit, seen.peers[node]) for seen in reports if seen and node in seen.peers)
    )


def lags(state: ClusterState, group: GroupName, node: NodeName) -> bool:
    """Does a copy there lag on purpose? It would take long to promote."""
    return any(node in limit.delays_ms for limit in copy_rules.replicated(state.spec.groups[group]).values())
