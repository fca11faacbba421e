"""What an operator is told: why a group is where it is, and what is one failure away from an outage."""

import pytest
from msgspec.structs import replace

from hamail.core.decide import failover_check, placement
from hamail.core.explain import why
from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.plan import NodeFacts
from hamail.core.model.state import FailureRecord, FenceDeviceReport
from simulator.spec import cluster
from tests.unit.core.facts import facts_with_watchdogs as facts
from tests.unit.core.states import EXPIRED, LOST, active, began, failed_everywhere, run
from tests.unit.reasons import because

SILENT = NodeFacts(silent_ms=2500)


# ---- why


def test_an_unknown_group_is_answered_with_those_that_there_are():
    assert why.explain_group(began(), facts(), "post") == (
        because("why.unknown_group", group="post", groups=("mail",)),
    )
    empty = replace(began(), spec=replace(cluster(), groups={}))
    assert why.explain_group(empty, facts(), "mail") == (because("why.unknown_group", group="mail", groups=()),)


def test_a_running_group_tells_who_could_take_over():
    lines = why.explain_group(active(), facts(n2=SILENT), "mail")
    assert lines[0] == because("why.active", group="mail", owner="n1", since_ms=0, epoch=10)
    assert because("why.candidate", "veto.not_heard", node="n2", could=False, silent_ms=2500) in lines
    assert because("why.candidate", node="n3") not in lines, "a witness is not in the list of the group"
    assert because("why.candidate", node="n2", could=True) in why.explain_group(active(), facts(), "mail")


def test_a_group_that_nobody_may_have_tells_why_of_each_node():
    lines = why.explain_group(failed_everywhere(), facts(retry_in_ms={"mail": 1000}), "mail")
    assert lines[0] == because("why.idle", group="mail")
    assert any(line == because("why.refused_node", "veto.failed_there", node="n1", group="mail") for line in lines)
    assert because("why.retry", "move.awaits_retry", "remedy.retry_now", group="mail", in_s=1) in lines


def test_a_group_that_will_be_granted_in_a_moment_gives_no_reasons_against_it():
    lines = why.explain_group(began(), facts(), "mail")
    assert not {line.code for line in lines} & {"why.no_candidate", "why.refused_node", "why.candidate"}


def test_a_lost_owner_that_could_not_be_fenced_is_told():
    order = c.OrderFence(at_ms=0, target="n1", device="pdu", by="n2")
    done = c.FenceDone(at_ms=0, target="n1", order=21, ok=False, detail="no answer")
    lines = why.explain_group(run(active(), LOST, order, done, start=20), facts(n1=SILENT), "mail")
    assert because("why.fence_failed", "fence.failed", node="n1", devices=("pdu",), detail="no answer") in lines
    assert lines[0] == because("why.fencing", group="mail", owner="n1")


def test_the_last_move_is_told_with_who_ordered_it():
    order = c.RequestSwitchover(at_ms=0, actor="eve", reason="new disks", group="mail", target="n2", expected_epoch=10)
    lines = why.explain_group(run(active(), order, start=20), facts(), "mail")
    assert any(line == because("why.last_move", trigger="switchover", actor="eve", why="new disks") for line in lines)


def test_maintenance_is_told():
    state = run(active(), c.SetMaintenance(at_ms=0, on=True), start=20)
    assert why.explain_group(state, facts(), "mail")[-1] == because("why.maintenance")


@pytest.mark.parametrize(
    ("requires", "levels", "expected"),
    [
        (RequiredProof.FENCING, 2, because("protection.fencing", devices=("ipmi", "pdu"))),
        (
            RequiredProof.FENCING,
            0,
            because("protection.no_device", configured=False),
        ),
        (RequiredProof.WATCHDOG, 0, because("protection.watchdog")),
        (RequiredProof.LEASE, 0, because("protection.lease")),
    ],
)
def test_what_protects_a_group(requires, levels, expected):
    state = replace(began(), spec=cluster(requires=requires, levels=levels))
    assert why.describe_protection(state, "mail") == expected


def test_a_device_that_is_not_believed_protects_nobody():
    """It said that both were off while they ran."""
    said = {"pdu": FenceDeviceReport(on=False, by="n2", at_ms=0, since=1)}
    state = active()
    wrong = replace(state, nodes={n: replace(state.node(n), said=said) for n in ("n1", "n2")})
    assert why.describe_protection(state, "mail") == because("protection.fencing", devices=("pdu",))
    assert why.describe_protection(wrong, "mail") == because("protection.no_device", configured=True)
    seen_on = replace(state.node("n1"), said={"pdu": replace(said["pdu"], on=True)})
    assert (
        failover_check.why_off_is_unprovable(
            replace(state, nodes={**state.nodes, "n1": seen_on}), facts(), "mail", "n1"
        )
        is None
    )
    assert failover_check.why_off_is_unprovable(wrong, facts(), "mail", "n1") == because(
        "proof.device_wrong", device="pdu", node="n1"
    )
    half = replace(state, nodes={**state.nodes, "n1": wrong.node("n1")})
    assert why.describe_protection(half, "mail") == because("protection.fencing", devices=("pdu",)), (
        "n2 can still be fenced with it"
    )


def test_an_owner_whose_lease_ran_out_is_not_the_owner_any_more():
    state = run(active(cluster(requires=RequiredProof.LEASE, levels=0)), LOST, EXPIRED, start=20)
    assert why.explain_group(state, facts(n1=SILENT), "mail")[0] == because(
        "why.starting", group="mail", owner="n2", epoch=21
    )


def test_a_standby_that_could_not_start_it_lately_is_not_told_of_as_if_nothing_had_been():
    """After a switchover that came back status said "n2 could take over: it is up, joined and ready"."""
    state, now = active(), replace(facts(), at_ms=61_000)
    assert placement.candidates_for_display(state, now, "mail") == placement.candidates(state, now, "mail")
    failures = tuple(FailureRecord(at_ms=1000, node=node, resource="postfix") for node in ("n1", "n2"))
    state = replace(state, groups={"mail": replace(state.group("mail"), failures=failures)})
    told = {c.node: c for c in placement.candidates_for_display(state, now, "mail")}
    assert told["n2"].eligible and told["n2"].cause == because(
        "candidate.failed_recently",
        "candidate.recent_failure",
        resource="postfix",
        group="mail",
        node="n2",
        ago_ms=60000,
    )
    assert told["n1"].cause != because("candidate.recent_failure"), "it runs there"
    assert because("why.candidate", "candidate.recent_failure", node="n2", could=True) in why.explain_group(
        state, now, "mail"
    )
    later = replace(now, at_ms=1000 + placement.RECENT_FAILURE_MS)
    assert placement.candidates_for_display(state, later, "mail") == placement.candidates(state, later, "mail")
