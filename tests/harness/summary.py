"""Turns recorded results into the table and the sentences with which a run ends."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

from tests.harness.levels import LAB_FOLDERS
from tests.harness.needs import PREFIX
from tests.harness.results import Result, read_plan, read_results

COLUMNS = ("passed", "failed", "skipped", "not run")
FAILURES_SHOWN = 30


def lab_or_folder(test: str, group: str) -> str:
    row = group if test.startswith(LAB_FOLDERS) else str(Path(test.partition("::")[0]).parent)
    return row.removeprefix("tests/")


def by_row(stages: Iterable[Path], row_of: Callable[[str, str], str] = lab_or_folder) -> dict[str, list[Result]]:
    """Return the results of all selected tests. `row_of` gets a test and its group, and names their row."""
    rows = defaultdict(list)
    for stage in stages:
        results = read_results(stage)
        for test, group in sorted(read_plan(stage).items()):
            rows[row_of(test, group)].append(results.get(test, Result(test, "not run")))
    return rows


def table(rows: dict[str, list[Result]]) -> list[str]:
    rows = {**rows, "total": [result for results in rows.values() for result in results]}
    width = max(map(len, rows))
    lines = [" " * width + "".join(f"{heading:>9}" for heading in (*COLUMNS, "seconds", "CPU"))]
    for name, results in rows.items():
        counts = Counter(result.outcome for result in results)
        cells = [counts[column] or "-" for column in COLUMNS]
        cells.append(round(sum(result.seconds for result in results)))
        cells.append(round(sum(result.processor_seconds for result in results)))
        lines.append(name.ljust(width) + "".join(f"{cell:>9}" for cell in cells))
    return lines


def skipped_sentence(results: Iterable[Result]) -> str:
    """Return one sentence that says what was skipped and why, or "" if nothing was."""
    skipped = [result for result in results if result.outcome == "skipped"]
    if not skipped:
        return ""
    causes = [
        f"{count} {'needs' if count == 1 else 'need'} {reason.removeprefix(PREFIX)}"
        if reason.startswith(PREFIX)
        else f"{count} because {reason}"
        for reason, count in Counter(result.reason for result in skipped).most_common()
    ]
    in_lab = sum(result.test.startswith(LAB_FOLDERS) for result in skipped)
    including = f", including {in_lab} on real nodes" if in_lab else ""
    return f"Skipped {len(skipped)} of the tests{including}: {'; '.join(causes)}."


def failure_line(result: Result) -> str:
    return f"FAILED {result.test} - {result.reason}"


def failure_lines(results: Iterable[Result]) -> list[str]:
    """The end of the output may be all that is kept of a run in CI, so each line has the cause."""
    failed = [failure_line(result) for result in results if result.outcome == "failed"]
    more = len(failed) - FAILURES_SHOWN
    return failed[:FAILURES_SHOWN] + ([f"... and {more} more"] if more > 0 else [])
