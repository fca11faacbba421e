"""When a group that runs but does not serve its clients moves, goes back, or stays; and what status reports."""

import pytest
from msgspec.structs import replace

from hamail.core.decide.client_outages import (
    CONFIRMED_FOR_MS,
    MOVE_AFTER_MS,
    client_view,
    outage_verdict,
)
from hamail.core.decide.cluster_facts import Facts
from hamail.core.decide.outage_history import PATIENT, PROMPT, needs_rehearsal, recorded_outages
from hamail.core.explain.why import explain_group
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.client_access import LASTING_MS, ClientAccess, ClientOutage
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.plan import NodeFacts
from hamail.core.model.preflight import PreflightVerdict
from hamail.core.model.reason import reason
from hamail.core.model.rehearsals import SpareProof
from hamail.core.model.resource_reports import PathFault, SpareFlaw, Trouble
from hamail.core.model.state import Trigger
from hamail.core.node.client_service import UNNOTICED_MS_MAX
from hamail.core.orders import preflight
from hamail.monitoring import metrics
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.monitoring.status_summary import Level, summarize
from tests.unit.cli.status_samples import status
from tests.unit.core.bench import MS, n2_joins, up
from tests.unit.core.client_outages_kit import moved
from tests.unit.core.facts import READY, T
from tests.unit.core.states import active, run

BEGAN = 1_000_000
MILTER = Trouble(text="451 from the milter at 127.0.0.1:8891", cause="milter", outage="mail", since_ms=BEGAN)
BLOCKED = ClientOutage(kind="connect", text="port 25: no answer", resource="postfix", since_ms=BEGAN, ports=(25,))
RECEIVING = PathFault(outage="mail", text="451 4.7.1", testable=True, unit="opendkim.service", since_ms=BEGAN)
OUTGOING = PathFault(outage="sending", text="Connection timed out", queued=True, since_ms=BEGAN)
FIT = replace(READY, spare={"mail": ""})


def facts(*troubles, spare=FIT, owner="n1", at_ms=BEGAN + LASTING_MS, **access):
    other = "n2" if owner == "n1" else "n1"
    mine = replace(
        READY,
        troubles={"mail": dict(zip(("postfix", "store"), troubles, strict=False))},
        clients={"mail": ClientAccess(**{"checked": True, "retested": (other,), **access})},
    )
    return Facts(now_ns=0, at_ms=at_ms, me="n3", nodes={owner: mine, other: spare, "n3": READY}, settled=True)


def stays(state, known):
    view = client_view(state, known, "mail")
    assert view.state == "not served" and view.target is None
    return (
        view.why_not_moved.values["whys"][0].code
        if view.why_not_moved.code == "gateway.no_target"
        else view.why_not_moved.code
    )


def noted(state, at_ms, why):
    return run(state, c.Annotate(at_ms=at_ms, group="mail", event="trouble", sentence=why), start=state.applied + 1)


def move_reason(**values):
    return reason("clients.move", node="n1", what="", detail="", resource="postfix", since_ms=BEGAN, **values)


def test_a_fault_is_an_outage_only_once_it_has_lasted():
    assert client_view(active(), facts(), "mail").state == "served"
    assert client_view(active(), facts(replace(MILTER, outage="")), "mail").state == "served"
    assert client_view(active(), facts(MILTER, at_ms=BEGAN + LASTING_MS - 1), "mail").state == "doubt"
    assert client_view(active(), facts(MILTER), "mail").target == "n2"
    assert client_view(active(), facts(outage=BLOCKED), "mail").target == "n2"


