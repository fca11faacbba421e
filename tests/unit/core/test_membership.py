"""Who is alive: only a majority's silence counts, and a sick observer accuses later."""

from hamail.core.model.peer_messages import Heartbeat
from hamail.core.quorum import failure_detector
from hamail.core.quorum.failure_detector import MS
from hamail.core.timing import derive

T = derive(1000, 5)
VOTERS = ("n1", "n2", "n3")


def beat(silent=None, restarting_ms=0):
    return Heartbeat(
        sequence=1, incarnation=None, silent_ms=silent or {}, applied=0, ready=True, restarting_ms=restarting_ms
    )


def at(ms):
    return ms * MS


def listening():
    """n3 listens, and has heard both others at 0."""
    m = failure_detector.initial_membership("n3", VOTERS, 0)
    for name in ("n1", "n2"):
        m = failure_detector.record_heartbeat(m, name, beat(), 0)
    return m


def steadily(m, upto_ms, heard=(), silent=None):
    """Ticks every 50 ms; those in `heard` send a heartbeat before each."""
    for ms in range(50, upto_ms + 1, 50):
        for name in heard:
            m = failure_detector.record_heartbeat(m, name, beat(silent(ms) if silent else None), at(ms))
        m = failure_detector.tick(m, at(ms), T)
    return m


def is_suspected(membership, node, now_ns, timings) -> bool:
    return failure_detector.is_majority(membership, failure_detector.accusers(membership, node, now_ns, timings))


def test_one_voter_alone_suspects_nobody():
    m = steadily(listening(), 3000, heard=["n2"])
    assert failure_detector.has_heartbeat_timed_out(m, "n1", at(3000), T)
    assert failure_detector.accusers(m, "n1", at(3000), T) == ("n3",)
    assert not is_suspected(m, "n1", at(3000), T)


def test_a_majority_suspects():
    m = steadily(listening(), 1000, heard=["n2"], silent=lambda ms: {"n1": ms})
    assert failure_detector.accusers(m, "n1", at(1000), T) == ("n2", "n3")
    assert is_suspected(m, "n1", at(1000), T)
    assert not is_suspected(m, "n1", at(999), T)


def test_what_a_silent_voter_said_does_not_count():
    m = failure_detector.record_heartbeat(listening(), "n2", beat({"n1": 5000}), 0)
    m = steadily(m, 1500)
    assert failure_detector.accusers(m, "n1", at(1500), T) == ("n3",)


def test_a_node_never_heard_gets_the_settling_time():
    m = failure_detector.initial_membership("n3", VOTERS, 0)
    for ms in range(50, T.settle_ms + 1, 50):
        m = failure_detector.tick(m, at(ms), T)
    assert not failure_detector.has_heartbeat_timed_out(m, "n1", at(T.settle_ms - 1), T)
    assert failure_detector.has_heartbeat_timed_out(m, "n1", at(T.settle_ms), T)


def test_an_own_stall_is_nobody_elses_silence():
    m = steadily(listening(), 500, heard=["n1", "n2"])
    m = failure_detector.tick(m, at(5000), T)
    assert not failure_detector.has_heartbeat_timed_out(m, "n1", at(5000), T)
    m = steadily_from(m, 5000, 1300)
    assert failure_detector.has_heartbeat_timed_out(m, "n1", at(6300), T)


def steadily_from(m, start_ms, for_ms):
    for ms in range(start_ms + 50, start_ms + for_ms + 1, 50):
        m = failure_detector.tick(m, at(ms), T)
    return m


def test_an_announced_restart_is_no_death():
    m = failure_detector.record_heartbeat(listening(), "n1", beat(restarting_ms=2000), 0)
    m = steadily(m, 2500, heard=["n2"], silent=lambda ms: {"n1": ms})
    assert not is_suspected(m, "n1", at(1999), T)
    assert is_suspected(m, "n1", at(2500), T)


def test_strangers_change_nothing():
    m = listening()
    assert failure_detector.record_heartbeat(m, "n9", beat(), at(5)) == m


def test_majorities():
    m = listening()
    assert failure_detector.hears_majority(m, failure_detector.silent_nodes(m, at(10), T))
    m = steadily(m, 2000, heard=["n1"])
    assert failure_detector.hears_majority(m, failure_detector.silent_nodes(m, at(2000), T))
    m = steadily_from(m, 2000, 2000)
    assert not failure_detector.hears_majority(m, failure_detector.silent_nodes(m, at(4000), T))


def test_silence_that_was_allowed_counts_for_nothing_and_what_follows_does():
    m = steadily(listening(), 5000, heard=["n2"], silent=lambda ms: {"n1": ms})
    assert is_suspected(m, "n1", at(5000), T)
    m = failure_detector.reset_silence(m, at(5000))
    m = failure_detector.record_heartbeat(m, "n2", beat({"n1": 0}), at(5000))
    assert not is_suspected(m, "n1", at(5500), T)
    assert failure_detector.has_heartbeat_timed_out(m, "n1", at(6000), T)
    assert failure_detector.silent_ms(m, "n1", at(6000)) == 1000
    assert failure_detector.total_silence_ms(m, "n1", at(6000)) == 6000, "how long an outage was is told as it was"


