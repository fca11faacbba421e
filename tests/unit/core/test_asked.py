"""The history names an order as a person has typed it."""

import pytest

from hamail.cli.main import cli
from hamail.core.model import api_requests as r
from hamail.core.model import log_commands as c
from hamail.core.model.admin_command_table import ORDERS, as_command_line
from hamail.core.state.authorization import RULES


@pytest.mark.parametrize(
    ("order", "words"),
    [
        (c.SetStandby(at_ms=0, node="n1", standby=False), "unstandby n1"),
        (r.StandbyRequest(node="n1", standby=False), "unstandby n1"),
        (r.StandbyRequest(node="n1", standby=True), "standby n1"),
        (r.SwitchoverRequest(group="mail", to="n2"), "switchover mail --to n2"),
        (c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=1), "switchover mail --to n2"),
        (c.Unban(at_ms=0, group="mail", node="n2"), "unban mail n2"),
        (c.ClearQuarantine(at_ms=0, node="n2"), "quarantine --clear n2"),
        (c.SetScopedMaintenance(at_ms=0, on=False, group="mail"), "maintenance off --group mail"),
        (c.SetMaintenance(at_ms=0, on=True), "maintenance on"),
        (c.RequestFence(at_ms=0, target="n1"), "fence n1"),
        (r.ApplyConfigRequest(source="x"), "config apply"),
        (r.CancelRequest(order=7), "cancel 7"),
        (r.IncidentRequest(what="close"), "incident close"),
    ],
)
def test_an_order_in_the_words_of_hamailctl(order, words):
    assert as_command_line(order) == words


def test_every_order_has_words_that_are_a_command():
    assert {order.name.split()[0] for order in ORDERS} <= set(cli.list_commands(None))


def test_every_request_has_one_row_and_every_command_a_rule():
    requests = {*r.Request.__subclasses__(), *r.RestrictionRequest.__subclasses__()} - {r.RestrictionRequest}
    assert {order.request for order in ORDERS} == set(r.AnyOrder.__args__) == requests
    for column in ("path", "request", "command"):
        assert len({getattr(order, column) for order in ORDERS}) == len(ORDERS)
    assert set(RULES) == set(c.AnyCommand.__args__)
