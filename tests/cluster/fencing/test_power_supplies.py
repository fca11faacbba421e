"""Servers with two power supplies: they are off when both outlets are, and half a cut proves nothing."""

import re
from collections.abc import Iterator

import pytest

from tests.cluster.world import World
from tests.lab.instruments import other
from tests.lab.pdu import Mode

pytestmark = pytest.mark.debian(13)

TARGETS = re.compile(r"targets = \{.*\}")
TWO_OUTLETS = 'targets = { n1 = ["n1-a", "n1-b"], n2 = ["n2-a", "n2-b"] }'
CHECK_S = 70.0  # every device is asked once a minute


def two_strips(source: str) -> str:
    """Each supply on a strip of its own."""
    start = source.index("[fencing.pdu]")
    section = source[start : source.index("\n[", start + 1) + 1]
    strips = "".join(
        section.replace("[fencing.pdu]", f"[fencing.strip-{supply}]\ntogether = 'power-supplies'").replace(
            TARGETS.search(section).group(0), f'targets = {{ n1 = "n1-{supply}", n2 = "n2-{supply}" }}'
        )
        for supply in "ab"
    )
    return source.replace(section, strips)


def switch(world: World, node: str, outlet: str, action: str) -> None:
    """By hand, with the fence agent."""
    world.nodes[node].run(
        f". /dev/stdin <<'E'\n(printf 'action={action}\\nip=pdu.lab\\nusername=hamail\\nplug={outlet}\\npassword='; "
        "cat /etc/hamail/secrets/pdu) | fence_lab\nE"
    )


@pytest.fixture
def rewired(world: World) -> Iterator[World]:
    """The configuration and all outlets are as before afterwards."""
    source = world.source()
    yield world
    world.lab.pdu_mode = Mode.OK
    world.until(lambda: world.active, 60, "somebody has the group")
    for name in ("n1", "n2"):
        world.lab.thaw(name)
        world.lab.on(name)
    for outlet in ("n1-a", "n1-b", "n2-a", "n2-b"):
        switch(world, "n1", outlet, "on")
    world.apply(source, world.active or "n1")


def until_ready(world: World, *devices: str) -> None:
    """Each way to fence a mail node has answered for every outlet."""

    def answers() -> dict[str, dict[str, str]]:
        return {view["name"]: view["fence_devices"] for view in world.ask("status")["nodes"] if not view["witness"]}

    try:
        world.until(lambda: all(a == dict.fromkeys(devices, "") for a in answers().values()), CHECK_S, "devices ready")
    except AssertionError as error:
        raise AssertionError(f"{answers()}\n{error}") from error


def log_of_outlets(world: World) -> list[str]:
    """What the strip was told to switch, in order."""
    lines = (world.lab.folder / "pdu.log").read_text().splitlines()
    return [m.group(1) for line in lines if (m := re.search(r" (off [\w-]+): ok", line))]


@pytest.mark.parametrize("wiring", ["two outlets of one strip", "two strips"])
def test_both_are_cut_and_the_other_node_takes_over(rewired: World, wiring: str) -> None:
    world = rewired
    one = wiring == "two outlets of one strip"
    world.apply(TARGETS.sub(TWO_OUTLETS, world.source()) if one else two_strips(world.source()))
    until_ready(world, "pdu" if one else "strip-a")
    active = world.active
    before = len(log_of_outlets(world))
    world.lab.freeze(active, pause_watchdog=True)
    world.until_active(other(active), 15)
    assert sorted(log_of_outlets(world)[before:]) == [f"off {active}-a", f"off {active}-b"]
    assert not world.nodes[active].powered


def test_half_a_cut_is_no_fence(rewired: World) -> None:
    """One relay is stuck: the node may run on, so nobody else starts, and people are told what is cut and what not."""
    world = rewired
    world.apply(TARGETS.sub(TWO_OUTLETS, world.source()))
    until_ready(world, "pdu")
    active, standby = world.active, other(world.active)
    world.lab.pdu_mode = Mode.STUCK
    world.lab.freeze(active, pause_watchdog=True)
    said = str(world.until_recorded("fence.failed", 15, node=active, devices=["pdu"])["detail"])
    stuck, error, rest = said.partition("the relay does not switch")  # the device's own words
    assert error and f"{active}-b" in stuck and f"{active}-a" in rest, said
    world.never(lambda: world.holds(standby), 5, f"{standby} holds something while {active} may write")
    assert world.nodes[active].powered
    world.lab.pdu_mode = Mode.OK
    world.until_active(standby, 30)
    assert not world.nodes[active].powered


def test_an_outlet_that_feeds_nothing_is_reported_long_before_it_matters(rewired: World) -> None:
    world = rewired
    world.apply(world.source().replace('n1 = "n1"', 'n1 = "idle"'))
    world.until_recorded("event.device_wrong", CHECK_S, device="pdu", node="n1")
    assert world.ctl("n2", "status", None).returncode == 1, "a critical alert is pending"


def test_a_power_supply_that_is_not_configured_is_found_out_by_the_fence(rewired: World) -> None:
    """The outlet is cut and says so, but the server runs on with the other one, and is heard."""
    world = rewired
    world.apply(TARGETS.sub('targets = { n1 = "n1-a", n2 = "n2-a" }', world.source()))
    until_ready(world, "pdu")
    active, standby = world.active, other(world.active)
    world.ctl(active, f"fence {active} --yes --no-wait --reason 'a test'")
    world.until_recorded("event.heard_after_fence", 15, device="pdu", node=active)
    assert world.nodes[active].powered
    world.never(lambda: world.holds(active) and world.holds(standby), 10, "two nodes hold it")
