"""Divides the tests of a level into jobs, each of which is one call of pytest.

Each group of lab tests is a job. The other groups are dealt out to jobs of about the same length. Each job imports only
its own files, because importing all of them takes longer than many of the tests.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.harness.durations import Duration
from tests.harness.levels import LAB_FOLDERS, Stage

# These estimates apply to tests that have no recorded duration yet.
NEW_FILE_S = 0.2
NEW_LAB_TEST_S = 60.0
# Longer jobs would leave a core idle at the end of a run, and shorter ones would import the same modules too often.
SHARE_S = 400.0


@dataclass(frozen=True)
class Job:
    name: str
    stage: Stage
    groups: tuple[str, ...]
    files: tuple[str, ...]
    seconds: float
    alone: bool = False


def files_without_lab(root: Path) -> dict[str, str]:
    """Return a plan without asking pytest, which suits the quick tests because each of their files is one group."""
    files = (str(file.relative_to(root)) for file in (root / "tests").rglob("test_*.py"))
    return {file: file for file in sorted(files) if not file.startswith(LAB_FOLDERS)}


def files_of(plan: Mapping[str, str], groups: Collection[str]) -> tuple[str, ...]:
    return tuple(sorted({test.partition("::")[0] for test, group in plan.items() if group in groups}))


def shares(stage: Stage, plan: Mapping[str, str], durations: Mapping[str, Duration], at_once: int) -> list[Job]:
    """Return the jobs of tests without a lab. Each group, the longest first, goes to the job with the least work."""
    seconds = {group: durations.get(group, Duration()).seconds + NEW_FILE_S for group in plan.values()}
    count = at_once * math.ceil(sum(seconds.values()) / (at_once * SHARE_S))
    piles: list[set[str]] = [set() for _ in range(count)]
    totals = [0.0] * count
    for group in sorted(seconds, key=lambda group: (-seconds[group], group)):
        shortest = totals.index(min(totals))
        piles[shortest].add(group)
        totals[shortest] += seconds[group]
    jobs = []
    for number, pile in enumerate(filter(None, piles)):
        jobs.append(Job(f"{stage.name} {number + 1}", stage, tuple(sorted(pile)), files_of(plan, pile), totals[number]))
    return jobs


def labs(
    stage: Stage, plan: Mapping[str, str], durations: Mapping[str, Duration], alone: Collection[str] = ()
) -> list[Job]:
    """Return a job for each group in the plan. The longest comes first, and those that run alone come last."""
    jobs = []
    for group, tests in Counter(plan.values()).items():
        files = files_of(plan, {group})
        seconds = durations[group].seconds if group in durations else NEW_LAB_TEST_S * tests
        jobs.append(Job(group, stage, (group,), files, seconds, alone=group in alone))
    return sorted(jobs, key=lambda job: (job.alone, -job.seconds, job.name))
