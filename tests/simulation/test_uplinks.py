"""Clusters with a gateway or second addresses, and what a lasting loss must lead to."""

import pytest
from msgspec.structs import replace

from hamail.core.decide import failover_blockers, network_loss_moves
from hamail.core.forecast import hypotheses
from hamail.core.model.base import Evidence
from hamail.core.model.state import Trigger
from hamail.core.model.thresholds import GatewaySpec
from simulator.checkers import liveness
from simulator.checkers.findings import Violation
from simulator.faults.commands import switchover
from simulator.trial import probes
from simulator.trial.network_loss import inject_last_loss
from simulator.trial.settings import Settings
from tests.unit.core.forecasts import foretold, situation

BOTH = Settings(seed=1, levels=1, gateway=GatewaySpec(lost_after_ms=5000), second=("n1", "n2", "n3"))


def serving(**changes):
    world = replace(BOTH, **changes).world()
    world.start_all()
    liveness.expect_served(world, "mail")
    world.run_ms(6000)
    assert world.active_on("mail") == "n1"
    return world


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "owner"), [("gateway", "n2"), ("gateway of all", "n1"), ("first network", "n2"), ("second network", "n1")]
)
def test_the_group_moves_only_if_that_helps(loss, owner):
    world = serving()
    inject_last_loss(world, loss)
    assert world.active_on("mail") == owner


def test_clients_do_not_reach_a_node_without_its_first_network():
    world = serving()
    clients = world.begin_mail("mail")
    world.run_ms(2000)
    world.network.first_cut.add("n1")
    before = clients.acknowledged
    world.run_ms(3000)
    assert clients.acknowledged == before > 0
    assert world.network.both_ways("n1", "n2")
    world.network.second_cut.add("n2")
    assert not world.network.open("n1", "n2")


def moves_when_cut_off(world, source, target):
    """The plan and the cluster agree that the group moves without a fence."""
    told = foretold(situation(world, target), f"node-cut-off={source}").groups[0]
    assert (told.after, told.trigger, told.evidence) == (target, Trigger.GATEWAY_LOST, Evidence.RELEASED)
    world.network.first_cut.add(source)
    assert world.run_until(lambda: liveness.served(world, "mail") and world.active_on("mail") == target, 9000)
    assert (world.state.moves[-1].trigger, world.state.moves[-1].evidence) == (told.trigger, told.evidence)
    world.uplinks.heal()
    world.run_ms(6000)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{"gateway": GatewaySpec(move=False)}, {"pings_ignored": True}, {"gateway": None, "second": ("n1", "n2")}],
)
def test_a_lost_first_network_moves_the_group_whatever_the_gateway_settings_are(changes):
    moves_when_cut_off(serving(**changes), "n1", "n2")


@pytest.mark.slow
def test_neither_the_pause_nor_the_limit_of_failovers_holds_it_back():
    world = serving()
    for source, target in [("n1", "n2"), ("n2", "n1")] * 2:
        moves_when_cut_off(world, source, target)
    assert len(world.state.group("mail").failovers) > world.spec.groups["mail"].failovers[0].limit


def test_the_forecast_remembers_the_pause_after_many_other_moves():
    world = serving()
    world.uplinks.gateway_lost.add("n1")
    assert world.run_until(lambda: world.active_on("mail") == "n2", 9000)
    world.uplinks.heal()
    world.run_ms(6000)
    for target in ("n1", "n2") * 15:
        switchover(world, "mail", target, actor="root")
        assert world.run_until(
            lambda target=target: liveness.served(world, "mail") and world.active_on("mail") == target, 9000
        )
    world.uplinks.gateway_lost.add("n2")
    liveness.expect_stable(world, "mail", 9000)
    assert foretold(situation(world)).groups[0].after == world.active_on("mail") == "n2"


def test_a_recent_failure_of_the_spare_does_not_hold_it_back():
    world = serving()
    world.machines["n1"].start_fails.add("address")
    world.machines["n1"].executor.crash_resource("mail", "address")
    world.run_ms(5000)
    world.machines["n1"].start_fails.clear()
    moves_when_cut_off(world, "n2", "n1")


def with_spare_in_quarantine(**changes):
    world = serving(**changes)
    while world.state.node("n2").quarantine is None:
        world.power_off("n2")
        world.run_ms(2000)
        world.machines["n2"].power_on()
        world.run_ms(6000)
    return world


@pytest.mark.slow
def test_a_spare_in_quarantine_is_better_than_an_outage():
    moves_when_cut_off(with_spare_in_quarantine(), "n1", "n2")


@pytest.mark.parametrize("detection_ms", [1000, 5000])
def test_an_owner_without_a_majority_gives_the_group_away_through_the_one_node_that_hears_it(detection_ms):
    world = serving(gateway=None, witnesses=("n3", "n4"), second=("n1", "n2"), detection_ms=detection_ms)
    assert foretold(situation(world, "n2"), "node-cut-off=n1").groups[0].after == "n2"
    world.network.first_cut.add("n1")
    assert world.run_until(lambda: world.active_on("mail") == "n2", 20_000)


def test_a_spare_that_failed_its_test_is_tried_as_late_as_for_a_lost_node():
    world = replace(BOTH, gateway=None).world()
    world.machines["n2"].spare_faults["postfix"] = "the test is wrong"
    world.start_all()
    world.run_ms(10_000)
    world.network.first_cut.add("n1")
    liveness.expect_stable(world, "mail", failover_blockers.RISKY_FAILOVER_DELAY_MS - 2000)
    assert world.run_until(lambda: world.active_on("mail") == "n2", 9000)


@pytest.mark.slow
def test_the_group_does_not_go_back_to_a_node_that_clients_cannot_reach():
    world = serving()
    world.machines["n2"].start_fails.add("store")
    world.network.first_cut.add("n1")
    assert world.run_until(lambda: world.active_on("mail") is None, 9000)
    assert not world.run_until(lambda: world.state.group("mail").owner == "n1" and world.active_on("mail"), 5000)
    world.uplinks.heal()
    liveness.expect_served(world, "mail")


def test_nothing_moves_when_the_first_network_fails_for_all():
    world = serving(gateway=None)
    world.network.first_cut.update(world.machines)
    liveness.expect_stable(world, "mail", 15_000)


def test_no_brake_excuses_an_outage_on_a_lost_first_network(monkeypatch):
    monkeypatch.setattr(network_loss_moves, "_first_network_verdict", lambda *_: None)
    with pytest.raises(Violation, match=": L1: "):
        inject_last_loss(serving(gateway=GatewaySpec(move=False)), "first network")


@pytest.mark.slow
@pytest.mark.parametrize("asked", ["n1", "n3"])
@pytest.mark.parametrize("broken", ["n1", "n2", "n3"])
@pytest.mark.parametrize("copies", ["", "database"])
def test_the_plan_knows_that_a_second_network_is_down(copies, broken, asked):
    world = serving(copies=copies, gateway=None)
    world.network.second_cut.add(broken)
    world.run_ms(10_000)
    assert list(probes.one_fault(world, asked, hypotheses.parse("node-cut-off=n1", world.spec)))


@pytest.mark.slow
def test_a_lost_gateway_moves_the_group_across_a_broken_link_and_the_forecast_stays_true():
    world = serving()
    world.network.cut("n1", "n2")
    world.uplinks.gateway_lost.add("n1")
    world.run_ms(15_000)
    assert world.active_on("mail") == "n2"
    assert list(probes.one_fault(world, "n3", hypotheses.parse("resource-failed=mail/address", world.spec)))
