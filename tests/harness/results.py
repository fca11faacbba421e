"""A pytest plugin that writes down each result as soon as it is known, so that a run can be resumed and summed up.

With `--results FOLDER/STAGE`, it writes the selected tests to STAGE.plan and appends their results to STAGE.results.
With `--groups NAME.groups`, it runs only the groups that this file lists, and its plan is STAGE.NAME.plan.
A test that already has a result is left out. But an unfinished group of lab tests runs again as a whole, because its
tests share a lab and the mail of that lab is checked at the end.
"""

import functools
import json
import re
import zlib
from dataclasses import asdict, dataclass
from pathlib import Path

import pytest

from tests.harness.cpu_time import ProcessorClock
from tests.harness.levels import group_of

OUTCOMES = ("passed", "skipped", "failed")  # the worst comes last
GROUP_MARKERS = ("alone", "slow")  # A group has one of these if any of its tests has it.
CAUSE_CHARACTERS = 600
INTERRUPTED_FILE = "interrupted"  # The harness creates it beside the results when it gets Ctrl-C.


@dataclass
class Result:
    test: str
    outcome: str = "passed"
    seconds: float = 0.0
    processor_seconds: float = 0.0
    reason: str = ""  # why the test was skipped, or where and why it has failed
    sources: str = ""  # identifies the code that was tested
    checksum: int = 0  # of the test's own file


@functools.cache
def checksum_of(file: str) -> int:
    """Return the checksum of a test file, or 0 if the file is outside of the checkout or has been removed."""
    return zlib.crc32(Path(file).read_bytes()) if Path(file).is_file() else 0


def read_plan(stage: Path) -> dict[str, str]:
    """Return the group of each selected test."""
    plan = {}
    for file in sorted(stage.parent.glob(f"{stage.name}.*plan")):
        plan |= json.loads(file.read_text())
    return plan


def write_plan(stage: Path, plan: dict[str, str]) -> None:
    stage.with_suffix(".plan").write_text(json.dumps(plan))


def read_marked(stage: Path) -> dict[str, list[str]]:
    """Return the groups that have each of the GROUP_MARKERS."""
    file = stage.with_suffix(".marked")
    return json.loads(file.read_text()) if file.exists() else {marker: [] for marker in GROUP_MARKERS}


def read_results(stage: Path) -> dict[str, Result]:
    """Return the result of each test. A failure stands until the test passes with other sources."""
    file = stage.with_suffix(".results")
    results: dict[str, Result] = {}
    for line in file.read_text().splitlines() if file.exists() else ():
        try:
            result = Result(**json.loads(line))
        except ValueError:
            continue  # The run was killed while it wrote this line.
        earlier = results.get(result.test)
        if not (earlier and earlier.outcome == "failed" and earlier.sources == result.sources):
            results[result.test] = result
    return results


def _still_counts(result: Result, sources: str) -> bool:
    """False for a failure with other sources than these, and for the result of an earlier version of the test."""
    if result.outcome == "failed" and result.sources != sources:
        return False
    return result.checksum in (0, checksum_of(result.test.partition("::")[0]))


def unfinished_tests(plan: dict[str, str], results: dict[str, Result], sources: str) -> set[str]:
    """Return the tests that have no result that still counts."""
    return {test for test in plan if test not in results or not _still_counts(results[test], sources)}


def unfinished_groups(plan: dict[str, str], results: dict[str, Result], sources: str) -> set[str]:
    return {plan[test] for test in unfinished_tests(plan, results, sources)}


class Selector:
    """Writes the plan, and leaves out the tests that are finished or that belong to another job."""

    def __init__(self, stage: Path, sources: str, groups_file: Path | None) -> None:
        self.stage = stage
        self.sources = sources
        self.groups_file = groups_file

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        plan = {item.nodeid: group_of(item) for item in items}
        if self.groups_file:
            own = set(json.loads(self.groups_file.read_text()))
            plan = {test: group for test, group in plan.items() if group in own}
            self.stage.with_suffix(f".{self.groups_file.stem}.plan").write_text(json.dumps(plan))
        else:
            marked = {
                marker: sorted({group_of(item) for item in items if item.get_closest_marker(marker)})
                for marker in GROUP_MARKERS
            }
            self.stage.with_suffix(".marked").write_text(json.dumps(marked))
            write_plan(self.stage, plan)
        tests = unfinished_tests(plan, read_results(self.stage), self.sources)
        groups = {plan[test] for test in tests}

        def must_run(item: pytest.Item) -> bool:
            return group_of(item) in groups if item.get_closest_marker("lab") else item.nodeid in tests

        items[:] = filter(must_run, list(items))


def _cause_of(report: pytest.TestReport) -> str:
    """Return the lines of the test's own file that led to the failure, and the error."""
    file = report.nodeid.partition("::")[0]
    lines = re.findall(rf"(?m)^{re.escape(file)}:(\d+):", report.longreprtext)
    crash = getattr(report.longrepr, "reprcrash", None)
    error = " ".join((crash.message if crash else report.longreprtext).split())
    place = f"line {', '.join(lines)}: " if lines else ""
    return place + error[:CAUSE_CHARACTERS]


class Recorder:
    """Appends the results. A test that ends the process gets none, so the run is not complete."""

    def __init__(self, stage: Path, sources: str) -> None:
        self.stage = stage
        self.sources = sources
        self.running: dict[str, Result] = {}
        self.clock = ProcessorClock()
        self.counted_s = 0.0

    def pytest_runtest_logstart(self) -> None:
        self.counted_s = self.clock.seconds()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # The code under test may have caught the KeyboardInterrupt. Its result then says nothing, and the run must end.
        if self.stage.with_name(INTERRUPTED_FILE).exists():
            raise KeyboardInterrupt
        test = report.nodeid
        fresh = Result(test, sources=self.sources, checksum=checksum_of(test.partition("::")[0]))
        result = self.running.setdefault(test, fresh)
        result.seconds += report.duration
        outcome = "passed" if report.skipped and hasattr(report, "wasxfail") else report.outcome
        result.outcome = max(result.outcome, outcome, key=OUTCOMES.index)
        if outcome == "skipped":
            result.reason = report.longrepr[2].removeprefix("Skipped: ")
        if report.failed:
            result.reason = result.reason or _cause_of(report)
        if report.failed or report.when == "teardown":
            result.processor_seconds = self.clock.seconds() - self.counted_s
            with self.stage.with_suffix(".results").open("a") as file:
                file.write(f"\n{json.dumps(asdict(result))}")
        if report.failed:  # This comes last, because the harness looks for the result when this file grows.
            with self.stage.with_suffix(".failures").open("a") as file:
                file.write(f"==== {test} ({report.when})\n{report.longreprtext}\n{report.capstdout}\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, help="record the results under this name, and leave out finished tests")
    parser.addoption("--sources", default="", help="identifies the tested code in the recorded results")
    parser.addoption("--groups", type=Path, help="run only the groups that this JSON file lists")


def pytest_configure(config: pytest.Config) -> None:
    if stage := config.getoption("results"):
        config.pluginmanager.register(Selector(stage, config.getoption("sources"), config.getoption("groups")))
        # With --setup-only or --setup-plan, pytest reports success for tests that it has not called.
        if not (config.option.setuponly or config.option.setupplan):
            config.pluginmanager.register(Recorder(stage, config.getoption("sources")))
