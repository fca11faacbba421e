"""The alerts about outages, paused mail and checks that are off: their severity, and the command that they advise."""

import pytest
from msgspec.structs import replace

from hamail.core.model.alerts import Alert
from hamail.core.model.client_access import OutageRestart
from hamail.core.model.reason import Reason
from hamail.core.model.resource_reports import Trouble
from hamail.monitoring import metrics
from hamail.monitoring.alerts.clients import UNCHECKED_AFTER_MS
from hamail.monitoring.alerts.nodes import FIRST_FENCE_TEST_MS
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.monitoring.status_summary import Level, summarize
from tests.screens import mentions
from tests.unit.cli.status_samples import status
from tests.unit.monitoring.alert_rules import assert_reads_well, commands, printout
from tests.unit.monitoring.alert_samples import (
    BLOCKED,
    MAY_BE_SUSPENDED,
    NO_LOGIN,
    NOW,
    PAUSED,
    POSTGREY,
    QUEUED,
    RESTARTING,
    SHARED,
    SLOW_DISK,
    STOPPED,
    no_failover,
    outages,
    policy,
    unchecked,
)
from tests.unit.monitoring.reading_samples import QUEUE

PREVENT = "hamailctl maintenance on --group mail"
SWITCHOVER = "hamailctl switchover mail --to n2"
FLUSH = "postqueue -f"
USED_UP = Reason("policy.used_up", {"group": "mail", "limit": 1, "window_ms": 900_000})
FOLLOWED = Reason("clients.followed", {"group": "mail", "source": "n2"})


def only(seen: dict) -> Alert:
    (alert,) = pending_alerts(status(**seen))
    return alert


def names(seen: dict) -> list[str]:
    return [alert.name for alert in pending_alerts(status(**seen))]


def changed(seen: dict, **group) -> dict:
    return {"group": seen["group"] | group}


def test_the_countdown_of_a_move_changes_the_plan_but_not_the_step_that_is_notified():
    moves = [only(outages(POSTGREY, target="n2", due_ms=NOW + left_ms)) for left_ms in (25_000, 9000, -1)]
    assert mentions(moves[0].plan, "n2", "25 s", "12:07:05") and mentions(moves[1].plan, "9 s")
    assert len({alert.plan for alert in moves}) == 3
    (step,) = {alert.next_step for alert in moves}
    staying = only(outages(POSTGREY, why_not_moved=FOLLOWED))
    assert all(alert.plan.endswith(PREVENT) for alert in moves) and PREVENT not in staying.text
    assert commands(step) == commands(staying.next_step)
    assert step != staying.next_step, "only a new step is notified, and the announcement must be"


def test_only_the_error_that_is_closest_to_the_cause_is_quoted():
    same = replace(POSTGREY, kind="sending")
    why = only(outages(NO_LOGIN, POSTGREY, same, why_not_moved=SHARED)).why
    assert [why.count(outage.text) for outage in (NO_LOGIN, POSTGREY)] == [0, 1] and why.count('"') == 2


def test_several_errors_of_one_service_read_as_one_report(screen):
    no_tls = replace(NO_LOGIN, kind="tls", text="Dovecot: the key does not fit")  # not wording: input
    now = status(**outages(NO_LOGIN, no_tls, QUEUED, why_not_moved=SHARED))
    now = replace(now, alerts=pending_alerts(now))
    assert_reads_well(now)
    screen(printout(now))


def test_the_error_that_makes_a_move_risky_is_quoted_once():
    risky = Reason("clients.risky", {"details": (SLOW_DISK.text,)})
    assert only(outages(SLOW_DISK, why_not_moved=risky)).text.count(SLOW_DISK.text) == 1


@pytest.mark.parametrize(
    ("found", "command"),
    [
        ((NO_LOGIN, POSTGREY), "systemctl status postgrey.service"),
        ((POSTGREY, STOPPED), "hamailctl restart mail dovecot"),
        ((replace(POSTGREY, unit="a;b.service"),), "systemctl status 'a;b.service'"),
    ],
)
def test_the_command_fits_the_outage(found, command):
    assert command in only(outages(*found, why_not_moved=FOLLOWED)).next_step
    assert command not in only(outages(NO_LOGIN, why_not_moved=FOLLOWED)).next_step


