"""Thousands of simulated failovers on seeds that the commit's hash chooses. A failure prints its seed."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.budget import commit_of

pytestmark = [pytest.mark.slow, pytest.mark.fresh_seeds]

MIXED = "--failovers 1000 --pace rapid --crossed"
ALL_OPTIONS = "--log perfect --copies --nodes --versions --second-addresses"
TRIALS = {
    "mixed 1": MIXED,
    "mixed 2": MIXED,
    "all options": f"--failovers 100 --pace rapid --faults 100 {ALL_OPTIONS}",
    "no fence": "--failovers 200 --pace rapid --faults 100 --requires copies --second-addresses",
    "any pace": "--failovers 30 --crossed --faults 40",
}
SEEDS_PER_TRIAL = 1000  # far more than a trial uses


def first_seed(trial: str) -> int:
    of_commit = int(commit_of(ROOT)[:7] or "0", 16)
    return (of_commit * len(TRIALS) + list(TRIALS).index(trial)) * SEEDS_PER_TRIAL + 1


def case(trial: str) -> object:
    return pytest.param(trial, marks=pytest.mark.xdist_group(f"tests/simulation/test_fresh_seeds.py, {trial}"))


@pytest.mark.parametrize("trial", [case(trial) for trial in TRIALS])
def test_no_rule_is_broken(trial: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "simulator", "--from", str(first_seed(trial)), *TRIALS[trial].split()]
    command += ["--gateway", "--clients", "--jobs", "1", "--no-shrink", "--json", str(tmp_path / "report.json")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
