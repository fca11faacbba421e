"""These functions build small cluster configurations for simulations and tests."""

from msgspec.structs import replace

from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import (
    DEFAULT_FAILOVERS,
    DEFAULT_QUARANTINE,
    ClusterSpec,
    FenceDeviceSpec,
    GroupSpec,
    NodeSpec,
    RateLimit,
    Replication,
    RequiredProof,
    ResourceSpec,
    Timings,
    relies_on_deadline,
)
from hamail.core.model.state import ClusterState
from hamail.core.timing import timings_of
from simulator.infrastructure.replicated_storage import RESOURCES


def longest_timings(state: ClusterState) -> Timings:
    """Return the timings for the longest `detection` under which a lease may still be running."""
    return timings_of(replace(state.spec, detection_ms=max(state.spec.detection_ms, state.detection_ms_max)))


def mail_group(
    nodes: tuple[NodeName, ...],
    requires: RequiredProof,
    *,
    name: str = "mail",
    restarts: int = 3,
    failovers: tuple[RateLimit, ...] = DEFAULT_FAILOVERS,
) -> GroupSpec:
    return GroupSpec(
        name=name,
        nodes=nodes,
        resources=(
            ResourceSpec(name="store", agent="hamail:filesystem"),
            ResourceSpec(name="postfix", agent="hamail:postfix", after=("store",)),
            ResourceSpec(name="dovecot", agent="hamail:dovecot", after=("store",)),
            ResourceSpec(name="address", agent="hamail:vip", after=("postfix", "dovecot")),
        ),
        requires=requires,
        shared_storage=requires is not RequiredProof.COPIES,
        unsafe_reason="a simulation" if relies_on_deadline(requires) else None,
        restarts=restarts,
        failovers=failovers,
    )


def replicated(spec: ClusterSpec, mixture: str, replication: Replication) -> ClusterSpec:
    """Give each group replicated stores: a disk under its file system, a database beside it, or both."""
    groups = dict(spec.groups)
    for resource, flavour in zip(RESOURCES, mixture.split("+"), strict=False):
        store = ResourceSpec(name=resource, agent=f"hamail:{flavour}", replicated=replication)
        above = ("store",) if flavour == "disk" else ("postfix", "dovecot")
        for name, group in groups.items():
            rest = (replace(r, after=(*r.after, resource)) if r.name in above else r for r in group.resources)
            groups[name] = replace(group, resources=(*rest, store))
    return replace(spec, groups=groups)


def with_resource(spec: ClusterSpec, group: str, new: ResourceSpec) -> ClusterSpec:
    """Add a resource to the group, or replace the one with the same name."""
    resources = {r.name: r for r in spec.groups[group].resources} | {new.name: new}
    return replace(spec, groups={**spec.groups, group: replace(spec.groups[group], resources=(*resources.values(),))})


def without_resource(spec: ClusterSpec, group: str, name: str) -> ClusterSpec:
    rest = (r for r in spec.groups[group].resources if r.name != name)
    resources = tuple(replace(r, after=tuple(x for x in r.after if x != name)) for r in rest)
    return replace(spec, groups={**spec.groups, group: replace(spec.groups[group], resources=resources)})


def cluster(
    mail: tuple[NodeName, ...] = ("n1", "n2"),
    witnesses: tuple[NodeName, ...] = ("n3",),
    *,
    requires: RequiredProof = RequiredProof.FENCING,
    levels: int = 1,
    detection_ms: int = 1000,
    restarts: int = 3,
    groups: tuple[str, ...] = ("mail",),
    failovers: tuple[RateLimit, ...] = DEFAULT_FAILOVERS,
    quarantine: RateLimit | None = DEFAULT_QUARANTINE,
    strips: bool = False,
    power_on: bool = False,
) -> ClusterSpec:
    """Return a configuration with mail servers, witnesses, and groups that have the usual resources.

    - `levels` is the number of fence devices. Each has its own level, and can fence every mail server.
    - `strips` adds two power strips. Each feeds one of two power supplies, so they can only fence together.
    - `power_on` switches a node on again after a fence. Most scenarios are about a node that stays off.
    """
    names = {**dict.fromkeys(mail, False), **dict.fromkeys(witnesses, True)}
    nodes = {
        name: NodeSpec(name=name, address=f"192.0.2.{number}", witness=witness)
        for number, (name, witness) in enumerate(sorted(names.items()), start=1)
    }
    devices = ("pdu", "ipmi", "san")[:levels]
    feeding = [
        FenceDeviceSpec(
            name=d,
            agent="fence_apc",
            parameters={"ip": d},
            targets={n: n for n in mail},
            timeout_ms=10_000,
            together="strips",
        )
        for d in (("strip-a", "strip-b") if strips else ())
    ]
    return ClusterSpec(
        name="simulated",
        nodes=nodes,
        groups={g: mail_group(mail, requires, name=g, restarts=restarts, failovers=failovers) for g in groups},
        fencing={
            d: FenceDeviceSpec(
                name=d, agent=f"fence_apc_{d}", targets={n: n for n in mail}, level=level, timeout_ms=10_000
            )
            for level, d in enumerate(devices, start=1)
        }
        | {device.name: device for device in feeding},
        detection_ms=detection_ms,
        quarantine=quarantine,
        power_on_after_fence=power_on,
    )


# This module derives the configuration for a subset of the machines, for clusters whose nodes change.


def with_nodes(spec: ClusterSpec, everything: ClusterSpec, names: set[NodeName]) -> ClusterSpec:
    """Return `spec` with exactly these nodes. `everything` describes all machines, with their fence outlets."""
    nodes = {name: spec.nodes.get(name, node) for name, node in everything.nodes.items() if name in names}
    mail = tuple(name for name, node in nodes.items() if not node.witness)
    groups = {
        name: replace(group, nodes=tuple(n for n in dict.fromkeys((*group.nodes, *mail)) if n in names))
        for name, group in spec.groups.items()
    }
    fencing = {
        name: replace(device, targets={n: plug for n, plug in everything.fencing[name].targets.items() if n in names})
        for name, device in spec.fencing.items()
    }
    return replace(spec, nodes=nodes, groups=groups, fencing=fencing).with_non_voters(())
