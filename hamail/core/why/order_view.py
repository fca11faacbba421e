"""For `why` and `status`: a requested stop, pending changes, and a group's placement preferences."""

from collections.abc import Iterator

from hamail.core.decide.facts import Facts
from hamail.core.orders import failback
from hamail.core.state import resource_changes, vetoes, wishes
from hamail.core.timing import derive
from hamail.model.ids import GroupName
from hamail.model.reason import Reason, code_of, reason
from hamail.model.state import ClusterState


def stopped(state: ClusterState, group: GroupName) -> Reason | None:
    """The first line of `why`, if an administrator has stopped the group."""
    g = state.group(group)
    if (why := vetoes.stopped(group, g)) is None:
        return None
    if g.owner is None:
        return reason("why.stopped", group=group, why=why)
    return reason("why.stop_unfinished", why=why, owner=g.owner, group=group)


def changes(state: ClusterState, group: GroupName) -> Reason | None:
    """What of the group does not run as configured."""
    g, wanted = state.group(group), state.spec.groups[group].resources
    if g.changes is None or not (names := resource_changes.pending(g.changes.running, wanted)):
        return None
    if g.changes.order:
        return reason("change.under_way", owner=g.owner, group=group, resources=names)
    anew = bool(resource_changes.at_next_start(g.changes.running, wanted))
    anew = anew or code_of(g.changes.problem) == "change.old_executor"
    step = reason("remedy.start_anew", group=group) if anew else reason("remedy.activate", group=group)
    return reason(
        "change.pending",
        group=group,
        resources=names,
        several=len(names) > 1,
        problem=g.changes.problem,
        since_ms=g.changes.since_ms,
        remedy=step,
    )


def lines(state: ClusterState, facts: Facts, group: GroupName) -> Iterator[Reason]:
    """Further lines of `why`."""
    if why := changes(state, group):
        yield reason("why.changes", why=why)
    spec, owner = state.spec, state.group(group).owner
    strict, apart = wishes.never_with(spec, group), wishes.apart(spec, group)
    if group not in spec.placement and not apart:
        return
    yield reason("why.preference", nodes=tuple(wishes.preferred(spec, state.group, group)))
    if wishes.of(spec, group).spread:
        yield reason("why.spread")
    for others in filter(None, (strict, apart - strict)):
        yield reason("why.apart", others=tuple(sorted(others)), strict=others == strict)
    if owner is not None and (near := apart.intersection(wishes.neighbours(spec, state.group, group, owner))):
        yield reason("why.together", node=owner, others=tuple(sorted(near)))
    if why := failback.outlook(state, group, facts, derive(spec.detection_ms, spec.watchdog_timeout_s)):
        yield reason("why.failback", why=why)
