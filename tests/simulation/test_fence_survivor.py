"""A node that nobody could hear has survived its fence. That must come out when it is back."""

import pytest

from simulator.checked_world import CheckedWorld
from simulator.infrastructure.fence_device import DeviceMode
from simulator.scenario.script import Script
from simulator.spec import cluster


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_corrected_device_stays_trusted_although_the_survivor_has_not_rebooted():
    script = Script()
    script.run("""
        cluster devices=1
        start
        run until mail active on n1
        wait 1s
        device pdu lies
        isolate n1
        wait 10s
        links heal
        wait 3s
    """)
    assert script.world.state.node("n1").refuted is not None
    script.run("""
        device pdu works
        fence trust n1
        executor on n1 is restarted
        wait 8s
        cut n2
        expect mail active on n1 within 5s
    """)
