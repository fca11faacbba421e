"""A node that nobody could hear has survived its fence, and cannot stop mail. That must come out when it is back."""

import pytest

from simulator.checked_world import CheckedWorld
from simulator.infrastructure.fence_device import DeviceMode
from simulator.spec import cluster


@pytest.mark.release
@pytest.mark.parametrize("coordinator", ["n1", "n3"])
def test_the_survivor_is_found_and_fenced_again_whichever_node_coordinates(coordinator):
    world = CheckedWorld(cluster(levels=2))
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 10_000)
    world.run_ms(1000)
    world.devices["pdu"].mode = DeviceMode.LIES
    world.machines["n1"].stop_fails = True
    world.isolate("n1")
    world.run_ms(3000)
    assert world.state.group("mail").owner == "n2"

    world.network.heal()
    world.log.transfer(world.log.leader, coordinator)
    assert world.log.leader == coordinator
    world.log.transfer = lambda _sender, _to: None
    assert world.run_until(lambda: world.state.node("n1").refuted is not None, 5000), world.recent()
    assert world.run_until(lambda: not world.machines["n1"].powered, 5000), world.recent()
