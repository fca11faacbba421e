"""The device says that n2 is off: what n1, which ran it, tells the log, and when."""

import pytest

from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.state import Phase
from hamail.core.node.fence_verifier import SILENT_BEATS, STILL_RUNNING_BEATS
from hamail.core.node.fencing import JOIN_WAIT_MS
from tests.unit.core.silence_kit import LIFE, NEXT, World
from tests.unit.reasons import because


def test_of_a_node_that_was_silent_before_it_tells_at_once():
    w = World()
    w.time(SILENT_BEATS + 1)
    w.fence()
    w.off()
    assert w.told() == [True], "in the same moment, not at the next tick"


def test_a_node_that_falls_silent_is_off():
    w = World()
    w.heard(5)
    w.fence()
    w.off()
    assert not w.told()
    w.heard(1)  # what was on its way
    w.time(SILENT_BEATS - 1)
    assert not w.told()
    w.time(2)
    assert w.told() == [True]


@pytest.mark.parametrize("only_by_the_witness", [False, True])
def test_a_node_that_is_heard_on_was_not_cut_off(only_by_the_witness, expect_message):
    w = World(levels=2)
    w.heard(5)
    if only_by_the_witness:
        w.time(10, witness_hears=True)  # the link from here to n2 is dead
    w.fence()
    w.off()
    w.time(STILL_RUNNING_BEATS + 1, n2=None if only_by_the_witness else LIFE, witness_hears=True)
    assert not w.told(), "the device comes first: it would be tried again otherwise"
    assert w.commit(w.take(c.FenceDeviceReported)[-1]).accepted
    assert w.told() == [False]
    done = w.take(c.FenceDone)[-1]
    expect_message(done.detail, "n2")
    assert w.commit(done).accepted
    assert w.e.state.group("mail").phase is Phase.FENCING
    assert w.e.state.node("n2").fence_attempts == 0, "the first of the other ways is next"
    again = c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")
    assert w.commit(again).reasons[0] == because("proof.ran_on", node="n2", device="pdu")
    for on in (True, False):  # a check says nothing new of a device whose cuts prove nothing
        assert not w.commit(c.FenceDeviceReported(at_ms=0, node="n1", device="pdu", target="n2", on=on)).accepted
    assert w.commit(c.TrustFence(at_ms=0, target="n2")).accepted
    assert w.commit(again).accepted


@pytest.mark.slow
def test_what_was_cut_of_a_node_that_runs_on_is_switched_on_again():
    w = World(levels=2)
    w.heard(5)
    w.fence()
    w.off()
    w.heard(STILL_RUNNING_BEATS + 1)
    assert w.commit(w.take(c.FenceDeviceReported)[-1]).accepted
    assert w.commit(w.take(c.FenceDone)[-1]).accepted
    assert w.commit(c.OrderFence(at_ms=0, target="n2", device="ipmi", by="n1")).accepted
    w.heard(300)
    assert not w.take(a.SwitchOn), "nobody gives power to what is being fenced"
    assert w.commit(c.FenceDone(at_ms=0, target="n2", order=w.index, ok=False, detail="no answer")).accepted
    w.heard(1)
    (request,) = w.take(a.SwitchOn)
    assert [x.device for x in request.outlets] == ["pdu"]
    w.notice(a.SwitchedOn(order=request.order, target="n2", ok=True))
    w.forget()
    w.heard(300)
    assert not w.take(a.SwitchOn) and not w.take(c.PowerOnDone)


def test_to_stand_still_is_not_to_listen():
    w = World()
    w.heard(5)
    w.fence()
    w.off()
    w.tick(60_000)
    w.time(SILENT_BEATS + 2)
    assert w.told() == [True]
    assert not w.take(c.FenceDeviceReported)


@pytest.mark.parametrize("device_works", [True, False])
@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize("stalled_beats", [SILENT_BEATS + 1, STILL_RUNNING_BEATS - 2, 3 * STILL_RUNNING_BEATS])
@pytest.mark.parametrize("detection_ms", [300, 5000])
def test_a_fence_is_judged_when_a_stalled_witness_is_back(detection_ms, stalled_beats, repeats, device_works):
    w = World(detection_ms=detection_ms)
    w.heard(5)
    w.fence()
    w.off()
    w.witness_stalls(stalled_beats, repeats=repeats)
    assert not w.told() and not w.take(c.FenceDeviceReported)
    w.time(STILL_RUNNING_BEATS, witness_hears=not device_works)
    if not device_works:
        assert w.commit(w.take(c.FenceDeviceReported)[-1]).accepted
    assert w.told() == [device_works]


