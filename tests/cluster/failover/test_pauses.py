"""A hypervisor pauses the guest that serves mail, for a snapshot or a migration: nothing moves with its `detection`."""

import re
import time

import pytest

from hamail.core.timing import GUEST_DETECTION_MS
from tests.cluster.world import World
from tests.lab.instruments import other

pytestmark = pytest.mark.timed

PAUSES_S = ((1.0, True), (2.0, True), (4.0, True), (4.0, False))  # with the clock of its watchdog, and without
WATCHDOG = "10s"
QUIET_S = 1.5  # after the pause: whoever had missed the node would have acted by then


def units(world: World, node: str) -> dict[str, int]:
    return {unit: world.main_pid(node, unit) for unit in ("hamaild", "hamail-executor")}


def test_pauses_of_the_active_node_move_nothing(world: World) -> None:
    source = world.source()
    for_guests = re.sub(r"(?m)^detection = .*$", f'detection = "{GUEST_DETECTION_MS}ms"', source)
    world.apply(re.sub(r"(?m)^watchdog_timeout = .*$", f'watchdog_timeout = "{WATCHDOG}"', for_guests))
    try:
        active, epoch = world.active, world.epoch()
        node, standby = world.nodes[active], world.nodes[other(active)]
        before = (node.generation, standby.generation, units(world, active))
        for pause_s, pause_watchdog in PAUSES_S:
            world.lab.freeze(active, pause_watchdog=pause_watchdog)
            time.sleep(pause_s)
            world.lab.thaw(active)
            time.sleep(QUIET_S)
            assert (world.active, world.epoch()) == (active, epoch), f"{pause_s} s moved mail: {world.story()}"
            assert node.powered and standby.powered
            assert before == (node.generation, standby.generation, units(world, active)), f"restarted after {pause_s} s"
        assert not world.moves()
        assert not world.dead_man_acted(active)
    finally:
        world.apply(source)
