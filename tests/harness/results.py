"""A pytest plugin that writes down each result as soon as it is known, so that a run can be resumed and summed up.

With `--results FOLDER/STAGE`, it writes the selected tests to STAGE.plan and appends their results to STAGE.results.
A group of tests is left out if all of them already have a result. A group that was interrupted runs again as a whole,
because its tests share a lab and the mail of that lab is checked at the end.
"""

import functools
import json
import re
import zlib
from dataclasses import asdict, dataclass
from pathlib import Path

import pytest

from tests.harness.levels import group_of

OUTCOMES = ("passed", "skipped", "failed")  # the worst comes last
PHASES = ("setup", "call", "teardown")
CAUSE_CHARACTERS = 600


@dataclass
class Result:
    test: str
    outcome: str = "passed"
    seconds: float = 0.0
    reason: str = ""  # why the test was skipped, or where and why it has failed
    sources: str = ""  # identifies the code that was tested
    checksum: int = 0  # of the test's own file


@functools.cache
def checksum_of(file: str) -> int:
    """Return the checksum of a test file, or 0 if the file is outside of the checkout or has been removed."""
    return zlib.crc32(Path(file).read_bytes()) if Path(file).is_file() else 0


def read_plan(stage: Path) -> dict[str, str]:
    """Return the group of each selected test."""
    file = stage.with_suffix(".plan")
    return json.loads(file.read_text()) if file.exists() else {}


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


def unfinished_groups(plan: dict[str, str], results: dict[str, Result], sources: str) -> set[str]:
    """Return the groups in which a test has not run yet, or has failed with other sources than these."""
    return {
        group
        for test, group in plan.items()
        if test not in results or (results[test].outcome == "failed" and results[test].sources != sources)
    }


class Selector:
    """Leaves out finished groups. It runs wherever pytest collects tests, and so in every worker."""

    def __init__(self, stage: Path, sources: str) -> None:
        self.stage = stage
        self.sources = sources

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        plan = {item.nodeid: group_of(item) for item in items}
        if getattr(config, "workerinput", {}).get("workerid", "gw0") == "gw0":
            self.stage.with_suffix(".plan").write_text(json.dumps(plan))
        results = read_results(self.stage)
        unfinished = unfinished_groups(plan, results, self.sources)
        for item in items:
            result = results.get(item.nodeid)
            if result and result.checksum not in (0, checksum_of(item.nodeid.partition("::")[0])):
                unfinished.add(group_of(item))  # The result is that of an earlier version of this test.
        items[:] = [item for item in items if group_of(item) in unfinished]


def _cause_of(report: pytest.TestReport) -> str:
    """Return the lines of the test's own file that led to the failure, and the error."""
    file = report.nodeid.partition("::")[0]
    lines = re.findall(rf"(?m)^{re.escape(file)}:(\d+):", report.longreprtext)
    crash = getattr(report.longrepr, "reprcrash", None)
    error = " ".join((crash.message if crash else report.longreprtext).split())
    place = f"line {', '.join(lines)}: " if lines else ""
    return place + error[:CAUSE_CHARACTERS]


class Recorder:
    """Appends the results. It runs only in the main process, which also learns of a worker that has crashed."""

    def __init__(self, stage: Path, sources: str) -> None:
        self.stage = stage
        self.sources = sources
        self.running: dict[str, Result] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = report.nodeid
        if report.when not in PHASES:  # The report of a crashed worker has the test's group appended to its name.
            test = {f"{name}@{group}": name for name, group in read_plan(self.stage).items()}.get(test, test)
        fresh = Result(test, sources=self.sources, checksum=checksum_of(test.partition("::")[0]))
        result = self.running.setdefault(test, fresh)
        result.seconds += report.duration
        outcome = "passed" if report.skipped and hasattr(report, "wasxfail") else report.outcome
        result.outcome = max(result.outcome, outcome, key=OUTCOMES.index)
        if outcome == "skipped":
            result.reason = report.longrepr[2].removeprefix("Skipped: ")
        if report.failed:
            result.reason = result.reason or _cause_of(report)
            with self.stage.with_suffix(".failures").open("a") as file:
                file.write(f"==== {test} ({report.when})\n{report.longreprtext}\n{report.capstdout}\n")
        if report.failed or report.when == "teardown":
            with self.stage.with_suffix(".results").open("a") as file:
                file.write(f"\n{json.dumps(asdict(result))}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, help="record the results under this name, and leave out finished tests")
    parser.addoption("--sources", default="", help="identifies the tested code in the recorded results")


def pytest_configure(config: pytest.Config) -> None:
    if stage := config.getoption("results"):
        config.pluginmanager.register(Selector(stage, config.getoption("sources")))
        # With --setup-only or --setup-plan, pytest reports success for tests that it has not called.
        if not hasattr(config, "workerinput") and not (config.option.setuponly or config.option.setupplan):
            config.pluginmanager.register(Recorder(stage, config.getoption("sources")))
