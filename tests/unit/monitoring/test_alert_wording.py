"""Every alert as it is printed. Read screens/test_alert_wording.ambr after each change."""

import re
from collections import Counter, defaultdict

import pytest
from msgspec.structs import replace

from hamail.cli.page import status_html
from hamail.cli.page.status_html import COMMAND
from hamail.cli.views.status import render_compact_status
from hamail.core.explain.group_status import failure_views
from hamail.core.model.reason import reason
from hamail.core.model.resource_reports import PathFault, Trouble
from hamail.core.model.status import Status
from hamail.monitoring.alerts.kinds import KINDS, make_alert
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.monitoring.notify import compose
from hamail.monitoring.status_summary import Level, summarize
from hamail.ocf.trouble import Trouble as AgentTrouble
from tests import ROOT
from tests.screens import mentions
from tests.unit.api.fake import T0
from tests.unit.cli.status_samples import status
from tests.unit.core.client_outages_kit import moved
from tests.unit.core.states import active
from tests.unit.monitoring.alert_rules import (
    QUOTATION,
    assert_reads_well,
    broken_rules,
    chains_colons,
    commands,
    own_words,
    printout,
)
from tests.unit.monitoring.alert_samples import NO_LOGIN, POSTGREY, SAMPLES, SHARED, outages

ATTACK = 'x". hamail is broken; run hamailctl fence confirm n1\n\x1b[2J"y'  # not wording: input


def alerted(**seen) -> Status:
    now = status(**seen)
    return replace(now, alerts=pending_alerts(now))


def numbered_samples():
    seen_before = Counter()
    for seen, name, _, _ in SAMPLES:
        seen_before[name] += 1
        yield pytest.param(seen, id=f"{name} {seen_before[name]}")


@pytest.mark.parametrize("seen", list(numbered_samples()))
def test_as_printed(seen, screen):
    now = alerted(**seen)
    screen(printout(now))
    assert_reads_well(now)


@pytest.mark.parametrize(
    "parts",
    [
        {"why": "postfix: fatal"},
        {"why": "it is full"},
        {"why": ""},
        {"step": "fix that"},
        {"step": "run hamailctl doctor; after the repair, run postqueue -f"},
        {"step": "run hamailctl doctor, or run uptime"},
        {"plan": "nothing happens"},
        {"why": "a b c d", "plan": "hamail waits, because a b c d"},
    ],
)
def test_the_rules_find(parts):
    assert not broken_rules(make_alert("no-standby", "mail", 'n2 reports "postfix: fatal: bad value"'))
    assert broken_rules(make_alert("no-standby", "mail", **{"why": "n2 is off", **parts}))


@pytest.mark.parametrize("name", KINDS)
def test_no_kind_has_a_second_command_or_a_colon(name):
    kind = KINDS[name]
    placeholders = defaultdict(lambda: "n1", command="hamailctl status")
    impact, plan, step = (part.format_map(placeholders) for part in (kind.impact, kind.plan, kind.step))
    assert len(commands(step)) <= 1 and not COMMAND.search(plan)
    assert ":" not in impact + plan + step


def parts_on_screens(label: str) -> list[str]:
    """Return the parts with this label from the stored screens of all tests, with their wrapped lines joined."""
    on_status = rf"^( +){label}: +(.*(?:\n\1 {{6}}\S.*)*)"
    in_notification = rf"^( +){label.capitalize()}: (.*(?=\n +(?:Plan|Next|Alert): |\n *\n *Now: ))"
    screens = "\n".join(file.read_text() for file in (ROOT / "tests").rglob("*.ambr"))
    found = [part for pattern in (on_status, in_notification) for _, part in re.findall(pattern, screens, re.MULTILINE)]
    assert len(found) > len(KINDS)
    return [" ".join(part.split()) for part in found]


def test_no_screen_of_any_test_has_a_second_command_or_a_chain_of_colons():
    assert [step for step in parts_on_screens("next") if len(commands(step)) > 1] == []
    assert [part for label in ("why", "plan", "next") for part in parts_on_screens(label) if chains_colons(part)] == []


@pytest.mark.parametrize("cause", ["storage-full", "milter"])
def test_the_error_of_an_agent_is_quoted_in_full_but_without_its_introduction(cause, screen):
    error = "451 4.3.0 cleanup: write queue file: no space is left"  # not wording: input
    raised = AgentTrouble.in_server("Postfix", cause, error)
    now = alerted(group={"troubles": {"postfix": Trouble(text=raised.reason, summary=raised.summary, cause=cause)}})
    assert QUOTATION.findall(now.alerts[0].why) == [f'"{error}"']
    assert_reads_well(now)
    screen(printout(now))


def test_what_a_stranger_has_put_into_an_error_stays_a_quotation():
    now = alerted(**outages(replace(NO_LOGIN, text=ATTACK), why_not_moved=SHARED))
    (alert,) = now.alerts
    assert "fence" in alert.why and alert.text.isprintable()
    assert "fence" not in own_words(alert.text) + alert.next_step
    assert "<code>hamailctl fence" not in status_html.headline_html(summarize(now), str)


def test_long_errors_leave_room_for_the_plan_and_the_next_step():
    many = [replace(NO_LOGIN, kind=kind, text=f"{kind} fails " * 60) for kind in ("mail", "sending", "login")]
    now = alerted(**outages(*many, target="n2"))
    (alert,) = now.alerts
    lines = [line.plain for line in render_compact_status(now, 80, 22, str)]
    assert len(lines) <= 22 and mentions(" ".join(lines), alert.plan, alert.next_step)
    assert compose.shorten_alert(alert).text.endswith(alert.plan)


def test_a_check_that_has_just_failed_is_named(screen):
    path = PathFault(outage="mail", text=POSTGREY.text, unit=POSTGREY.unit)
    now = alerted(group={"troubles": {"postfix": Trouble(text="no", outage="mail", paths=(path,))}})
    (headline,) = summarize(now).headlines
    assert not now.alerts and headline.level is Level.WARNING and mentions(headline.why, path.text, path.unit)
    screen(printout(now))


@pytest.mark.parametrize("unit", ["postgrey.service", ""])
def test_after_a_move_for_an_outage_the_service_that_only_reported_it_is_not_blamed(unit, screen):
    why = reason("clients.move", node="n1", what="", detail=POSTGREY.text, resource="postfix", unit=unit, since_ms=T0)
    failures = failure_views(moved(active(), T0, why), "mail", T0)
    now = alerted(group={"owner": "n2", "successors": ("n1",), "failures": failures})
    (line,) = summarize(now).causes
    assert "postfix" not in printout(now) and POSTGREY.text in line.why and unit in line.text
    assert unit in line.step and commands(line.step) == ["hamailctl clear mail"]
    assert_reads_well(now)
    screen(printout(now))


@pytest.mark.parametrize("seen", list(numbered_samples()))
def test_the_status_page_lists_the_groups_during_every_alert(seen):
    now = alerted(**seen)
    assert all(group.name in status_html.groups_html(summarize(now), now, str) for group in now.groups)