@pytest.mark.parametrize(
    ("known", "code"),
    [
        (facts(replace(MILTER, paused="defer_transports = smtp")), "clients.paused"),
        (facts(MILTER, Trouble(text="", cause="stopped")), "clients.stopped"),
        (facts(MILTER, disturbed_ms=BEGAN + LASTING_MS - 1), "clients.restarting"),
        (facts(outage=replace(BLOCKED, missing=True)), "clients.removed"),
        (facts(outage=replace(BLOCKED, partial=True)), "clients.partial"),
        (facts(Trouble(text="", cause="restarting"), outage=BLOCKED), "clients.restarting"),
        (facts(MILTER, Trouble(text="a swap file", cause="storage-held")), "clients.risky"),
        (facts(MILTER, retested=()), "clients.untested"),
        (facts(MILTER, spare=READY), "clients.untested"),
        (facts(MILTER, spare=NodeFacts()), "gateway.unable"),
        (facts(MILTER, spare=replace(FIT, spare={"mail": "no disk"})), "stay.test_failed"),
        (facts(MILTER, spare=replace(FIT, flaws={"mail": (SpareFlaw(text="x", outage="mail"),)})), "stay.test_failed"),
        (facts(MILTER, closed={"n2": (993,)}), "clients.closed"),
        (facts(outage=BLOCKED, filtered={"n2": (25,)}), "clients.closed"),
    ],
)
def test_what_keeps_the_group_where_it_is(known, code):
    assert stays(active(), known) == code
    steps = [line.values["why"] for line in explain_group(active(), known, "mail") if line.code == "chain.step"]
    assert "clients.stays" in {step.code for step in steps}


REFUSING = Trouble(text="451 4.3.5", cause="temporary-failure", shared=True, outage="mail", since_ms=BEGAN)
SILENT = replace(BLOCKED, shared=True, busy=True, connects=True)
UNPROVEN = [
    ((REFUSING,), None, PROMPT),
    ((replace(REFUSING, paths=(replace(RECEIVING, testable=False),)),), None, PROMPT),
    ((replace(REFUSING, outage="delivery"),), None, PROMPT),
    ((Trouble(text="", cause="slow"),), SILENT, PROMPT),
    ((replace(REFUSING, paths=(OUTGOING,)),), None, PATIENT),
    ((replace(REFUSING, cause="logins-used-up"),), None, PATIENT),
    ((Trouble(text="", cause="overloaded"),), BLOCKED, PATIENT),
    ((Trouble(text="", cause="overloaded"),), SILENT, PATIENT),
    ((), replace(BLOCKED, busy=True), PATIENT),
    ((), replace(BLOCKED, shared=True), PATIENT),
]
RESTARTED = BEGAN + PATIENT.restart_ms


def in_outage():
    return noted(active(), BEGAN + LASTING_MS, reason("clients.outage", since_ms=BEGAN))


def restarted(state, known):
    """The state after the restart that hamail plans has ended."""
    plan, epoch, index = client_view(state, known, "mail").restart, state.group("mail").epoch, state.applied + 1
    order = c.RequestRestart(
        at_ms=plan.due_ms, group="mail", resource=plan.resource, expected_epoch=epoch, reason=plan.why
    )
    state = run(state, order, start=index)
    return replace(state, groups={"mail": replace(state.group("mail"), restart=None)})


def rehearsed(at_ms):
    return replace(FIT, proofs={"mail": SpareProof(rehearsed_ms=at_ms)})


@pytest.mark.parametrize(("troubles", "outage", "pace"), UNPROVEN)
def test_any_lasting_outage_gets_one_restart_and_then_one_move_after_a_fresh_rehearsal(troubles, outage, pace):
    restart_ms = BEGAN + pace.restart_ms

    def known(rehearsed_ms, **more):
        return facts(*troubles, outage=outage, spare=rehearsed(rehearsed_ms), at_ms=restart_ms + 1000, **more)

    before = client_view(in_outage(), known(1), "mail")
    assert (before.restart.resource, before.restart.due_ms, before.target) == ("postfix", restart_ms, None)
    state = restarted(in_outage(), known(1))
    assert stays(state, known(BEGAN + pace.rehearse_ms - 1)) == "clients.unrehearsed"
    after = client_view(state, known(restart_ms), "mail")
    assert (after.restart, after.target, after.due_ms) == (None, "n2", restart_ms + pace.after_restart_ms)
    followed = client_view(moved(state, after.due_ms, move_reason(back=False)), known(10**7, owner="n2"), "mail")
    assert (followed.restart, followed.target) == (None, None)


