"""A node holds senders only while a group without a floating address may be on its way to it."""

import pytest
from msgspec.structs import replace

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.executor_messages import HoldSenders
from hamail.core.model.state import Phase, Trigger
from tests.unit.core.bench import Bench

MOVE = {"phase": Phase.STOPPING, "owner": "n2", "target": "n1", "trigger": Trigger.SWITCHOVER}


def bench(agents=("postfix", "drain")):
    b = Bench().joined()
    resources = tuple(ResourceSpec(name=agent, agent=f"hamail:{agent}") for agent in agents)
    groups = {"mail": replace(b.spec.groups["mail"], resources=resources)}
    b.e.state = replace(b.e.state, spec=replace(b.spec, groups=groups))
    return b


def requests(b, **group):
    """Return all requests so far, after the group has changed like this."""
    b.e.state = replace(b.e.state, groups={"mail": replace(b.e.state.group("mail"), **group)})
    b.tick(200)
    return [request.on for request in b.take(HoldSenders)]


@pytest.mark.parametrize("end", [Phase.ACTIVE, Phase.WAITING])
@pytest.mark.parametrize("move", [{}, {"target": None, "trigger": Trigger.STANDBY}])
def test_senders_are_held_once_until_the_move_has_ended(move, end):
    b = bench()
    assert requests(b, **MOVE | move) == requests(b) == requests(b, phase=Phase.IDLE) == [True]
    assert requests(b, phase=end) == [True, False]


@pytest.mark.parametrize("move", [{"target": "n4"}, {"owner": "n1", "target": None}, {"trigger": Trigger.STOP}])
def test_senders_are_not_held_if_the_group_is_not_coming(move):
    assert not requests(bench(), **MOVE | move)


@pytest.mark.parametrize("agents", [("postfix", "vip", "drain"), ("postfix",), ("dovecot", "drain")])
def test_only_a_drained_postfix_without_an_address_needs_it(agents):
    assert not requests(bench(agents), **MOVE)
