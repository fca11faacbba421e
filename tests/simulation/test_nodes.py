"""Nodes are added, removed and replaced while machines fail and links break. More of it: make simulate NODES=1."""

import pytest

from hamail.core.model.cluster_spec import RequiredProof
from simulator.faults.nodes import nodes
from simulator.trial.draw import focused
from simulator.trial.run import Run
from simulator.trial.settings import Settings

KINDS = (*(kind.name for kind in nodes.kinds), "add_or_remove_node", "power_cut", "kill_daemon", "isolate")


@pytest.mark.slow
def test_majorities_overlap_on_the_real_log():
    settings = Settings(
        seed=1,
        requires=RequiredProof.LEASE,
        mail=("n1", "n2", "n4"),
        witnesses=("n3", "n5"),
        outside=("n4", "n5"),
        log="raft",
    )
    run = Run(focused(settings, KINDS, faults=14))
    run.go()
    assert run.world.checker.members.changes >= 2
