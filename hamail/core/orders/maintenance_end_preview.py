"""Previews what would happen immediately if a maintenance ended now.

The preview runs the coordinator's real decisions on the state without the maintenance, but proposes nothing.

During maintenance hamail watches but does not act, so its end may at once start a group or fence a node. The
coordinator is the leader of the Raft log, and a group's owner is the node that runs it.
"""

from msgspec.structs import replace

from hamail.core.decide import coordinator, failover_blockers, placement, start_retries
from hamail.core.decide.cluster_facts import Facts
from hamail.core.model import log_commands as c
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import Timings
from hamail.core.model.preflight import MaintenanceEndPreview
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import ClusterState, Phase
from hamail.core.state import placement_vetoes
from hamail.core.wording import render_reason

ResourceStates = dict[GroupName, dict[ResourceName, str]]  # Each resource's state, such as "up", by group.


def preview(
    state: ClusterState,
    facts: Facts,
    t: Timings,
    resources: ResourceStates,
    *,
    group: GroupName = "",
    node: NodeName = "",
) -> MaintenanceEndPreview:
    """Preview the end of the maintenance of `group` or `node`, or of the whole cluster if neither is given."""
    state_afterwards = without_maintenance(state, group, node)
    decisions = coordinator.decide(state_afterwards, facts, t)
    lines: list[Reason] = []
    acts = False
    for name in sorted(state.spec.groups):
        concerned = not (group or node) or name == group or node in state.spec.groups[name].nodes
        if not concerned:
            continue
        if why := placement_vetoes.maintenance_reason(state_afterwards, name):
            lines.append(reason("preview.still_in_maintenance", group=name, why=why))
        elif why_waits := _why_waits_for_silent_node(state, facts, name, group, node):
            lines.append(reason("preview.waits_for_node", group=name, why=why_waits))
            fences = [
                fence
                for fence in decisions
                if isinstance(fence, c.OrderFence) and fence.target == state.group(name).owner
            ]
            lines += [
                reason("preview.fence", group=name, by=fence.by, target=fence.target, device=fence.device)
                for fence in fences
            ]
            acts = acts or bool(fences)
        else:
            group_lines, acts_on_group = _preview_group(
                state_afterwards, facts, name, decisions, resources.get(name, {})
            )
            lines += group_lines
            acts = acts or acts_on_group
    return MaintenanceEndPreview(sentences=tuple(map(render_reason, lines)), causes=tuple(lines), acts=acts)


def _why_waits_for_silent_node(
    state: ClusterState, facts: Facts, name: GroupName, group: GroupName, node: NodeName
) -> Reason | None:
    """Return why a group that is down would have to wait for an unreachable node after the maintenance ends.

    `name` is that group, while `group` and `node` select the maintenance, as in `preview`.
    """
    group_state = state.group(name)
    maintenance = group_state.maintenance if group else state.maintenance if state.maintenance.on else None
    owner = facts.node(group_state.owner or "")
    down = group_state.owner is None or (not group and not (owner.alive and name in (owner.holds or ())))
    if node or maintenance is None or group_state.stopped is not None or not down:
        return None
    return failover_blockers.expected_start_obstacle(state, facts, state.spec.groups[name], maintenance.since)


def without_maintenance(state: ClusterState, group: GroupName = "", node: NodeName = "") -> ClusterState:
    """Return the state without the maintenance of `group` or `node`, or of the whole cluster if neither is given."""
    if group:
        return replace(state, groups={**state.groups, group: replace(state.group(group), maintenance=None)})
    if node:
        return replace(state, nodes={**state.nodes, node: replace(state.node(node), maintenance=None)})
    return replace(state, maintenance=replace(state.maintenance, on=False))


def _preview_group(
    state: ClusterState,
    facts: Facts,
    name: GroupName,
    decisions: tuple[c.AnyCommand, ...],
    resources: dict[ResourceName, str],
) -> tuple[list[Reason], bool]:
    """Return lines on what happens to the group after the maintenance, and whether hamail would act on the group."""
    group_state = state.group(name)
    lines = []
    for command in decisions:
        if isinstance(command, c.OrderFence):
            if command.target == group_state.owner:
                lines.append(
                    reason("preview.fence", group=name, by=command.by, target=command.target, device=command.device)
                )
        elif getattr(command, "group", "") == name:
            lines.append(_describe_decision(name, command))
    if lines:
        return lines, True
    if group_state.phase is Phase.IDLE:
        nodes = [candidate.cause_with_name for candidate in placement.candidates(state, facts, name)]
        wait = start_retries.describe_next_retry(state, facts, name)
        down = reason("preview.stays_down", group=name, nodes=tuple(nodes))
        return [down, *([reason("preview.retry", why=wait)] if wait else [])], False
    if group_state.owner is not None and facts.node(group_state.owner).alive:
        spec = state.spec.groups[name]
        not_up = [(r.name, resources.get(r.name, "unknown")) for r in spec.resources if resources.get(r.name) != "up"]
        if not resources:
            unknown = reason("preview.not_running", group=name, owner=group_state.owner)
            return [unknown], True
        lines = [
            reason("preview.restart", group=name, resource=r, state=how, owner=group_state.owner) for r, how in not_up
        ]
    return lines or [
        reason("preview.unchanged", group=name, phase=str(group_state.phase), owner=group_state.owner)
    ], bool(lines)


def _describe_decision(name: GroupName, command: c.AnyCommand) -> Reason:
    match command:
        case c.Grant(node=node):
            return reason("preview.start", group=name, node=node)
        case c.OwnerLost(node=node, silent_ms=silent_ms):
            return reason("preview.owner_lost", group=name, node=node, silent_ms=silent_ms)
        case c.OwnerStuck(node=node):
            return reason("preview.owner_stuck", group=name, node=node)
        case c.OwnerBack(node=node):
            return reason("preview.owner_back", group=name, node=node)
        case c.RetryStart():
            return reason("preview.retry_now", group=name)
        case _:
            return reason("preview.other", group=name, command=c.recorded_name(command))
