"""The cluster's time: one wrong clock, set or wrong from the start, ends nothing early and hides no outage."""

import pytest

from hamail.core.model.state import Trigger
from hamail.core.quorum.cluster_clock import CLOCK_MS_MAX, MS, TOLERANCE_MS, ClusterClock
from simulator.scenario.script import Script

NOW, HOUR_MS = 1_800_000_000_000, 3_600_000


def clocks(**others):
    known = ClusterClock("n1", 3)
    for name, ahead_ms in others.items():
        known.record_peer_clock(name, NOW + ahead_ms, 0)
    return known


def at(known, own_ms, after_ms=0):
    known.update(own_ms, after_ms * MS)
    return known.time_ms(own_ms, after_ms * MS) - NOW - after_ms


@pytest.mark.parametrize("wrong_ms", [-10 * HOUR_MS, 2 * HOUR_MS, 10**12])
def test_one_wrong_clock_changes_nothing_whosever_it_is(wrong_ms):
    assert at(clocks(n2=0, n3=wrong_ms), NOW) == 0
    known = clocks(n2=5, n3=-5)
    assert abs(at(known, NOW + wrong_ms)) <= 5
    assert abs(known.ahead_ms("n1") - wrong_ms) <= 5
    assert known.to_cluster_time({"stopped": NOW + wrong_ms})["stopped"] == known.time_ms(NOW + wrong_ms, 0)


def test_a_clock_that_is_nearly_right_is_left_as_it_is():
    assert at(clocks(n2=900, n3=1500), NOW) == 0


def test_of_two_that_differ_the_earlier_counts():
    """Nobody can tell which is right: then nothing may end early."""
    assert at(clocks(n2=2 * HOUR_MS), NOW) == 0
    assert at(clocks(n2=0), NOW + 2 * HOUR_MS) == 0


def test_a_fast_steady_clock_does_not_push_a_lost_node_s_clock_ahead():
    """The clock of n3 is wrong, so that of the lost n2 decides."""
    known = clocks(n2=0, n3=HOUR_MS)
    for second in range(600):
        wall_ms, steady_ns = NOW + 1000 * second, 1049 * second * MS
        known.record_peer_clock("n3", wall_ms + HOUR_MS, steady_ns)
        known.update(wall_ms, steady_ns)
    assert known.time_ms(wall_ms, steady_ns) == wall_ms


def test_a_lost_node_s_clock_counts_on():
    known = clocks(n2=0, n3=0)
    known.record_peer_clock("n2", NOW + 60_000, 60_000 * MS)
    assert at(known, NOW + 60_000 + 2 * HOUR_MS, 60_000) == 0


@pytest.mark.parametrize("wrong_ms", [0, -2 * HOUR_MS, 2 * HOUR_MS])
@pytest.mark.parametrize(
    ("steady_rate", "wall_rate", "step_ms"), [(1.049, 1, 0), (1, 1.083, 0), (1, 1, HOUR_MS), (1, 1, -HOUR_MS)]
)
def test_a_cut_off_node_keeps_the_time_with_one_wrong_clock(wrong_ms, steady_rate, wall_rate, step_ms):
    known = clocks(n2=0, n3=0)
    for true_ms in range(0, 600_000, 500):
        wall_ms = NOW + wrong_ms + int(true_ms * wall_rate) + step_ms * (true_ms > 60_000)
        steady_ns = int(true_ms * steady_rate) * MS
        known.update(wall_ms, steady_ns)
        assert abs(known.time_ms(wall_ms, steady_ns) - NOW - true_ms) <= TOLERANCE_MS


@pytest.mark.parametrize(("steady_rate", "wall_rate"), [(0.951, 1), (1, 0.917)])
def test_a_cut_off_node_with_a_slow_clock_is_never_ahead(steady_rate, wall_rate):
    known = clocks(n2=0, n3=0)
    for true_ms in range(0, 600_000, 500):
        wall_ms, steady_ns = NOW + int(true_ms * wall_rate), int(true_ms * steady_rate) * MS
        known.update(wall_ms, steady_ns)
        assert known.time_ms(wall_ms, steady_ns) <= NOW + true_ms


def test_a_cut_off_node_that_knows_one_other_clock_ignores_a_step_back_and_its_correction():
    known = clocks(n2=0)
    for after_ms in range(0, 120_000, 500):
        assert at(known, NOW + after_ms - HOUR_MS * (30_000 <= after_ms < 60_000), after_ms) == 0
    assert known.ahead_ms("n1") == 0


def test_a_clock_that_is_set_between_two_ticks():
    known = clocks(n2=0, n3=0)
    known.update(NOW, 0)
    assert known.time_ms(NOW + HOUR_MS, 20 * MS) == NOW + 20


def test_a_long_pause_of_this_node_does_not_make_its_clock_certainly_wrong():
    known = clocks(n2=0, n3=0)
    known.update(NOW, 0)
    assert known.is_own_offset_certain
    for peer in ("n2", "n3"):  # The oldest of the heartbeats that have waited.
        known.record_peer_clock(peer, NOW + 250, HOUR_MS * MS)
    known.update(NOW + HOUR_MS, HOUR_MS * MS)
    assert not known.is_own_offset_certain


def test_without_a_majority_nothing_is_sure():
    known = clocks()
    assert at(known, NOW) == 0 and not known.has_majority
    known.record_peer_clock("n2", 0, 0)
    known.record_peer_clock("n3", CLOCK_MS_MAX + 1, 0)
    known.update(NOW, 0)
    assert not known.has_majority, "not told, and no clock"


START = """cluster nodes=n1,n2 witness=n3
start
run until mail active on n1
wait 12s
"""


def wrong_clock(order, by_ms):
    script = Script()
    script.run(START + order)
    leader = script.world.log.leader
    script.world.machines[leader].wall_jump(by_ms)
    return script, leader


@pytest.mark.slow
@pytest.mark.parametrize("by_ms", [2 * HOUR_MS, -2 * HOUR_MS])
@pytest.mark.parametrize("change", [False, True])
def test_a_coordinator_with_a_wrong_clock_ends_no_maintenance_early_and_none_late(by_ms, change):
    script, leader = wrong_clock("maintenance on for 60s\n", by_ms)
    world = script.world
    world.run_ms(20_000)
    if change:  # whoever leads next
        world.machines[leader].end_daemon()
        world.machines[leader].after_ms(3000, world.machines[leader].start_daemon)
    world.run_ms(35_000)
    assert world.state.maintenance.on
    world.run_ms(8_000)
    assert not world.state.maintenance.on


def test_a_coordinator_with_a_wrong_clock_drops_no_move_for_the_night():
    script, _ = wrong_clock("schedule mail to n2 in 30s\n", 2 * HOUR_MS)
    script.world.run_ms(28_000)
    assert script.world.state.scheduled and script.world.active_on("mail") == "n1"
    script.world.run_ms(4_000)
    assert script.world.active_on("mail") == "n2"
    assert script.world.state.moves[-1].trigger is Trigger.SWITCHOVER


def test_what_a_node_with_a_wrong_clock_reports_has_the_cluster_s_time():
    script = Script()
    script.run(START)
    world = script.world
    world.machines["n1"].wall_jump(2 * HOUR_MS)
    world.run_ms(500)
    world.power_off("n1")
    world.run_ms(5000)
    move = world.state.moves[-1]
    assert abs(world.wall_ms - move.started_at_ms) < 6000
    assert 0 < move.stamps["done"] - move.served_ms < 5000
