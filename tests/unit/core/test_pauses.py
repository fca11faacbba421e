"""With the `detection` for guests a node may stand still for 4 s, whether its clock runs on or not: nothing moves."""

import pytest
from msgspec.structs import replace

from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.timing import GUEST_DETECTION_MS, guest_watchdog_s
from simulator.checked_world import CheckedWorld
from simulator.spec import cluster


@pytest.mark.slow
@pytest.mark.parametrize("requires", [RequiredProof.FENCING, RequiredProof.WATCHDOG])
@pytest.mark.parametrize("guest", [False, True], ids=["clock-runs-on", "clock-stands-still"])
@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
def test_nothing_moves(requires, guest, node):
    watchdog_s = guest_watchdog_s(GUEST_DETECTION_MS)
    spec = replace(cluster(requires=requires), detection_ms=GUEST_DETECTION_MS, watchdog_timeout_s=watchdog_s)
    world = CheckedWorld(spec)
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 30_000)
    world.run_ms(12_000)
    machine = world.machines[node]
    epoch = world.state.group("mail").epoch
    for pause_ms in (1000, 2000, 4000, 4000):
        (machine.pause_guest if guest else machine.pause)()
        world.run_ms(pause_ms)
        machine.resume()
        world.run_ms(7000)
        assert (world.active_on("mail"), world.state.group("mail").epoch) == ("n1", epoch), world.recent()
        assert machine.powered and not [m for m in world.state.moves if m.id > epoch]
