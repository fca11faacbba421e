"""Histories that look wrong and are right. Each has a wrong neighbour, which the checkers must still reject."""

import pytest

from hamail.core.decide import cluster_facts
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.state import Phase
from hamail.core.node.group_runner import GroupRunner
from hamail.core.node.shutdown import PlannedShutdown
from simulator.checkers.findings import Violation
from simulator.faults import Fault
from simulator.node.machine import shut_down
from simulator.trial.plan import Plan
from simulator.trial.run import HUNG_OWNER_MS, NoProgress, Run
from simulator.trial.settings import Settings, recovery_ms
from tests.simulation.checkers_kit import epoch, found, running

# ---- a group is given to a node whose state disk has just begun to hang ----------------------------------------------

SETTINGS = Settings(seed=1, requires=RequiredProof.LEASE, mail=("n1", "n2", "n3"), witnesses=())
USUAL_LIMIT_MS = recovery_ms(SETTINGS.requires, SETTINGS.timings())


def move_to_n2(broken):
    move = Fault(5000, "switchover", {"group": "mail", "to": "n2"})
    return Run(Plan(settings=SETTINGS, faults=(move,), chaos_ms=5060, broken={"n2": broken}))


@pytest.mark.slow
def test_an_owner_that_never_saw_its_grant_gets_no_minute():
    assert move_to_n2("disk").go().recovered_ms[0] < HUNG_OWNER_MS / 2


@pytest.mark.slow
def test_an_owner_whose_disk_hangs_gets_no_second_minute(monkeypatch):
    monkeypatch.setattr(cluster_facts, "STUCK_EMPTY_OWNER_MS", 2 * HUNG_OWNER_MS)
    with pytest.raises(NoProgress):
        move_to_n2("disk").go()


@pytest.mark.slow
def test_there_is_no_extra_minute_for_an_owner_with_a_healthy_disk(monkeypatch):
    run, start = move_to_n2("off"), GroupRunner.start

    def start_late(self, step, copies):
        if not run.world.faults_ended or run.world.now_ns > 70e9:
            start(self, step, copies)

    monkeypatch.setattr(GroupRunner, "start", start_late)
    with pytest.raises(NoProgress):
        run.go()
    assert run.world.now_ns < 70e9


# ---- S15: the owner shuts down, and the log never learns that it has stopped -----------------------------------------


def shut_down_the_owner(*, cut_off):
    world = running()
    n1 = world.machines["n1"]
    shut_down(n1, "poweroff")
    assert world.run_until(lambda: world.state.node("n1").left is not None, 1000)
    assert world.run_until(lambda: n1.executor.groups["mail"].state == "stopping", 1000)
    if cut_off:
        world.isolate("n1")
    return world


def test_s15_an_owner_that_could_not_report_its_stop_is_fenced():
    world = shut_down_the_owner(cut_off=True)
    n1 = world.machines["n1"]
    world.devices["pdu"].takes_ms = 2000
    assert world.run_until(lambda: world.active_on("mail") == "n2", 20_000)
    assert "n1" in world.checker.shutdowns._shut_down and not n1.powered
    assert world.state.node("n1").fenced_at


def test_s15_an_owner_that_could_report_its_stop_must_do_so(monkeypatch):
    world = shut_down_the_owner(cut_off=False)
    monkeypatch.setattr(PlannedShutdown, "why_shutdown_waits", lambda self: "stopping" if self.host.held else "")
    monkeypatch.setattr(world.machines["n1"].daemon, "_propose", lambda effect: None)
    with pytest.raises(Violation, match=": S15: "):
        world.run_ms(20_000)


def test_s15_a_node_that_was_cut_off_and_owns_nothing_is_not_fenced():
    world = running()
    shut_down(world.machines["n2"], "poweroff")
    assert world.run_until(lambda: world.state.node("n2").left is not None, 1000)
    world.isolate("n2")
    assert world.run_until(lambda: not world.machines["n2"].powered, 5000)
    assert "n2" in world.checker.shutdowns._could_not_report and world.state.group("mail").phase is Phase.ACTIVE
    order = c.OrderFence(at_ms=0, target="n2", device="pdu", by="n1")
    world.checker.shutdowns.committed(world.state, order, 99, world.state)
    found(world, "S15")


# ---- S16: a new hamaild learns from the executor what has failed -----------------------------------------------------


def after_a_failed_stop_of_the_address():
    """The restart of the store cannot stop the address, and hamaild dies before the log hears of that."""
    world = running()
    n1 = world.machines["n1"]
    n1.stop_fails = True
    world.daemon_dies_at("n1", "GroupFailed", 600)
    n1.executor.crash_resource("mail", "store")
    assert world.run_until(lambda: n1.daemon is None, 5000)
    assert world.run_until(lambda: n1.daemon is not None and n1.daemon.engine.local.connected, 5000)
    return world


def test_s16_what_the_executor_reports_as_failed_to_a_new_hamaild_may_be_restarted():
    world = after_a_failed_stop_of_the_address()
    assert world.run_until(lambda: world.active_on("mail") == "n2", 20_000)


def test_s16_the_other_resources_of_that_report_may_not():
    world = after_a_failed_stop_of_the_address()
    world.machines["n1"].executor.request(a.RestartResource(id=1, group="mail", epoch=epoch(world), resource="postfix"))
    found(world, "S16")
