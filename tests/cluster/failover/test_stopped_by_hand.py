"""Somebody stops hamail on the active server, which goes on running: groups are handed over, nobody is fenced."""

import time

import pytest

from hamail.core.model.state import Trigger
from tests.cluster.world import World
from tests.lab import fenced
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other

MISSED_S = 6.0  # longer than the others wait for a hamaild that is only being restarted


@pytest.mark.parametrize(
    "order",
    [
        "stop hamaild",
        "stop hamaild hamail-executor",
        "stop hamail-executor hamaild",
        "restart hamaild hamail-executor",
        "restart hamail-executor hamaild",
    ],
)
def test_the_active_server_hands_over(world: World, order: str) -> None:
    active = world.active
    node, generation = world.nodes[active], world.nodes[active].generation
    node.run(f"systemctl {order}")
    assert not world.holds(active)
    world.until_active(other(active))
    time.sleep(MISSED_S)
    assert fenced.since(world.lab, world.began_ns) == []
    assert node.powered and node.generation == generation
    node.run("systemctl start hamail-executor hamaild")
    world.wait_healthy(30)
    (move,) = world.moves()
    triggers = {Trigger.LEFT}
    if order.split()[1] == "hamail-executor":  # systemctl asks for one unit after the other: it has a head start
        triggers.add(Trigger.EXECUTOR_STOPPED)
    assert move["source"] == active
    assert move["trigger"] in triggers


def test_hamail_is_stopped_everywhere_as_the_runbook_says(world: World) -> None:
    active = world.active
    order = (other(active), active, WITNESS)
    for name in order:
        world.nodes[name].run("systemctl stop hamaild hamail-executor")
    assert not any(world.holds(name) for name in MAIL_NODES)
    assert fenced.since(world.lab, world.began_ns) == []
    for name in order:
        world.nodes[name].run("systemctl start hamail-executor hamaild", check=False)  # a witness has no executor
    world.wait_healthy(30)
    assert fenced.since(world.lab, world.began_ns) == []


def test_a_restart_from_which_hamaild_would_not_come_back(world: World) -> None:
    active = world.active
    node, file = world.nodes[active], "/etc/hamail/node.toml"
    node.run(f"cp {file} /root; echo 'nodde = 1' >>{file}; systemctl restart hamaild", check=False)
    try:
        assert not world.holds(active)
        world.until_active(other(active))
        time.sleep(MISSED_S)
        assert fenced.since(world.lab, world.began_ns) == []
        stopping = world.journal(active, "hamaild").rpartition("Stopping")[2].partition("Stopped")[0]  # systemd's words
        assert "nodde" in stopping, "hamaild names the mistake before it stops"
    finally:
        node.run(f"cp /root/node.toml {file}; systemctl start hamaild")
    world.wait_healthy(30)


def test_in_maintenance_services_go_on(world: World) -> None:
    active = world.active
    before = world.main_pid(active, "dovecot")
    world.ctl(active, "maintenance on --reason work")
    world.until(lambda: active in world.status()["maintenance"]["acknowledged"], 10, "the active node knows")
    world.nodes[active].run("systemctl stop hamaild hamail-executor")
    world.never(lambda: not world.holds(active), MISSED_S, "stopped in spite of maintenance")
    world.nodes[active].run("systemctl start hamail-executor hamaild")
    world.until(lambda: (world.status(active) or {}).get("quorum"), 15, "hamail runs again")
    assert world.main_pid(active, "dovecot") == before
    world.ctl(other(active), "maintenance off --yes")
    world.wait_healthy(30)
    assert fenced.since(world.lab, world.began_ns) == []