def test_a_fault_of_this_node_gets_the_restart_if_there_is_no_spare():
    proven = replace(REFUSING, shared=False)
    assert client_view(in_outage(), facts(proven), "mail").restart is None
    assert client_view(in_outage(), facts(proven, spare=NodeFacts()), "mail").restart.due_ms == RESTARTED


@pytest.mark.parametrize("spare", [FIT, replace(rehearsed(1), flaws={"mail": (SpareFlaw(text="x"),)})])
def test_nothing_is_hurried_without_a_spare_that_has_passed(spare):
    assert client_view(in_outage(), facts(REFUSING, spare=spare), "mail").restart.due_ms == RESTARTED


@pytest.mark.parametrize(("flaws", "pace"), [({}, PROMPT), ({"mail": (SpareFlaw(text="a site is missing"),)}, PATIENT)])
def test_a_spare_that_lacks_only_a_part_of_the_last_good_state_is_better_than_an_outage(flaws, pace):
    spare = replace(FIT, flaws=flaws, proofs={"mail": SpareProof(served_mail_ms=BEGAN + pace.rehearse_ms)})
    view = client_view(in_outage(), facts(replace(REFUSING, cause="database"), spare=spare), "mail")
    assert (view.target, view.due_ms) == ("n2", BEGAN + pace.move_ms)


def test_an_error_of_the_database_restarts_nothing_and_moves_the_group_after_a_fresh_rehearsal():
    def known(rehearsed_ms):
        found = facts(REFUSING, spare=rehearsed(rehearsed_ms))
        found.node("n1").troubles["mail"]["dovecot"] = replace(REFUSING, cause="database", outage="login")
        return found

    waiting = client_view(in_outage(), known(1), "mail")
    assert (waiting.restart, waiting.target) == (None, None)
    view = client_view(in_outage(), known(BEGAN + PROMPT.rehearse_ms), "mail")
    assert (view.restart, view.target, view.due_ms) == (None, "n2", BEGAN + PROMPT.move_ms)


@pytest.mark.parametrize(("cause", "code"), [("overloaded", "clients.busy"), ("refusing", "clients.only_senders")])
def test_an_outage_that_load_or_a_stranger_may_have_caused_is_critical_but_gets_no_remedy(cause, code):
    known = facts(replace(REFUSING, cause=cause), spare=rehearsed(10**7), at_ms=10**7)
    assert stays(in_outage(), known) == code
    assert client_view(in_outage(), known, "mail").restart is None
    assert [alert.severity for alert in shown(known).alerts] == ["critical"]
    assert stays(moved(active(), BEGAN - 1), facts(replace(REFUSING, cause=cause), owner="n2")) == code


@pytest.mark.parametrize("others", [{}, {"outage": replace(BLOCKED, partial=True)}, {"passed_since_ms": BEGAN - 1}])
def test_only_passed_checks_end_an_outage(others):
    state = restarted(in_outage(), facts(REFUSING))
    unchecked = client_view(state, facts(**others), "mail")
    assert [outage.since_ms for outage in unchecked.outages if not outage.partial] == [BEGAN]
    passed = client_view(state, facts(**others | {"passed_since_ms": BEGAN}), "mail")
    assert all(outage.partial for outage in passed.outages)


def test_a_move_after_a_restart_counts_the_outage_from_its_beginning():
    state = restarted(in_outage(), facts(REFUSING))
    known = facts(replace(REFUSING, since_ms=RESTARTED + 5000), spare=rehearsed(RESTARTED), at_ms=10**7)
    verdict = outage_verdict(state, known, "mail", client_view(state, known, "mail").outages)
    assert moved(state, 10**7, verdict.why).moves[-1].served_ms == BEGAN


