"""Every profile becomes a pair and a single server again, on each Debian release. A healthy pair stays calm."""

import os
import subprocess
import sys

import pytest

from tests.cluster.conftest import NAME, missing
from tests.lab import features, profile
from tests.lab.image import PYTHONS, SOURCE
from tests.lab.lab import Missing, top_folder

CASES = [
    pytest.param(name, suite, marks=pytest.mark.xdist_group(f"profile {name} on {suite}"))
    for suite in PYTHONS
    for name in profile.names()
]


@pytest.mark.parametrize(("name", "suite"), CASES)
def test_from_one_server_to_a_pair_and_back(name: str, suite: str) -> None:
    run_profile(name, suite, "p")


@pytest.mark.xdist_group("profile haproxy stays steady")
def test_a_healthy_pair_under_load_raises_no_alert() -> None:
    run_profile("haproxy", "bookworm", "s", "--steady", "2")


def run_profile(name: str, suite: str, lab_suffix: str, *options: str) -> None:
    if lacks := features.missing(top_folder()):
        missing(Missing(features.sentence(lacks)))
    # The lab's modules are bound to one release when they are imported, so the journey needs a process of its own.
    command = [sys.executable, "-m", "tests.profiles", "--child", name, "--lab", NAME + lab_suffix, *options]
    environment = {**os.environ, "HAMAIL_LAB_SUITE": suite}
    done = subprocess.run(command, cwd=SOURCE, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"It got this far:\n{done.stdout}\n{done.stderr}"
