"""By the recorded durations, the proof and CI keep their budgets, and every group of tests can have its turn."""

import os
from collections import Counter

import pytest

from tests import ROOT
from tests.harness import budget, proof
from tests.harness.budget import Cost
from tests.harness.durations import Duration
from tests.harness.levels import LEVELS
from tests.harness.results import read_plan
from tests.harness.run import Run

COMMITS = [f"{number:040x}" for number in range(100)]
ALWAYS = f"{budget.ALWAYS[0]}test_it.py"
EXAMPLE = {
    ALWAYS: Cost(100, 90),
    "alone": Cost(300, 50, lab=True, alone=True),
    **{f"lab {number}": Cost(100 * number, 30 * number, lab=True) for number in range(1, 8)},
    **{f"file {number}": Cost(60 * number, 50 * number) for number in range(1, 8)},
}


def collect(folder):
    """Return the IDs of all this project's tests, and the cost of each of their groups."""
    level = LEVELS["test-all"]
    run = Run(ROOT, folder, "", [], dict(os.environ))
    costs = run.costs(level)
    assert not any(run.statuses)
    return {test for stage in level.stages for test in read_plan(folder / stage.name)}, costs


@pytest.fixture(scope="module")
def collected(tmp_path_factory):
    return collect(tmp_path_factory.mktemp("collected"))


@pytest.fixture
def costs(collected):
    return collected[1]


@pytest.mark.slow
def test_a_test_has_the_same_id_in_every_collection(collected, tmp_path):
    """A run plans its tests by their IDs, and is incomplete if a job later finds one of them under another ID."""
    first, _ = collected
    second, _ = collect(tmp_path)
    assert first ^ second == set(), "give these parameters fixed IDs"


@pytest.mark.slow
def test_the_proof_fits_its_budget(costs):
    planned_s = budget.planned_s([costs[group] for group in proof.choose(costs)])
    assert planned_s <= proof.BUDGET_S, "take a group out of tests/harness/proof.py, so that it takes turns in CI"


@pytest.mark.slow
def test_every_group_fits_into_ci_beside_those_that_always_run(costs):
    always = {group: cost for group, cost in costs.items() if group.startswith(budget.ALWAYS)}
    too_long = [group for group, cost in costs.items() if not budget.fits_into_ci((always | {group: cost}).values())]
    assert too_long == [], "split these groups, or record their real durations"


@pytest.mark.slow
def test_the_listed_groups_exist(costs):
    listed = budget.ALWAYS + proof.LEFT_OUT
    assert [name for name in listed if not any(group.startswith(name) for group in costs)] == []


@pytest.mark.parametrize(
    ("group_costs", "seconds"),
    [
        ([Cost(600, 10, lab=True)], 600),
        ([Cost(100, 10, lab=True)] * 3, 200),
        ([Cost(100, 10, lab=True)] * 2 + [Cost(100, 10)] * 4, 200),
        ([Cost(100, 90)] * 4, 200),
        ([Cost(100, 10, lab=True), Cost(50, 10, lab=True, alone=True)], 150),
    ],
    ids=["one long lab", "labs wait for a core", "others follow the labs", "the processors are full", "one runs alone"],
)
def test_the_plan_counts_waiting_as_well_as_work(group_costs, seconds):
    assert budget.planned_s(group_costs) == pytest.approx(seconds)


def test_no_commit_exceeds_the_budget_and_every_group_has_its_turns():
    choices = [budget.choose(EXAMPLE, commit) for commit in COMMITS]
    for chosen in choices:
        assert budget.planned_s([EXAMPLE[group] for group in chosen]) <= budget.CI_BUDGET_S
        assert sum(EXAMPLE[group].processor_seconds for group in chosen) <= budget.CI_PROCESSOR_BUDGET_S
    turns = Counter(group for chosen in choices for group in chosen)
    assert turns.keys() == EXAMPLE.keys()
    assert turns[ALWAYS] == len(COMMITS)


def test_the_choice_depends_only_on_the_commit():
    first = budget.choose(EXAMPLE, COMMITS[0])
    assert first == budget.choose(dict(reversed(EXAMPLE.items())), COMMITS[0])
    assert first != budget.choose(EXAMPLE, COMMITS[1])


def test_a_group_that_has_not_been_measured_is_not_free():
    plan = {"tests/unit/test_a.py::one": "a", "tests/unit/test_a.py::two": "a", "tests/cluster/test_b.py::one": "b"}
    marked = {"slow": ["a", "b"], "alone": []}
    estimated = budget.costs_of(plan, {}, marked)
    assert estimated["a"].processor_seconds == 2 * budget.NEW_SLOW_TEST.processor_seconds
    assert estimated["b"].seconds == budget.NEW_LAB_TEST.seconds
    assert budget.costs_of(plan, {"a": Duration(9, 3)}, marked)["a"] == Cost(9, 3)