@pytest.mark.parametrize(
    "troubles",
    [
        (replace(REFUSING, cause="configuration"),),
        (replace(REFUSING, paused="defer_transports = smtp"),),
        (REFUSING, Trouble(text="", cause="stopped")),
    ],
)
def test_no_restart_undoes_an_order_or_stops_a_service_that_would_not_start_again(troubles):
    assert client_view(in_outage(), facts(*troubles, at_ms=10**7), "mail").restart is None


def test_a_restart_waits_for_the_checks_after_maintenance():
    known = facts(REFUSING, spare=rehearsed(10**7), at_ms=10**7)
    state = run(in_outage(), c.SetMaintenance(at_ms=BEGAN, on=True), c.SetMaintenance(at_ms=10**7, on=False), start=30)
    assert client_view(state, known, "mail").restart.due_ms == 10**7 + PROMPT.after_restart_ms


def test_a_move_without_a_proof_undoes_no_removed_listener_and_needs_a_fence_in_reserve():
    shared = REFUSING
    state = restarted(in_outage(), facts(shared))
    known = facts(shared, spare=rehearsed(RESTARTED), at_ms=RESTARTED)
    assert client_view(state, known, "mail").target == "n2"
    removed = facts(shared, spare=rehearsed(RESTARTED), at_ms=RESTARTED, outage=replace(BLOCKED, missing=True))
    assert stays(state, removed) == "clients.removed"
    without_witness = replace(known, me="n1", nodes=known.nodes | {"n3": NodeFacts(suspected=True)})
    assert stays(state, without_witness) == "clients.unfenceable"


def test_a_spare_rehearses_once_for_each_pace():
    assert not needs_rehearsal(active(), "mail", 0, RESTARTED)
    assert not needs_rehearsal(in_outage(), "mail", 0, BEGAN + LASTING_MS)
    assert needs_rehearsal(in_outage(), "mail", BEGAN, BEGAN + PROMPT.rehearse_ms)
    assert not needs_rehearsal(in_outage(), "mail", BEGAN + PROMPT.rehearse_ms, BEGAN + PROMPT.move_ms)
    assert needs_rehearsal(in_outage(), "mail", BEGAN + PROMPT.rehearse_ms, RESTARTED)
    assert not needs_rehearsal(in_outage(), "mail", RESTARTED, 10**7)


@pytest.mark.parametrize("cause", ["stopped", "restarting"])
def test_a_webmail_does_not_keep_mail_on_a_broken_node(cause):
    state = active()
    group = state.spec.groups["mail"]
    web = ResourceSpec(name="web", agent="hamail:systemd", critical=False)
    spec = replace(state.spec, groups={"mail": replace(group, resources=(*group.resources, web))})
    known = facts(MILTER)
    known.node("n1").troubles["mail"]["web"] = Trouble(text="", cause=cause)
    assert client_view(replace(state, spec=spec), known, "mail").target == "n2"


def test_each_outage_is_judged_on_its_own_and_has_its_own_time():
    later = replace(RECEIVING, since_ms=BEGAN + 5000)
    both = replace(MILTER, paths=(OUTGOING, later))
    assert [outage.kind for outage in client_view(active(), facts(both), "mail").outages] == ["sending"]
    view = client_view(active(), facts(both, at_ms=later.since_ms + LASTING_MS), "mail")
    assert (view.target, view.due_ms) == ("n2", later.since_ms + MOVE_AFTER_MS)
    assert [outage.unit for outage in view.outages] == ["", RECEIVING.unit]


def test_after_a_restart_the_wait_begins_again_and_an_earlier_confirmation_does_not_count():
    def verdict(at_ms, **access):
        known = facts(MILTER, at_ms=at_ms, **access)
        return outage_verdict(active(), known, "mail", client_view(active(), known, "mail").outages)

    due_ms = BEGAN + MOVE_AFTER_MS
    assert verdict(due_ms, confirmed_ms=due_ms).is_confirmed
    assert not verdict(due_ms, confirmed_ms=BEGAN).is_confirmed
    assert not verdict(due_ms + CONFIRMED_FOR_MS + 1, confirmed_ms=due_ms).is_confirmed
    restarted = verdict(due_ms + 60_000, confirmed_ms=due_ms, disturbed_ms=due_ms)
    assert (restarted.due_ms, restarted.is_confirmed) == (due_ms + MOVE_AFTER_MS, False)


