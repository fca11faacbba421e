"""hamaild sleeps while nothing is due, and misses nothing by that."""

from collections import Counter

import pytest

from hamail.core.engine import wakeup_schedule
from hamail.core.engine.engine import Engine
from hamail.core.engine.wakeup_schedule import Pace
from hamail.core.model import log_commands as c
from hamail.core.model.executor_messages import ExtendDeadlines
from hamail.core.model.peer_messages import Heartbeat, LeaseRequest
from hamail.core.node.engine_interfaces import AskExecutor, Send
from hamail.core.quorum import failure_detector
from hamail.core.timing import derive
from simulator.checked_world import CheckedWorld
from simulator.event_queue import MS
from simulator.spec import cluster


def idle_world(log="raft"):
    world = CheckedWorld(cluster(), log=log)
    world.start_all()
    world.run_ms(15_000)
    assert [engine(world, name).pacer.pace for name in world.machines] == [Pace.IDLE] * 3
    return world


def engine(world, name):
    return world.machines[name].daemon.engine


@pytest.mark.slow
def test_an_idle_cluster_only_beats_and_keeps_its_leader(monkeypatch):
    world, sent = idle_world(), Counter()
    leader, send = world.log.leader, world.network.send

    def count(sender, receiver, message):
        if (sender, receiver) == (leader, "n1"):
            sent[type(message).__name__] += 1
        return send(sender, receiver, message)

    monkeypatch.setattr(world.network, "send", count)
    term = world.machines[leader].daemon.log_client.term
    before = {name: engine(world, name).pacer.full_ticks for name in world.machines}
    world.run_ms(20_000)
    assert 100 <= sent["Heartbeat"] == sent["RaftMessage"] <= 104
    assert all(3 <= engine(world, name).pacer.full_ticks - ticks <= 4 for name, ticks in before.items())
    assert world.machines[leader].daemon.log_client.term == term
    beats_ns = [engine(world, name).heartbeats.due_ns for name in world.machines]
    assert max(beats_ns) - min(beats_ns) < 10 * MS, "they wake together"


def test_a_sleeping_cluster_acts_on_a_lost_owner_without_waiting_for_a_tick():
    world = idle_world()
    leader = world.log.leader
    world.power_off("n1")
    assert world.run_until(lambda: world.active_on("mail") == "n2", 10_000)
    lost = next(entry for entry in world.log.entries if isinstance(entry, c.OwnerLost))
    assert 1000 <= lost.silent_ms <= 1010
    assert world.log.leader == leader, "the first to miss the owner does not hand the lead over"


def test_an_idle_leader_is_replaced_within_the_detection_time():
    world = idle_world()
    leader = world.log.leader
    world.power_off(leader)
    assert world.run_until(lambda: world.log.leader not in (None, leader), world.spec.detection_ms)


def test_the_log_keeps_its_usual_rhythm_with_a_short_detection():
    node = engine(idle_world("perfect"), "n3")
    assert wakeup_schedule.log_pause_ms(node) == 200
    node.timings = derive(600, 5)
    assert wakeup_schedule.log_pause_ms(node) == 0


@pytest.mark.parametrize(("gap_ms", "silent_ms"), [(250, 250), (4000, 200)])
def test_sleep_counts_as_listening_unless_it_ends_late(gap_ms, silent_ms):
    members = failure_detector.tick(
        failure_detector.initial_membership("n1", ("n1", "n2"), 0), gap_ms * MS, derive(5000, 5)
    )
    assert failure_detector.silent_ms(members, "n2", gap_ms * MS) == silent_ms


def watch_idle_ticks(monkeypatch):
    """Make the full ticks that an idle engine leaves out. Returns a list that collects what they find to do."""
    wake, found = Engine.wake, []

    def wake_fully(self, now_ns, at_ms):
        idle = self.pacer.pace is Pace.IDLE and now_ns < self.pacer._next_full_tick_ns
        self.now_ns = max(self.now_ns, now_ns)
        idle = idle and not self.local.preparation.late_owners()
        self.pacer.pace = Pace.BUSY
        effects = wake(self, now_ns, at_ms)
        for effect in effects if idle and not self.missed_nodes() and not self.stalled_ms else ():
            match effect:
                case Send(message=Heartbeat() | LeaseRequest()) | AskExecutor(request=ExtendDeadlines()):
                    pass
                case _:
                    found.append(effect)
        return effects

    monkeypatch.setattr(Engine, "wake", wake_fully)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("planted", [False, True])
def test_the_ticks_that_are_left_out_would_do_nothing(monkeypatch, planted):
    if planted:
        monkeypatch.setattr(
            wakeup_schedule, "next_full_tick_ns", lambda ctx, local: ctx.now_ns + wakeup_schedule.FULL_TICK_MS_MAX * MS
        )
    found, world = watch_idle_ticks(monkeypatch), idle_world("perfect")
    world.order(c.SetBan(at_ms=world.wall_ms, group="mail", node="n2", until_ms=world.wall_ms + 3000, actor="root"))
    world.run_ms(5000)
    world.power_off("n1")
    world.run_ms(70_000)
    assert world.active_on("mail") == "n2"
    assert bool(found) == planted, found
