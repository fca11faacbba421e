"""A server that is well is not fenced because its link, or its hamaild, comes back a little later than the others."""

import pytest

from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.quorum import failure_detector
from simulator.checkers.findings import Violation
from simulator.faults import KINDS
from tests.simulation.checkers_kit import clean, running


def fenced(for_ms: int, apart_ms: int) -> bool:
    world = running()
    KINDS["switch_restarts"].inject(world, last="owner", for_ms=for_ms, apart_ms=apart_ms)
    lost = world.run_until(lambda: not world.machines["n1"].powered, for_ms + apart_ms + 8000)
    clean(world)
    return lost


@pytest.mark.slow
@pytest.mark.parametrize(("for_ms", "apart_ms"), [(900, 600), (3000, 1500), (20_000, 6000)])
def test_the_owners_port_comes_up_last(for_ms, apart_ms):
    assert not fenced(for_ms, apart_ms)


def test_a_silence_that_counted_would_end_in_a_fence(monkeypatch):
    monkeypatch.setattr(failure_detector, "extend_timeouts_after_outage", lambda before, m, now_ns, t: m)
    assert fenced(3000, 1500)


def paused_while_the_owners_hamaild_ends(how: str, pause_ms: int, ends_after_ms: int):
    """Returns when the spare node runs again."""
    world = running(RequiredProof.LEASE, detection_ms=5000)
    KINDS["pause_node"].inject(world, node="n2", for_ms=pause_ms)
    world.run_ms(ends_after_ms)
    KINDS[how].inject(world, node="n1", back_ms=100_000)
    world.run_ms(pause_ms - ends_after_ms)
    return world


@pytest.mark.slow
@pytest.mark.parametrize("how", ["restart_daemon", "kill_daemon"])
def test_a_restart_that_is_heard_of_late_is_not_excused_anew(how):
    world = paused_while_the_owners_hamaild_ends(how, 30_000, 1000)
    world.run_ms(15_000)
    clean(world)
    assert "n1" in world.machines["n2"].daemon.engine.missed_nodes()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["restart_daemon", "kill_daemon"])
def test_a_restart_at_the_end_of_a_pause_gets_its_time(how):
    world = paused_while_the_owners_hamaild_ends(how, 30_000, 29_000)
    world.run_ms(12_000)
    assert not world.machines["n2"].daemon.engine.missed_nodes()


def test_the_checker_notices_a_restart_that_is_excused_anew(monkeypatch):
    monkeypatch.setattr(failure_detector, "_estimate_sent_ns", lambda m, before, beat, now_ns: now_ns)
    world = paused_while_the_owners_hamaild_ends("restart_daemon", 30_000, 1000)
    with pytest.raises(Violation, match="O2: n2"):
        world.run_ms(15_000)


def test_a_power_cut_during_a_restart_ends_in_a_takeover():
    world = running(detection_ms=5000)
    KINDS["restart_daemon"].inject(world, node="n1", back_ms=9000)
    world.run_ms(300)
    world.power_off("n1")
    assert world.run_until(lambda: world.active_on("mail") == "n2", 30_000)