def test_after_a_move_the_outage_stays_open_until_clients_are_served():
    outage = reason("clients.outage", since_ms=BEGAN, kind="mail", detail="554", resource="postfix")
    state = moved(noted(active(), BEGAN + LASTING_MS, outage), BEGAN + MOVE_AFTER_MS, move_reason(back=False))
    at_ms = BEGAN + MOVE_AFTER_MS + 1000
    for known in (
        facts(owner="n2", at_ms=at_ms, checked=False),
        facts(owner="n2", at_ms=at_ms, doubt=True),
        facts(replace(MILTER, since_ms=at_ms), owner="n2", at_ms=at_ms),
    ):
        view = client_view(state, known, "mail")
        assert [each.kind for each in view.outages] == ["mail"] and view.target is None
    assert not client_view(state, facts(owner="n2", at_ms=at_ms, passed_since_ms=BEGAN), "mail").outages


@pytest.mark.parametrize(
    "order", [Trouble(text="", cause="paused", paused="defer_transports = smtp"), Trouble(text="", cause="stopped")]
)
def test_what_an_administrator_has_paused_or_stopped_needs_a_forced_switchover_but_delays_no_failover(order):
    for check, verdict in (
        (preflight.check_switchover, PreflightVerdict.WARNING),
        (preflight.check_failover, PreflightVerdict.NOTE),
    ):
        assert [x.verdict for x in check(active(), facts(order), T, "mail").checks if x.name == "paused"] == [verdict]


def test_a_spare_that_merely_differs_or_fails_some_users_is_better_than_none():
    spare = replace(FIT, differences={"mail": "/etc/postfix/main.cf"}, flaws={"mail": (SpareFlaw(text="x"),)})
    assert client_view(active(), facts(MILTER, spare=spare), "mail").target == "n2"


def test_maintenance_and_the_limit_move_nothing():
    assert stays(run(active(), c.SetMaintenance(at_ms=0, on=True), start=20), facts(MILTER)) == "hands_off.cluster"
    used_up = replace(active(), groups={"mail": replace(active().group("mail"), failovers=(BEGAN,) * 3)})
    assert stays(used_up, facts(MILTER)) == "policy.used_up"


def test_the_move_counts_as_a_failover_and_a_fault_that_follows_moves_nothing_even_hours_later():
    state = moved(active(), BEGAN + MOVE_AFTER_MS, move_reason(back=False))
    assert (state.moves[-1].trigger, state.moves[-1].served_ms) == (Trigger.SERVICE_FAILED, BEGAN)
    assert len(state.group("mail").failovers) == 1
    later = facts(replace(MILTER, since_ms=BEGAN + 2 * MOVE_AFTER_MS), owner="n2", at_ms=BEGAN + 10**7)
    assert stays(state, later) == "clients.followed"
    cleared = run(state, c.ClearFailures(at_ms=BEGAN + 10**6, group="mail"), start=40)
    assert client_view(cleared, later, "mail").target == "n1"


def test_a_switchover_goes_back_even_for_a_cause_that_is_usually_shared_but_only_once():
    state, shared = moved(active(), BEGAN - 1), REFUSING
    assert client_view(state, facts(shared, owner="n2"), "mail").target == "n1"
    later = facts(replace(shared, since_ms=BEGAN + 30_000), owner="n2", at_ms=10**7)
    assert stays(state, later) == "clients.restart_first"
    back = moved(state, BEGAN + LASTING_MS, move_reason(back=True))
    assert [move.result for move in back.moves[-2:]] == ["rolled back", "done"]
    assert stays(back, facts(MILTER)) == "clients.followed"


