"""The checker of the order of starts and stops (S6) finds what it must, and accepts an allowed partial start."""

import pytest

from hamail.core.executor.group import RunningGroup
from hamail.core.model import log_commands as c
from hamail.core.model.resource_kinds import ResourceKind
from simulator.checkers.findings import Violation
from simulator.node.agents import AgentFault
from simulator.node.host_state import ResourceInstance, StopCause
from tests.simulation.checkers_kit import clean, epoch, found, running


def test_s6_the_address_before_the_mount():
    world = running()
    world.machines["n1"].host_state.remove("mail", "address")
    world.machines["n1"].host_state.remove("mail", "postfix")
    world.machines["n1"].host_state.add("mail", "address", ResourceInstance(ResourceKind.ADDRESS, epoch(world)))
    found(world, "S6")


def test_s6_the_mount_goes_before_the_services():
    world = running()
    world.machines["n1"].host_state.remove("mail", "store")
    found(world, "S6")


def test_s6_a_crash_is_no_stop():
    world = running()
    world.machines["n1"].host_state.remove("mail", "postfix", StopCause.GONE)
    clean(world)


def test_s6_a_group_that_nobody_else_can_run_starts_without_a_service_whose_start_did_nothing():
    world = running()
    world.machines["n2"].agents.add("postfix", AgentFault.START_EMPTY)
    world.power_off("n1")
    assert world.run_until(lambda: "address" in world.machines["n2"].host_state.of("mail"), 20_000)
    world.checker.check()


def test_s6_a_start_goes_on_without_a_service_although_it_must_be_whole(monkeypatch):
    world = running()
    start = RunningGroup._start_ordered
    monkeypatch.setattr(RunningGroup, "_start_ordered", lambda self, _partly: start(self, True))
    world.machines["n2"].agents.add("postfix", AgentFault.START_EMPTY)
    with pytest.raises(Violation, match="S6"):
        world.order(
            c.RequestSwitchover(
                at_ms=world.wall_ms, group="mail", target="n2", expected_epoch=world.state.group("mail").epoch
            )
        )
        world.run_ms(20_000)
        world.checker.check()
