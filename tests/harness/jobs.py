"""Divides the tests of a level into jobs, each of which is one call of pytest.

Each group of lab tests is a job. The other tests are dealt out by file to a few jobs of about the same length. Each job
imports only its own files, because importing all of them takes longer than many of the tests.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.harness.durations import Duration
from tests.harness.levels import LAB_FOLDERS, Stage

# These estimates apply to tests that have no recorded duration yet.
NEW_FILE_S = 0.2
NEW_LAB_TEST_S = 60.0


@dataclass(frozen=True)
class Job:
    name: str
    stage: Stage
    groups: tuple[str, ...]
    files: tuple[str, ...]
    seconds: float
    timed: bool = False
    alone: bool = False


def files_without_lab(root: Path) -> list[str]:
    files = (str(file.relative_to(root)) for file in (root / "tests").rglob("test_*.py"))
    return sorted(file for file in files if not file.startswith(LAB_FOLDERS))


def shares(stage: Stage, files: Iterable[str], durations: Mapping[str, Duration], count: int) -> list[Job]:
    """Return at most `count` jobs. Each file, the longest first, goes to the job that has the least work so far."""
    seconds = {file: durations.get(file, Duration()).seconds + NEW_FILE_S for file in files}
    piles: list[list[str]] = [[] for _ in range(count)]
    totals = [0.0] * count
    for file in sorted(seconds, key=lambda file: (-seconds[file], file)):
        shortest = totals.index(min(totals))
        piles[shortest].append(file)
        totals[shortest] += seconds[file]
    jobs = []
    for number, pile in enumerate(filter(None, piles)):
        ordered = tuple(sorted(pile))
        jobs.append(Job(f"{stage.name} {number + 1}", stage, ordered, ordered, totals[number]))
    return jobs


def labs(
    stage: Stage,
    plan: Mapping[str, str],
    durations: Mapping[str, Duration],
    timed: Collection[str] = (),
    alone: Collection[str] = (),
) -> list[Job]:
    """Return a job for each group in the plan.

    Those that measure time come first, and those that run alone come last. Otherwise the longest comes first.
    """
    tests = defaultdict(list)
    for test, group in plan.items():
        tests[group].append(test)
    jobs = []
    for group, members in tests.items():
        files = tuple(sorted({test.partition("::")[0] for test in members}))
        seconds = durations[group].seconds if group in durations else NEW_LAB_TEST_S * len(members)
        jobs.append(Job(group, stage, (group,), files, seconds, timed=group in timed, alone=group in alone))
    return sorted(jobs, key=lambda job: (job.alone, not job.timed, -job.seconds, job.name))
