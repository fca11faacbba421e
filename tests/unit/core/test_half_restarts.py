"""A restart ends halfway, and the group cannot move: once the cause is gone, all of it must run again."""

import pytest

from simulator.node.agents import AgentFault
from simulator.scenario.script import Script

RESTART_HAMAILD = "hamaild on n1 is restarted, taking 300ms"


@pytest.fixture
def script():
    script = Script()
    script.run("cluster nodes=n1,n2 witness=n3\nstart\nrun until mail active on n1\nstandby n2\nwait 3s\n")
    yield script
    world = script.world
    assert world.run_until(lambda: world.active_on("mail") == "n1", 90_000), world.recent()
    world.run_ms(40_000)
    assert world.active_on("mail") == "n1"
    assert world.machines["n1"].executor.driver("mail").monitored == {"store", "postfix", "dovecot", "address"}


def until_a_pause(world):
    """Between two tries."""
    restarts = world.machines["n1"].executor.groups["mail"].restarts
    assert world.run_until(restarts.running_repairs, 60_000)
    assert world.run_until(lambda: not restarts.running_repairs(), 60_000)


def storage_hangs_and_dovecot_does_not_end(world):
    world.machines["n1"].agents.add("dovecot", AgentFault.UNKILLABLE)
    world.lun("mail").hung.add("n1")
    world.run_ms(100_000)
    until_a_pause(world)
    assert "address" not in world.machines["n1"].running["mail"]


def heal(world):
    world.machines["n1"].agents.heal()
    world.lun("mail").hung.clear()


@pytest.mark.slow
def test_the_storage_recovers(script):
    storage_hangs_and_dovecot_does_not_end(script.world)
    heal(script.world)


@pytest.mark.slow
def test_the_storage_is_repaired_in_maintenance(script):
    storage_hangs_and_dovecot_does_not_end(script.world)
    script.run("maintenance on\nwait 5s")
    heal(script.world)
    script.run("wait 5s\nmaintenance off")


@pytest.mark.slow
def test_hamaild_is_restarted_after_an_ordered_restart_has_failed(script):
    script.world.machines["n1"].agents.add("dovecot", AgentFault.UNKILLABLE)
    script.run("restart store of mail\nwait 5s")
    heal(script.world)
    script.run(RESTART_HAMAILD)


@pytest.mark.slow
def test_hamaild_is_restarted_after_a_service_did_not_follow_the_storage(script):
    script.run("postfix cannot start on n1\nrestart store of mail")
    until_a_pause(script.world)
    script.run(f"starts work on n1\n{RESTART_HAMAILD}")


@pytest.mark.slow
def test_the_restart_of_one_service_brings_the_storage_back(script):
    script.run("store cannot start on n1\nrestart store of mail\nwait 8s")
    until_a_pause(script.world)
    script.run("starts work on n1\nrestart postfix of mail")
