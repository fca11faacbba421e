"""Clusters with replicated stores under faults. `make simulate COPIES=1` runs many more."""

import pytest

from hamail.core.model.log_commands import SetStandby
from hamail.core.node.local_replicas import REPLICATE_AGAIN_MS
from simulator.checkers import liveness
from simulator.faults.copies import copies
from simulator.infrastructure.replicated_storage import MIXTURES
from simulator.trial.draw import focused
from simulator.trial.run import Run
from simulator.trial.settings import Settings

KINDS = (*(kind.name for kind in copies.kinds), "power_cut", "isolate", "kill_daemon", "mail_nodes_apart")


@pytest.mark.parametrize(
    "mixture", [pytest.param(m, marks=[] if m == "disk+database" else [pytest.mark.slow]) for m in MIXTURES]
)
def test_no_acknowledged_write_is_lost(mixture):
    run = Run(focused(Settings(seed=2, copies=mixture, late_share=0.1), KINDS, faults=25))
    assert run.go().failovers
    assert all(store.count > 100 for store in run.world.stores.values())


def cut_off(world, _patch):
    world.isolate("n2")


def withhold_the_log(world, patch):
    learn = world.log.learn
    patch.setattr(world.log, "learn", lambda name, *rest: None if name == "n2" else learn(name, *rest))
    world.order(SetStandby(at_ms=world.wall_ms, node="n2", standby=True))


@pytest.mark.parametrize("fault", [cut_off, withhold_the_log])
def test_a_node_that_may_have_missed_a_forced_promotion_does_not_rewind_its_copy(fault, monkeypatch):
    world = Settings(seed=1, levels=1, copies="database").world()
    world.start_all()
    liveness.expect_served(world, "mail")
    world.run_ms(8000)
    store = world.stores["mail", "data"]
    replica = store.replicas["n2"]
    store.link_cut = True
    assert world.run_until(lambda: replica.superseded, 20_000)
    with monkeypatch.context() as patch:
        fault(world, patch)
        world.run_ms(2000)
        replica.superseded = False  # Each order to rewind sets this again.
        world.run_ms(2 * REPLICATE_AGAIN_MS)
        assert not replica.superseded
    world.network.heal()
    world.order(SetStandby(at_ms=world.wall_ms, node="n2", standby=False))
    assert world.run_until(lambda: replica.superseded, 20_000)
