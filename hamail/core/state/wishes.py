"""Which nodes a group prefers, given where the other groups are. Health is not looked at here."""

from collections.abc import Callable
from typing import NamedTuple

from hamail.model.ids import GroupName, NodeName
from hamail.model.placement import Placement
from hamail.model.spec import ClusterSpec
from hamail.model.state import GroupState

NONE = Placement()
Groups = Callable[[GroupName], GroupState]


class Rank(NamedTuple):
    """Lower is better. Every move to a lower rank brings the cluster nearer to rest (ADR 41)."""

    conflicts: int
    load: int
    position: int


def of(spec: ClusterSpec, group: GroupName) -> Placement:
    return spec.placement.get(group, NONE)


def never_with(spec: ClusterSpec, group: GroupName) -> frozenset[GroupName]:
    """It is enough that one of the two names the other."""
    named_by = (other for other, wish in spec.placement.items() if group in wish.never_with)
    return frozenset((*of(spec, group).never_with, *named_by))


def apart(spec: ClusterSpec, group: GroupName) -> frozenset[GroupName]:
    """The groups that it should not, or must not, share a node with."""
    named_by = (other for other, wish in spec.placement.items() if group in wish.avoid)
    return never_with(spec, group).union(of(spec, group).avoid, named_by)


def neighbours(spec: ClusterSpec, groups: Groups, group: GroupName, node: NodeName) -> tuple[GroupName, ...]:
    """The other groups that are on the node, or on their way to it."""
    others = (name for name in sorted(spec.groups) if name != group)
    return tuple(name for name in others if _bound_for(groups(name)) == node)


def _bound_for(g: GroupState) -> NodeName | None:
    granted = g.epoch > g.move  # during this move, perhaps to another node than its target
    return g.owner if granted else g.target or g.owner


def rank(spec: ClusterSpec, groups: Groups, group: GroupName, node: NodeName) -> Rank:
    there = neighbours(spec, groups, group, node)
    load = len(there) if of(spec, group).spread else 0
    return Rank(len(apart(spec, group).intersection(there)), load, spec.groups[group].nodes.index(node))


def preferred(spec: ClusterSpec, groups: Groups, group: GroupName) -> list[NodeName]:
    """The nodes of the group, best first."""
    nodes = spec.groups[group].nodes
    return sorted(nodes, key=lambda node: rank(spec, groups, group, node)) if spec.placement else list(nodes)
