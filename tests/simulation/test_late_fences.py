"""Random runs in which fences take effect after their time-out, and nobody but hamail switches the nodes on soon."""

import pytest

from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.state.apply import HANDLERS
from simulator.trial.draw import focused
from simulator.trial.run import run
from simulator.trial.settings import Settings


@pytest.mark.slow
@pytest.mark.parametrize("kind", [{}, {"requires": RequiredProof.COPIES, "copies": "disk"}], ids=["fencing", "copies"])
def test_late_fences_are_found_and_break_no_rule(kind, monkeypatch):
    found, apply_outcome = [], HANDLERS[c.FenceOutcomeFound]

    def watched(tx, command):
        apply_outcome(tx, command)
        found.append(command.off)

    monkeypatch.setitem(HANDLERS, c.FenceOutcomeFound, watched)
    for seed in range(3):
        settings = Settings(seed=seed, returns_ms={"n1": 30_000, "n2": 30_000}, **kind)
        run(focused(settings, ("needed_fence_fails",), faults=2, mood="slow", fails_for_ms=20_000, for_ms=4000))
    assert True in found
