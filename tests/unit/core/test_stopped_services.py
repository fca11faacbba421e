"""A service that an administrator has stopped stays stopped wherever its group starts next."""

import pytest

from hamail.core.engine import upgrade_compatibility
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import OLDEST_EDITION
from hamail.core.model.resource_reports import CAUSE_STOPPED, Trouble
from hamail.core.node.stopped_services import RECORD_AFTER_MS
from hamail.core.orders import preflight
from simulator.scenario.script import Script
from tests.unit.core.bench import up

START = "cluster nodes=n1,n2 witness=n3\nstart\nrun until mail active on n1\nwait 3s"


def started() -> Script:
    script = Script()
    script.run(START)
    return script


def stop_postfix(script: Script, for_ms: int = RECORD_AFTER_MS + 2000) -> None:
    script.world.machines["n1"].executor.driver("mail").stop_by_hand("postfix")
    script.run(f"wait {for_ms // 1000}s")


def running(script: Script) -> set[str]:
    world = script.world
    return set(world.machines[world.state.group("mail").owner].host_state.of("mail"))


@pytest.mark.parametrize(
    "event", ["cut n1", "executor on n1 dies, back after 2s", "reboot of n1, back after 20s", "switchover mail to n2"]
)
def test_the_stop_lasts_until_the_service_is_restarted(event: str) -> None:
    script = started()
    everything, epoch = running(script), script.world.state.group("mail").epoch
    stop_postfix(script)
    script.run(f"{event}\nwait 30s")
    group = script.world.state.group("mail")
    assert group.epoch > epoch and group.stopped_services == ("postfix",)
    assert running(script) == everything - {"postfix"}

    script.run("restart postfix of mail\nwait 5s")
    assert running(script) == everything
    assert script.world.state.group("mail").stopped_services == ()


@pytest.mark.parametrize("event", ["cut n1", "reboot of n1, back after 20s"])
def test_the_short_stop_of_a_hook_does_not_keep_mail_down_after_a_failover(event: str) -> None:
    script = started()
    everything = running(script)
    stop_postfix(script, for_ms=45_000)
    script.run(f"{event}\nwait 30s")
    assert running(script) == everything


@pytest.mark.parametrize("has_lasted", [False, True])
def test_a_switchover_needs_no_force_once_the_stop_goes_with_it(has_lasted: bool) -> None:
    script = started()
    stop_postfix(script, for_ms=RECORD_AFTER_MS + 2000 if has_lasted else 1000)
    engine = script.world.machines["n1"].daemon.engine
    checks = preflight.check_switchover(engine.state, engine.facts(), engine.timings, "mail").checks
    assert ("paused" not in {check.name for check in checks}) == has_lasted


@pytest.mark.parametrize(
    ("cause", "is_shutting_down", "is_recorded"),
    [(CAUSE_STOPPED, False, True), (CAUSE_STOPPED, True, False), ("restarting", False, False)],
    ids=["an administrator", "a shutdown", "a package's script"],
)
def test_only_a_stop_on_purpose_is_recorded(cause: str, is_shutting_down: bool, is_recorded: bool) -> None:
    bench = up()
    if is_shutting_down:
        bench.e.local.shutdown.begin("reboot")
    trouble = Trouble(text="", cause=cause, since_ms=-RECORD_AFTER_MS)
    bench.notice(a.ResourceDegraded(group="mail", epoch=bench.epoch, resource="postfix", trouble=trouble))
    bench.tick()
    assert bool(bench.take(c.ReportStoppedServices)) == is_recorded


def test_nothing_is_recorded_while_a_node_may_run_the_last_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upgrade_compatibility, "EDITION", OLDEST_EDITION)
    script = started()
    stop_postfix(script)
    assert script.world.state.group("mail").stopped_services == ()
