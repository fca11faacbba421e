"""Records how long each group of tests takes, so that the longest can start first and all processes end together.

Each run writes durations.tsv beside its results. To take its rows into a record, run for example:

    python -m tests.harness.durations build/proof/durations.tsv test-all
"""

import argparse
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


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.harness.durations")
    parser.add_argument("file", type=Path, help="the durations.tsv of a run")
    parser.add_argument("record", choices=sorted(file.stem for file in RECORDS.iterdir()))
    options = parser.parse_args()
    if not options.file.is_file():
        parser.error(f"{options.file} does not exist")
    write(RECORDS / f"{options.record}.tsv", recorded(options.record) | read(options.file))


if __name__ == "__main__":
    main()
