"""The processes that run as root load only the parts of the core that they use."""

import subprocess
import sys

import pytest

from tests import ROOT

NEVER = ("wording", "state.transaction", "model.state", "model.log_commands", "model.peer_messages", "model.status")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("modules", "unwanted"),
    [
        ("hamail.executor.server", NEVER),
        (
            "hamail.executor.agent_server, hamail.ocf.replica, hamail.core.model.resource_kinds",
            (*NEVER, "model.cluster_spec"),
        ),
    ],
    ids=["executor", "agent server"],
)
def test_root_does_not_load_the_state_machine(modules, unwanted):
    words = [sys.executable, "-c", f"import sys, {modules}; print(*sys.modules)"]
    loaded = subprocess.run(words, cwd=ROOT, check=True, capture_output=True, text=True).stdout.split()
    assert not {f"hamail.core.{name}" for name in unwanted}.intersection(loaded)
