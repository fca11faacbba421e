"""A single server refuses the commands that need a pair, and no others."""

import click
import pytest
from msgspec.structs import replace

from hamail.cli.main import cli
from hamail.cli.single_server import PAIR_COMMANDS
from hamail.core.model.cluster_spec import ResourceSpec
from simulator.spec import with_resource
from tests.single_server import SPEC

REFUSED = 3
GROWTH = "hamailctl init"


def make_single(backend, spec=SPEC):
    single = replace(backend.state(), spec=spec)
    backend.state = lambda: single


@pytest.mark.parametrize(
    "line",
    [
        *("switchover mail --yes", "standby n1 --yes", "ban mail n1", "fence n1 --yes", "fence status", "takeover"),
        *("token create", "node remove n1", "storage adopt", "sync", "sync enable", "test spare"),
        *("drill --yes node-loss", "switchover --json"),
    ],
)
def test_a_command_for_a_pair_is_refused(line, backend, run):
    make_single(backend)
    code, out, err = run(*line.split())
    assert code == REFUSED
    assert GROWTH in out + err
    assert not backend.submitted


@pytest.mark.parametrize("line", ["status", "switchover --help", "node list", "drill restore --dry-run", "copies"])
def test_other_commands_are_not_refused(line, backend, run):
    make_single(backend)
    _, out, err = run(*line.split())
    assert GROWTH not in out + err


def test_sync_is_allowed_for_a_far_server(backend, run):
    far = ResourceSpec(name="far", agent="hamail:far", parameters={"server": "far.example.org"})
    make_single(backend, with_resource(SPEC, "mail", far))
    _, out, err = run("sync", "--dry-run")
    assert GROWTH not in out + err


@pytest.mark.parametrize("name", sorted(name for name in PAIR_COMMANDS if not name.startswith("drill")))
def test_each_refused_command_exists(name):
    command = cli
    for word in name.split():
        assert isinstance(command, click.Group)
        command = command.commands[word]
