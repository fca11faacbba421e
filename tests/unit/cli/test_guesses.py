"""Commands that people guess: they work or lead to the right one, and none of them cuts power unasked."""

import json

import pytest
from msgspec.structs import replace

from hamail.cli import main
from hamail.core.model.log_commands import RequestFence
from tests.unit.cli.command_lines import wrong_hamailctl
from tests.unit.cli.doctor_kit import Backend as HealthyPair
from tests.unit.cli.schemas_kit import valid

USAGE, REFUSED, NOT_DONE = 2, 3, 4


def fenced(backend):
    return [command.target for command in backend.submitted if isinstance(command, RequestFence)]


def add_node(backend, name):
    spec = backend.st.spec
    device = replace(spec.fencing["ipmi"], targets={**spec.fencing["ipmi"].targets, name: "4"})
    nodes = {**spec.nodes, name: replace(spec.nodes["n2"], name=name, address="192.0.2.14")}
    backend.st = replace(backend.st, spec=replace(spec, nodes=nodes, fencing={"ipmi": device}))


def test_other_names_of_commands(run):
    assert run("alerts") == run("status") and run("alerts", "--json") == run("status", "--json")
    assert run("check", "--help") == run("help", "check") == run("doctor", "--help")


def test_a_wrong_guess_gets_a_hint(run, screen):
    results = [run(word) for word in ("setup", "silence", "stauts", "STATUS", "banana")]
    assert {code for code, _, _ in results} == {USAGE}
    screen(*(err.splitlines()[-1] for _, _, err in results))
    for advice in main.COMMAND_SUGGESTIONS.values():
        assert not wrong_hamailctl(advice[advice.index("hamailctl") :].partition(" on the ")[0])


@pytest.mark.parametrize("line", ["node status", "fence status", "fence status n2", "maintenance status"])
def test_asking_changes_nothing(run, backend, line, screen):
    backend.node_changes["n2"] = {"fence_devices": {"ipmi": "connection timed out"}}
    code, out, _ = run(*line.split())
    assert valid(run(*line.split(), "--json")[1]) == f"hamail/{'-'.join(line.split()[:2])}/1"
    backend.quorum = False
    outdated = run(*line.split())[1]
    assert (code, backend.submitted) == (0, []) and len(outdated.splitlines()) == len(out.splitlines()) + 1
    screen(out)


def test_maintenance_status_lists_what_is_in_maintenance(run, backend):
    assert run("maintenance", "on", "--node", "n2", "--for", "3h", "--reason", "fan")[0] == 0
    backend.node_changes["n2"] = {"maintenance": backend.st.node("n2").maintenance}
    assert run("maintenance", "on")[0] == 0
    found = json.loads(run("maintenance", "status", "--json")[1])
    assert (found["cluster"]["on"], list(found["nodes"])) == (True, ["n2"])
    assert run("maintenance", "status", "--for", "1h")[0] == USAGE and backend.st.maintenance.on
    assert len(run("maintenance", "status")[1].splitlines()) == 2


@pytest.mark.parametrize("backend", [HealthyPair()])
def test_fence_test_runs_the_checks_and_cuts_nothing(run, backend):
    found = run("fence", "test", "n2", "--json")[1]
    assert valid(found) == "hamail/fence-test/1"
    assert json.loads(found)["lines"] == json.loads(run("doctor", "--only", "fence", "--json")[1])["lines"] != []
    assert run("fence", "test", "n9")[0] == REFUSED and not backend.submitted


def test_fence_off_asks_first(run, backend):
    assert [run("fence", "off", "n2", typed=typed)[0] for typed in ("n\n", "")] == [NOT_DONE, USAGE]
    for line in ("off --yes", "status --yes", "test --yes", "test n2 --yes", "status n2 --yes", "n2 status --yes"):
        assert run("fence", *line.split())[0] == USAGE
    assert not backend.submitted
    assert run("fence", "off", "n2", "--reason", "hangs", typed="y\n")[0] == 0 and fenced(backend) == ["n2"]
    assert valid(run("fence", "off", "n1", "--yes", "--json")[1]) == "hamail/fence-off/1"


@pytest.mark.parametrize("name", ["off", "status", "test"])
def test_a_node_with_the_name_of_a_subcommand_is_fenced_only_by_fence_off(run, backend, name):
    add_node(backend, name)
    run("fence", name, "--yes")
    assert not backend.submitted
    assert run("fence", "off", name, "--yes")[0] == 0 and fenced(backend) == [name]
