"""Predicts the effects of a configuration change on running groups, before it is applied.

`hamailctl config` shows these effects to the administrator. Each is a `Reason`, a code with values that becomes a
sentence. A group's owner is the node that runs it, and a copy is a node's replica of a disk or a database.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import DeviceName, GroupName, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec, RequiredProof
from hamail.core.model.reason import Reason, Text, reason
from hamail.core.model.state import ClusterState, Phase
from hamail.core.orders import scheduled_moves
from hamail.core.state import placement_vetoes, replica_eligibility, resource_changes
from hamail.core.state.apply import apply
from hamail.core.state.changes import pending_resource_changes
from hamail.core.timing import timings_of

# The codes of the effects that interrupt a running service.
INTERRUPTING_EFFECTS = frozenset({"effect.needs_restart", "effect.needs_stop", "effect.group_stopped"})


def groups_to_stop(state: ClusterState, new: ClusterSpec) -> tuple[GroupName, ...]:
    """Return the active groups that the configuration `new` removes, and that hamailctl must therefore stop first."""
    removed_groups = (name for name in sorted(state.spec.groups) if name not in new.groups)
    return tuple(name for name in removed_groups if state.group(name).phase is Phase.ACTIVE)


def removed_copy_effects(old: GroupSpec, new: GroupSpec | None) -> Iterator[Reason]:
    """Yield a notice for replicas that the change removes, with their resource or with their node."""
    still_replicated = replica_eligibility.replicated_resources(new) if new is not None else {}
    if removed_resources := tuple(
        name for name in replica_eligibility.replicated_resources(old) if name not in still_replicated
    ):
        yield reason("effect.copies_stopped", resources=removed_resources)
    if (
        new is not None
        and still_replicated
        and (removed_nodes := tuple(node for node in old.nodes if node not in new.nodes))
    ):
        yield reason("effect.copies_left", resources=tuple(still_replicated), nodes=removed_nodes)


def changed_copy_effects(state: ClusterState, old: GroupSpec, new: GroupSpec) -> Iterator[Reason]:
    """Yield a notice if the parameters of a replicated resource change.

    A replica uses the new parameters at once, but a primary uses them only at its next start.
    """
    before = {resource.name: resource for resource in old.resources if resource.replication is not None}
    both = (resource for resource in new.resources if resource.replication is not None and resource.name in before)
    changed = tuple(resource.name for resource in both if resource.parameters != before[resource.name].parameters)
    nodes = tuple(node for node in new.nodes if node in old.nodes and node != state.group(new.name).owner)
    if changed and nodes:
        yield reason("effect.copies_changed", resources=changed, nodes=nodes)


def resource_effects(state: ClusterState, group: GroupName, new: GroupSpec) -> Iterator[Reason]:
    """Yield what the new configuration does to the resources of a running group, such as restarting them."""
    group_state = state.group(group)
    running, owner = pending_resource_changes.running_resources(state.spec, group, group_state), group_state.owner
    difference = resource_changes.diff_resources(running, new.resources)
    # A new resource starts at one of three times: at once, when the administrator allows the `disruptive` changes
    # (restarts and stops), or only at the group's next start.
    started_at_once = resource_changes.diff_resources(
        running, resource_changes.specs_after_allowed_changes(running, new.resources, ())
    ).added
    target = resource_changes.specs_after_allowed_changes(running, new.resources, difference.disruptive)
    started_later = tuple(
        name for name in resource_changes.diff_resources(running, target).added if name not in started_at_once
    )
    restarted_too = resource_changes.resources_to_stop(running, target, ()).difference(difference.disruptive)
    at_start = tuple(
        name for name in (*difference.replicated, *difference.added) if name not in (*started_at_once, *started_later)
    )
    for code, names in (
        ("effect.started", started_at_once),
        ("effect.retuned", difference.retuned),
        ("effect.needs_restart", difference.altered),
        ("effect.needs_stop", difference.removed),
        ("effect.restarted_too", tuple(sorted(restarted_too))),
        ("effect.started_later", started_later),
    ):
        if names:
            yield Reason(code, {"group": group, "owner": owner, "resources": names})
    if at_start:
        yield reason("effect.at_next_start", changed=at_start, group=group, owner=owner)
    if placement_vetoes.maintenance_reason(state, group):
        yield reason("effect.after_maintenance", group=group)


def _placement_settings(spec: ClusterSpec, group: GroupName) -> object:
    """Return all settings that decide where the group runs, for comparison between configurations."""
    return (
        placement_vetoes.placement_preferences(spec, group),
        placement_vetoes.groups_to_avoid(spec, group),
        placement_vetoes.incompatible_groups(spec, group),
        spec.groups[group].nodes,
    )


def placement_effects(state: ClusterState, new: ClusterSpec, group: GroupName) -> Iterator[Reason]:
    """Yield how the new configuration affects where a group runs. The group must exist in the old and the new one."""
    old, owner, preference = state.spec, state.group(group).owner, placement_vetoes.placement_preferences(new, group)
    if _placement_settings(old, group) == _placement_settings(new, group) or owner is None or not new.placement:
        return
    outlook = scheduled_moves.failback_outlook(replace(state, spec=new), group)
    if outlook is not None and outlook.code == "failback.rule":
        windows = tuple(map(str, preference.windows))
        yield reason("effect.failback", group=group, node=outlook.values["node"], windows=windows)
    elif preference != placement_vetoes.placement_preferences(old, group):
        yield reason("effect.placement", group=group)
    for other in sorted(placement_vetoes.incompatible_groups(new, group)):
        # Comparing the names reports each pair of groups only once.
        if group < other and state.group(other).owner == owner:
            yield reason("effect.still_together", group=group, other=other, node=owner)


# Ranks the kinds of proof that a lost node has stopped. A higher number is safer.
STRICTNESS = {
    RequiredProof.NOTHING: 0,
    RequiredProof.LEASE: 0,
    RequiredProof.WATCHDOG: 1,
    RequiredProof.COPIES: 2,
    RequiredProof.FENCING: 2,
}
# The codes of the effects that move a group or touch its replicas, so that "no interruption" is not promised.
ACTING_EFFECTS = ("effect.failback", "effect.copies_stopped", "effect.copies_left", "effect.copies_changed")


def why_refused(state: ClusterState, new: ClusterSpec) -> tuple[Text, ...]:
    """Return why the cluster would refuse the configuration `new` now. This is found out by applying it to a copy of
    the state.

    Groups that hamailctl would stop before applying the configuration count as stopped.
    """
    for name in groups_to_stop(state, new):
        if why := placement_vetoes.maintenance_reason(state, name):
            return (why,)
        state = replace(state, groups={**state.groups, name: replace(state.group(name), phase=Phase.IDLE, owner=None)})
    command = c.ApplyConfig(at_ms=0, spec=new, source="", expected_revision=state.config.revision)
    return apply(state, state.applied + 1, command)[1].reasons


def predict_effects(state: ClusterState, new: ClusterSpec) -> tuple[Reason, ...]:
    """Return the effects of the configuration `new`: any loss of safety first, effects on running services last."""
    old = state.spec
    effects = [*_safety_effects(old, new)]
    for name in sorted({*old.groups, *new.groups}):
        effects += _group_effects(state, name, old.groups.get(name), new.groups.get(name))
        if name in old.groups and name in new.groups:
            effects += changed_copy_effects(state, old.groups[name], new.groups[name])
            effects += placement_effects(state, new, name)
        if name in old.groups and name in new.groups and _begins_to_rely_on_copies(old.groups[name], new.groups[name]):
            effects.append(reason("effect.copies_suffice", group=name, wait_ms=timings_of(new).wait_ms))
    if bool(new.quick_failover) != bool(old.quick_failover):
        effects.append(reason("effect.lease", new_ms=timings_of(new).wait_ms, old_ms=timings_of(old).wait_ms))
    if new.detection_ms != old.detection_ms:
        effects.append(reason("effect.detection", new_ms=new.detection_ms, old_ms=old.detection_ms))
    changed = sorted(name for name, device in new.fencing.items() if old.fencing.get(name) != device)
    if changed:
        effects.append(reason("effect.devices_checked", changed=tuple(changed)))
    if any(effect.code in INTERRUPTING_EFFECTS for effect in effects):
        return (*effects, reason("effect.only_if_agreed"))
    acts = any(effect.code in ACTING_EFFECTS for effect in effects)
    return tuple(effects) if acts else (*effects, reason("effect.no_interruption"))


def _begins_to_rely_on_copies(old: GroupSpec, new: GroupSpec) -> bool:
    return new.requires is RequiredProof.COPIES and old.requires is not RequiredProof.COPIES


def _safety_effects(old: ClusterSpec, new: ClusterSpec) -> list[Reason]:
    """Return the changes to fence devices, plugs and required proofs that affect safety."""
    effects = []
    for node in sorted(new.nodes):
        if old.fence_devices_for(node) and not new.fence_devices_for(node):
            effects.append(reason("effect.no_fence", node=node, less_safe=True))
        effects += _plug_effects(old, new, node)
    for name, group in sorted(new.groups.items()):
        before = old.groups.get(name)
        if before is not None and STRICTNESS[group.requires] < STRICTNESS[before.requires]:
            effects.append(reason("effect.less_proof", group=name, requires=str(group.requires), less_safe=True))
    return effects


def _plug_effects(old: ClusterSpec, new: ClusterSpec, node: NodeName) -> list[Reason]:
    """Report the power plugs that the new configuration adds to or removes from a node's fence devices.

    Removing a plug is less safe: a fenced server may then stay on, and two servers may write at once.
    """
    before, after = _plugs_by_device(old, node), _plugs_by_device(new, node)
    effects = []
    for device in sorted(before.keys() & after.keys()):
        if removed_plugs := before[device] - after[device]:
            effects.append(
                reason("effect.fewer_plugs", node=node, plugs=_describe_plugs(removed_plugs), less_safe=True)
            )
        elif added_plugs := after[device] - before[device]:
            effects.append(reason("effect.more_plugs", node=node, plugs=_describe_plugs(added_plugs)))
    return effects


def _plugs_by_device(spec: ClusterSpec, node: NodeName) -> dict[DeviceName, set[tuple[DeviceName, str]]]:
    """Map each of the node's fence devices to the (device, plug) pairs that it and its paired devices cut."""
    if node not in spec.nodes:
        return {}
    return {
        device.name: {
            (paired.name, plug) for paired in spec.paired_devices(device, node) for plug in paired.plugs(node)
        }
        for device in spec.fence_devices_for(node)
    }


