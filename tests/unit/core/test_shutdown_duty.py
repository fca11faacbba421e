"""hamail is stopped on a machine that goes on, in the simulator: `systemctl stop hamaild` as the engine sees it."""

import pytest

from hamail.core.node.shutdown import STOP_HAMAIL_ONLY
from simulator.scenario.script import Script

ACTIVE_ON_N1 = "cluster nodes=n1,n2 witness=n3\nstart\nrun until mail active on n1\nwait 1s\n"


def stop_hamaild(script: Script, node: str, how: str = STOP_HAMAIL_ONLY) -> int:
    """As systemd does: ask until nothing holds it up, and end it then. Returns how often it was asked."""
    asked = 0
    while True:
        daemon = script.world.machines[node].daemon
        assert daemon is not None
        daemon.engine.local.shutdown.begin(how)
        daemon.request_tick()
        if not daemon.engine.local.shutdown.why_shutdown_waits():
            script.run(f"hamaild on {node} dies")
            return asked
        asked += 1
        assert asked < 500
        script.run("wait 20ms")


def test_the_active_node_hands_over_and_is_not_fenced() -> None:
    script = Script()
    script.run(ACTIVE_ON_N1)
    assert stop_hamaild(script, "n1") > 1
    script.run("expect mail active on n2 within 1s\nwait 20s")
    assert script.world.machines["n1"].powered


def test_in_maintenance_services_go_on_without_it() -> None:
    script = Script()
    script.run(f"{ACTIVE_ON_N1}maintenance on\nwait 1s")
    assert stop_hamaild(script, "n1") == 0
    script.run("expect mail stays active on n1 for 20s")
    assert script.world.machines["n1"].powered


def test_a_maintenance_that_has_just_ended_protects_nobody() -> None:
    """The executor is still to be told."""
    script = Script()
    script.run(f"{ACTIVE_ON_N1}maintenance on\nwait 1s\nmaintenance off")
    engine = script.world.machines["n1"].daemon.engine  # type: ignore[union-attr]
    while engine.state.maintenance.on:
        script.run("wait 1ms")
    assert engine.local.maintenance.suspended
    stop_hamaild(script, "n1")
    script.run("run until mail active on n2\nwait 20s")
    assert script.world.machines["n1"].powered


@pytest.mark.slow
@pytest.mark.parametrize("after_ms", [0, 1, 2, 5, 20])
@pytest.mark.parametrize("how", ["reboot", "stop"])
def test_a_hamaild_that_has_just_started_finds_out_first_what_runs_here(after_ms: int, how: str) -> None:
    script = Script()
    script.run(f"{ACTIVE_ON_N1}hamaild on n1 is restarted, taking 500ms\nwait {500 + after_ms}ms")
    stop_hamaild(script, "n1", how)
    script.run("expect mail active on n2 within 1s\nwait 20s")
    assert script.world.machines["n1"].powered


def test_a_hamaild_that_has_just_started_in_maintenance_leaves_everything_alone() -> None:
    script = Script()
    script.run(f"{ACTIVE_ON_N1}maintenance on\nwait 1s\nhamaild on n1 is restarted, taking 500ms\nwait 500ms")
    stop_hamaild(script, "n1")
    script.run("expect mail stays active on n1 for 20s")


def test_what_is_never_heard_is_not_waited_for_long() -> None:
    script = Script()
    script.run("cluster nodes=n1,n2 witness=n3\nstart n1")
    assert 5000 < 20 * stop_hamaild(script, "n1", "reboot") < 10_000
