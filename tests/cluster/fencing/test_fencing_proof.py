"""Nobody is fenced for nothing, no device is believed that is wrong, and a fenced server comes back."""

import re
import time
from collections.abc import Iterator
from itertools import pairwise

import pytest

from tests.cluster.reasons import find, mentions
from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.pdu import Mode

DARK_S = 7.0
STILL_S = 10.0
WATCHDOG_S = 5
UNITS = ("hamaild", "hamail-executor")
OFF, ON = "power_on_after_fence = false", "power_on_after_fence = true"


@pytest.fixture
def alone(world: World) -> Iterator[str]:
    """The active node, while the other one may not take over."""
    active = world.active
    world.ctl(WITNESS, f"standby {other(active)} --reason 'a test'")
    yield active
    world.ctl(WITNESS, f"unstandby {other(active)}")


@pytest.mark.races_watchdog
def test_an_owner_that_nobody_could_relieve_is_not_fenced(world: World, alone: str) -> None:
    """Its switch port is dark for longer than its lease."""
    epoch = world.epoch()
    world.lab.isolate(alone)
    try:
        world.until_recorded("event.owner_alone", 5, node=alone, why=mentions(other(alone)))
        world.until(lambda: "group-not-active mail" in world.alerts(WITNESS), 5, "people are told")
        assert find(world.ctl_json(WITNESS, "status", code=1)["alerts"], "alone.not_heard", node=alone)
        world.never(lambda: not world.nodes[alone].powered, DARK_S, "its power is cut")
    finally:
        world.lab.heal()
    # The group counts as active on its silent owner all along. Only a new epoch shows that the owner is back.
    world.until(lambda: world.epoch() > epoch and world.active == alone, 15, "it has stopped and started mail")
    assert world.nodes[alone].powered
    assert not world.recorded("event.fence_ordered")


@pytest.mark.races_watchdog
def test_an_owner_that_stood_still_carries_on(world: World, alone: str) -> None:
    """Its hypervisor pauses it, and its watchdog with it, for longer than its lease."""
    node, epoch = world.nodes[alone], world.epoch()
    boot, services = node.generation, [world.main_pid(alone, unit) for unit in UNITS]
    with world.probing("woken") as probe:
        world.lab.freeze(alone, pause_watchdog=True)
        time.sleep(STILL_S)
        woken_ns = time.monotonic_ns()
        world.lab.thaw(alone)
        world.until(lambda: world.active == alone and world.epoch() > epoch, 15, "it has stopped and started mail")
        world.never(lambda: not node.powered or node.generation > boot, WATCHDOG_S + 1, "its watchdog resets it")
        attempts = probe.stop()
    served = sorted(a.done for a in attempts if a.service == "smtp" and a.ok and a.done > woken_ns)
    back_ns = max(pairwise([woken_ns, *served]), key=lambda gap: gap[1] - gap[0])[1]
    print(f"mail is back {(back_ns - woken_ns) / 1e9:.2f} s after the node has woken")
    assert services == [world.main_pid(alone, unit) for unit in UNITS], "systemd took the pause for a hang"
    assert not world.recorded("event.fence_ordered")


def test_a_device_that_says_off_for_running_nodes_is_not_relied_on(world: World) -> None:
    active = world.active
    wrong = f"fence-wrong {'-'.join(sorted(MAIL_NODES))}"
    world.lab.pdu_mode = Mode.LIAR
    world.ctl(active, "doctor", code=None)  # asks the devices at once; by themselves they are asked every minute
    world.until(lambda: wrong in world.alerts(WITNESS), 75, "the device is found to be wrong")

    world.lab.isolate(active)
    world.until(lambda: world.group(WITNESS)["phase"] == "blocked", 10, "nobody relies on the device")
    assert world.recorded("proof.device_wrong", device="pdu", node=active)
    world.never(lambda: world.holds(other(active)), 10, "two nodes hold it")
    world.lab.heal()
    world.until(lambda: world.active, 15, "it is heard again and reports its stop")

    world.lab.pdu_mode = Mode.OK
    world.ctl("n1", "doctor", code=None)
    assert wrong in world.alerts(WITNESS), "that it says on again does not show that it can cut them"
    for name in MAIL_NODES:
        world.ctl("n1", f"fence trust {name} --reason 'a test'")
    world.until(lambda: "fence-wrong" not in " ".join(world.alerts(WITNESS)), 5, "it is relied on again")


def test_a_fenced_server_gets_its_power_back(world: World) -> None:
    source = world.source()
    world.apply(source.replace(OFF, ON))
    active = world.active
    try:
        world.lab.isolate(active)
        world.until_active(other(active))
        world.until_recorded("event.powered_on", node=active, by=other(active))
        world.lab.heal()
        world.until(lambda: world.view(active, WITNESS)["joined"], 40, "it is back as standby")
        assert world.active == other(active)
    finally:
        world.apply(source, other(active))


def test_a_person_switches_a_server_on(world: World) -> None:
    active = world.active
    world.ctl(WITNESS, f"fence {active} --yes --reason 'a test'")
    world.until_active(other(active))
    assert f"hamailctl fence on {active}" in " ".join(world.ctl(WITNESS, "status", code=None).stdout.split())
    world.ctl(WITNESS, f"fence on {active}")
    world.until(lambda: world.view(active, WITNESS)["joined"], 40, "it is back as standby")
    assert find(world.refusal(WITNESS, f"fence on {active}"), "order.node_heard", node=active)


def test_a_tested_device_ends_the_wait_for_a_server_that_is_off(world: World) -> None:
    source = world.source()
    world.apply(re.sub(r"(?m)^detection = .*$", 'detection = "5s"', source))
    active, spare = world.active, other(world.active)
    try:
        world.ctl(WITNESS, f"fence {active} --yes --reason 'a test'")
        world.until_active(spare, 20)
        world.until(lambda: not world.view(active, WITNESS)["alive"], 20, "it is missed")
        world.ctl(WITNESS, f"fence on {active}")
        world.lab.wait_healthy(60)
        world.ctl(spare, f"switchover mail --to {active} --yes")
        world.until_active(active)
        world.ctl(spare, "fence test", code=None)  # The device must have seen this boot of the server.

        world.lab.cut(active)
        world.until_active(spare, 20)
        assert world.recorded("move.owner_off", node=active, device="pdu")
    finally:
        world.apply(source, world.active or spare)
