"""Every profile becomes a pair and a single server again, on each Debian release. A healthy pair stays calm."""

import subprocess
import sys

import pytest

from tests.cluster.conftest import NAME, missing
from tests.lab import debian, features, profile
from tests.lab.image import SOURCE
from tests.lab.lab import Missing, top_folder

CASES = [
    pytest.param(
        name,
        id=f"{name}-{release.suite}",
        marks=[pytest.mark.debian(release.number), pytest.mark.xdist_group(f"profile {name} on {release.suite}")],
    )
    for release in debian.BY_SUITE.values()
    for name in profile.names()
]


@pytest.mark.parametrize("name", CASES)
def test_from_one_server_to_a_pair_and_back(name: str) -> None:
    run_profile(name, "p")


@pytest.mark.xdist_group("profile haproxy stays steady")
def test_a_healthy_pair_under_load_raises_no_alert() -> None:
    run_profile("haproxy", "s", "--steady", "2")


def run_profile(name: str, lab_suffix: str, *options: str) -> None:
    if lacks := features.missing(top_folder()):
        missing(Missing(features.sentence(lacks)))
    command = [sys.executable, "-m", "tests.profiles", "--child", name, "--lab", NAME + lab_suffix, *options]
    done = subprocess.run(command, cwd=SOURCE, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"It got this far:\n{done.stdout}\n{done.stderr}"
