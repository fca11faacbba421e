"""Which nodes may run a group, according to the log. `placement` adds what is known only from heartbeats.

The state machine judges log entries by these rules, so a change here needs a new edition (ADR 27).
"""

from collections.abc import Container, Iterator
from typing import Protocol

from hamail.core.state import copy_rules, wishes
from hamail.core.state.shutdown_reasons import gone
from hamail.model.ids import GroupName, NodeName
from hamail.model.reason import Reason, reason
from hamail.model.spec import ClusterSpec
from hamail.model.state import GroupState, NodeState

FAILED_THERE = "veto.failed_there"  # an administrator's order or a retry overrides it
QUARANTINED = "veto.quarantined"  # overridden when no other node can have the group
SOFT = frozenset({FAILED_THERE, QUARANTINED, copy_rules.TOLERABLE})


class View(Protocol):
    """A `ClusterState`, or the `Transaction` of the next one."""

    @property
    def spec(self) -> ClusterSpec: ...

    def group(self, name: GroupName) -> GroupState: ...

    def node(self, name: NodeName) -> NodeState: ...


def veto(view: View, group: GroupName, node: NodeName, ignoring: Container[str] = ()) -> Reason | None:
    """The most important reason why `node` may not have `group`, apart from the codes in `ignoring`."""
    return next((why for why in vetoes(view, group, node) if why.code not in ignoring), None)


def vetoes(view: View, group: GroupName, node: NodeName) -> Iterator[Reason]:
    """Every reason why `node` may not have `group`, the most important first."""
    if never := by_configuration(view.spec, group, node):
        yield never
    n, g = view.node(node), view.group(group)
    if by_order := stopped(group, g):
        yield by_order
    if n.fence is not None:
        yield reason("veto.being_fenced")
    if n.left is not None:
        yield reason("veto.left", gone=gone(n.left))
    if n.incarnation is None:
        yield reason("veto.not_joined")
    if n.standby:
        yield reason("veto.standby", remedy=reason("remedy.unstandby", node=node))
    if (ban := g.bans.get(node)) is not None:
        lift = reason("remedy.unban", group=group, node=node)
        yield reason("veto.banned", actor=ban.actor, group=group, until_ms=ban.until_ms, why=ban.reason, remedy=lift)
    if n.maintenance is not None:
        yield reason("veto.maintenance", remedy=reason("remedy.end_node_maintenance", node=node))
    for other in sorted(wishes.never_with(view.spec, group)) if view.spec.placement and g.owner != node else ():
        if view.group(other).owner == node:
            yield reason("veto.never_with", group=group, other=other)
    yield from copy_rules.vetoes(group, g, node)
    if node in g.failed_on:
        yield reason("veto.failed_there", group=group, remedy=reason("remedy.clear", group=group))
    if n.quarantine is not None:
        lift = reason("remedy.clear_quarantine", node=node)
        yield reason("veto.quarantined", until_ms=n.quarantine.until_ms, why=n.quarantine.reason, remedy=lift)


def stopped(group: GroupName, g: GroupState) -> Reason | None:
    """Who has stopped the group, when and why."""
    if g.stopped is None:
        return None
    term, start = g.stopped, reason("remedy.start", group=group)
    return reason("veto.stopped", actor=term.actor, group=group, since_ms=term.since_ms, note=term.reason, remedy=start)


def by_configuration(spec: ClusterSpec, group: GroupName, node: NodeName) -> Reason | None:
    """The veto that only a new configuration could lift."""
    if node not in spec.nodes:
        return reason("veto.unknown_node")
    if spec.nodes[node].witness:
        return reason("veto.witness")
    if node not in spec.groups[group].nodes:
        return reason("veto.not_listed", group=group)
    return None
