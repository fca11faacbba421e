"""Records how long each group of tests takes, so that the longest can start first and all processes end together.

Each run writes durations.tsv beside its results. To update the record, copy that file to durations/LEVEL.tsv.
"""

import csv
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tests.harness.results import read_plan, read_results

RECORDS = Path(__file__).with_name("durations")
HEADINGS = ("seconds", "processor seconds", "group")


@dataclass
class Duration:
    seconds: float = 0.0
    processor_seconds: float = 0.0


def read(file: Path) -> dict[str, Duration]:
    if not file.exists():
        return {}
    with file.open(newline="") as lines:
        _headings, *rows = csv.reader(lines, delimiter="\t")
    return {group: Duration(float(seconds), float(processor)) for seconds, processor, group in rows}


def write(file: Path, durations: dict[str, Duration]) -> None:
    with file.open("w", newline="") as lines:
        writer = csv.writer(lines, delimiter="\t", lineterminator="\n")
        writer.writerow(HEADINGS)
        for group, duration in sorted(durations.items()):
            writer.writerow((f"{duration.seconds:.1f}", f"{duration.processor_seconds:.1f}", group))


def recorded(record: str) -> dict[str, Duration]:
    return read(RECORDS / f"{record}.tsv")


def measured(stages: Iterable[Path]) -> dict[str, Duration]:
    """Return the duration of each group whose tests have all run."""
    durations: dict[str, Duration] = defaultdict(Duration)
    unfinished = set()
    for stage in stages:
        results = read_results(stage)
        for test, group in read_plan(stage).items():
            if result := results.get(test):
                durations[group].seconds += result.seconds
                durations[group].processor_seconds += result.processor_seconds
            else:
                unfinished.add(group)
    return {group: duration for group, duration in durations.items() if group not in unfinished}
