"""Whatever cuts the users off is either cured in time, or named by a critical alert."""

import subprocess
import sys

import pytest

from tests.cluster.conftest import NAME, missing
from tests.lab import features
from tests.lab.image import SOURCE
from tests.lab.lab import Missing, top_folder
from tests.profiles.faults import CATALOGUE, PROFILES

PARTS = 2  # All faults of a profile would occupy one lab for up to twenty minutes.
CASES = [
    pytest.param(name, part, marks=pytest.mark.xdist_group(f"profile {name} faults, part {part}"))
    for name in PROFILES
    for part in range(1, PARTS + 1)
]


@pytest.mark.parametrize(("name", "part"), CASES)
def test_every_fault_is_cured_or_named(name: str, part: int) -> None:
    if lacks := features.missing(top_folder()):
        missing(Missing(features.sentence(lacks)))
    faults = [fault.name for fault in CATALOGUE.faults if fault.profile == name]
    command = [sys.executable, "-m", "tests.profiles.faults", "--profile", name, "--lab", f"{NAME}f"]
    command += ["--only", *faults[part - 1 :: PARTS]]
    done = subprocess.run(command, cwd=SOURCE, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
