"""What `status` advises while nodes have lost their state files, and which of them may adopt a log."""

import pytest
from msgspec.structs import replace

from hamail.cli.views.status import WARNING_STYLE, _node_state
from hamail.core.model.node_reset import adopters
from hamail.monitoring.alerts.majority import quorum_alerts
from hamail.monitoring.alerts.pending import adapt_advice_for_witness
from tests.unit.api.fake import FakeBackend
from tests.unit.procedures.leaving_world import REJOINING


def status_with(rejoining, silent=""):
    backend = FakeBackend()
    backend.node_changes = dict.fromkeys(rejoining.split(), REJOINING)
    backend.node_changes |= {name: {"alive": False} for name in silent.split()}
    return backend.status()


@pytest.mark.parametrize(
    ("rejoining", "silent", "advice"),
    [
        ("n3", "", []),
        ("n3", "n2", ["minority.switch_on"]),
        ("n2 n3", "", ["minority.adopt"]),
        ("n1 n3", "n2", ["minority.adopt"]),
        ("n1 n2 n3", "", ["minority.no_log"]),
    ],
)
def test_a_node_without_a_vote_is_no_part_of_a_majority(rejoining, silent, advice):
    assert [alert.causes[0].remedy.code for alert in quorum_alerts(status_with(rejoining, silent))] == advice


@pytest.mark.parametrize(
    ("rejoining", "expected"), [("a b", ""), ("a b c", "b"), ("a b c d", "b c"), ("a b c d e", "")]
)
def test_just_enough_nodes_adopt_that_every_survivor_has_to_vote(rejoining, expected):
    sample = FakeBackend().status().nodes[0]
    voters = [replace(sample, name=name, witness=name == "a") for name in "abcde"]
    voters = [replace(node, **REJOINING) if node.name in rejoining.split() else node for node in voters]
    assert adopters(voters) == expected.split()


def test_a_witness_without_its_state_file_is_not_shown_as_a_voter():
    witness = status_with("n3").nodes[-1]
    assert _node_state(witness, 0).style == WARNING_STYLE


def test_the_witness_names_the_same_node_for_the_adoption():
    status = status_with("n2 n3")
    (alert,) = quorum_alerts(status)
    assert adapt_advice_for_witness(alert, replace(status, node="n3")) == alert
