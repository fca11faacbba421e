"""Short trials with a random mixture of faults, for each level of proof, while mail flows."""

import pytest

from hamail.core.model.cluster_spec import FAILOVER_PROOFS, RequiredProof
from simulator.faults import kinds_for
from simulator.trial.draw import focused
from simulator.trial.run import Run
from simulator.trial.settings import Settings
from simulator.trial.tally import Tally

LOSSES = ("power_cut", "isolate", "switchover") * 10
BEYOND = ("pause_guest", "pause_node", "bad_watchdog", "staying_service", "lying_agent", "kill_executor", "isolate")
EXCUSABLE = {"S1", "S2", "S4", "S5", "S6", "S7", "S12", "O2"}


def tried(seed, requires, kinds):
    run = Run(focused(Settings(seed=seed, requires=requires, mail_every_ms=200), kinds, 16))
    run.go()
    return run


@pytest.mark.parametrize("requires", list(FAILOVER_PROOFS))
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 6), marks=pytest.mark.slow)], ids=str)
def test_nothing_breaks_that_is_claimed(requires, seeds):
    total = Tally()
    for seed in seeds:
        total.add(tried(seed, requires, (*LOSSES, *(kind.name for kind in kinds_for(requires)))).tally)
    assert total.failovers + total.ordered + total.returns > len(seeds), "nothing moved, so nothing was proven"
    assert total.mails > 100 * len(seeds)


@pytest.mark.parametrize("requires", list(FAILOVER_PROOFS))
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_faults_beyond_the_claim_cost_only_their_declared_price(requires, seed):
    kinds = (*BEYOND, "lying_device") if requires is RequiredProof.FENCING else BEYOND
    checker = tried(seed, requires, kinds).world.checker
    assert checker.hazards
    assert set(checker.excused) <= EXCUSABLE