def test_the_move_back_waits_for_an_upgrade_but_not_for_the_start_that_the_switchover_itself_has_caused():
    state, now_ms = moved(active(), BEGAN + 1000), BEGAN + LASTING_MS
    state = replace(state, moves=(*state.moves[:-1], replace(state.moves[-1], started_at_ms=BEGAN - 1000)))

    def verdict(disturbed_ms):
        known = facts(MILTER, owner="n2", disturbed_ms=disturbed_ms)
        return outage_verdict(state, known, "mail", client_view(state, known, "mail").outages)

    started, upgrading = verdict(BEGAN + 500), verdict(now_ms)
    assert (started.target, started.due_ms, started.is_confirmed) == ("n1", 0, True)
    assert (upgrading.target, upgrading.due_ms, upgrading.is_confirmed) == ("n1", now_ms + MOVE_AFTER_MS, False)


def test_a_switchover_stays_if_clients_were_not_served_before_it():
    state = moved(noted(active(), BEGAN - 2, reason("clients.outage", since_ms=BEGAN - 9)), BEGAN - 1)
    assert stays(state, facts(MILTER, owner="n2")) == "clients.followed"


def test_the_history_gives_the_periods_without_service():
    state = noted(active(), 30, reason("clients.outage", since_ms=10))
    state = noted(noted(state, 50, reason("clients.served")), 90, reason("clients.outage", since_ms=70))
    assert recorded_outages(state.events, "mail") == [(10, 50), (70, 0)] and not recorded_outages(state.events, "x")


def test_the_active_node_records_the_outage_and_then_asks_for_an_orderly_move():
    b = up()
    n2_joins(b)
    b.e.local.clients.record("mail", b.epoch, ClientAccess(checked=True, retested=("n2",)))
    b.notice(a.ResourceDegraded(group="mail", epoch=b.epoch, resource="postfix", trouble=MILTER))

    def proposed(at_ms):
        b.forget()
        for name in ("n2", "n3"):
            b.hear(name, Heartbeat(sequence=1, incarnation=None, silent_ms={}, applied=0, ready=True, spare=FIT.spare))
        b.did += b.e.tick(b.now * MS, at_ms)
        return b.take(c.Annotate | c.RequestSwitchover | c.RequestFailover | c.GroupFailed)

    assert proposed(LASTING_MS - 1) == []
    (note,) = proposed(LASTING_MS)
    assert note.sentence.code == "clients.outage" and b.commit(note).accepted
    assert proposed(MOVE_AFTER_MS - 1) == []
    assert proposed(MOVE_AFTER_MS) == []
    b.e.local.clients.record("mail", b.epoch, ClientAccess(checked=True, retested=("n2",), confirmed_ms=MOVE_AFTER_MS))
    (move,) = proposed(MOVE_AFTER_MS)
    assert isinstance(move, c.RequestSwitchover) and move.target == "n2" and b.commit(move).accepted


@pytest.mark.parametrize(
    ("served_ms", "noticed_ms", "began_ms"),
    [(80_000, 100_000, 80_000), (1, 100_000, 100_000 - UNNOTICED_MS_MAX), (-3000, 10_000, 0)],
    ids=["the last client", "a quiet server", "before the start"],
)
def test_an_outage_begins_when_a_client_was_last_served_here(served_ms, noticed_ms, began_ms):
    b = up()
    start_ms = b.e.state.group("mail").since_ms
    b.e.local.clients.record("mail", b.epoch, ClientAccess(checked=True))
    b.e.tick(b.now * MS, start_ms + noticed_ms)
    trouble = replace(MILTER, paths=(replace(RECEIVING, served_ms=start_ms + served_ms),))
    b.e.local.troubles.set_problem("mail", b.epoch, "postfix", trouble)
    b.did += b.e.tick(b.now * MS, start_ms + noticed_ms + LASTING_MS)
    (note,) = b.take(c.Annotate)
    assert note.sentence.values["since_ms"] == start_ms + began_ms


