"""Servers with two power supplies on two strips: half a cut proves nothing, and is never taken for a fence."""

import pytest

from hamail.core.node import power_requests
from simulator.checked_world import CheckedWorld
from simulator.checkers.findings import Violation
from simulator.infrastructure.fence_device import DeviceMode
from simulator.spec import cluster

TAKEOVER_MS = 5_000
LONG_MS = 20_000


def running() -> CheckedWorld:
    world = CheckedWorld(cluster(levels=0, strips=True))
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 10_000)
    world.run_ms(2_000)
    return world


def test_both_strips_cut_and_the_other_node_takes_over():
    world = running()
    world.isolate("n1")
    assert world.run_until(lambda: world.active_on("mail") == "n2", TAKEOVER_MS)
    assert not world.machines["n1"].powered
    world.checker.check()


@pytest.mark.slow
@pytest.mark.parametrize("strip", ["strip-a", "strip-b"])
def test_with_one_strip_broken_nobody_takes_over_until_it_works(strip):
    world = running()
    world.devices[strip].mode = DeviceMode.FAILS
    world.isolate("n1")
    assert not world.run_until(lambda: world.active_on("mail") == "n2", LONG_MS)
    assert world.machines["n1"].powered, "it runs on with the other power supply"
    world.devices[strip].mode = DeviceMode.WORKS
    assert world.run_until(lambda: world.active_on("mail") == "n2", 3 * LONG_MS)
    assert not world.machines["n1"].powered
    world.checker.check()


def test_a_fence_that_cuts_one_strip_only_is_found_out(monkeypatch):
    monkeypatch.setattr(power_requests, "_split_first_plug", lambda found: (found[0], ()))
    world = running()
    world.isolate("n1")
    with pytest.raises(Violation, match=r": S2: .* no device has said so"):
        world.run_ms(TAKEOVER_MS)
