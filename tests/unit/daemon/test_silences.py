"""What a node records about silences and pauses, and how that record survives restarts and bad disks."""

import asyncio
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.core.model.drills import DrillOrder, Fault
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.silences import DAYS_KEPT, GapKind, Observation
from hamail.core.model.state import FenceRecord, Maintenance, Move, NodeState, Trigger
from hamail.core.node import silence_tracker
from hamail.core.quorum.lease import MS
from hamail.core.state.apply import empty_state
from hamail.core.timing import derive
from hamail.daemon.watch import silences
from hamail.system import stored_records
from simulator.spec import cluster
from tests.lab.waiting import looks
from tests.steady import PATIENCE_S

SILENCE, PAUSE, FENCED, RESTART = GapKind
STATE = replace(empty_state(), spec=cluster())
DRILL = DrillOrder(
    id=1, fault=Fault.SITE_LOSS, group="mail", epoch=1, node="n1", target="n1", duration_ms=9000, at_ms=0, actor="root"
)


class Observer:
    """A node that receives heartbeats from n1."""

    def __init__(self, folder: Path, me: str = "n3") -> None:
        self.engine = SimpleNamespace(
            me=me, now_ns=0, at_ms=0, state=STATE, spec=STATE.spec, timings=derive(5000, 10), caught_up=True
        )
        self.recorder = silences.SilenceRecorder(self.engine, folder)
        self.tracker = self.recorder.tracker
        self.sequence = 100
        self.hear(250)

    def hear(self, after_ms: int, restarting_ms: int = 0) -> None:
        for _ in range(after_ms // 250):
            self.engine.now_ns += 250 * MS
            self.tracker.after_wake(self.engine.now_ns + 250 * MS)
        self.sequence += 1
        beat = Heartbeat(sequence=self.sequence, incarnation=None, silent_ms={}, applied=5, ready=True)
        self.tracker.after_heartbeat("n1", replace(beat, restarting_ms=restarting_ms))

    def late(self) -> dict[GapKind, int]:
        return {gap.kind: gap.length_ms for gap in self.tracker.summary().gaps if gap.late_ms}

    def save_if_due(self) -> None:
        self.recorder.save_if_due()
        assert any(not self.recorder.is_writing() for _ in looks(PATIENCE_S))


@pytest.fixture
def node(tmp_path: Path) -> Observer:
    return Observer(tmp_path)


def test_a_silence_counts_even_beyond_detection_unless_no_setting_tolerates_it(node: Observer) -> None:
    for silent_ms in (1000, 8000, 2000, 60_000):
        node.hear(silent_ms)
    assert node.late() == {SILENCE: 8000}
    assert node.tracker.summary().heard_ms == {"n1": 11_000}


def test_a_restart_is_no_silence(node: Observer) -> None:
    node.sequence = 0
    node.hear(2000)
    assert node.late() == {RESTART: 2000}
    node.hear(250, restarting_ms=4000)
    node.hear(3000)
    assert node.late() == {RESTART: 3000}


def test_an_absence_beyond_the_time_for_a_restart_is_not_recorded(node: Observer) -> None:
    node.sequence = 0
    node.hear(node.engine.timings.restart_grace_ms + 500)
    assert not node.late()


@pytest.mark.parametrize("timer_ms", [0, 250], ids=["heartbeat first", "timer first"])
def test_peers_are_not_blamed_for_a_pause_of_this_node(node: Observer, timer_ms: int) -> None:
    node.engine.now_ns += (3000 - timer_ms) * MS
    node.hear(timer_ms)
    node.hear(250)
    assert node.late() == {PAUSE: 3000}


@pytest.mark.parametrize(
    "work", [{"maintenance": Maintenance(on=True)}, {"nodes": {"n1": NodeState(standby=True)}}, {"drill": DRILL}]
)
def test_planned_work_is_not_observed(node: Observer, work: dict) -> None:
    node.engine.state = replace(STATE, **work)
    node.hear(4000)
    node.engine.state = STATE
    node.hear(4000)
    node.hear(500)
    assert node.late() == {SILENCE: 500}
    assert node.tracker.summary().heard_ms == {"n1": 500}


def test_the_slow_heartbeats_of_the_former_setting_are_not_late(node: Observer) -> None:
    node.engine.timings = derive(300, 10)
    node.engine.state = replace(STATE)
    node.hear(250)
    assert not node.late()


@pytest.mark.parametrize(
    ("trigger", "was_off", "expected"),
    [(Trigger.NODE_LOST, False, {FENCED: 5000}), (Trigger.NODE_LOST, True, {}), (Trigger.STOP_FAILED, False, {})],
)
def test_only_a_fence_that_may_have_ended_a_pause_counts(node: Observer, trigger, was_off, expected) -> None:
    move = Move(id=6, group="mail", source="n1", target=None, trigger=trigger, actor="", reason="", started_at_ms=0)
    fenced = NodeState(cut=FenceRecord(since=8, at_ms=0, was_off=was_off))
    node.engine.state = replace(STATE, moves=(move,), nodes={"n1": fenced})
    node.sequence = 0
    node.hear(20_000)
    assert node.late() == expected


def test_gaps_expire_by_the_time_observed_whatever_the_wall_clock_shows(node: Observer, monkeypatch) -> None:
    monkeypatch.setattr(silence_tracker, "DAY_MS", 1000)
    node.hear(1000)
    for beat in range(4 * DAYS_KEPT):
        assert node.late()
        node.engine.at_ms = beat % 2 * 10**13
        node.hear(250)
    assert not node.late()
    assert node.tracker.summary().heard_ms == {"n1": DAYS_KEPT * 1000}


def test_only_a_new_longest_gap_is_saved_before_the_hour_is_over(node: Observer, tmp_path: Path) -> None:
    node.save_if_due()
    node.hear(2000)
    node.save_if_due()
    saved = node.tracker.summary()
    node.hear(1000)
    node.save_if_due()
    assert Observer(tmp_path).tracker.summary() == saved
    node.hear(3_600_000)
    node.save_if_due()
    assert Observer(tmp_path).tracker.summary() == node.tracker.summary() != saved
    assert Observer(tmp_path, me="n2").tracker.summary() == Observation()


def test_a_stop_saves_the_record(node: Observer, tmp_path: Path) -> None:
    node.save_if_due()
    node.hear(2000)
    asyncio.run(node.recorder.stop())
    assert any(not node.recorder.is_writing() for _ in looks(PATIENCE_S))
    assert Observer(tmp_path).late() == {SILENCE: 2000}


@pytest.mark.parametrize("data", [b"", b"\0\xff", b'{"cluster": "\xff', b'{"days": [{"heard_ms": {"n1": -1}}]}'])
def test_a_damaged_file_begins_a_new_record(tmp_path: Path, data: bytes) -> None:
    (tmp_path / silences.FILE_NAME).write_bytes(data)
    node = Observer(tmp_path)
    assert node.tracker.summary() == Observation()
    node.hear(2000)
    node.save_if_due()
    assert Observer(tmp_path).late() == {SILENCE: 2000}


def test_a_disk_that_hangs_and_then_fails_holds_nothing_up(node: Observer, tmp_path: Path, monkeypatch) -> None:
    released = threading.Event()
    writes = []

    def hang(*arguments, **_options) -> None:
        writes.append(arguments)
        released.wait(PATIENCE_S)
        raise OSError

    with monkeypatch.context() as patch:
        patch.setattr(stored_records, "write_atomically", hang)
        for silent_ms in (1000, 2000):
            node.hear(silent_ms)
            node.recorder.save_if_due()
        asyncio.run(node.recorder.stop())
        assert node.recorder.is_writing()
        released.set()
        assert any(not node.recorder.is_writing() for _ in looks(PATIENCE_S))
    assert len(writes) == 1
    node.save_if_due()
    assert Observer(tmp_path).late() == {SILENCE: 2000}


def test_a_repeated_heartbeat_is_no_restart(node: Observer) -> None:
    node.sequence -= 1
    node.hear(1000)
    assert node.late() == {SILENCE: 1000}
