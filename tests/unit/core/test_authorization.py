"""A node can speak for itself only: what it says about another one does not enter the log."""

import pytest

from hamail.core.engine.engine import Engine
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence, Incarnation
from hamail.core.model.drills import DrillRecord, Fault
from hamail.core.model.manual_takeover import TakeoverRecord
from hamail.core.model.peer_messages import Heartbeat, LeaseRequest, ReleaseAnswer, ReleaseRequest
from hamail.core.model.protection import SecretFacts, StepName
from hamail.core.model.state import ExpiringSetting, FenceOrder, NodeState, PowerOnOrder
from hamail.core.quorum.lease import MS
from hamail.core.state.apply import apply, empty_state
from hamail.core.state.authorization import proposal_refusal, witness_refusal
from hamail.core.wording import render_reason
from simulator.spec import cluster

SPEC = cluster(levels=2)
LIFE = Incarnation("boot", "executor")


def state(**nodes):
    first = c.ApplyConfig(at_ms=0, spec=SPEC, source="", expected_revision=0)
    found, outcome = apply(empty_state(), 1, first)
    assert outcome.accepted
    return found.__class__(**{f: getattr(found, f) for f in found.__struct_fields__} | {"nodes": nodes})


ABOUT_N1 = [
    c.Join(at_ms=0, node="n1", incarnation=LIFE),
    c.CleanedUp(at_ms=0, node="n1", incarnation=LIFE, cleaned={}),
    c.GroupStarted(at_ms=0, group="mail", node="n1", epoch=2),
    c.StartFailed(at_ms=0, group="mail", node="n1", epoch=2, resource="store", clean=True, detail=""),
    c.GroupFailed(at_ms=0, group="mail", node="n1", epoch=2, resource="store", detail=""),
    c.RestartedInPlace(at_ms=0, group="mail", node="n1", epoch=2, resource="store", detail="", count=1),
    c.GroupReleased(at_ms=0, group="mail", node="n1", epoch=2),
    c.StopFailed(at_ms=0, group="mail", node="n1", epoch=2, resource="store", detail=""),
    c.AckMaintenance(at_ms=0, node="n1"),
    c.Barrier(at_ms=0, node="n1"),
    c.Annotate(at_ms=0, node="n1", sentence="x"),
    c.RestartEnded(at_ms=0, group="mail", node="n1", order=7, ok=True),
    c.ReportStoppedServices(at_ms=0, group="mail", node="n1", epoch=7, resources=()),
    c.DrillDone(at_ms=0, node="n1", order=9, result="done"),
    c.ReportAudit(at_ms=0, node="n1", sequence=1, digest="d"),
    c.FenceDeviceReported(at_ms=0, node="n1", device="pdu", target="n2", on=False),
    c.FenceOutcomeFound(at_ms=0, node="n1", device="pdu", target="n2", fence=9, life=3, off=True),
    c.Leave(at_ms=0, node="n1", how="reboot"),
    c.CancelLeave(at_ms=0, node="n1"),
    c.ReportMacs(at_ms=0, node="n1", macs=()),
    c.ReportSecrets(at_ms=0, node="n1", secrets=SecretFacts()),
    c.ReportWatchdogReset(at_ms=0, node="n1", boot="b"),
    c.AckVoters(at_ms=0, node="n1", since=3),
    c.MarkCopyOld(at_ms=0, group="mail", node="n1", epoch=2, resource="data", copy="n2", mark=1),
    c.MarkCopyCurrent(at_ms=0, group="mail", node="n1", epoch=2, resource="data", copy="n2", mark=1),
    c.SeedEnded(at_ms=0, group="mail", node="n1", resource="data", order=7),
    c.ReportTakeover(at_ms=0, group="mail", node="n1", expected_epoch=2, taken=TakeoverRecord()),
]
COORDINATORS = [
    c.AdoptEdition(at_ms=0, edition=1),
    c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=0, evidence=Evidence.NEVER_OWNED),
    c.RetryStart(at_ms=0, group="mail", expected_epoch=0),
    c.OwnerLost(at_ms=0, group="mail", node="n1", epoch=2, silent_ms=1, voters=("n1", "n2", "n3")),
    c.OwnerStuck(at_ms=0, group="mail", node="n1", epoch=2, behind_ms=1),
    c.OwnerBack(at_ms=0, group="mail", node="n1", epoch=2),
    c.OrderFence(at_ms=0, target="n1", device="pdu", by="n2"),
    c.RunScheduledSwitchover(at_ms=0, order=7, group="mail", target="n2", expected_epoch=0),
]
OF_OPERATORS = [
    c.RequestFence(at_ms=0, target="n1"),
    c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=0),
    c.SetStandby(at_ms=0, node="n1", standby=True),
    c.SetMaintenance(at_ms=0, on=True),
    c.ClearFailures(at_ms=0, group="mail"),
    c.RequestFailover(at_ms=0, group="mail", target="n2", expected_epoch=0),
    c.RequestRestart(at_ms=0, group="mail", resource="", expected_epoch=0),
    c.ScheduleSwitchover(at_ms=0, group="mail", target=None, due_ms=1),
    c.CancelMove(at_ms=0, order=7),
    c.OrderDrill(at_ms=0, fault=Fault.SERVICE_KILL, group="mail", epoch=2, node="n1", duration_ms=5000),
    c.EndDrill(at_ms=0),
    c.RecordDrill(
        at_ms=0,
        record=DrillRecord(id="d", name="switchover", group="mail", at_ms=0, verdict="passed", rto_ms=1, rpo=0),
    ),
    c.ChangeIncident(at_ms=0, what="open", text="x"),
    c.RecordBackup(at_ms=0),
    c.ChangeProtection(at_ms=0, what="decline", step=StepName.SYNC),
]
OF_OPERATORS += [
    c.SetBan(at_ms=0, group="mail", node="n1", until_ms=1),
    c.Unban(at_ms=0, group="mail", node="n1"),
    c.ClearQuarantine(at_ms=0, node="n1"),
    c.SetScopedMaintenance(at_ms=0, on=True, node="n1"),
    c.RequestPowerOn(at_ms=0, target="n1"),
]
COORDINATORS += [
    c.ExpireSetting(at_ms=0, lapse=ExpiringSetting.STANDBY, since=1, node="n1"),
    c.NodeBack(at_ms=0, node="n1", silent_ms=1),
    c.GiveVote(at_ms=0, node="n1", since=3),
    c.OwnerLostWithoutSpare(at_ms=0, group="mail", node="n1", epoch=2, silent_ms=1, voters=("n2", "n3")),
    c.OwnerHeardAgain(at_ms=0, group="mail", node="n1", epoch=2),
    c.FenceRefuted(at_ms=0, target="n1", cut=3, life="boot"),
    c.OrderPowerOn(at_ms=0, target="n1", devices=("pdu",), by="n2", after=3),
    c.WatchdogReported(at_ms=0, target="n1", life=3, armed=True),
]
ABOUT_N1.append(c.ResourceChangeEnded(at_ms=0, group="mail", node="n1", order=3, running=()))
COORDINATORS.append(c.Failback(at_ms=0, group="mail", target="n1", expected_epoch=2))
OF_OPERATORS += [
    c.RequestStop(at_ms=0, group="mail"),
    c.RequestStart(at_ms=0, group="mail", since=3),
    c.ActivateConfig(at_ms=0, group="mail", expected_revision=1),
]
ONLY_WHERE_MAIL_RUNS = [
    c.ChangeCopy(at_ms=0, what="use", group="mail", node="n2", expected_epoch=2),
    c.FenceConfirmed(at_ms=0, target="n1"),
    c.ApplyConfig(at_ms=0, spec=SPEC, source="", expected_revision=1),
    c.TrustFence(at_ms=0, target="n1"),
    c.ChangeNodes(at_ms=0, what="replace", node="n2", spec=SPEC, source="", expected_revision=1),
]


