"""Two of three whole hamailds lose their state files: the reservation, the status, the takeover and the adoption."""

import asyncio

import pytest

from hamail.api.client import ControlClient, RequestRefused
from hamail.core.model import executor_messages as a
from hamail.core.model import manual_takeover, node_reset
from hamail.core.model.log_commands import RequestSwitchover
from hamail.core.model.manual_takeover import TakeoverPlan, TakeoverProgress, TakeoverRequest
from hamail.core.model.node_reset import AdoptionPlan, AdoptionRequest, Reservation, ReservationRequest
from hamail.daemon.consensus.journal import initialise
from hamail.daemon.state_files import RevokedEpochsFile
from hamail.executor import message_encoding
from tests.unit.daemon.world import World


async def post(world, node, path, request, answer):
    client = ControlClient(world.root / node / "control.sock")
    return await asyncio.to_thread(client.post, path, request, answer)


async def reserve(world, node, reserve=True):
    request = ReservationRequest(reserve=reserve)
    return (await post(world, node, node_reset.RESERVATION_PATH, request, Reservation)).holder


async def adopt(world, node, survivor):
    request = AdoptionRequest(action="begin", survivors=(survivor,))
    return await post(world, node, node_reset.ADOPTION_PATH, request, AdoptionPlan)


async def is_adoption_refused(world, node, survivor):
    try:
        await adopt(world, node, survivor)
    except RequestRefused:
        return True
    return False


async def take_over(world, node, action, answer=TakeoverProgress, **more):
    return await post(world, node, manual_takeover.API_PATH, TakeoverRequest(action=action, **more), answer)


def stop_groups(world, name):
    world.active.discard(name)
    if name in world.executors:
        executor = world.executors[name]
        for group, held in executor.held.items():
            executor.writer.write(message_encoding.encode(a.GroupDown(group=group, epoch=held.epoch, took_ms=1)))
        executor.held = {}


async def reset(world, *names):
    for name in names:
        world.power_off(name)
    for name in names:
        await world.daemons.pop(name).stop()
        (world.root / name / "log").rename(world.root / name / "log.before-20270101-000000")
        initialise(world.root / name / "log", world.spec.name, name, replaced_disk=True)
    for name in names:
        await world.boot(name)


def advice(world, node):
    for alert in world.daemons[node].control.changes.status().alerts:
        if alert.name == "no-majority" and alert.causes[0].code == "minority.rejoining":
            return alert.causes[0].remedy
    return None


async def until_stuck(world, survivor):
    def sees_only_the_survivor(name):
        step = advice(world, name)
        return step is not None and step.values.get("survivors") == (survivor,) and not step.values["silent"]

    await world.until(lambda: all(map(sees_only_the_survivor, world.daemons)))
    empty = [daemon for name, daemon in world.daemons.items() if name != survivor]
    await world.until(lambda: all(survivor in daemon.consensus.recovery.log_ends for daemon in empty))


@pytest.mark.slow
async def test_of_two_reservations_only_the_first_counts(world: World):
    await world.until_whole()
    first, second = await asyncio.gather(reserve(world, "n2"), reserve(world, "n3"))
    assert first == second and first in ("n2", "n3")
    loser = "n3" if first == "n2" else "n2"
    assert await reserve(world, loser, reserve=False) == first
    assert await reserve(world, first, reserve=False) is None
    assert await reserve(world, loser) == loser
    engine = world.daemons["n1"].engine
    assert node_reset.reservation_holder(engine.state, engine.at_ms + 2 * node_reset.RESERVATION_MS) is None
    assert await is_adoption_refused(world, "n2", "n1"), "all can vote"


