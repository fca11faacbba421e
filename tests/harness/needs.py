"""A pytest plugin that skips the tests which this machine or user cannot run.

With CI=true, which the proof sets too, those tests fail instead.
The marker `root` asks for user ID 0, `privileged` for a root that may create namespaces and mount file systems, and
`needs("postfix")` for installed programs. A fixture calls `require_root`, `require_privileges` or `require_programs`.
"""

import functools
import os
import shutil
import subprocess
from collections.abc import Generator
from typing import NoReturn

import pytest

PREFIX = "needs "  # of the reason for a skip; the summary counts the tests by what follows
PROBE = "mount -t tmpfs none /mnt && ip link add probe type veth && losetup --find"


def lacking(what: str) -> NoReturn:
    """End the current test because the machine lacks `what`, which completes the sentence "The test needs ..."."""
    if os.environ.get("CI") == "true":
        pytest.fail(f"This test {PREFIX}{what}, and this run may not skip it.", pytrace=False)
    pytest.skip(PREFIX + what)


@functools.cache
def privileged() -> bool:
    """True if this process may create namespaces, mounts and loop devices. An ordinary container forbids that."""
    try:
        probe = subprocess.run(["unshare", "--mount", "--net", "sh", "-c", PROBE], check=False, capture_output=True)
    except OSError:
        return False
    return probe.returncode == 0


def require_root() -> None:
    if os.getuid() != 0:
        lacking("root")


def require_privileges() -> None:
    require_root()
    if not privileged():
        lacking("the right to create namespaces, mounts and loop devices")


def require_programs(*names: str) -> None:
    for name in names:
        if not shutil.which(name):
            lacking(f"the program {name}")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("root"):
        require_root()
    if item.get_closest_marker("privileged") or item.get_closest_marker("lab"):
        require_privileges()
    for marker in item.iter_markers("needs"):
        require_programs(*marker.args)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """In CI, also fail a test that pytest's own markers or functions have skipped."""
    report = yield
    if report.skipped and not hasattr(report, "wasxfail") and os.environ.get("CI") == "true":
        report.outcome, report.longrepr = "failed", f"This run may not skip a test. {report.longrepr[2]}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Refuse a file that skips itself while it is imported, because its tests would be missing from the summary."""
    report = yield
    if report.skipped:
        report.outcome, report.longrepr = "failed", f"Skip with a marker, not during the import. {report.longrepr[2]}"
    return report
