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
