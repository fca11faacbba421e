"""When an old address of a renumbered node may be removed, and the other safeguards around a change of nodes."""

from types import SimpleNamespace

import pytest

from hamail.admin import node_changes
from hamail.admin.node_changes import Links
from hamail.api.client import OutcomeUnknown
from hamail.core.model.api_requests import NodeRequest

INDEX = 30


def cluster(*, alive=True, applied=INDEX, reported=True, rtt_us=100, outdated=False):
    """n1 is well, and the arguments describe n2."""
    nodes = [
        SimpleNamespace(name="n1", alive=True, applied=INDEX),
        SimpleNamespace(name="n2", alive=alive, applied=applied),
    ]
    reports = {"n1": SimpleNamespace(links={"n2": SimpleNamespace(rtt_us=rtt_us, outdated=outdated)})}
    if reported:
        reports["n2"] = SimpleNamespace(links={})
    return SimpleNamespace(
        status=lambda: SimpleNamespace(nodes=nodes), reports=lambda: SimpleNamespace(reports=reports)
    )


@pytest.mark.parametrize(
    ("facts", "links"),
    [
        ({}, Links.RENEWED),
        ({"alive": False}, Links.UNREACHABLE),
        ({"applied": INDEX - 1}, Links.OUTDATED),
        ({"reported": False}, Links.OUTDATED),
        ({"rtt_us": None}, Links.OUTDATED),
        ({"outdated": True}, Links.OUTDATED),
    ],
)
def test_the_links_are_renewed_only_when_all_work_with_the_new_settings(monkeypatch, facts, links):
    monkeypatch.setattr(node_changes, "RECONNECT_TIMEOUT_S", 0)
    assert node_changes.wait_for_renumbered_links(cluster(**facts), "n2", INDEX) is links


@pytest.mark.parametrize(("with_ca", "warns"), [({"n2"}, True), ({"n1"}, False), ({"n1", "n2"}, False)])
def test_removing_the_only_ca_gives_a_warning(monkeypatch, with_ca, warns):
    monkeypatch.setattr(node_changes, "has_ca", lambda view: view.name in with_ca)
    assert bool(node_changes.warning_about_ca(cluster(), NodeRequest(what="remove", node="n2"))) == warns


def test_a_retry_has_the_same_request_id(monkeypatch):
    def send_order(order):
        if not order.request:
            raise OutcomeUnknown("no answer", request="first")
        return order.request

    monkeypatch.setattr(node_changes, "POLL_S", 0)
    assert node_changes.send(SimpleNamespace(send_order=send_order), NodeRequest(what="remove", node="n2")) == "first"
