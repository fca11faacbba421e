"""The real executor under seeded faults in virtual time: `python -m tests.simulation.executor --seeds N` runs more.

A seed that fails here fails again, alone: `python -m tests.simulation.executor --first SEED --seeds 1 --stop`.
"""

import pytest

from hamail.core.executor.group import RunningGroup
from hamail.core.executor.group_holder import ExecutorStateMachine
from tests.simulation.executor.__main__ import agent_folder
from tests.simulation.executor.world import World
from tests.simulation.mutants import HuntError, search
from tests.simulation.mutants import executor as mutants
from tests.simulation.mutants.mutant import Mutant

pytestmark = pytest.mark.root


@pytest.fixture
def folder():
    with agent_folder() as made:
        yield made


@pytest.mark.parametrize("seeds", [range(5006, 5008), pytest.param(range(5008, 5031), marks=pytest.mark.slow)], ids=str)
def test_no_seed_breaks_a_rule(folder, seeds):
    up = passed = resets = 0
    for seed in seeds:
        figures = World(seed, folder).run().figures()
        up, passed, resets = up + figures["up"], passed + figures["passed"], resets + figures["resets"]
    count = len(seeds)
    assert up > 3 * count and passed > count / 5 and resets > count / 10, "too little happened to prove anything"


@pytest.mark.slow
def test_one_seed_is_one_history(folder):
    def trace(seed):
        return World(seed, folder).run().trace()

    assert trace(3) == trace(3)
    assert trace(3) != trace(4)


@pytest.mark.slow
def test_groups_without_faults_are_not_held_up_by_others(folder):
    for seed in range(6000, 6004):
        World(seed, folder, isolation=True).run()


@pytest.mark.parametrize(
    ("owner", "method"), [(ExecutorStateMachine, "_extend"), (RunningGroup, "_report_stop_result")]
)
def test_an_exception_in_the_executor_is_an_error_of_the_hunt(owner, method):
    """The executor catches what a stop raises, and the judge would then see a stop that failed."""

    def plant(monkeypatch):
        monkeypatch.setattr(owner, method, lambda: None)

    with pytest.raises(HuntError) as caught:
        search(Mutant("stale", "The patch no longer fits.", plant, mutants.hunt), range(5))
    assert isinstance(caught.value.__cause__, TypeError)