def _describe_plugs(plugs: set[tuple[DeviceName, str]]) -> tuple[Reason, ...]:
    return tuple(reason("effect.plug", plug=plug, device=device) for device, plug in sorted(plugs))


def _group_effects(state: ClusterState, name: GroupName, old: GroupSpec | None, new: GroupSpec | None) -> list[Reason]:
    """Return the effects on one group. `old` is None for an added group, and `new` for a removed one."""
    if old is None:
        return [reason("effect.group_added", group=name)]
    owner, copies = state.group(name).owner, removed_copy_effects(old, new)
    if new is None:
        stopped = reason("effect.group_stopped", group=name, owner=owner)
        return [stopped if owner else reason("effect.group_removed", group=name), *copies]
    if owner is not None and resource_changes.pending_changes(old.resources, new.resources):
        return [*resource_effects(state, name, new), *copies]
    before = {resource.name: resource for resource in old.resources}
    after = {resource.name: resource for resource in new.resources}
    changed = sorted(resource for resource in {*before, *after} if before.get(resource) != after.get(resource))
    if not changed:
        return list(copies)
    if owner is None:
        return [reason("effect.at_start", changed=tuple(changed), group=name), *copies]
    return [reason("effect.at_next_start", changed=tuple(changed), group=name, owner=owner)]


def node_change_hints(old: ClusterSpec, new: ClusterSpec) -> tuple[Reason, ...]:
    """Return hints on the commands to use instead, if the configuration `new` changes the cluster's name or nodes."""
    hints = [reason("nodes.other_name", name=old.name)] if new.name != old.name else []
    old_nodes, new_nodes = old.nodes_without_location(), new.nodes_without_location()
    for name in sorted({*old_nodes, *new_nodes}):
        before, after = old_nodes.get(name), new_nodes.get(name)
        if after is None:
            hints.append(reason("nodes.use_remove", node=name))
        elif before is None:
            hints.append(reason("nodes.use_add", node=name, address=after.address, witness=after.witness))
        elif after != before:
            moved = replace(before, address=after.address, port=after.port, second_address=after.second_address)
            hints.append(reason("nodes.use_renumber" if after == moved else "nodes.use_replace", node=name))
    return (*hints, reason("nodes.keep_them")) if new_nodes != old_nodes else tuple(hints)
