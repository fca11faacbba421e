"""Clusters that begin with a released version, and are upgraded node by node."""

import itertools

import pytest
from msgspec.structs import replace

from hamail.core.model.base import EDITION, RELEASES
from simulator.faults.nodes import node_change
from simulator.faults.versions import downgrade_node, upgrade_node
from simulator.trial.features import with_versions
from simulator.trial.options import Options
from simulator.trial.run import Run
from simulator.trial.settings import Settings

NODES = ("n1", "n2", "n3")
OLD_EDITIONS = pytest.mark.parametrize("edition", range(EDITION))


def serving(edition, *upgraded, **settings):
    world = Settings(seed=1, levels=1, edition=edition, **settings).world()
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


@pytest.mark.release
@OLD_EDITIONS
@pytest.mark.parametrize(
    "upgraded", [some for n in (1, 2, 3) for some in itertools.combinations(NODES, n)], ids="+".join
)
def test_a_power_cut_fails_over_in_every_mixture(edition, upgraded):
    """The device reports the node as off before the fence, which counts only if it is believed to have been on."""
    world = serving(edition, *upgraded)
    assert world.state.edition == (EDITION if upgraded == NODES else edition)
    fences = []
    world.failpoints.append(lambda _, effect: fences.append(getattr(effect, "request", None)))
    assert fails_over(world), world.recent()
    assert {request.seen_on for request in fences if hasattr(request, "seen_on")} == {True}


@pytest.mark.release
@OLD_EDITIONS
@pytest.mark.parametrize("node", NODES)
def test_no_edition_is_adopted_that_installed_files_cannot_read(edition, node):
    """The old package has restarted nothing. Each node is tried, so one of them is the coordinator."""
    last, first = (name for name in NODES if name != node)
    world = serving(edition, node, first)
    world.machines[node].release = world.machines[node].daemon.engine.local.older_version = RELEASES[edition]
    world.run_ms(2000)
    upgrade_node(world, last, 300)
    world.run_ms(3000)
    assert world.state.edition == edition
    upgrade_node(world, node, 300)
    assert world.run_until(lambda: world.state.edition == EDITION, 5000)


@pytest.mark.release
@OLD_EDITIONS
def test_no_edition_is_adopted_on_the_last_word_of_a_silent_node(edition):
    world = serving(edition, "n3", "n1")
    world.power_off("n3")
    downgrade_node(world, "n3", 300)
    world.run_ms(2000)
    upgrade_node(world, "n2", 300)
    world.run_ms(5000)
    assert world.state.edition == edition


def test_a_forced_addition_votes_although_a_voter_is_down():
    world = serving(EDITION, witnesses=("n3", "n5"), outside=("n5",))
    world.power_off("n3")
    world.run_ms(3000)
    assert world.order(replace(node_change(world, "add", "n5"), excused=("n3",))).accepted
    world.run_ms(1)
    world.machines["n5"].power_on()
    assert world.run_until(lambda: "n5" in world.state.spec.voters(), 10_000)


@pytest.mark.slow
@OLD_EDITIONS
@pytest.mark.parametrize("seed", range(1, 4))
def test_an_upgrade_under_random_faults(edition, seed):
    plan = Options(log="perfect", faults=20).plan(seed)
    plan = replace(plan, settings=replace(plan.settings, strips=False, power_on=True))
    assert Run(with_versions(plan, edition)).go().faults["upgrade_node"]
