"""The owner stands still past all its deadlines while no other node could take over: it carries on, still powered."""

import pytest
from msgspec.structs import replace

from hamail.core.model.cluster_spec import RequiredProof
from simulator.checked_world import CheckedWorld
from simulator.spec import cluster

PAUSE_MS = 10_000
WATCHDOG_S = 20  # it does not bite meanwhile


def woken(requires: RequiredProof, *, stop_fails: bool = False) -> CheckedWorld:
    world = CheckedWorld(replace(cluster(requires=requires), watchdog_timeout_s=WATCHDOG_S), watchdogs=("n1", "n2"))
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 30_000)
    world.run_ms(12_000)
    world.machines["n2"].power_off()
    world.run_ms(1000)
    world.machines["n1"].pause()
    world.run_ms(PAUSE_MS)
    world.machines["n1"].stop_fails = stop_fails
    world.machines["n1"].resume()
    return world


@pytest.mark.slow
def test_where_others_wait_for_a_fence_it_carries_on():
    world = woken(RequiredProof.FENCING)
    epoch = world.state.group("mail").epoch
    assert world.run_until(lambda: world.state.group("mail").epoch > epoch and world.active_on("mail") == "n1", 5000)
    world.run_ms(2 * WATCHDOG_S * 1000)
    assert world.machines["n1"].powered and world.active_on("mail") == "n1", world.recent()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("requires", "stop_fails"),
    [(RequiredProof.FENCING, True), (RequiredProof.WATCHDOG, False), (RequiredProof.WATCHDOG, True)],
)
def test_its_watchdog_resets_it_where_it_cannot_stop_or_others_go_by_the_time(requires, stop_fails):
    world = woken(requires, stop_fails=stop_fails)
    assert world.run_until(lambda: not world.machines["n1"].powered, (WATCHDOG_S + 1) * 1000), world.recent()
