"""hamailctl fence on, hamailctl fence trust: power that comes back, and devices that are believed again."""

import json

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamail.cli.main import cli
from hamail.model.power import Refuted
from tests.unit.control_fake import FakeBackend, serving

OFF = {"n2": {"alive": False}}


@pytest.fixture
def backend():
    return FakeBackend()


@pytest.fixture
def run(backend, tmp_path):
    """run("status") -> (exit code, stdout, stderr)"""
    path = tmp_path / "c.sock"

    def call(*words, typed=None):
        env = {"COLUMNS": "120", "HAMAIL_SOCKET": str(path), "LINES": "50"}
        result = CliRunner().invoke(cli, list(words), input=typed, env=env)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return result.exit_code, result.stdout, result.stderr

    with serving(backend, path):
        yield call


def test_a_node_is_switched_on(run, backend):
    backend.node_changes = OFF
    code, out, _ = run("fence", "on", "n2", "--reason", "new memory", "--no-wait")
    assert code == 0 and "n2 will be switched on" in out
    order = backend.st.node("n2").power_on
    assert order.open and order.actor
    code, _, said = run("fence", "on", "n2", "--no-wait")
    assert code == 3 and "n2 is being switched on already" in said


def test_what_runs_is_not_switched_on(run, backend):
    code, _, said = run("fence", "on", "n2")
    assert code == 3 and "so it is running" in said
    assert backend.st.node("n2").power_on is None


def test_a_person_ends_the_alarm_about_a_fence_that_proved_nothing(run, backend):
    found = Refuted(since=1, at_ms=1, cut_at_ms=1, devices=("ipmi",))
    backend.advance(nodes={**backend.st.nodes, "n2": replace(backend.st.node("n2"), refuted=found)})
    code, out, _ = run("fence", "trust", "n2", "--reason", "second supply", "--json")
    assert code == 0 and json.loads(out)["result"] == "done"
    assert backend.st.node("n2").refuted is None
    code, _, said = run("fence", "trust", "n2")
    assert code == 3 and "rely on every fence device of n2 already" in said
