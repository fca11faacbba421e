"""Runs tests in a sandbox for random_faults.py, and returns what happened as a list of events."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[1]
SILENCE_S = 600.0  # no import, fixture or test takes so long, even on a busy machine


class Plugin:
    """Runs inside the sandbox: selects the tests, and writes what happens to the file `events`."""

    def __init__(self) -> None:
        self.wanted: list[str] = []
        self.events = (ROOT / "events").open("a", buffering=1)

    def record(self, *event: object) -> None:
        self.events.write(json.dumps(event) + "\n")
        getattr(sys.modules.get("hamail"), "seen", set()).clear()

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        quick = (item for item in items if not item.get_closest_marker("slow"))
        items[:] = [item for item in quick if not self.wanted or item.nodeid in self.wanted]

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self.cpu_s, self.began_s = sum(os.times()[:4]), time.monotonic()
        self.record("setup", nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self.failed = report.nodeid
            self.record("failed", report.nodeid, report.longreprtext[-300:])
        elif report.passed and report.when == "setup":
            self.record("call", report.nodeid)
        elif report.passed and report.when == "call":
            self.record("passed", report.nodeid, sum(os.times()[:4]) - self.cpu_s, time.monotonic() - self.began_s)

    def passes(self, file: str, tests: list[str], *options: str) -> bool:
        self.wanted, self.failed = tests, tests[0] if tests else file
        self.record("collect", self.failed)
        status = pytest.main([file, "--tb=line", "-pno:cacheprovider", *options], [self])
        return status in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)

    def run(self, plan: dict[str, list[str]], faulty: bool) -> None:
        """File by file, so that an early catch saves collecting the others. An empty list means all tests."""
        for file, tests in plan.items():
            while not self.passes(file, tests, *(["-x"] if faulty else [])) and faulty:
                if not self.passes(file, [self.failed]):
                    return
                if not (tests := [test for test in tests if test != self.failed]):
                    break
        self.record("finished", "")


def is_in_a_test(events: Path) -> bool:
    return any(line.startswith(('["setup"', '["call"')) for line in events.read_text().splitlines()[-1:])


def run_tests(
    copy: Path, plan: dict[str, list[str]], test_s: float = SILENCE_S, faulty: bool = False
) -> list[list[Any]]:
    """Returns the events. The tests are stopped if one of them runs for more than `test_s`."""
    events = copy / "events"
    events.write_text("")
    events.chmod(0o666)
    (copy / "plan").write_text(json.dumps([plan, faulty]))
    command = [str(ROOT / "tools/sandbox.sh"), str(copy), sys.executable, "tools/fault_runs.py"]
    environment = {"PATH": f"{ROOT}/.venv/bin:/usr/sbin:/usr/bin:/sbin:/bin", "PYTHONHASHSEED": "0", "LANG": "C.UTF-8"}
    with (copy / "output").open("w") as output:
        child = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        while child.poll() is None:
            time.sleep(0.2)
            silent_s = time.time() - events.stat().st_mtime
            if silent_s > SILENCE_S or (silent_s > test_s and is_in_a_test(events)):
                break
    finally:
        child.kill()
        child.wait()
        for image in Path(f"{copy}.tmp").rglob("*.img"):  # a test that was stopped leaves its loop device behind
            for device in subprocess.check_output(["losetup", "-nO", "NAME", "-j", image], text=True).split():
                subprocess.run(["losetup", "-d", device], check=False)
    if not events.stat().st_size:
        raise SystemExit(f"The tests did not start in the sandbox:\n{(copy / 'output').read_text()}")
    return [json.loads(line) for line in events.read_text().splitlines()]


if __name__ == "__main__":
    Plugin().run(*json.loads((ROOT / "plan").read_text()))
