"""Finds the cluster's unfinished work, and raises its alert (ADR 61).

Unfinished work is a command of several steps, such as a restore, that is still running or was interrupted. Until it is
finished, advice that would let mail run is replaced with the advice to finish it.

Such a command may "hold" a group: its storage stays mounted, but its services are kept down.
"""

import re
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from hamail.core.model.alerts import Alert
from hamail.core.model.manual_takeover import groups_taken_over, taken_over_by
from hamail.core.model.state import ClusterState, Phase, Severity
from hamail.core.model.status import GroupView, Status
from hamail.core.model.unfinished_work import RESTORE, UnfinishedWork, as_reason, work_in_log
from hamail.monitoring import far_copies
from hamail.monitoring.alerts.kinds import make_alert
from hamail.system.errors import SetupError

ALERT = "work-unfinished"
END_TAKEOVER = "takeover --end"
# These commands lift the restrictions with which procedures keep mail from running.
LIFTS_A_RESTRICTION = re.compile(r"hamailctl (maintenance off|start|unban|unstandby)\b")


def find_all(status: Status, state: ClusterState, records: Iterable[UnfinishedWork]) -> tuple[UnfinishedWork, ...]:
    """Return each piece of work once. `records` are those that the nodes have reported."""
    all_work = list(_work_reported_by_nodes(status, records))
    # A far server reports its merges. It is less trusted, so `comes_first` is cleared, with which the advice to finish
    # the work would replace other advice.
    merges = (replace(work, comes_first=False) for work in far_copies.unfinished_merges(status))
    # Work that a node has already reported is not added again, because the node's record has more details.
    for work in (*_work_shown_by_groups(status, state), *merges):
        if not any(_is_same_work(known, work) for known in all_work):
            all_work.append(work)
    return tuple(all_work)


def _is_same_work(known: UnfinishedWork, other: UnfinishedWork) -> bool:
    is_same_place = known.group == other.group if known.group else known.node == other.node
    return known.procedure == other.procedure and is_same_place


def _work_reported_by_nodes(status: Status, records: Iterable[UnfinishedWork]) -> Iterator[UnfinishedWork]:
    """Yield the reported work of live nodes. For a node that is down, yield only interrupted work without a group."""
    nodes = {node.name for node in status.nodes}
    for work in records:
        is_interrupted_without_group = not work.running and not work.group
        if status.is_alive(work.node) or (work.node in nodes and is_interrupted_without_group):
            yield work


def _work_shown_by_groups(status: Status, state: ClusterState) -> Iterator[UnfinishedWork]:
    """Yield the work that a group's state shows: held services, an entry in the log, or a half-ended takeover."""
    for group in status.groups:
        work = held_for(group) if _is_served_by_owner(group, status) else None
        work = work or work_in_log(state.group(group.name), group.name)
        if work and not work.node and _is_served_by_owner(group, status):
            work = replace(work, node=group.owner or "")
        if work:
            yield replace(work, running=False, command=_shortest_command(work, status))
        if takeover := _half_ended_takeover(group, status, state):
            yield takeover


def _is_served_by_owner(group: GroupView, status: Status) -> bool:
    return group.phase is Phase.ACTIVE and status.is_alive(group.owner or "") and not group.denied


def _shortest_command(work: UnfinishedWork, status: Status) -> str:
    """Return the command that finishes the work, without --group if the cluster has only one group."""
    return work.command if len(status.groups) > 1 else work.command.removesuffix(f" --group {work.group}")


def _half_ended_takeover(group: GroupView, status: Status, state: ClusterState) -> UnfinishedWork | None:
    """Return the work of ending a manual takeover that is still in the log, although its node has ended it."""
    name = taken_over_by(state.group(group.name))
    node = next((node for node in status.nodes if node.name == name and node.alive), None)
    if node is None or group.name in groups_taken_over(node.cause):
        return None
    return UnfinishedWork(procedure=END_TAKEOVER, command=f"hamailctl {END_TAKEOVER}", node=node.name)


