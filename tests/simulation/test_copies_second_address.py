"""Replication uses the first network, so a node that loses it loses its copies too, but still reaches the log."""

import pytest

from hamail.core.model import log_commands as c
from hamail.monitoring.status_summary import Level, headline
from simulator.checkers import liveness
from simulator.checkers.forecast import backend
from simulator.trial.settings import Settings


def serving(copies):
    world = Settings(seed=1, levels=1, copies=copies, second=("n1", "n2")).world()
    world.start_all()
    liveness.expect_served(world, "mail")
    world.run_ms(8000)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("copies", ["disk", "database"])
def test_a_primary_that_is_cut_off_does_not_make_its_only_successor_old(copies):
    world = serving(copies)
    world.network.first_cut.add("n1")
    assert world.run_until(lambda: world.active_on("mail") == "n2", 12_000), world.recent()


@pytest.mark.slow
def test_a_primary_that_was_fenced_for_that_is_switched_on_again_and_can_take_the_group_back():
    world = serving("disk")
    world.machines["n1"].returns_ms = None  # Nobody switches it on by hand.
    world.stores["mail", "data"].replicas["n2"].promotion_fails = "at once"
    world.network.first_cut.add("n1")
    assert world.run_until(lambda: not world.machines["n1"].powered, 12_000), world.recent()
    world.network.first_cut.clear()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 30_000), world.recent()


def level(world):
    status = backend(world, "n2").status()
    return headline(status.groups[0], status).level


def test_the_headline_is_critical_while_the_group_must_stay_on_a_node_that_is_cut_off():
    world = serving("disk")
    world.order(c.SetStandby(at_ms=world.wall_ms, node="n2", standby=True))
    world.network.first_cut.add("n1")
    world.run_ms(8000)
    assert (world.active_on("mail"), level(world)) == ("n1", Level.CRITICAL)


def test_the_headline_warns_while_writes_wait():
    world = serving("disk")
    world.stores["mail", "data"].link_cut = True
    world.run_ms(3000)
    assert world.stores["mail", "data"].waits("n1") and level(world) is Level.WARNING


def test_the_primary_goes_on_without_a_copy_that_is_cut_off():
    world = serving("disk")
    (store,) = world.stores.values()
    world.network.first_cut.add("n2")
    world.run_ms(500)
    acknowledged = store.count
    assert world.run_until(lambda: store.count > acknowledged, 5000) and world.active_on("mail") == "n1"
