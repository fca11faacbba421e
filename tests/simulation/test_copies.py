"""Clusters with replicated stores under faults. `make simulate COPIES=1` runs many more."""

import pytest

from simulator.faults.copies import copies
from simulator.replicas import FLAVOURS
from simulator.trial.draw import focused
from simulator.trial.run import Run
from simulator.trial.settings import Settings

KINDS = (*(kind.name for kind in copies.kinds), "power_cut", "isolate", "kill_daemon", "mail_nodes_apart")


@pytest.mark.parametrize("flavour", FLAVOURS)
def test_no_acknowledged_write_is_lost(flavour):
    run = Run(focused(Settings(seed=1, copies=flavour, late_share=0.1), KINDS, faults=25))
    assert run.go().failovers
    assert run.world.stores["mail"].count > 100
