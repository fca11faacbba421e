"""Every profile becomes a pair and a single server again, on each Debian release."""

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
    if lacks := features.missing(top_folder()):
        missing(Missing(features.sentence(lacks)))
    # The lab's modules are bound to one release when they are imported, so the journey needs a process of its own.
    command = [sys.executable, "-m", "tests.profiles", "--child", name, "--lab", f"{NAME}p"]
    environment = {**os.environ, "HAMAIL_LAB_SUITE": suite}
    done = subprocess.run(command, cwd=SOURCE, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"These steps passed: {done.stdout.split()}\n{done.stderr}"
