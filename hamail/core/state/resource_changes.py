"""Computes the steps that lead from a group's running resources to its configured ones (ADR 41).

The executor carries the steps out. The state machine and hamailctl use them to report what will happen.
"""

from collections.abc import Collection

from msgspec import Struct
from msgspec.structs import replace

from hamail.core import resource_order
from hamail.core.model.base import ResourceName
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.resource_kinds import ResourceKind, effective_kinds, resource_kind
from hamail.registry import DNS_AGENT

Specs = tuple[ResourceSpec, ...]
Names = tuple[ResourceName, ...]


class ResourceDiff(Struct, frozen=True, kw_only=True):
    added: Names  # New resources, and address resources that only gain addresses.
    # The resources that keep running, because only their intervals, timeouts or start order changed.
    retuned: Names
    altered: Names  # The resources whose changes need a restart.
    removed: Names
    # The replicated resources whose changes need a restart, and so wait for the group's next start.
    replicated: Names

    @property
    def disruptive(self) -> Names:
        return (*self.altered, *self.removed)


def addresses(spec: ResourceSpec) -> tuple[str, ...]:
    return tuple(spec.parameters.get("address", "").replace(",", " ").split())


def same_agent_and_parameters(old: ResourceSpec, new: ResourceSpec) -> bool:
    return (old.agent, old.parameters) == (new.agent, new.parameters)


def added_addresses(old: ResourceSpec, new: ResourceSpec) -> tuple[str, ...]:
    """Return the addresses added to a `hamail:vip` resource, or () if its agent or parameters changed otherwise."""
    rest_is_same = old.parameters | {"address": ""} == new.parameters | {"address": ""}
    if old.agent != new.agent or not new.agent.endswith("hamail:vip") or not rest_is_same:
        return ()
    kept = set(addresses(old)) <= set(addresses(new))
    return tuple(address for address in addresses(new) if address not in addresses(old)) if kept else ()


def diff_resources(running: Specs, wanted: Specs) -> ResourceDiff:
    """Classify the differences between the running and the configured resources.

    A resource that now depends on new storage needs a restart. Otherwise it would keep using the old files that the new
    mount hides.
    """
    old, parts = {r.name: r for r in running}, effective_kinds(wanted)
    new_storage = {r.name for r in wanted if r.name not in old and parts[r.name] is ResourceKind.STORAGE}
    added, retuned, altered, replicated = list[str](), list[str](), list[str](), list[str]()
    for r in wanted:
        before = old.get(r.name)
        if before is None:
            added.append(r.name)
        elif before.agent == r.agent == DNS_AGENT:  # Its next monitor uses the new parameters.
            retuned += [r.name] * (before != r)
        elif new_storage.intersection(r.after) or not (
            same_agent_and_parameters(before, r) or added_addresses(before, r)
        ):
            (altered if r.replication is None else replicated).append(r.name)
        elif added_addresses(before, r):
            added.append(r.name)
        elif before != r:
            retuned.append(r.name)
    return ResourceDiff(
        added=tuple(added),
        retuned=tuple(retuned),
        altered=tuple(altered),
        removed=tuple(name for name in old if name not in parts),
        replicated=tuple(replicated),
    )


def specs_after_allowed_changes(running: Specs, wanted: Specs, restart: Collection[ResourceName]) -> Specs:
    """Return the resources as close to `wanted` as is possible, if only the resources in `restart` may be restarted or
    stopped.
    """
    found = diff_resources(running, wanted)
    waiting = {*found.replicated, *(name for name in found.disruptive if name not in restart)}
    return without_changes_to(running, wanted, waiting | _blocked_additions(running, wanted, waiting, found))


