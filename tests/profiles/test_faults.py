"""Whatever cuts the users off is either cured in time, or named by a critical alert."""

import subprocess
import sys

import pytest

from tests.cluster.conftest import NAME, missing
from tests.lab import features
from tests.lab.image import SOURCE
from tests.lab.lab import Missing, top_folder
from tests.profiles.faults import PROFILES

CASES = [pytest.param(name, marks=pytest.mark.xdist_group(f"profile {name} faults")) for name in PROFILES]


@pytest.mark.parametrize("name", CASES)
def test_every_fault_is_cured_or_named(name: str) -> None:
    if lacks := features.missing(top_folder()):
        missing(Missing(features.sentence(lacks)))
    command = [sys.executable, "-m", "tests.profiles.faults", "--profile", name, "--lab", f"{NAME}f"]
    done = subprocess.run(command, cwd=SOURCE, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