@pytest.mark.slow
async def test_after_a_takeover_the_empty_nodes_adopt_the_log_with_its_history(world: World):
    await world.until_whole()
    history = world.daemons["n1"].engine.state.events
    await reset(world, "n2", "n3")
    stop_groups(world, "n1")
    await until_stuck(world, "n1")
    assert advice(world, "n3").values["nodes"] == ("n2",)
    assert not any(daemon.backend.status().quorum for daemon in world.daemons.values())

    with pytest.raises(RequestRefused):
        await take_over(world, "n2", "begin", off=("n1",))
    assert (await take_over(world, "n1", "look", TakeoverPlan)).rejoining == ("n2",)
    with pytest.raises(RequestRefused):
        await take_over(world, "n1", "begin")
    await take_over(world, "n1", "begin", off=("n2",))
    await world.until(lambda: world.active == {"n1"} and not world.daemons["n1"].engine.local.takeover.starting)
    with pytest.raises(RequestRefused):
        await take_over(world, "n1", "end")

    await world.daemons.pop("n1").stop()
    await world.until(lambda: "n1" in world.daemons["n2"].engine.missed_nodes())
    await world.boot("n1")
    await until_stuck(world, "n1")
    witness = world.daemons["n3"].engine
    await world.until(lambda: manual_takeover.groups_taken_over(witness.facts().node("n1").cause) == ("mail",))

    for node, survivor in (("n1", "n1"), ("n3", "n1"), ("n2", "n3")):
        assert await is_adoption_refused(world, node, survivor)
    await adopt(world, "n2", "n1")
    await world.until(lambda: not any(daemon.engine.rejoining for daemon in world.daemons.values()))
    assert world.daemons["n3"].engine.state.events[: len(history)] == history
    await world.until(lambda: world.daemons["n1"].backend.status().quorum)  # The next heartbeats tell n1 who votes.
    assert not (await take_over(world, "n1", "end")).groups


@pytest.mark.slow
async def test_no_log_is_adopted_while_an_empty_node_has_mail_or_a_node_is_silent(world: World):
    await world.until_whole()
    await reset(world, "n1", "n3")
    await until_stuck(world, "n2")
    await world.until(lambda: world.daemons["n1"].engine.local.held)
    assert await is_adoption_refused(world, "n1", "n2")
    stop_groups(world, "n1")
    await world.until(lambda: not world.daemons["n1"].engine.local.held)
    look = AdoptionRequest(action="look")
    assert (await post(world, "n1", node_reset.ADOPTION_PATH, look, AdoptionPlan)).wait_ms > 0
    local = world.daemons["n1"].engine.local
    local.connected = False
    assert await is_adoption_refused(world, "n1", "n2"), "without its executor, it may have anything"
    local.connected = True
    world.power_off("n2")
    await world.daemons.pop("n2").stop()
    await world.until(lambda: "n2" in world.daemons["n1"].engine.missed_nodes())
    assert await is_adoption_refused(world, "n1", "n2")


@pytest.mark.slow
async def test_a_log_that_lacks_an_epoch_is_not_adopted(world: World):
    await world.until_whole()
    world.power_off("n3")
    await world.daemons.pop("n3").stop()
    backend = world.daemons["n1"].backend
    await world.until(lambda: backend.status().quorum and backend.status().coordinator != "n3")
    await backend.submit(move_to_n2(world))
    await world.until(lambda: world.on("n2", "n1") and world.on("n2", "n2"))
    stop_groups(world, "n2")
    await reset(world, "n1", "n2")
    await world.boot("n3")
    await until_stuck(world, "n3")
    await world.until(lambda: world.daemons["n1"].engine.local.connected)
    assert await is_adoption_refused(world, "n1", "n3")
    (world.root / "n1/log.before-20270101-000000").rename(world.root / "n1/elsewhere")
    RevokedEpochsFile(world.root / "n1/barred").save({"mail": 10_000})
    assert await is_adoption_refused(world, "n1", "n3")
    (world.root / "n1/barred").unlink()
    assert not await is_adoption_refused(world, "n1", "n3"), "only those files have shown it"


def move_to_n2(world):
    engine = world.daemons["n1"].engine
    return RequestSwitchover(
        at_ms=engine.at_ms, group="mail", target="n2", expected_epoch=engine.state.group("mail").epoch
    )
