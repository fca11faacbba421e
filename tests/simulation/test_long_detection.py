"""With a long `detection`, nodes talk less often, but only as far as every peer bears it."""

from collections import Counter

import pytest
from msgspec.structs import replace

from hamail.core.model.peer_messages import Heartbeat
from hamail.core.timing import derive
from simulator.checked_world import CheckedWorld
from simulator.faults.agents import unfit_node
from simulator.faults.configuration import change_detection
from simulator.spec import cluster
from simulator.trial import probes

LONG_MS = 30_000
OBSERVED_MS = 9000


def serving(detection_ms):
    world = CheckedWorld(cluster(detection_ms=detection_ms), log="raft")
    world.start_all()
    assert world.run_until(lambda: world.active_on("mail") == "n1", 3 * LONG_MS)
    return world


def terms(world):
    return {machine.daemon.log_client.term for machine in world.machines.values()}


def count_messages(world, receiver):
    """Return how many messages of each kind the leader sends to this node in OBSERVED_MS."""
    counted, send = Counter(), world.network.send

    def count(sender, to, message):
        counted[type(message).__name__] += (sender, to) == (world.log.leader, receiver)
        return send(sender, to, message)

    world.network.send = count
    world.run_ms(OBSERVED_MS)
    world.network.send = send
    return counted


def follower(world):
    return next(name for name in world.machines if name != world.log.leader)


def test_nodes_talk_six_times_less_and_still_fail_over():
    world = serving(LONG_MS)
    world.run_ms(3000)
    counted = count_messages(world, follower(world))
    assert 5 <= counted["Heartbeat"] <= 8
    assert 5 <= counted["RaftMessage"] <= 8
    world.power_off("n1")
    assert world.run_until(lambda: world.active_on("mail") == "n2", LONG_MS + 10_000)


def test_a_node_whose_version_stretches_nothing_gets_the_usual_pace():
    world = serving(LONG_MS)
    old, send = follower(world), world.network.send

    def send_like_an_old_version(sender, receiver, message):
        if sender == old and isinstance(message, Heartbeat):
            message = replace(message, stretched_for_ms=0)
        return send(sender, receiver, message)

    world.network.send = send_like_an_old_version
    world.run_ms(3000)
    engine, usual = world.machines[old].daemon.engine, derive(5000, 5)
    fixed = ("heartbeat_ms", "tick_ms", "raft_append_ms", "election_min_ms", "election_max_ms", "leader_fallback_ms")
    engine.timings = replace(engine.timings, **{name: getattr(usual, name) for name in fixed})
    before = terms(world)
    counted = count_messages(world, old)
    assert min(counted["Heartbeat"], counted["RaftMessage"]) >= OBSERVED_MS // usual.heartbeat_ms - 1
    assert terms(world) == before


@pytest.mark.parametrize(("detection_ms", "factor", "heartbeats"), [(1000, 20, 9), (20_000, 0.05, 45)])
def test_a_change_of_detection_changes_the_pace_and_nothing_else(detection_ms, factor, heartbeats):
    world = serving(detection_ms)
    before = (terms(world), world.state.group("mail").epoch)
    change_detection(world, factor)
    world.run_ms(3000)
    assert count_messages(world, follower(world))["Heartbeat"] == pytest.approx(heartbeats, abs=2)
    assert (terms(world), world.state.group("mail").epoch) == before


@pytest.mark.slow
def test_a_forecast_is_judged_only_after_the_rarer_test_of_the_spare():
    world = serving(LONG_MS)
    world.run_ms(OBSERVED_MS)
    unfit_node(world, "n2", "dovecot", for_ms=3_600_000)
    assert list(probes.probe(world, (1,)))