def held_for(group: GroupView) -> UnfinishedWork | None:
    """Return the work for which the group's active node holds its services down."""
    return next((trouble.work for trouble in group.troubles.values() if trouble.work), None)


def without_held_resources(status: Status) -> Status:
    """Return the status without the faults that only follow from held services, so that one cause gives one alert."""
    groups = []
    for group in status.groups:
        troubles = {name: trouble for name, trouble in group.troubles.items() if not trouble.work}
        groups.append(replace(group, troubles=troubles, clients=None) if held_for(group) else group)
    return replace(status, groups=tuple(groups))


def work_alerts(status: Status) -> Iterator[Alert]:
    """Yield one alert for each group or node with unfinished work."""
    for subject in dict.fromkeys(work.group or work.node for work in status.unfinished):
        work = next(work for work in status.unfinished if subject == (work.group or work.node))
        is_held = any(held and held.procedure == work.procedure for held in map(held_for, status.groups))
        words = far_copies.MERGE_AS_TYPED if work.procedure == far_copies.MERGE else work.procedure
        impact = f"hamailctl {words} is {'running' if work.running else 'UNFINISHED'}"
        if work.node:
            impact += f" on {work.node}"
        if is_held:
            impact += ", so mail is DOWN"
        why = "the command has more steps to do" if work.running else "the command was interrupted, or has failed"
        plan = "hamail waits for the command to end" if work.running else ""
        cause = as_reason(replace(work, procedure=words))
        alert = make_alert(ALERT, subject, why, cause, impact=impact, plan=plan, step=next_step(work, status))
        yield replace(alert, severity=Severity.WARNING) if work.running and not is_held else alert


def next_step(work: UnfinishedWork, status: Status) -> str:
    """Return the advice on how to finish the work, with the node on which to run the command."""
    nodes = [work.node]
    if not work.node:
        servers = [node for group in status.groups if group.name == work.group for node in group.nodes]
        nodes = [node for node in servers if status.is_alive(node)] or servers or [status.node]
    where = "" if status.node in nodes else f"on {' or '.join(nodes)}, "
    if work.running:
        return f"wait; to follow its progress, {where}run {work.command}"
    # Work that `comes_first` must be finished before any other advice is followed.
    needs_cluster = work.group and work.comes_first
    if needs_cluster and not status.quorum:
        return f"start or replace the lost nodes, because this needs a majority; then {where}run {work.command}"
    command = work.command
    # If the group was taken over by hand, that takeover must be ended first, on the node that made it.
    for node in status.nodes:
        if needs_cluster and node.alive and work.group in groups_taken_over(node.cause):
            where = "" if node.name == status.node else f"on {node.name}, "
            command = f"hamailctl {END_TAKEOVER}"
    return f"{where}run {command}" if where else command


def blocking_work(status: Status, group: str) -> UnfinishedWork | None:
    """Return the work that holds the group's services down, or that may have left its store half replaced."""
    restores = (work for work in status.unfinished if work.group == group and work.procedure == RESTORE)
    holds = (held_for(view) for view in status.groups if view.name == group)
    return next(filter(None, (*restores, *holds)), None)


def require_no_work_on(status: Status, groups: Iterable[str]) -> None:
    """Raise SetupError, with the command that finishes the work, if one of the groups has such work."""
    for group in groups:
        if work := blocking_work(status, group):
            problem = f"hamailctl {work.procedure} is unfinished, so the mail services of {group} may be held down"
            raise SetupError(problem, f"Next: {next_step(work, status)}")


def redirected(step: str, subject: str, status: Status) -> str:
    """Replace advice that would let mail run although work is unfinished. `subject` is what the advice is about."""
    if not status.unfinished or not LIFTS_A_RESTRICTION.search(step):
        return step
    mentioned_names = {subject.partition("/")[0], *re.split(r"[\s;,]+", step)}
    groups = {group.name for group in status.groups} & mentioned_names
    for work in status.unfinished:
        is_about_other_groups = work.group and groups and work.group not in groups
        if work.comes_first and not is_about_other_groups:
            return next_step(work, status)
    return step
