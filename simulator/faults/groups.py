"""Administrators stop and start groups, and change their resources and their placement, at bad moments."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from hamail.model import commands as c
from hamail.model.ids import GroupName
from hamail.model.placement import Placement
from hamail.model.spec import ClusterSpec, ResourceSpec
from simulator.faults.dice import Dice
from simulator.faults.fault import Catalogue, Parameters
from simulator.faults.operators import send
from simulator.faults.places import later
from simulator.spec import with_resource, without_resource

if TYPE_CHECKING:
    from simulator.world import World

groups = Catalogue()
EXTRAS = {
    "filter": ResourceSpec(name="filter", agent="hamail:systemd", after=("store",)),
    "second": ResourceSpec(name="second", agent="hamail:vip", parameters={"which": "second"}, after=("postfix",)),
}


def start_if_stopped(world: "World", group: GroupName) -> None:
    if (term := world.state.group(group).stopped) is not None:
        send(world, c.RequestStart(at_ms=world.wall_ms, group=group, since=term.since, actor="anna"))


@groups.kind(41, draw=lambda d: {"group": d.of(*d.groups), "for_ms": d.of(d.brief_ms(), d.spell_ms())}, planned=True)
def stop_for_a_while(world: "World", group: GroupName, for_ms: int) -> None:
    send(world, c.RequestStop(at_ms=world.wall_ms, group=group, actor="anna"))
    later(world, for_ms, lambda: start_if_stopped(world, group))


def _apply(world: "World", spec: ClusterSpec) -> None:
    send(world, c.ApplyConfig(at_ms=world.wall_ms, spec=spec, source="", expected_revision=world.state.config.revision))


def _draw_change(d: Dice) -> Parameters:
    return {
        "group": d.of(*d.groups),
        "resource": d.of(*EXTRAS, *EXTRAS, "postfix", "store"),
        "value": d.rng.randrange(100),
        "activate_ms": d.of(None, 0, 50, d.brief_ms(), d.spell_ms()),
    }


@groups.kind(43, draw=_draw_change, planned=True)
def change_resource(world: "World", group: GroupName, resource: str, value: int, activate_ms: int | None) -> None:
    """An extra resource is added, or removed if it is there; any other gets new parameters."""
    spec = world.state.spec
    if group not in spec.groups:
        return
    old = next((r for r in spec.groups[group].resources if r.name == resource), None)
    if old is None:
        _apply(world, with_resource(spec, group, EXTRAS[resource]))
    elif resource in EXTRAS:
        _apply(world, without_resource(spec, group, resource))
    else:
        _apply(world, with_resource(spec, group, replace(old, parameters={"option": str(value)})))

    def activate() -> None:
        send(
            world, c.RequestActivation(at_ms=world.wall_ms, group=group, expected_revision=world.state.config.revision)
        )

    if activate_ms is not None:
        later(world, activate_ms, activate)


def _draw_wishes(d: Dice) -> Parameters:
    return {"group": d.of(*d.groups), "spread": d.share(0.5), "apart": d.of("", "avoid", "never_with")}


@groups.kind(43, draw=_draw_wishes, planned=True)
def change_placement(world: "World", group: GroupName, spread: bool, apart: str) -> None:
    """Always with a failback. Groups are strictly apart only where each still has a node if one is lost."""
    spec = world.state.spec
    if group not in spec.groups:
        return
    others = tuple(name for name in spec.groups if name != group) if apart else ()
    strict = apart == "never_with" and len(spec.groups[group].nodes) > len(spec.groups)
    wish = Placement(
        spread=spread, avoid=others, never_with=others if strict else (), failback=True, failback_after_ms=2000
    )
    _apply(world, replace(spec, placement={**spec.placement, group: wish}))
