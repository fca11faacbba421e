"""The checks before an administrator's command."""

import pytest
from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.machine_facts import MachineFacts, StorageFacts
from hamail.core.model.node_report import LinkFacts, NodeReport
from hamail.core.model.preflight import PreflightRequest, PreflightVerdict
from hamail.core.model.rehearsals import Releases, SpareProof
from hamail.core.model.resource_reports import SpareFlaw
from hamail.core.model.state import FailureRecord, FenceDeviceReport
from hamail.core.orders import preflight
from simulator.spec import cluster
from tests.screens import mentions
from tests.unit.core.facts import CAN_FENCE as GOOD
from tests.unit.core.facts import T
from tests.unit.core.facts import facts_with_fencing as facts
from tests.unit.core.orders_kit import MOVE, SICK, failover, restart
from tests.unit.core.states import active, began, grant, run
from tests.unit.reasons import because


def look(order, state=None, known=None, report=None, **fields):
    subject = {"node": "n1"} if order == "standby" else {"group": "mail"}
    ask = PreflightRequest(order=order, **{**subject, **fields})
    return preflight.check_command(state or active(), known or facts(), T, ask, report)


def refused_for(*given, **named):
    return look(*given, **named).causes(force=True)[0]


def warned_of(*given, **named):
    return next(check.cause for check in look(*given, **named).checks if check.verdict is PreflightVerdict.WARNING)


def verdict(found, name):
    return {x.name: x.verdict for x in found.checks}[name]


def test_all_is_well():
    state, on = active(), {"pdu": FenceDeviceReport(on=True, by="n1", at_ms=0, since=1)}
    found = look("switchover", replace(state, nodes={**state.nodes, "n2": replace(state.node("n2"), said=on)}))
    assert (found.source, found.target, found.refusals, found.warnings) == ("n1", "n2", (), ())
    assert {x.verdict for x in found.checks} == {PreflightVerdict.GOOD, PreflightVerdict.UNKNOWN}
    assert verdict(look("switchover"), "afterwards") is PreflightVerdict.NOTE, "the device has never reported n2 as on"
    assert look("restart", resource="postfix").refusals == ()
    assert look("standby").refusals == look("standby").warnings == ()


def test_a_healthy_owner_is_not_failed_over():
    assert look("failover").causes()[0] == because("check.owner_healthy")
    assert "switchover mail" in look("failover").refusals[0]
    sick = look("failover", known=facts(n1=SICK))
    assert sick.refusals == () and sick.proof_cause == because("risk.proof_fence", owner="n1", devices=("pdu",))
    assert because("risk.sessions_drop") in sick.loss_causes
    assert [x.phase for x in sick.budget] == ["fence", "start"]
    hung = replace(facts(), behind_ms={"n1": 60_000})
    assert look("failover", known=hung).refusals == ()
    assert "failover mail" in look("switchover", known=hung).refusals[0]


def test_failover_that_nothing_can_prove_names_the_next_step():
    bare = active(cluster(levels=0))
    found = look("failover", bare, facts(n1=SICK))
    assert found.causes(force=True) == (because("check.owner_no_device", owner="n1"),)
    assert "hamailctl fence confirm n1" in found.refusals[0]
    nobody = replace(GOOD, fence_ready={})
    alone = look("failover", known=facts(n1=SICK, n2=replace(nobody, ready=False)))
    assert because("check.nobody_can_fence") in alone.causes(force=True)
    broken = look("failover", known=facts(n1=SICK, n2=replace(GOOD, fence_ready={"pdu": "timed out"})))
    assert broken.refusals == () and "timed out" in broken.warnings[0]
    lease = active(cluster(levels=0, requires=RequiredProof.LEASE))
    waits = look("failover", lease, facts(n1=SICK))
    assert waits.refusals == () and [x.phase for x in waits.budget] == ["wait", "start"]
    assert waits.budget[0].limit_ms == T.wait_ms


def test_failover_elsewhere_in_its_life():
    assert refused_for("failover", began()) == because("check.no_owner")
    stopping = run(active(), MOVE, start=20)
    assert refused_for("failover", stopping) == because("check.owner_stopping", group="mail")
    fencing = run(active(), failover(), start=20)
    assert verdict(look("failover", fencing), "source") is PreflightVerdict.GOOD
    assert "failover mail" in look("switchover", fencing).refusals[0]
    assert "hamailctl cancel 20" in look("switchover", stopping).refusals[0]


def test_without_shared_storage_a_failover_says_what_is_lost():
    spec = cluster()
    spec = replace(spec, groups={"mail": replace(spec.groups["mail"], shared_storage=False)})
    assert because("risk.unreplicated_mail") in look("failover", active(spec), facts(n1=SICK)).loss_causes


def report(present=True, offset_us=0, problem=""):
    storage = {"mail/store": StorageFacts(directory="/srv", device="/dev/lun", present=present)}
    return NodeReport(
        at_ms=0,
        links={"n1": LinkFacts(silent_ms=0, offset_us=offset_us)},
        machine=None if problem else MachineFacts(storage=storage),
        machine_problem=problem,
    )