@pytest.mark.parametrize(
    "obstacle",
    [Trouble(text="", cause="storage-slow"), Trouble(text="", cause="stopped"), Trouble(text="", paused="a setting")],
)
def test_the_checks_get_time_to_see_a_recovery_before_a_service_is_restarted(obstacle):
    b = up()
    b.e.local.clients.record("mail", b.epoch, ClientAccess(checked=True))
    b.e.local.troubles.set_problem("mail", b.epoch, "postfix", REFUSING)
    b.e.local.troubles.set_problem("mail", b.epoch, "store", obstacle)

    def proposed(at_ms, kind):
        b.forget()
        b.did += b.e.tick(b.now * MS, at_ms)
        return b.take(kind)

    assert b.commit(*proposed(LASTING_MS, c.Annotate)).accepted
    assert not proposed(BEGAN, c.RequestRestart)
    b.e.local.troubles.clear_problem("mail", b.epoch, "store")
    for at_ms in (BEGAN, BEGAN + PATIENT.restart_ms - 1):
        assert not proposed(at_ms, c.RequestRestart)
    assert proposed(BEGAN + PATIENT.restart_ms, c.RequestRestart)


def shown(known):
    now = status(group={"clients": client_view(active(), known, "mail"), "troubles": known.node("n1").troubles["mail"]})
    return replace(now, alerts=pending_alerts(now))


def test_an_outage_is_one_critical_alert_that_quotes_the_error(screen):
    now = shown(facts(MILTER))
    (alert,) = now.alerts
    assert (alert.name, alert.severity) == ("clients-not-served", "critical") and MILTER.text in alert.text
    assert summarize(now).headlines[0].level is Level.CRITICAL
    assert 'hamail_group_clients_served{cluster="mail-pair",group="mail"} 0' in metrics.render(now)
    others = (facts(outage=replace(BLOCKED, partial=True)), facts(closed={"n2": (25, 993)}), facts(all_unchecked=True))
    summaries = map(summarize, (now, *map(shown, others)))
    screen(*("\n".join(f"{x.level}: {x.text} | {x.step}" for x in (*s.headlines, *s.causes)) for s in summaries))


@pytest.mark.parametrize(
    ("known", "names"),
    [
        (facts(MILTER, at_ms=BEGAN), []),
        (facts(replace(MILTER, cause="storage-full")), ["storage-full"]),
        (facts(Trouble(text="MAC 02:00:00:00:00:09", cause="address-conflict")), ["address-conflict"]),
        (facts(closed={"n2": (25,)}), ["spare-ports-closed"]),
        (facts(shut_out={"n3": (25,)}), ["ports-restricted"]),
        (facts(filtered={"n2": (25,)}, all_unchecked=True), []),
    ],
)
def test_one_cause_gives_one_alert(known, names):
    assert [alert.name for alert in shown(known).alerts] == names


def test_a_closed_port_on_the_spare_stops_a_switchover_but_no_failover():
    known = facts(closed={"n2": (25,)})
    for check, verdict in (
        (preflight.check_switchover, PreflightVerdict.WARNING),
        (preflight.check_failover, PreflightVerdict.NOTE),
    ):
        assert [x.verdict for x in check(active(), known, T, "mail").checks if x.name == "firewall"] == [verdict]


def test_clear_ends_the_outage_of_a_missing_listener_at_once_but_only_until_the_next_check():
    missing, cleared = (
        replace(BLOCKED, missing=True),
        run(active(), c.ClearFailures(at_ms=BEGAN, group="mail"), start=20),
    )
    assert "hamailctl clear mail" in shown(facts(outage=missing)).alerts[0].next_step
    assert client_view(cleared, facts(outage=missing), "mail").state == "doubt"
    assert client_view(cleared, facts(outage=missing, cleared_ms=BEGAN), "mail").state == "not served"
    assert client_view(cleared, facts(outage=BLOCKED), "mail").state == "not served"


STALE = Trouble(text="virtual.db is older than virtual", cause="configuration")
TWO_FAULTS = Trouble(text=f"aliases.db is missing; {STALE.text}", cause="configuration", findings=("a", "b"))
LESSER = SpareFlaw(text=STALE.text, resource="postfix")


