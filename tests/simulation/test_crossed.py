"""With --crossed, every pair of features meets in a failover."""

from itertools import combinations

import pytest

from hamail.core.model import log_commands as c
from simulator.checkers import liveness
from simulator.checkers.feature_coverage import FEATURES, PAIRS
from simulator.trial import features
from simulator.trial.options import Options
from simulator.trial.run import Run
from simulator.trial.settings import Settings
from simulator.trial.tally import Tally


def test_a_plan_has_exactly_the_features_that_its_seed_has_drawn():
    met = set()
    for seed in range(12):
        plan = Options(crossed=True, pace="swarm", faults=60).plan(seed)
        s, kinds = plan.settings, {fault.kind for fault in plan.faults}
        present = (s.copies, s.outside, s.release, s.groups[1:], s.second, "stop_for_a_while" in kinds)
        used = [name for name, there in zip(FEATURES, present, strict=True) if there]
        assert set(used) == features.draw_features(seed)
        met.update(combinations(used, 2))
    assert len(met) == len(PAIRS) == 15


@pytest.mark.parametrize(
    ("pause_ms", "pairs"), [(1000, {"several groups + stop and start": 1}), (20_000, {})], ids=["just now", "long ago"]
)
def test_a_feature_counts_only_if_it_is_in_use_at_the_failover(pause_ms, pairs):
    world = Settings(seed=1, groups=("lists", "mail"), second=("n1", "n2")).world()
    world.start_all()
    liveness.expect_served(world, "mail")
    world.order(c.RequestStop(at_ms=world.wall_ms, group="lists", actor="anna"))
    world.run_ms(pause_ms)
    world.power_off("n1")
    assert world.run_until(lambda: liveness.served(world, "mail"), 5000)
    assert world.checker.crossings.failovers == pairs


@pytest.mark.slow
def test_every_pair_meets_in_a_failover():
    total, choice = Tally(), Options(crossed=True, pace="rapid", faults=40, probes=0, log="perfect")
    for seed in range(1, 20):
        total.add(Run(choice.plan(seed)).go())
        if len(total.crossed) == len(PAIRS):
            break
    assert set(total.crossed) == set(PAIRS)