@pytest.mark.parametrize(
    ("told", "name", "expected"),
    [
        (report(), "storage", PreflightVerdict.GOOD),
        (report(present=False), "storage", PreflightVerdict.BAD),
        (report(problem="busy"), "storage", PreflightVerdict.UNKNOWN),
        (report(), "clock", PreflightVerdict.GOOD),
        (report(offset_us=2_000_000), "clock", PreflightVerdict.NOTE),
        (report(offset_us=-40_000_000), "clock", PreflightVerdict.WARNING),
        (None, "clock", PreflightVerdict.UNKNOWN),
    ],
)
def test_what_the_target_tells_of_its_machine(told, name, expected):
    assert verdict(look("switchover", report=told), name) is expected


def test_a_recent_failure_on_the_target_is_a_warning_and_an_old_one_is_none():
    state = active()
    failed = replace(state.group("mail"), failures=(FailureRecord(at_ms=1000, node="n2", resource="postfix"),))
    state = replace(state, groups={"mail": failed})
    found = look("switchover", state, facts(at_ms=60_000))
    assert found.causes() == (because("candidate.recent_failure", group="mail", node="n2"),)
    assert "--force" in found.warnings[0]
    assert look("switchover", state, facts(at_ms=2 * 3_600_000)).warnings == ()


def test_a_node_that_was_lost_and_is_back_may_have_the_group():
    """After a power cut and a failover the way back is an ordinary switchover."""
    state = active()
    lost = replace(state.group("mail"), failures=(FailureRecord(at_ms=1000, node="n2"),))
    found = look("switchover", state=replace(state, groups={"mail": lost}))
    assert not found.warnings and not found.refusals


def test_the_fence_device_of_the_target():
    blind = facts(n1=replace(GOOD, fence_ready={"pdu": "timed out"}))
    assert warned_of("switchover", known=blind) == because("check.target_devices_failing", target="n2")
    assert (
        verdict(look("switchover", known=facts(n1=replace(GOOD, fence_ready={}))), "fence device")
        is PreflightVerdict.UNKNOWN
    )
    assert verdict(look("switchover", active(cluster(levels=0))), "fence device") is PreflightVerdict.NOTE


def test_targets_that_cannot():
    assert refused_for("switchover", to="n1") == because("check.already_owner", target="n1", group="mail")
    assert mentions(look("switchover", to="n1").refusals[0], "n2")
    assert refused_for("switchover", known=facts(n2=SICK)) == because("candidate.refused", "veto.not_ready", node="n2")
    assert refused_for("switchover", to="n3") == because("veto.witness")
    assert all(mentions(look("switchover", to="n3").refusals[0], word) for word in ("n1", "n2", "hamailctl status"))
    off = run(active(), c.SetMaintenance(at_ms=0, on=True), start=20)
    for order in ("switchover", "failover", "restart"):
        assert refused_for(order, off) == because("hands_off.cluster")
    starting = run(began(), grant())
    assert warned_of("switchover", starting) == because("check.still_starting")
    assert refused_for("restart", starting) == because("check.not_active")


def test_standby_of_the_only_node_that_can_needs_force():
    found = look("standby", known=facts(n2=SICK))
    assert found.refusals == ()
    assert warned_of("standby", known=facts(n2=SICK)) == because("check.would_stop", group="mail")
    assert refused_for("standby", node="n3") == because("check.witness")
    assert any(x.cause == because("check.owns_nothing") for x in look("standby", node="n2").checks)
    assert any(
        x.cause == because("check.no_spare_in_standby", group="mail", remaining="n1")
        for x in look("standby", node="n2").checks
    )


def test_restart_tells_what_else_is_interrupted():
    assert look("restart", resource="store").checks[-1].cause == because(
        "check.dependents", resources=("postfix", "dovecot", "address")
    )
    assert look("restart", resource="address").checks[-1].cause == because("check.no_dependents", resource="address")
    assert refused_for("restart", resource="nosuch") == because("check.unknown_resource", resource="nosuch")
    assert refused_for("restart", run(active(), restart(), start=20)) == because("check.already_restarting", order=20)


@pytest.mark.parametrize(
    ("finding", "code"),
    [
        ({"flaws": {"mail": (SpareFlaw(text="port 993 is taken"),)}}, "check.target_flawed"),
        ({"differences": {"mail": "/etc/aliases"}}, "check.target_differs"),
    ],
)
def test_a_spare_that_would_not_serve_the_same_users_stops_only_a_planned_move(finding, code):
    known = facts(n2=replace(GOOD, **finding))
    planned = look("switchover", known=known)
    assert [cause.code for cause in planned.causes()] == [code] and not planned.causes(force=True)
    assert warned_of("standby", known=known).code == code
    assert code not in [cause.code for cause in look("failover", known=known).causes()]
    fresh = NodeReport(at_ms=0, spare={"mail": ""})
    assert not look("switchover", known=known, report=fresh).causes(), "a new test has found it fixed"


@pytest.mark.parametrize(
    ("proof", "is_refused"),
    [
        (SpareProof(rehearsed_ms=1), False),
        (SpareProof(untested="it has changed"), True),
    ],
)
def test_a_spare_with_another_release_must_have_rehearsed_for_a_planned_move(proof, is_refused):
    assert not look("switchover", known=facts(n2=replace(GOOD, proofs={"mail": proof}))).causes()
    upgraded = replace(proof, releases=Releases(spare="Debian 13", active="Debian 12"))
    known = facts(n2=replace(GOOD, proofs={"mail": upgraded}))
    planned = look("switchover", known=known)
    assert bool(planned.causes()) == is_refused
    assert not planned.causes(force=True)
    assert "check.release_untested" not in [cause.code for cause in look("failover", known=known).causes()]
