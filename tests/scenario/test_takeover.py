"""After a takeover by hand, the returning nodes leave the group alone until it is handed back."""

import pytest

from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import Replication
from hamail.core.model.manual_takeover import TakeoverRecord
from simulator.checked_world import CheckedWorld
from simulator.scenario.script import Script
from simulator.spec import cluster, replicated

PROMOTED = TakeoverRecord(promoted=("data",))


def copies(world):
    return {node: (copy.current, copy.diverged) for node, copy in world.state.group("mail").copies["data"].items()}


def last_server(active="n1"):
    """n2 is alone. Its engine has lost the executor, as hamaild arranges it for a takeover."""
    world = CheckedWorld(replicated(cluster(), "database", Replication()))
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1" and copies(world)["n2"][0], 10_000)
    world.run_ms(1000)
    if active == "n2":
        world.order(
            c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=world.state.group("mail").epoch)
        )
        assert world.run_until(lambda: world.active_on("mail") == "n2", 10_000)
        world.run_ms(3000)
    world.power_off("n3")
    world.power_off("n1")
    world.run_ms(10_000)
    world.machines["n2"].end_executor(disarmed=True)
    return world, world.machines["n2"].daemon.engine.local.takeover


def hand_back(world, duty):
    assert duty.is_recorded("mail")
    duty.groups = {}
    world.machines["n2"].start_executor()
    world.run_ms(2000)
    if not world.machines["n1"].daemon and world.state.group("mail").owner is None:
        assert world.order(c.FenceConfirmed(at_ms=0, target="n1")).accepted
    assert world.order(c.SetScopedMaintenance(at_ms=0, on=False, group="mail")).accepted
    assert world.run_until(lambda: world.active_on("mail") == "n2", 20_000), world.recent()


@pytest.mark.slow
@pytest.mark.parametrize("active", ["n1", "n2"])
@pytest.mark.parametrize("returning", [("n1", "n3"), ("n3",), ("n1",)], ids="+".join)
def test_nothing_starts_elsewhere_and_the_other_copy_catches_up_afterwards(active, returning):
    world, duty = last_server(active)
    duty.groups, epoch = {"mail": PROMOTED}, world.state.group("mail").epoch
    for node in returning:
        world.machines[node].power_on()
    world.run_ms(13_000)
    assert (world.state.group("mail").epoch, world.state.node("n2").fenced_at) == (epoch, 0)
    assert copies(world) == {"n1": (False, False), "n2": (True, False)}
    hand_back(world, duty)
    if "n1" in returning:
        assert world.run_until(lambda: copies(world)["n1"][0], 20_000), world.recent()


def test_the_heartbeats_protect_it_until_the_log_knows():
    world, duty = last_server()
    duty.groups, duty.starting = {"mail": PROMOTED}, True
    world.machines["n1"].power_on()
    world.machines["n3"].power_on()
    assert not world.run_until(lambda: world.active_on("mail"), 8000)
    duty.groups = {}
    assert world.run_until(lambda: world.active_on("mail") == "n1", 8000), "nothing else has held it back"


@pytest.mark.slow
def test_the_log_protects_it_while_that_server_is_off():
    world, duty = last_server()
    duty.groups = {"mail": PROMOTED}
    world.machines["n3"].power_on()
    assert world.run_until(lambda: duty.is_recorded("mail"), 15_000)
    world.power_off("n2")
    world.machines["n1"].power_on()
    assert not world.run_until(lambda: world.active_on("mail"), 15_000)


def test_after_a_forced_promotion_the_other_copy_is_kept():
    world, duty = last_server()
    duty.groups = {"mail": TakeoverRecord(promoted=("data",), forced=("data",))}
    world.machines["n3"].power_on()
    assert world.run_until(lambda: duty.is_recorded("mail"), 15_000)
    assert copies(world) == {"n1": (False, True), "n2": (True, False)}


@pytest.mark.slow
@pytest.mark.parametrize("copy", ["disk", "database"])
def test_after_a_takeover_on_a_restored_server_the_newer_copy_is_kept(copy):
    """Its journal went back with its data, so it cannot know that its copy is old until the others return."""
    script = Script()
    script.run(f"cluster copies={copy} log=raft\nstart\nwait 4s\nsnapshot n2\nwait 21s\ncut all\nrevert n2")
    script.run("power on n2\nwait 3s")
    world = script.world
    world.machines["n2"].end_executor(disarmed=True)
    duty = world.machines["n2"].daemon.engine.local.takeover
    duty.groups = {"mail": PROMOTED}
    script.run("power on n1\npower on n3")
    world.run_ms(13_000)
    hand_back(world, duty)
    world.run_ms(5000)
    assert (copies(world), world.active_on("mail")) == ({"n1": (False, True), "n2": (True, False)}, "n2")


def test_a_takeover_that_the_others_never_heard_of_keeps_both_sides():
    world, duty = last_server()
    duty.groups = {"mail": PROMOTED}
    world.isolate("n2")
    world.machines["n1"].power_on()
    world.machines["n3"].power_on()
    assert world.run_until(lambda: world.active_on("mail") == "n1" and not copies(world)["n2"][0], 20_000)
    world.network.heal()
    assert world.run_until(lambda: duty.runs_elsewhere("mail"), 8000)
    assert not duty.is_recorded("mail")
    duty.groups = {"mail": TakeoverRecord(promoted=("data",), overruled=True)}
    assert world.run_until(lambda: duty.is_recorded("mail"), 15_000)
    assert (copies(world), world.active_on("mail")) == ({"n1": (True, False), "n2": (False, True)}, "n1")


def test_an_earlier_order_to_seed_does_not_erase_what_an_overruled_takeover_has_accepted():
    world, duty = last_server()
    world.isolate("n2")
    world.machines["n1"].power_on()
    world.machines["n3"].power_on()
    assert world.run_until(lambda: world.active_on("mail") == "n1" and not copies(world)["n2"][0], 20_000)
    epoch = world.state.group("mail").epoch
    assert world.order(c.ChangeCopy(at_ms=0, what="seed", group="mail", node="n2", expected_epoch=epoch)).accepted
    duty.groups = {"mail": TakeoverRecord(promoted=("data",), overruled=True)}
    world.network.heal()
    assert world.run_until(lambda: duty.is_recorded("mail"), 15_000)
    duty.groups = {}
    world.machines["n2"].start_executor()
    world.run_ms(3000)
    assert copies(world)["n2"] == (False, True)


@pytest.mark.slow
def test_of_two_takeovers_the_recorded_one_stands():
    world, first = last_server()
    first.groups = {"mail": PROMOTED}
    world.machines["n3"].power_on()
    assert world.run_until(lambda: first.is_recorded("mail"), 15_000)
    machine = world.machines["n1"]
    machine.power_on()
    assert world.run_until(lambda: machine.daemon is not None, 5000)
    second = machine.daemon.engine.local.takeover
    second.groups = {"mail": PROMOTED}
    world.run_ms(5000)
    assert (first.is_recorded("mail"), first.runs_elsewhere("mail"), second.runs_elsewhere("mail")) == (
        True,
        False,
        True,
    )
