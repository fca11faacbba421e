"""Heartbeats go on while hamaild is busy, but not if it hangs or has failed."""

import signal
import time

import pytest
from msgspec.structs import replace

from hamail.core.engine.engine import Engine
from hamail.core.model.peer_messages import Heartbeat
from hamail.daemon import heartbeat_repeater
from hamail.daemon.engine_shell import MS, EngineShell
from hamail.daemon.heartbeat_repeater import HeartbeatRepeater
from hamail.daemon.state_files import RevokedEpochsFile
from simulator.spec import cluster

PATIENCE_S = 30


class BusyNode:
    """A node whose clock stands still, so that a slow machine cannot end the repetitions."""

    def __init__(self, folder):
        self.now_ms = 0
        self.repeated: list[tuple[str, Heartbeat]] = []
        self.engine = Engine(me="n1", bootstrap=cluster(), source="", revoked_epochs={}, life="1", now_ns=0)
        self.repeater = HeartbeatRepeater(self.engine, lambda peer, beat: self.repeated.append((peer, beat)))
        self.shell = EngineShell(self.engine, RevokedEpochsFile(folder / "barred"), lambda: None)
        self.shell.before_heartbeat = self.repeater.before_heartbeat

    def send_regular_heartbeat(self):
        self.shell.perform(self.engine.tick(self.now_ms * MS, at_ms=1))

    def still_repeats(self):
        self.repeated.clear()
        signal.raise_signal(signal.SIGALRM)
        return bool(self.repeated)


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = BusyNode(tmp_path)
    monkeypatch.setattr(heartbeat_repeater, "boottime_ns", lambda: node.now_ms * MS)
    return node


@pytest.mark.parametrize("work", [lambda: sum(range(1000)), lambda: time.sleep(0.1)], ids=["computing", "blocked"])
def test_every_peer_hears_a_busy_node_again_and_again(node, work):
    with node.repeater.running():
        node.send_regular_heartbeat()
        end_s = time.monotonic() + PATIENCE_S
        while len(node.repeated) < 4 and time.monotonic() < end_s:
            work()
    assert [peer for peer, _ in node.repeated[:4]] == ["n2", "n3", "n2", "n3"]
    first = node.repeated[0][1]
    second = node.repeated[2][1]
    assert first.at_ms != second.at_ms
    assert replace(first, at_ms=0) == replace(second, at_ms=0)
    assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)


def test_a_node_that_hangs_is_lost_no_later_than_one_that_has_crashed(node):
    timings = node.engine.timings
    with node.repeater.running():
        node.send_regular_heartbeat()
        node.now_ms = timings.restart_grace_ms - timings.detection_ms - 1
        assert node.still_repeats()
        node.now_ms += 1
        assert not node.still_repeats()
        node.send_regular_heartbeat()
        assert node.still_repeats()


def test_a_failed_engine_does_not_look_alive(node):
    with node.repeater.running():
        node.send_regular_heartbeat()
        node.engine.fail("the journal cannot be written")
        assert not node.still_repeats()


def test_a_busy_node_stops_speaking_of_its_peers_when_a_silent_one_would(node):
    with node.repeater.running():
        node.send_regular_heartbeat()
        assert node.still_repeats()
        assert all(beat.silent_ms.keys() == {"n2", "n3"} for _, beat in node.repeated)
        node.now_ms = node.engine.timings.detection_ms - 1
        assert node.still_repeats()
        assert not any(beat.silent_ms for _, beat in node.repeated)
