"""A direct cable between the mail servers: a single cut cable never makes a server look dead."""

from collections.abc import Iterator

import pytest

from hamail.core.model.thresholds import Reachability
from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.reasons import find
from tests.cluster.world import BUILD, World
from tests.lab import instruments
from tests.lab.instruments import other
from tests.lab.lab import Lab, Missing
from tests.lab.switch import ip_batch

SECOND = {"n1": "10.89.0.11", "n2": "10.89.0.12"}
PATIENCE_S = 40


class Cabled(Lab):
    def cluster_toml(self) -> str:
        source = super().cluster_toml()
        for node, address in SECOND.items():
            source = source.replace(f"[nodes.{node}]\n", f'[nodes.{node}]\nsecond_address = "{address}"\n')
        return source


@pytest.fixture
def cabled() -> Iterator[World]:
    """The nodes boot without their second interfaces, which come later."""
    world = World(Cabled(BARE_NAME, **SAY))
    try:
        world.start()
        yield world
    except Missing as error:
        missing(error)
    finally:
        world.stop()
        world.lab.down()


def down(world: World, node: str) -> set[str]:
    """The networks that this node reports as down."""
    return {alert["subject"] for alert in world.status(node)["alerts"] if alert["name"] == "path-down"}


def test_one_cut_cable_switches_nobody_off(cabled: World) -> None:
    world, switch = cabled, cabled.lab.switch
    world.until(lambda: "second-network" in down(world, "n3"), PATIENCE_S, "the witness knows of it")
    ip_batch(switch.namespace_of("n1"), f"link add eth1 type veth peer name eth1 netns {switch.namespace_of('n2')}")
    for node, address in SECOND.items():
        ip_batch(switch.namespace_of(node), f"addr add {address}/24 dev eth1", "link set eth1 up")
    world.until(lambda: not down(world, "n3"), PATIENCE_S, "both networks work")
    world.begin()
    active, epoch, boots = world.active, world.epoch(), {name: node.init() for name, node in world.nodes.items()}
    spare = other(active)

    ip_batch(switch.namespace_of(active), "link set eth1 down")
    world.until(lambda: "second-network" in down(world, active), PATIENCE_S, "the direct cable is missed")
    assert (world.active, world.epoch()) == (active, epoch)
    ip_batch(switch.namespace_of(active), "link set eth1 up")
    world.until(lambda: not down(world, active), PATIENCE_S, "it is back")

    switch.unplug(active)
    with instruments.probe(world.lab, BUILD / "cluster-probe-second-address.txt") as probe:
        assert probe.wait_until_up(("smtp", "imap"), PATIENCE_S), world.told()
    assert world.holds(spare) and not world.holds(active)
    assert world.moves()[-1]["evidence"] == "released", world.told()
    world.until(lambda: "first-network" in down(world, spare), PATIENCE_S, "the main cable is missed")

    switch.plug(active)
    ip_batch(switch.namespace_of(active), f"addr replace {world.lab.addresses.v6(active)}/64 dev eth0 nodad")
    uplink_dies(world)  # The spare's cable was pulled a moment ago, and nobody has run `clear`.

    # Pings may not move mail, the pause after the last move has not ended, and the failovers are used up.
    section = f'\n[gateway]\nping = ["{world.lab.addresses.v4("pdu")}"]\nmove = false\n'
    world.apply(world.source().replace('failovers = "off"', 'failovers = "1 in 1h"') + section)
    world.until(lambda: world.group()["policy"]["used_up"], PATIENCE_S, "no failover is left")
    uplink_dies(world)

    assert {name: node.init() for name, node in world.nodes.items()} == boots
    world.check_evidence(world.began_ns)
    assert world.verdict().passed


def uplink_dies(world: World) -> None:
    """The first network of the active node goes silent and keeps its carrier. Mail moves as the plan has forecast."""
    world.wait_healthy(PATIENCE_S)
    active = world.active
    spare = other(active)

    def steady() -> bool:
        heard = world.client(active).situation().heard
        return heard[spare].spare.get("mail") == "" and all(
            n.first_network is Reachability.REACHED for n in heard.values()
        )

    world.until(steady, PATIENCE_S * 2, "the spare passes its test, and every node has its first network")
    (forecast,) = world.ctl_json(spare, f"plan --if node-cut-off={active}")["groups"]
    world.lab.switch.isolate(active)
    with instruments.probe(world.lab, BUILD / "cluster-probe-second-address.txt") as probe:
        assert probe.wait_until_up(("smtp", "imap"), PATIENCE_S), world.why(spare)
    assert world.holds(spare) and not world.holds(active)
    assert find(world.explains("gateway.lost", spare, node=active), "gateway.its_first_network")
    move = world.moves()[-1]
    assert (forecast["after"], forecast["trigger"], forecast["evidence"]) == (spare, move["trigger"], "released")
    world.lab.switch.heal()
    world.wait_healthy(PATIENCE_S)
