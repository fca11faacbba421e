"""Plans how long groups of tests take together, and chooses those that CI runs for one commit.

Some groups always run in CI. The others take turns, in an order that the commit's hash decides.
"""

import hashlib
import subprocess
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.harness.durations import Duration
from tests.harness.levels import LAB_FOLDERS
from tests.released.releases import NEWEST

# `.ci/run` may take an hour on two slow cores. This is what its other parts and the lab's images leave of that, in
# the seconds of the faster machine on which the durations are recorded.
CI_BUDGET_S = 18 * 60
CI_PROCESSOR_BUDGET_S = 18 * 60  # Slow cores stretch the work more than the waiting, so the work has its own limit.
# A group always runs in CI if its name begins with one of these.
ALWAYS = (
    "tests/unit/compatibility/",
    f"upgrade from {NEWEST}",
    "tests/histories/test_histories.py, part 1",
    "tests/unit/project/",
)
PLANNED_CORES = 2
OTHERS_AT_ONCE = 3 * PLANNED_CORES  # The scheduler runs so many jobs without a lab if they leave the cores idle.
BUSY_SHARE = 0.9  # of the cores' time; the rest goes into starting pytest, or stays idle at the end of a run
# What each test of a group is taken to cost until the group has been measured.
NEW_QUICK_TEST = Duration(seconds=0.2, processor_seconds=0.1)
NEW_SLOW_TEST = Duration(seconds=20.0, processor_seconds=8.0)
NEW_LAB_TEST = Duration(seconds=120.0, processor_seconds=90.0)


@dataclass(frozen=True)
class Cost:
    seconds: float
    processor_seconds: float
    lab: bool = False
    alone: bool = False
    measured: bool = True


def commit_of(root: Path) -> str:
    """Return the hash of the commit that is checked out, or "" if this is no git checkout."""
    try:
        done = subprocess.run(["git", "rev-parse", "HEAD"], cwd=root, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        return ""
    return "" if done.returncode else done.stdout.strip()


def costs_of(
    plan: Mapping[str, str], recorded: Mapping[str, Duration], marked: Mapping[str, Collection[str]]
) -> dict[str, Cost]:
    """Return the cost of each group. The plan has the group of each test, and `marked` those of each marker."""
    labs = {group for test, group in plan.items() if test.startswith(LAB_FOLDERS)}
    costs = {}
    for group, tests in Counter(plan.values()).items():
        each = NEW_LAB_TEST if group in labs else NEW_SLOW_TEST if group in marked["slow"] else NEW_QUICK_TEST
        duration = recorded.get(group, Duration(tests * each.seconds, tests * each.processor_seconds))
        costs[group] = Cost(
            duration.seconds,
            duration.processor_seconds,
            lab=group in labs,
            alone=group in marked["alone"],
            measured=group in recorded,
        )
    return costs


def _longest_lane_s(seconds: Iterable[float], count: int) -> float:
    """Return when the last job ends, if each takes the first free lane and the longest starts first."""
    lanes = [0.0] * count
    for each in sorted(seconds, reverse=True):
        lanes[lanes.index(min(lanes))] += each
    return max(lanes)


def _processors_s(costs: Iterable[Cost]) -> float:
    return sum(cost.processor_seconds for cost in costs) / (BUSY_SHARE * PLANNED_CORES)


def planned_s(costs: Collection[Cost]) -> float:
    """Return the wall time of these groups on two cores: first the labs, then those that run alone, then the others."""
    labs = [cost for cost in costs if cost.lab and not cost.alone]
    others = [cost for cost in costs if not cost.lab]
    labs_s = max(_longest_lane_s((cost.seconds for cost in labs), PLANNED_CORES), _processors_s(labs))
    alone_s = sum(cost.seconds for cost in costs if cost.lab and cost.alone)
    others_s = max(_longest_lane_s((cost.seconds for cost in others), OTHERS_AT_ONCE), _processors_s(others))
    return labs_s + alone_s + others_s


def fits_into_ci(costs: Collection[Cost]) -> bool:
    return planned_s(costs) <= CI_BUDGET_S and sum(cost.processor_seconds for cost in costs) <= CI_PROCESSOR_BUDGET_S


def choose(costs: Mapping[str, Cost], commit: str) -> set[str]:
    """Return the groups that always run, and each further one that still fits when its turn comes."""
    chosen = {group: cost for group, cost in costs.items() if group.startswith(ALWAYS)}
    for group in sorted(costs.keys() - chosen, key=lambda group: hashlib.sha256(f"{commit} {group}".encode()).digest()):
        if fits_into_ci([*chosen.values(), costs[group]]):
            chosen[group] = costs[group]
    return set(chosen)


def sentence(costs: Mapping[str, Cost], chosen: Collection[str]) -> str:
    """Return how many groups run and for how long, and which of them have never been measured."""
    minutes = planned_s([costs[group] for group in chosen]) / 60
    processor_minutes = sum(costs[group].processor_seconds for group in chosen) / 60
    text = (
        f"{len(chosen)} of {len(costs)} groups of tests are chosen. They are planned to take {minutes:.0f} minutes "
        f"on two cores, with {processor_minutes:.0f} processor minutes."
    )
    if estimated := sorted(group for group in chosen if not costs[group].measured):
        text += f"\nThe durations of these groups are only estimated: {'; '.join(estimated)}"
    return text


def table(costs: Mapping[str, Cost], chosen: Collection[str]) -> list[str]:
    """Return a line for each chosen group. The labs come last, and the longest at the very end."""
    lines = ["seconds     CPU  kind   group"]
    for group in sorted(chosen, key=lambda group: (costs[group].lab, costs[group].seconds, group)):
        cost = costs[group]
        kind = "alone" if cost.alone else "lab" if cost.lab else "-"
        lines.append(f"{cost.seconds:7.0f} {cost.processor_seconds:7.0f}  {kind:5}  {group}")
    return lines