@pytest.mark.parametrize("command", ABOUT_N1, ids=lambda x: type(x).__name__)
def test_a_report_comes_from_the_node_that_it_is_about(command, expect_message):
    assert proposal_refusal(state(), "n1", command) == ""
    expect_message(proposal_refusal(state(), "n2", command), "n1")
    expect_message(proposal_refusal(state(), "n3", command), "n1")


@pytest.mark.parametrize("command", COORDINATORS, ids=lambda x: type(x).__name__)
def test_nobody_decides_in_the_place_of_the_leader(command, expect_message):
    expect_message([proposal_refusal(state(), node, command) for node in ("n1", "n2", "n3")])
    assert all(proposal_refusal(state(), node, command) for node in ("n1", "n2", "n3"))


@pytest.mark.parametrize("command", OF_OPERATORS, ids=lambda x: type(x).__name__)
def test_an_operator_may_order_anywhere(command):
    assert all(proposal_refusal(state(), node, command) == "" for node in ("n1", "n2", "n3"))


@pytest.mark.parametrize("command", ONLY_WHERE_MAIL_RUNS, ids=lambda x: type(x).__name__)
def test_what_could_make_two_active_is_not_taken_from_a_witness(command):
    assert proposal_refusal(state(), "n2", command) == "" and witness_refusal(state(), "n2", command) is None
    assert proposal_refusal(state(), "n3", command) == render_reason(witness_refusal(state(), "n3", command))
    assert witness_refusal(state(), "n3", command).code == "order.on_witness"