def _blocked_additions(
    running: Specs, wanted: Specs, waiting: set[ResourceName], found: ResourceDiff
) -> set[ResourceName]:
    """Return the new resources that cannot start yet.

    A new resource must wait if it depends on a change that is still pending, or if it may duplicate a running resource.
    New storage may hide files that are in use, so it also waits until a resource that depends on it is restarted.
    """
    staying, parts = [r for r in running if r.name in waiting], effective_kinds(wanted)

    def held_up(r: ResourceSpec) -> bool:
        twin = any(
            x.agent == r.agent or (x.name in found.removed and resource_kind(x) is resource_kind(r)) for x in staying
        )
        on_storage = any(
            parts[x] is ResourceKind.STORAGE
            for x in waiting.intersection(resource_order.all_dependencies(wanted, r.name))
        )
        under = parts[r.name] is ResourceKind.STORAGE and not waiting.isdisjoint(
            resource_order.all_dependents(wanted, r.name)
        )
        hides = resource_kind(r) is ResourceKind.STORAGE and set(found.altered).isdisjoint(
            resource_order.all_dependents(wanted, r.name)
        )
        return twin or on_storage or under or hides

    return {r.name for r in wanted if r.name in found.added and held_up(r)}


def without_changes_to(running: Specs, wanted: Specs, names: Collection[ResourceName]) -> Specs:
    """Return the configured resources (`wanted`) with the changes to the resources in `names` undone.

    Each of those resources is kept as it is in `running`, or is left out if it does not run.
    """
    if not names:
        return wanted
    old, new = {r.name: r for r in running}, {r.name: r for r in wanted}
    absent = {name for name in names if name not in old}
    storage = {name for name, part in effective_kinds(wanted).items() if part is ResourceKind.STORAGE}
    absent |= {x for name in absent & storage for x in resource_order.all_dependents(wanted, name) if x not in old}
    mixed = {name: r for name, r in new.items() if name not in absent}
    for name in old.keys() & names:
        was = old[name]
        mixed[name] = replace(new.get(name, was), agent=was.agent, parameters=was.parameters, after=was.after)
    found = _with_dependencies(
        mixed, {name: (*r.after, *_removed_dependencies(old.get(name), new)) for name, r in mixed.items()}
    )
    try:
        resource_order.start_batches(found)
    # Mixing the old and the new dependencies gives a cycle, so the running resources keep their old dependencies.
    except ValueError:
        return _with_dependencies(mixed, {name: old.get(name, r).after for name, r in mixed.items()})
    return found


def _removed_dependencies(old: ResourceSpec | None, new: Collection[ResourceName]) -> Names:
    """Return the dependencies of the running resource `old` that are no longer in the configuration."""
    return tuple(name for name in old.after if name not in new) if old is not None else ()


def _with_dependencies(specs: dict[ResourceName, ResourceSpec], after: dict[ResourceName, Names]) -> Specs:
    linked = {name: tuple(x for x in dict.fromkeys(after[name]) if x in specs) for name in specs}
    return tuple(replace(specs[name], after=linked[name]) for name in sorted(specs))


def resources_to_stop(running: Specs, target: Specs, restart: Collection[ResourceName]) -> frozenset[ResourceName]:
    """Return the resources that must stop for a change.

    These are the resources that are removed or restarted and, if any of them is storage, all resources that depend on
    that storage.
    """
    found, parts = diff_resources(running, target), effective_kinds(running)
    names = {*found.disruptive, *(name for name in restart if name in parts)}
    return frozenset(names).union(
        *(resource_order.all_dependents(running, name) for name in names if parts[name] is ResourceKind.STORAGE)
    )


def deferred_to_next_start(running: Specs, wanted: Specs) -> Names:
    """Return the resources whose changes need a new start of the group, because no restart can apply them."""
    return pending_changes(
        specs_after_allowed_changes(running, wanted, diff_resources(running, wanted).disruptive), wanted
    )


def pending_changes(running: Specs, wanted: Specs) -> Names:
    """Return the resources that do not run as configured."""
    found = diff_resources(running, wanted)
    return (*found.added, *found.disruptive, *found.replicated, *found.retuned)