@pytest.mark.parametrize(
    ("troubles", "outage", "flaw", "refused"),
    [
        ((), None, LESSER, {"users", "settings"}),
        ((MILTER,), None, LESSER, set()),
        ((), BLOCKED, LESSER, set()),
        ((Trouble(text="it does not start", down=True),), None, LESSER, set()),
        ((MILTER,), None, replace(LESSER, outage="login"), {"users"}),
        ((), replace(BLOCKED, partial=True), LESSER, {"users", "settings"}),
        ((), replace(BLOCKED, busy=True), LESSER, {"users", "settings"}),
        ((STALE,), None, LESSER, {"settings"}),
        ((TWO_FAULTS,), None, replace(LESSER, findings=("b",)), {"settings"}),
        ((TWO_FAULTS,), None, replace(LESSER, findings=("b", "c")), {"users", "settings"}),
        ((TWO_FAULTS,), None, LESSER, {"users", "settings"}),  # The spare's executor names no findings.
        ((replace(TWO_FAULTS, findings=()),), None, replace(LESSER, findings=("b",)), {"users", "settings"}),
        ((STALE,), None, replace(LESSER, text=f"{STALE.text}; aliases.db is missing"), {"users", "settings"}),
    ],
)
def test_a_switchover_is_refused_only_for_what_it_could_make_worse(troubles, outage, flaw, refused):
    spare = replace(FIT, flaws={"mail": (flaw,)}, differences={"mail": "/etc/aliases"})
    checks = preflight.check_switchover(active(), facts(*troubles, spare=spare, outage=outage), T, "mail").checks
    verdicts = {check.name: check.verdict for check in checks if check.name in ("users", "settings")}
    assert verdicts == {
        name: PreflightVerdict.WARNING if name in refused else PreflightVerdict.NOTE for name in ("users", "settings")
    }


def test_an_outage_quotes_the_summary_of_the_agent_or_else_its_whole_text():
    (whole,) = client_view(active(), facts(MILTER), "mail").outages
    (short,) = client_view(active(), facts(replace(MILTER, summary="short")), "mail").outages
    assert whole.text == MILTER.text
    assert short == replace(whole, text="short")


def test_the_outage_of_an_unknown_mail_server_does_not_even_undo_a_switchover():
    state = moved(active(), BEGAN - 1000)
    known = facts(owner="n2", outage=replace(BLOCKED, resource=""))
    assert stays(state, known) == "clients.other_server"
    assert client_view(state, facts(owner="n2", outage=BLOCKED), "mail").target == "n1"


@pytest.mark.parametrize("trigger", [Trigger.LEFT, Trigger.STANDBY, Trigger.SWITCHOVER])
def test_each_planned_move_goes_back_once_the_former_node_is_well(trigger):
    state = moved(active(), BEGAN - 1)
    state = replace(state, moves=(*state.moves[:-1], replace(state.moves[-1], trigger=trigger)))
    rebooting = facts(REFUSING, owner="n2", spare=NodeFacts())
    assert client_view(state, rebooting, "mail").restart is not None
    assert client_view(state, facts(REFUSING, owner="n2"), "mail").target == "n1"


def test_the_closed_port_of_a_container_that_cannot_start_does_not_keep_a_stack_in_place():
    state = noted(active(), BEGAN, reason("clients.outage", since_ms=BEGAN))
    spare = replace(FIT, proofs={"mail": SpareProof(rehearsed_ms=10**7)})
    failing = replace(REFUSING, cause="resolver")
    known = facts(failing, spare=spare, outage=replace(BLOCKED, missing=True, shared=True, resource=""))
    assert stays(state, known) == "clients.removed"
    group = state.spec.groups["mail"]
    resources = (*group.resources, ResourceSpec(name="containers", agent="hamail:containers"))
    spec = replace(state.spec, groups={"mail": replace(group, resources=resources)})
    assert client_view(replace(state, spec=spec), known, "mail").target == "n2"