@pytest.mark.parametrize("ok", [True, False])
def test_a_fence_is_reported_by_the_node_that_was_to_do_it(ok, expect_message):
    order = FenceOrder(id=9, target="n1", device="pdu", by="n2", attempt=1, reason="", ordered_at_ms=0)
    ordered = state(n1=NodeState(fence=order))
    done = c.FenceDone(at_ms=0, target="n1", order=9, ok=ok, detail="")
    assert proposal_refusal(ordered, "n2", done) == ""
    expect_message(proposal_refusal(ordered, "n3", done), "n3")
    expect_message(proposal_refusal(ordered, "n2", c.FenceDone(at_ms=0, target="n1", order=8, ok=ok, detail="")), "n2")
    expect_message(proposal_refusal(state(), "n2", done), "n2")


def test_that_a_node_was_switched_on_is_told_by_who_was_to_do_it(expect_message):
    order = PowerOnOrder(since=3, at_ms=0, order=9, by="n2", devices=("pdu",))
    ordered = state(n1=NodeState(power_on=order))
    done = c.PowerOnDone(at_ms=0, node="n2", target="n1", order=9, ok=True)
    assert proposal_refusal(ordered, "n2", done) == ""
    expect_message(proposal_refusal(ordered, "n3", done), "n3")
    expect_message(proposal_refusal(state(), "n2", done), "n2")


def test_every_command_is_judged():
    known = {type(x) for x in (*ABOUT_N1, *COORDINATORS, *OF_OPERATORS, *ONLY_WHERE_MAIL_RUNS)}
    known |= {c.FenceDone, c.PowerOnDone}
    assert known == set(c.AnyCommand.__args__)


@pytest.mark.parametrize("detection_ms", [-1, 0, 2**62])
def test_timings_that_cannot_hold_are_refused_by_the_log_itself(detection_ms):
    """The file is checked where it is given; the log believes no node that it was."""
    spec = cluster(detection_ms=detection_ms)
    before = state()
    after, outcome = apply(before, 2, c.ApplyConfig(at_ms=0, spec=spec, source="", expected_revision=1))
    assert not outcome.accepted
    assert after.spec == before.spec


def test_a_sender_that_is_no_member_is_not_heard():
    """A certificate of this cluster alone makes nobody a voter."""
    engine = Engine(me="n1", bootstrap=SPEC, source="", revoked_epochs={}, life="x", now_ns=0)
    engine.set_leading(True)
    engine.tick(1 * MS, 0)
    said = [
        LeaseRequest(group="mail", epoch=1, nonce=1),
        ReleaseRequest(group="mail", epoch=1),
        ReleaseAnswer(group="mail", epoch=1, yes=True),
        Heartbeat(sequence=1, incarnation=None, silent_ms={}, applied=0, ready=True),
    ]
    assert all(engine.on_message("n9", message, 2 * MS, 0) == [] for message in said)
    assert engine.on_message("n2", said[0], 2 * MS, 0), "a member is answered"


@pytest.mark.parametrize("command", OF_OPERATORS, ids=lambda x: type(x).__name__)
def test_every_other_order_is_taken_on_a_witness_as_well(command):
    assert witness_refusal(state(), "n3", command) is None
