"""n1 cannot stop mail, so n2 fences it. The witness stalls or dies just then, and something else goes wrong too."""

import pytest

from hamail.core.model.log_commands import FenceDone
from simulator.scenario.script import Script

pytestmark = pytest.mark.slow

FALSE_OFF_THAT_ONLY_THE_WITNESS_HEARS = ("device pdu lies", "link n1 - n2 breaks", "wait 5s")


def play(script, *lines):
    script.run("\n".join(lines))


def running_cluster(options=""):
    script = Script()
    play(script, f"cluster log=raft {options}", "start", "run until mail active on n1 within 90s", "wait 2s")
    return script


def begin_fence(script):
    play(script, "stops fail on n1", "switchover mail to n2", "expect mail fencing within 40s", "wait 300ms")


def is_distrusted(script):
    return not script.world.state.node("n1").said["pdu"].on


@pytest.mark.parametrize(
    ("detection", "device_ms", "story"),
    [
        pytest.param("1s", 3000, ("n3 pauses for 4s", "wait 10s"), id="the device is slow"),
        pytest.param(
            "1s",
            200,
            ("n3 pauses for 8s", "wait 3s", "executor on n2 is restarted", "wait 12s"),
            id="the executor restarts",
        ),
        pytest.param("5s", 200, ("n3 pauses for 40s", "wait 47s", "isolate n1", "wait 15s"), id="the stall is long"),
    ],
)
def test_a_false_off_does_not_get_past_a_stalled_witness(detection, device_ms, story):
    script = running_cluster(f"detection={detection}")
    play(script, *FALSE_OFF_THAT_ONLY_THE_WITNESS_HEARS)
    script.world.devices["pdu"].takes_ms = device_ms
    begin_fence(script)
    play(script, *story, "expect mail blocked")
    assert is_distrusted(script)
    assert not script.world.machines["n2"].running.get("mail")


def test_a_false_off_is_recorded_although_the_order_has_been_closed():
    script = running_cluster("detection=5s")
    play(script, *FALSE_OFF_THAT_ONLY_THE_WITNESS_HEARS)
    begin_fence(script)
    order = script.world.state.node("n1").fence
    script.order(FenceDone(at_ms=order.ordered_at_ms, target="n1", order=order.id, ok=False, detail="no answer"))
    play(script, "wait 8s")
    assert is_distrusted(script)


def test_the_stall_of_the_coordinator_does_not_count_against_a_fence():
    script = running_cluster()
    script.world.devices["pdu"].takes_ms = 3000
    begin_fence(script)
    play(script, "n3 pauses for 40s", "wait 40s", "expect mail active on n2 within 5s")


def test_an_old_order_does_not_switch_off_a_server_that_has_come_back():
    script = running_cluster()
    begin_fence(script)
    play(script, "cut n3", "wait 2s", "hamaild on n2 is restarted, taking 1s", "wait 10s")
    play(script, "stops work on n1", "power on n1")
    # A coordinator that has just started gives the preferred node this long to become usable.
    script.world.run_ms(script.world.machines["n2"].daemon.engine.timings.settle_ms)
    play(script, "expect mail active on n2 within 5s")
    assert script.world.machines["n1"].powered
    assert not script.world.state.node("n1").fence_failure
    assert not is_distrusted(script)


def test_a_working_device_keeps_its_trust_if_the_target_boots_haltingly():
    script = running_cluster()
    begin_fence(script)
    play(script, "cut n3", "wait 5s", "stops work on n1")
    machine = script.world.machines["n1"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(machine, "start_executor", lambda: None)
        machine.power_on()
    play(script, "wait 3s", "hamaild on n1 hangs for 700ms", "wait 10s")
    machine.start_executor()
    play(script, "expect mail active on n2 within 5s")
    assert not is_distrusted(script)