def test_nobody_misses_itself_and_a_majority_of_the_others_may():
    m = failure_detector.initial_membership("n3", VOTERS, 0)
    for name in ("n1", "n2"):
        m = failure_detector.record_heartbeat(m, name, beat({"n3": T.detection_ms}), 0)
    assert not failure_detector.has_heartbeat_timed_out(m, "n3", at(60_000), T)
    assert failure_detector.accusers(m, "n3", 0, T) == ("n1", "n2")
    assert is_suspected(m, "n3", 0, T)


def heartbeats(m, start_ms, end_ms, heard, silent=None):
    """n3 hears those in `heard` every 150 ms, as the engine takes it up."""
    for ms in range(start_ms, end_ms + 1, 50):
        for name in heard if ms % 150 == 0 else ():
            now = failure_detector.record_heartbeat(m, name, beat(silent(ms) if silent else None), at(ms))
            m = failure_detector.extend_timeouts_after_outage(m, now, at(ms), T)
        m = failure_detector.tick(m, at(ms), T)
    return m


def test_the_time_without_a_majority_is_nobodys_silence():
    m = heartbeats(listening(), 50, 3000, heard=["n1", "n2"])
    m = heartbeats(m, 3050, 5950, heard=[])
    assert failure_detector.silent_nodes(m, at(5950), T) == {"n1", "n2"}
    m = heartbeats(m, 6000, 8900, heard=["n2"], silent=lambda ms: {"n1": ms - 3000})
    assert not is_suspected(m, "n1", at(8900), T), "its link gets as long as the outage took"
    m = heartbeats(m, 8950, 9150, heard=["n2"], silent=lambda ms: {"n1": ms - 3000})
    assert is_suspected(m, "n1", at(9150), T)


def test_who_was_lost_before_an_outage_is_lost_after_it():
    m = heartbeats(listening(), 50, 3000, heard=["n2"], silent=lambda ms: {"n1": ms})
    m = heartbeats(m, 3050, 5950, heard=[])
    m = heartbeats(m, 6000, 6000, heard=["n2"], silent=lambda ms: {"n1": ms})
    assert is_suspected(m, "n1", at(6000), T)


def test_links_that_come_and_go_do_not_hide_a_loss():
    m, silent = listening(), lambda ms: {"n1": ms}
    for start_ms in range(0, 9000, 3000):
        m = heartbeats(m, start_ms + 50, start_ms + 600, heard=["n2"], silent=silent)
        m = heartbeats(m, start_ms + 650, start_ms + 2950, heard=[])
    m = heartbeats(m, 9000, 9000, heard=["n2"], silent=silent)
    assert is_suspected(m, "n1", at(9000), T)


def test_a_missing_heartbeat_or_two_forgive_nothing():
    m, silent = listening(), lambda ms: {"n1": ms}
    for start_ms in range(0, 1250, 300):  # every other one
        m = heartbeats(m, start_ms, start_ms, heard=["n2"], silent=silent)
        m = heartbeats(m, start_ms + 50, start_ms + 250, heard=[])
    assert is_suspected(m, "n1", at(1450), T)


def test_an_own_stall_is_no_outage():
    m = heartbeats(listening(), 50, 900, heard=["n2"], silent=lambda ms: {"n1": ms})
    m = heartbeats(m, 5100, 5100, heard=["n2"], silent=lambda ms: {"n1": ms})
    assert is_suspected(heartbeats(m, 5150, 5400, heard=["n2"], silent=lambda ms: {"n1": ms}), "n1", at(5400), T)


def test_a_crash_of_hamaild_is_given_the_time_of_a_restart_once():
    m = heartbeats(listening(), 50, 3000, heard=["n1", "n2"])
    m = failure_detector.allow_time_for_daemon_restart(m, "n1", T)
    assert failure_detector.allow_time_for_daemon_restart(m, "n1", T) == m, "it is refused again and again"
    m = heartbeats(m, 3050, 3000 + T.restart_grace_ms - 50, heard=["n2"], silent=lambda ms: {"n1": ms - 3000})
    assert not is_suspected(m, "n1", at(3000 + T.restart_grace_ms - 50), T)
    assert is_suspected(m, "n1", at(3000 + T.restart_grace_ms), T)
    m = heartbeats(m, 6150, 7500, heard=["n1", "n2"])
    m = failure_detector.allow_time_for_daemon_restart(m, "n1", T)
    m = heartbeats(m, 7550, 8550, heard=["n2"], silent=lambda ms: {"n1": ms - 7500})
    assert is_suspected(m, "n1", at(8550), T), "it crashes again and again"


def test_a_refused_connection_brings_nobody_back():
    m = heartbeats(listening(), 50, 6000, heard=["n2"], silent=lambda ms: {"n1": ms})
    m = failure_detector.allow_time_for_daemon_restart(m, "n1", T)
    assert is_suspected(m, "n1", at(6000), T), "it may be booting after a fence"


def test_a_missed_node_that_boots_at_once_stays_missed():
    m = heartbeats(listening(), 50, 3000, heard=["n1", "n2"])
    m = heartbeats(m, 3050, 4400, heard=["n2"], silent=lambda ms: {"n1": ms - 3000})
    assert is_suspected(failure_detector.allow_time_for_daemon_restart(m, "n1", T), "n1", at(4400), T)
