"""A pytest plugin that names the labs of each job, and removes those that an interrupted run has left behind."""

import hashlib
import os

import pytest

from tests import ROOT
from tests.harness.levels import LAB_FOLDERS
from tests.lab.lab import Lab, labs

# A lab's name has at most eight characters, and tests add up to two. By default the name is derived from the
# checkout's path, so that runs in two checkouts leave each other's labs alone.
BASE = os.environ.get("HAMAIL_TEST_LAB", "t" + hashlib.sha256(bytes(ROOT)).hexdigest()[:3])[:4]
SLOT_VARIABLE = "HAMAIL_TEST_SLOT"


def name_in(slot: int | str) -> str:
    return f"{BASE}w{slot}"


NAME = name_in(os.environ.get(SLOT_VARIABLE) or os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))


def remove_labs(prefix: str) -> None:
    for name in labs():
        if name.startswith(prefix):
            Lab(name).down()


class Cleaner:
    """Runs in the main process, which outlives its workers when the run is interrupted."""

    def __init__(self) -> None:
        self.used = False

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self.used = self.used or nodeid.startswith(LAB_FOLDERS)

    def pytest_unconfigure(self) -> None:
        if self.used and os.getuid() == 0:
            remove_labs(name_in(os.environ.get(SLOT_VARIABLE, "")))


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Cleaner())
