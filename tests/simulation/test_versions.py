"""Clusters that begin with the newest release, and are upgraded node by node."""

import itertools

import pytest
from msgspec.structs import replace

from hamail.core.model.base import OLDEST_RELEASE
from simulator.faults.nodes import node_change
from simulator.faults.versions import upgrade_node
from simulator.trial.features import with_versions
from simulator.trial.options import Options
from simulator.trial.run import Run
from simulator.trial.settings import Settings

NODES = ("n1", "n2", "n3")


def serving(*upgraded, **settings):
    world = Settings(seed=1, levels=1, release=OLDEST_RELEASE, **settings).world()
    for machine in world.machines.values():
        machine.returns_ms = None
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 10_000)
    for node in upgraded:
        upgrade_node(world, node, 300)
        world.run_ms(2000)
    return world


def fails_over(world):
    world.power_off("n1")
    return world.run_until(lambda: world.active_on("mail") == "n2", 5000)


@pytest.mark.slow
@pytest.mark.parametrize(
    "upgraded", [some for n in (1, 2, 3) for some in itertools.combinations(NODES, n)], ids="+".join
)
def test_a_power_cut_fails_over_in_every_mixture(upgraded):
    """The device reports the node as off before the fence, which counts only if it is believed to have been on."""
    world = serving(*upgraded)
    fences = []
    world.failpoints.append(lambda _, effect: fences.append(getattr(effect, "request", None)))
    assert fails_over(world), world.recent()
    assert {request.seen_on for request in fences if hasattr(request, "seen_on")} == {True}


def test_a_forced_addition_votes_although_a_voter_is_down():
    world = serving(witnesses=("n3", "n5"), outside=("n5",))
    world.power_off("n3")
    world.run_ms(3000)
    assert world.order(replace(node_change(world, "add", "n5"), excused=("n3",))).accepted
    world.run_ms(1)
    world.machines["n5"].power_on()
    assert world.run_until(lambda: "n5" in world.state.spec.voters(), 10_000)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_an_upgrade_under_random_faults(seed):
    plan = Options(log="perfect", faults=20).plan(seed)
    plan = replace(plan, settings=replace(plan.settings, strips=False, power_on=True))
    assert Run(with_versions(plan)).go().faults["upgrade_node"]
