"""Clusters with a gateway or second addresses, and what a lasting loss must lead to."""

import pytest
from msgspec.structs import replace

from hamail.core.decide import gateway
from hamail.model.reason import reason
from hamail.model.thresholds import Gateway
from simulator.checkers import liveness
from simulator.checkers.violation import Violation
from simulator.trial.last_loss import NEVER_ANSWERED, lose
from simulator.trial.settings import Settings

BOTH = Settings(seed=1, levels=1, gateway=Gateway(lost_after_ms=5000), second=("n1", "n2", "n3"))


def serving(**changes):
    world = replace(BOTH, **changes).world()
    world.start_all()
    liveness.comes_up(world, "mail")
    world.run_ms(2000)
    assert world.active_on("mail") == "n1"
    return world


@pytest.mark.parametrize(
    ("loss", "owner"), [("gateway", "n2"), ("gateway of all", "n1"), ("first network", "n2"), ("second network", "n1")]
)
def test_the_group_moves_only_if_that_helps(loss, owner):
    world = serving()
    assert lose(world, loss) == ""
    assert world.active_on("mail") == owner


def test_clients_do_not_reach_a_node_without_its_first_network():
    world = serving()
    clients = world.begin_mail("mail")
    world.run_ms(2000)
    world.network.first_cut.add("n1")
    before = clients.acknowledged
    world.run_ms(3000)
    assert clients.acknowledged == before > 0
    assert world.network.both_ways("n1", "n2")
    world.network.second_cut.add("n2")
    assert not world.network.open("n1", "n2")


@pytest.mark.parametrize(
    ("changes", "brake"),
    [({"gateway": Gateway(move=False)}, "gateway.move_off"), ({"pings_ignored": True}, NEVER_ANSWERED)],
)
def test_the_known_outage_on_a_lost_first_network_is_named(changes, brake):
    """This is a fault of hamail. When it is fixed, `lose` must stop excusing it."""
    assert lose(serving(**changes), "first network") == brake


def test_no_other_reason_excuses_that_outage(monkeypatch):
    monkeypatch.setattr(gateway, "_objection", lambda *_: reason("gateway.not_known", node="n2"))
    with pytest.raises(Violation, match=": L1: "):
        lose(serving(), "first network")