@pytest.mark.parametrize(
    ("life", "sequence", "was_off"),
    [(NEXT, 1, True), (NEXT, 999, True), (None, 1, False), (None, 999, False), (LIFE, 1, False), (LIFE, 999, False)],
)
def test_a_target_that_returns_before_the_witness_was_off_only_if_it_has_rebooted(life, sequence, was_off):
    w = World()
    w.heard(5)
    w.fence()
    w.off()
    w.witness_stalls(3 * STILL_RUNNING_BEATS)
    w.hear("n2", Heartbeat(sequence=sequence, incarnation=life, silent_ms={}, applied=0, ready=True))
    w.tick()
    assert w.told() == ([True] if was_off else [])


@pytest.mark.parametrize("life", [LIFE, NEXT])
def test_a_new_hamaild_on_the_target_is_judged_when_it_knows_its_boot(life):
    w = World()
    w.heard(3 * STILL_RUNNING_BEATS)
    w.fence()
    w.off()
    w.witness_stalls(STILL_RUNNING_BEATS)
    for sequence in range(1, 2 * STILL_RUNNING_BEATS):
        w.hear("n2", Heartbeat(sequence=sequence, incarnation=None, silent_ms={}, applied=0, ready=False))
        w.tick(w.beat_ms)
    assert not w.told() and not w.take(c.FenceDeviceReported)
    w.witness_stalls(STILL_RUNNING_BEATS, n2=life)
    assert bool(w.take(c.FenceDeviceReported)) is (life == LIFE)
    assert w.told() == ([] if life == LIFE else [True])


def test_a_witness_that_was_lost_before_the_fence_is_not_awaited():
    w = World()
    w.witness_stalls(STILL_RUNNING_BEATS, n2=LIFE)
    w.fence()
    w.off()
    w.witness_stalls(SILENT_BEATS + 1)
    assert w.told() == [True]


def test_a_stalled_witness_does_not_excuse_a_device_whose_target_is_still_heard():
    w = World(detection_ms=5000)
    w.heard(5)
    w.fence()
    w.off()
    w.witness_stalls(STILL_RUNNING_BEATS + 1, n2=LIFE)
    assert w.commit(w.take(c.FenceDeviceReported)[-1]).accepted
    assert w.told() == [False]


def test_a_node_in_its_next_life_accuses_nobody():
    w = World()
    w.heard(5)
    w.fence()
    w.off()
    w.heard(STILL_RUNNING_BEATS + 1, NEXT)
    assert w.told() == [False]
    assert not w.take(c.FenceDeviceReported)


def test_a_node_that_has_joined_anew_holds_nothing_that_would_be_taken():
    w = World()
    w.heard(5)
    w.fence()
    w.off()
    w.heard(1, NEXT)
    assert w.commit(c.Join(at_ms=0, node="n2", incarnation=NEXT, after=w.e.state.node("n2").incarnation_index)).accepted
    assert w.told() == [True]
    assert w.commit(w.take(c.FenceDone)[-1]).accepted
    assert w.e.state.node("n2").incarnation == NEXT


def test_a_node_that_is_only_cut_off_from_its_storage_may_be_heard():
    w = World("fence_scsi")
    w.heard(5)
    w.fence()
    w.off()
    assert w.told() == [True]


@pytest.mark.parametrize("joins", [True, False])
def test_a_rebooted_target_is_fenced_only_if_it_does_not_join_in_time(joins):
    w = World()
    w.heard(1, NEXT)
    assert w.commit(c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")).accepted
    w.heard(JOIN_WAIT_MS // w.beat_ms // 2, NEXT)
    assert not w.take(a.RunFence)
    if joins:
        join = c.Join(at_ms=0, node="n2", incarnation=NEXT, after=w.e.state.node("n2").incarnation_index)
        assert w.commit(join).accepted
    w.heard(JOIN_WAIT_MS // w.beat_ms, NEXT)
    assert not w.take(a.RunFence), "an order that has waited may be outdated"
    assert w.told() == [False]
    assert w.commit(w.take(c.FenceDone)[-1]).accepted
    if not joins:
        w.fence()


def test_an_old_heartbeat_from_another_boot_does_not_delay_a_fence():
    w = World()
    w.heard(1, NEXT)
    w.time(STILL_RUNNING_BEATS, witness_hears=True)
    w.fence()
    assert not w.told()
