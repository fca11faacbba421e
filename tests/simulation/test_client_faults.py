"""Whole simulated clusters whose clients are shut out while all services run."""

import pytest
from msgspec.structs import replace

from simulator.faults import Fault
from simulator.faults.clients import clients
from simulator.trial.options import Options
from simulator.trial.plan import Plan
from simulator.trial.run import Run
from simulator.trial.settings import Settings


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "given", "moves"),
    [
        ("clients_shut_out", {"node": "owner", "for_ms": 30_000}, 0),
        ("clients_shut_out", {"node": "owner", "for_ms": 100_000}, 1),
        ("clients_shut_out", {"node": "standby", "for_ms": 100_000}, 0),
        ("clients_shut_out_everywhere", {"known": True, "for_ms": 100_000}, 0),
        ("clients_shut_out_everywhere", {"known": False, "for_ms": 100_000}, 1),
    ],
)
def test_the_group_moves_once_for_a_lasting_fault_that_may_be_local(kind, given, moves):
    settings = Settings(seed=1, detection_ms=10_000)
    assert Run(Plan(settings=settings, faults=(Fault(0, kind, given),), chaos_ms=100_000)).go().client_moves == moves


def test_the_option_adds_faults_and_changes_nothing_else():
    without, added = (Options(clients=on, pace="dense", faults=30).plan(1) for on in (False, True))
    others = tuple(fault for fault in added.faults if fault.kind not in {kind.name for kind in clients.kinds})
    assert added != without and replace(added, faults=others) == without


@pytest.mark.slow
@pytest.mark.parametrize(("away_ms", "moves"), [(10_000, 1), (100_000, 0)])
def test_a_move_for_a_standby_goes_back_without_the_usual_wait_if_that_node_is_well_again(away_ms, moves):
    faults = (
        Fault(0, "clients_shut_out", {"node": "n2", "for_ms": 39_000}),
        Fault(100, "standby_for_a_while", {"node": "n1", "for_ms": away_ms}),
    )
    plan = Plan(settings=Settings(seed=1, detection_ms=10_000), faults=faults, chaos_ms=100_000)
    assert Run(plan).go().client_moves == moves
