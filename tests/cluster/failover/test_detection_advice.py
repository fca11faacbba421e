"""The nodes record real pauses and silences, and the outage that doctor predicts from them comes true."""

import re
import time
from collections.abc import Iterator

import msgspec
import pytest
from msgspec.structs import replace

from hamail.core.decide.phase_durations import usual_start_time
from hamail.core.forecast import loss_outage
from hamail.core.model.base import DAY_MS, Milestone
from hamail.core.model.silences import GapKind, Observation
from hamail.daemon.watch.silences import FILE_NAME, SavedRecord
from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.unfenced import Unfenced
from tests.cluster.world import PATIENT_DETECTION, World
from tests.lab.cluster import NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab, Missing
from tests.lab.probe import outage

DETECTION = PATIENT_DETECTION
FILE = f"/var/lib/hamail/{FILE_NAME}"
PATIENCE_S = 90


def saved(world: World, node: str) -> SavedRecord:
    return msgspec.json.decode(world.nodes[node].run(f"cat {FILE}").stdout, type=SavedRecord)


def longest_ms(world: World, by: str, kind: GapKind, of: str) -> int:
    gaps = (gap for day in saved(world, by).days for gap in day.gaps)
    return max((gap.length_ms for gap in gaps if (gap.kind, gap.node) == (kind, of)), default=0)


def finding(world: World) -> dict[str, str]:
    lines = world.ctl_json(WITNESS, "doctor --only nodes", timeout_s=PATIENCE_S)["lines"]
    (line,) = (line for line in lines if line["check"] == "nodes-silences")
    print(line)
    return line


def advised(line: dict[str, str]) -> str:
    return re.search(r'detection = "(\w+)"', line["remedy"])[1]


def set_detection(world: World, value: str) -> None:
    world.apply(re.sub(r"(?m)^detection = .*$", f'detection = "{value}"', world.source()))


def pretend_quiet_weeks(world: World) -> None:
    for node in NODES:
        day = Observation(heard_ms={peer: DAY_MS for peer in NODES if peer != node})
        record = msgspec.json.encode(replace(saved(world, node), days=(day,) * 20 + (Observation(),))).decode()
        script = f"systemctl stop hamaild; cat >{FILE}; systemctl start hamaild"
        world.nodes[node].run(["sh", "-ec", script], input=record)
        world.wait_healthy(PATIENCE_S)


def follow_advice_and_cut_power(world: World) -> None:
    pretend_quiet_weeks(world)
    before = world.client(WITNESS).situation()
    line = finding(world)
    assert line["verdict"] == "ok"
    assert f'"{advised(line)}"' in world.ctl(WITNESS, "doctor --only nodes", timeout_s=PATIENCE_S).stdout
    assert world.client(WITNESS).state().spec == before.state.spec
    old = world.client(WITNESS).timings().timings
    set_detection(world, advised(line))
    time.sleep(old.wait_ms / 1000)  # The promises for the longer lease must run out.
    new = world.client(WITNESS).timings().timings
    assert new.detection_ms < old.detection_ms
    predicted = loss_outage.predict(before, new.detection_ms, before.state.spec.watchdog_timeout_s)
    assert not predicted.assumed
    assert f"{predicted.ms / 1000:.1f} s" in line["reason"]
    active = world.active
    with world.probing("advice", 50) as probe:
        fault_ns = time.monotonic_ns()
        world.lab.cut(active)
        world.until_active(other(active), PATIENCE_S)
        assert probe.wait_until_up(("smtp", "imap"), PATIENCE_S)
    real_ms = outage(probe.stop(), "smtp", fault_ns).ms
    print(f"detection {new.detection_ms} ms: predicted {predicted.ms} ms, real {real_ms:.0f} ms")
    # The duration of a start depends on the load of this machine, so only the time until the start is compared.
    stamps = world.moves()[-1]["stamps"]
    real_wait_ms = stamps[Milestone.GRANTED] - (time.time_ns() - time.monotonic_ns() + fault_ns) / 1e6
    predicted_wait_ms = predicted.ms - usual_start_time(before.state, "mail").ms
    print(f"until the start: predicted {predicted_wait_ms} ms, real {real_wait_ms:.0f} ms")
    assert real_wait_ms == pytest.approx(predicted_wait_ms, abs=old.detection_ms / 4)


def test_pauses_cut_links_and_restarts_are_told_apart(world: World) -> None:
    active = world.active
    spare = other(active)
    world.nodes[spare].run("systemctl stop hamaild; sleep 3; systemctl start hamaild")
    world.wait_healthy(PATIENCE_S)
    world.nodes[spare].run("systemctl restart hamaild")
    world.wait_healthy(PATIENCE_S)
    world.lab.partition(active, WITNESS)
    time.sleep(4)
    world.lab.heal()
    world.until(lambda: longest_ms(world, WITNESS, GapKind.SILENCE, active) >= 3500, PATIENCE_S, "the silence is saved")
    assert longest_ms(world, WITNESS, GapKind.SILENCE, spare) < 3000
    assert longest_ms(world, WITNESS, GapKind.RESTART, spare) > 250  # That is the time between two heartbeats.
    assert not finding(world)["remedy"], "one link causes no failover, and the observation is short"

    world.lab.freeze(spare, pause_watchdog=True)
    time.sleep(4)
    world.lab.thaw(spare)
    world.until(lambda: longest_ms(world, spare, GapKind.PAUSE, spare) >= 4000, PATIENCE_S, "the pause is saved")
    assert longest_ms(world, spare, GapKind.SILENCE, active) < 3000
    before = finding(world)
    assert (before["verdict"], advised(before)) == ("warn", "10s")

    world.lab.cut(spare)
    time.sleep(6)
    world.lab.on(spare)
    world.wait_healthy(PATIENCE_S)
    assert max(gap.length_ms for gap in world.client(spare).reports().reports[spare].silences.gaps) >= 4000
    assert advised(finding(world)) == "10s"
    assert not world.moves()


def test_a_fenced_pause_is_recorded_and_the_outage_with_a_fence_is_as_predicted(world: World) -> None:
    frozen = world.active
    world.lab.freeze(frozen, pause_watchdog=True)
    world.until_active(other(frozen), PATIENCE_S)
    world.until(lambda: longest_ms(world, WITNESS, GapKind.FENCED, frozen), PATIENCE_S, "the fence is saved")
    world.end()
    world.begin()
    follow_advice_and_cut_power(world)
    assert not longest_ms(world, WITNESS, GapKind.FENCED, other(frozen)), "the device has reported it as off"


@pytest.fixture
def rented() -> Iterator[Unfenced]:
    pair = Unfenced(Lab(f"{NAME[:7]}c", **SAY), None)
    try:
        pair.start()
        yield pair
    except Missing as error:
        missing(error)
    finally:
        pair.stop()
        pair.lab.down()


@pytest.mark.xdist_group("advice without a fence")
def test_the_outage_without_a_fence_is_as_predicted(rented: Unfenced) -> None:
    set_detection(rented, DETECTION)
    follow_advice_and_cut_power(rented)
