"""A hypervisor pauses a guest, for a snapshot or a migration. With the `detection` for guests, that does no harm."""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from hamail.core.timing import GUEST_DETECTION_MS
from tests.cluster.world import World
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other

PAUSES_S = ((1.0, True), (2.0, True), (4.0, True), (4.0, False))  # with the clock of its watchdog, and without
WATCHDOG = "10s"
QUIET_S = 1.5  # after the pause: whoever had missed the node would have acted by then


def units(world: World, node: str) -> dict[str, int]:
    return {unit: world.main_pid(node, unit) for unit in ("hamaild", "hamail-executor")}


@pytest.fixture(autouse=True)
def settings_for_guests(world: World) -> Iterator[None]:
    source = world.source()
    for_guests = re.sub(r"(?m)^detection = .*$", f'detection = "{GUEST_DETECTION_MS}ms"', source)
    world.apply(re.sub(r"(?m)^watchdog_timeout = .*$", f'watchdog_timeout = "{WATCHDOG}"', for_guests))
    yield
    world.apply(source, world.active)


def test_pauses_of_the_active_node_move_nothing(world: World) -> None:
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


def test_a_pause_of_the_witness_does_not_discredit_a_fence(world: World) -> None:
    """The pause begins while the witness's heartbeats still report the fenced node as heard."""
    active = world.active
    with ThreadPoolExecutor() as background:
        fence = background.submit(world.ctl, other(active), f"fence {active} --yes --reason 'a test'", code=None)
        while world.nodes[active].powered and not fence.done():
            time.sleep(0.01)
        world.lab.freeze(WITNESS)
        time.sleep(4.5)
        world.lab.thaw(WITNESS)
    world.until_active(other(active))
    assert not world.nodes[active].powered
    assert not world.recorded("event.heard_after_fence")
    assert fence.result().returncode == 0, fence.result()
