"""What an operator is told: why a group is where it is, and what is one failure away from an outage."""

import pytest
from msgspec.structs import replace

from hamail.core.decide import placement
from hamail.core.decide.facts import NodeFacts
from hamail.core.orders import preflight_source
from hamail.core.why import explain
from hamail.model import commands as c
from hamail.model.power import Said
from hamail.model.spec import Requirement
from hamail.model.state import Failure
from hamail.wording import say
from simulator.spec import cluster
from tests.unit.core.facts import facts_with_watchdogs as facts
from tests.unit.core.states import EXPIRED, LOST, active, began, failed_everywhere, run

SILENT = NodeFacts(silent_ms=2500)


def why(*given):
    return tuple(map(say, explain.why(*given)))


# ---- why


def test_an_unknown_group_is_answered_with_those_that_there_are():
    assert why(began(), facts(), "post") == ("There is no group post. Groups: mail.",)
    empty = replace(began(), spec=replace(cluster(), groups={}))
    assert why(empty, facts(), "mail") == ("There is no group mail. Groups: none.",)


def test_a_running_group_tells_who_could_take_over():
    lines = why(active(), facts(n2=SILENT), "mail")
    assert lines[0] == "mail has been running on n1 since 1970-01-01 00:00:00 UTC (epoch 10)."
    assert "n2 could not take over: it has been silent for 2.5 s." in lines
    assert not any(line.startswith("n3") for line in lines), "a witness is not in the list of the group"
    assert any(line.startswith("n2 could take over") for line in why(active(), facts(), "mail"))


def test_a_group_that_nobody_may_have_tells_why_of_each_node():
    lines = why(failed_everywhere(), facts(retry_in_ms={"mail": 1000}), "mail")
    assert lines[0] == "mail is not running on any node."
    assert any(line.startswith("  n1: mail failed there") for line in lines)
    assert "mail could not be started anywhere; next try in 1 s; hamailctl clear mail tries at once." in lines


def test_a_group_that_will_be_granted_in_a_moment_gives_no_reasons_against_it():
    lines = why(began(), facts(), "mail")
    assert not any("may have" in line or "take over" in line for line in lines)


def test_a_lost_owner_that_could_not_be_fenced_is_told():
    order = c.OrderFence(at_ms=0, target="n1", device="pdu", by="n2")
    done = c.FenceDone(at_ms=0, target="n1", order=21, ok=False, detail="no answer")
    lines = why(run(active(), LOST, order, done, start=20), facts(n1=SILENT), "mail")
    assert "Fencing has not succeeded yet: Fencing n1 with pdu failed: no answer." in lines
    assert lines[0] == "mail is not available: n1 must be fenced before another node may start it."


def test_the_last_move_is_told_with_who_ordered_it():
    order = c.RequestMove(at_ms=0, actor="eve", reason="new disks", group="mail", target="n2", expected_epoch=10)
    lines = why(run(active(), order, start=20), facts(), "mail")
    assert any("switchover, requested by eve: new disks" in line for line in lines)


def test_maintenance_is_told():
    state = run(active(), c.SetMaintenance(at_ms=0, on=True), start=20)
    assert why(state, facts(), "mail")[-1].startswith("The cluster is in maintenance")


@pytest.mark.parametrize(
    ("requires", "levels", "words"),
    [
        (Requirement.FENCING, 2, "fencing (ipmi, pdu), leases, and the epoch on the storage"),
        (
            Requirement.FENCING,
            0,
            "leases and the epoch on the storage; no fence device is configured, so every failover",
        ),
        (Requirement.WATCHDOG, 0, "leases and each node's watchdog"),
        (Requirement.LEASE, 0, "leases only"),
    ],
)
def test_what_protects_a_group(requires, levels, words):
    state = replace(began(), spec=cluster(requires=requires, levels=levels))
    assert say(explain.protection(state, "mail")).startswith(words)


def test_a_device_that_is_not_believed_protects_nobody():
    """It said that both were off while they ran."""
    said = {"pdu": Said(on=False, by="n2", at_ms=0, since=1)}
    state = active()
    wrong = replace(state, nodes={n: replace(state.node(n), said=said) for n in ("n1", "n2")})
    assert "fencing (pdu)" in say(explain.protection(state, "mail"))
    assert "no fence device can be relied on now, so every failover needs your confirmation" in say(
        explain.protection(wrong, "mail")
    )
    assert preflight_source.unprovable(state, facts(), "mail") is None
    assert say(preflight_source.unprovable(wrong, facts(), "mail")) == "pdu reported n1 as off while n1 was running"
    half = replace(state, nodes={**state.nodes, "n1": wrong.node("n1")})
    assert "fencing (pdu)" in say(explain.protection(half, "mail")), "n2 can still be fenced with it"


def test_an_owner_whose_lease_ran_out_is_not_the_owner_any_more():
    state = run(active(cluster(requires=Requirement.LEASE, levels=0)), LOST, EXPIRED, start=20)
    assert why(state, facts(n1=SILENT), "mail")[0] == "mail is being started on n2 (epoch 21)."


def test_a_standby_that_could_not_start_it_lately_is_not_told_of_as_if_nothing_had_been():
    """After a switchover that came back status said "n2 could take over: it is up, joined and ready"."""
    state, now = active(), replace(facts(), at_ms=61_000)
    assert placement.told(state, now, "mail") == placement.candidates(state, now, "mail")
    failures = tuple(Failure(at_ms=1000, node=node, resource="postfix") for node in ("n1", "n2"))
    state = replace(state, groups={"mail": replace(state.group("mail"), failures=failures)})
    told = {c.node: c for c in placement.told(state, now, "mail")}
    assert told["n2"].eligible and say(told["n2"].cause).endswith("but postfix of mail failed on n2 1 min ago")
    assert "failed" not in say(told["n1"].cause), "it runs there"
    assert any("n2 could take over: " in line and "failed on n2" in line for line in why(state, now, "mail"))
    later = replace(now, at_ms=1000 + placement.RECENT_MS)
    assert placement.told(state, later, "mail") == placement.candidates(state, later, "mail")
