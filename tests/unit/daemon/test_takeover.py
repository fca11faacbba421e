"""`hamailctl takeover` against whole hamailds, whose executors the test plays."""

import asyncio

import pytest

from hamail.api.client import ControlClient, RequestRefused
from hamail.core.model.api_requests import ScopedMaintenanceRequest
from hamail.core.model.base import FIRST_MANUAL_EPOCH
from hamail.core.model.manual_takeover import API_PATH, RECORD_FILE, TakeoverPlan, TakeoverProgress, TakeoverRequest
from hamail.daemon.manual_takeover import ManualTakeover
from hamail.daemon.saved_logs import replay_journal
from tests.unit.daemon.world import World


async def ask(world, action, answer=TakeoverProgress, **more):
    client = ControlClient(world.root / "n2/control.sock")
    return await asyncio.to_thread(client.post, API_PATH, TakeoverRequest(action=action, **more), answer)


async def lose_the_others(world):
    await world.until_whole()
    for name in ("n3", "n1"):
        world.power_off(name)
    for name in ("n3", "n1"):
        await world.daemons.pop(name).stop()
    await world.until(lambda: world.daemons["n2"].engine.missed_nodes() == {"n1", "n3"})


async def take_over(world):
    await ask(world, "begin", off=("n1",))
    duty = world.daemons["n2"].engine.local.takeover
    await world.until(lambda: not duty.starting)
    return duty


async def test_it_is_refused_with_a_majority_and_without_a_confirmation(world: World):
    await world.until_whole()
    with pytest.raises(RequestRefused):
        await ask(world, "begin", off=("n1",))
    await lose_the_others(world)
    for wrong in ({}, {"off": ("n3",)}, {"off": ("n1",), "groups": ("male",)}):
        with pytest.raises(RequestRefused):
            await ask(world, "begin", **wrong)
    assert not world.executors["n2"].held and not (world.root / "n2" / RECORD_FILE).exists()


async def test_it_outlasts_a_restart_and_ends_only_once_the_log_has_it(world: World):
    await lose_the_others(world)
    await take_over(world)
    assert world.executors["n2"].held["mail"].epoch >= FIRST_MANUAL_EPOCH
    assert world.executors["n2"].reservations is not None, "a server that has just booted must register on its disks"
    await world.daemons["n2"].stop()
    again = await world.boot("n2")
    assert replay_journal(world.root / "n2/log").state.group("mail").owner == "n1", "which hamaild cannot apply alone"
    assert (await ask(world, "look", TakeoverPlan)).must_be_off == ("n1",)
    assert [alert.name for alert in again.control.changes.status().alerts if alert.name == "taken-over"]
    with pytest.raises(RequestRefused):
        await ask(world, "end")
    witness = await world.boot("n3")
    await world.until(lambda: witness.engine.state.group("mail").maintenance is not None)
    assert world.active == {"n2"}
    for name in ("n2", "n3"):
        client = ControlClient(world.root / name / "control.sock")
        with pytest.raises(RequestRefused):
            await asyncio.to_thread(client.send_order, ScopedMaintenanceRequest(on=False, group="mail"))
    assert not (await ask(world, "end")).groups


async def test_a_start_that_fails_at_once_leaves_no_record(world: World):
    await lose_the_others(world)
    world.executors["n2"].refuse_start = "no disk"
    assert not (await take_over(world)).groups
    assert any("no disk" in problem for problem in world.daemons["n2"].takeover._problems)


async def test_a_damaged_record_is_not_ignored(world: World):
    (world.root / "n2" / RECORD_FILE).write_text("{")
    with pytest.raises(ValueError, match=RECORD_FILE):
        ManualTakeover(world.daemons["n2"].shell, world.root / "n2")