def test_a_switchover_is_offered_whenever_it_might_help():
    for why in (USED_UP, SHARED):
        assert only(outages(NO_LOGIN, why_not_moved=why)).next_step.endswith(SWITCHOVER)
    assert SWITCHOVER not in only(outages(NO_LOGIN, why_not_moved=FOLLOWED)).next_step
    assert SWITCHOVER not in only(outages(STOPPED)).next_step
    alone = pending_alerts(status(**changed(outages(NO_LOGIN, why_not_moved=SHARED), candidates=())))
    assert not any(SWITCHOVER in alert.next_step for alert in alone)


def test_a_restart_is_announced_with_its_time_and_the_way_to_prevent_it():
    restart = OutageRestart(resource="dovecot", due_ms=NOW + 25_000, why=SHARED)
    alert = only(outages(NO_LOGIN, restart=restart))
    assert mentions(alert.plan, "dovecot", "25 s", PREVENT) and alert.next_step.endswith(SWITCHOVER)


@pytest.mark.parametrize(("more", "level", "served"), [((), Level.WARNING, 1), ((NO_LOGIN,), Level.CRITICAL, 0)])
def test_a_closed_port_with_an_alternative_is_a_warning(more, level, served, screen):
    now = status(**outages(replace(BLOCKED, partial=True), *more, why_not_moved=Reason("clients.partial")))
    now = replace(now, alerts=pending_alerts(now))
    assert [alert.severity for alert in now.alerts] == [level] == [summarize(now).level]
    assert f'hamail_group_clients_served{{cluster="mail-pair",group="mail"}} {served}\n' in metrics.render(now)
    assert_reads_well(now)
    screen(printout(now))


def test_a_stopped_service_is_not_called_failed():
    stopped = Trouble(text="it is stopped", cause="stopped", outage="login")
    assert names(changed(outages(STOPPED), troubles={"dovecot": stopped}, resources={"dovecot": "down"})) == [
        "clients-not-served"
    ]


def test_no_other_alert_advises_what_would_release_paused_mail():
    seen = changed(
        outages(QUEUED, why_not_moved=USED_UP), troubles={"postfix": replace(PAUSED, cause="", outage="delivery")}
    )
    outage, paused = pending_alerts(status(readings=(QUEUE,), **seen))
    assert (paused.name, paused.severity) == ("mail-paused", "warning")
    assert FLUSH not in outage.next_step and SWITCHOVER not in outage.next_step


def test_an_expected_restart_sends_nobody_to_the_journal():
    assert "journalctl" not in only({"group": {"troubles": {"dovecot": RESTARTING}}}).next_step


def test_checks_that_stay_off_are_a_warning_until_that_is_accepted():
    since_ms = NOW - UNCHECKED_AFTER_MS
    assert names(unchecked(since_ms)) == names(unchecked(since_ms, cleared_ms=since_ms - 1)) == ["ports-unchecked"]
    assert names(unchecked(since_ms + 1)) == []
    assert names(unchecked(since_ms, cleared_ms=since_ms + 1)) == []
    assert names(unchecked(0)) == [], "no other node could be asked"
    assert names(changed(unchecked(since_ms), policy=policy(hands_off="mail is in maintenance"))) == []


def test_no_automatic_failover_is_a_warning_only_if_it_is_unexpected():
    unexpected = {"group": no_failover(MAY_BE_SUSPENDED)}
    assert names(unexpected) == ["no-standby"]
    assert names({"group": no_failover(Reason("proof.no_device"))}) == []
    assert names(changed(unexpected, no_failover_cause=Reason("hands_off.cluster"))) == []
    assert names(changed(unexpected, since_ms=NOW - FIRST_FENCE_TEST_MS + 1)) == []
    assert names(unexpected | {"nodes": {"n1": {"fence_devices": {"vm": "no answer"}}}}) == ["fence-not-ready"]
