"""What the status, the alerts and the open steps say on a single server."""

import pytest
from msgspec.structs import replace

from hamail.admin import runbook
from hamail.cli.page import status_html
from hamail.cli.views.status import render_verbose_status
from hamail.config import lint
from hamail.config.cluster import parse_cluster
from hamail.core.explain.why import explain_group
from hamail.core.model import log_commands as c
from hamail.core.model.protection import StepName
from hamail.core.model.status import Status
from hamail.core.state.apply import apply, empty_state
from hamail.core.timing import timings_of
from hamail.core.wording import render_reason
from hamail.monitoring.alerts import single_server
from hamail.monitoring.alerts.kinds import KINDS
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.monitoring.open_steps import list_steps
from hamail.monitoring.status_summary import Level, summarize
from tests.single_server import SOURCE, SPEC, alone, pair_words
from tests.unit.cli.status_samples import status
from tests.unit.core.facts import facts
from tests.unit.monitoring.alert_rules import assert_reads_well, printout
from tests.unit.monitoring.alert_samples import SAMPLES

# The kinds of alert whose samples describe something that cannot happen on a single server.
NEED_A_PAIR = (
    *("fence", "witness", "quarantined", "taken-over", "spare", "standby", "no-standby", "mail-not-linked", "copy-"),
    *("only-old-copy", "writes-wait", "primary-disk", "shared-disk", "group-blocked", "link-broken", "path-down"),
    *("watchdog", "address-", "storage-claim", "storage-restored", "ports-restricted", "clock-wrong"),
    *("node-not-heard", "failovers", "drill", "database-disk", "certificate-revoked", "backup-doubtful"),
)


def alerted(**seen) -> Status:
    now = alone(status(**seen))
    return replace(now, alerts=pending_alerts(now))


def configured():
    state, outcome = apply(empty_state(), 1, c.ApplyConfig(at_ms=1, spec=SPEC, source=SOURCE, expected_revision=0))
    assert outcome.accepted
    return state


def test_a_healthy_single_server_is_green_and_mentions_nothing_of_a_pair():
    now = alerted()
    assert not now.alerts
    assert summarize(now).level is Level.GOOD
    assert not pair_words("\n".join(line.plain for line in render_verbose_status(now, (), 200, str)))
    assert not pair_words(status_html.nodes_html(now, str))


def possible_samples():
    for number, (seen, name, _, _) in enumerate(SAMPLES):
        is_about_others = any(node in repr(seen) for node in ("'n2'", "'n3'", "fencing", "waiting", "lost=(443"))
        if not name.startswith(NEED_A_PAIR) and not is_about_others:
            yield pytest.param(seen, name, id=f"{name} {number}")


@pytest.mark.parametrize(("seen", "name"), list(possible_samples()))
def test_a_fault_raises_its_alert_without_advice_that_needs_a_pair(seen, name):
    now = alerted(**seen)
    assert name in [alert.name for alert in now.alerts]
    assert not pair_words(printout(now).replace(name, "")), printout(now)
    assert_reads_well(now)


def test_the_adapted_alerts_exist():
    assert {*single_server.WORDINGS, *single_server.ONLY_FOR_PAIRS} <= KINDS.keys()


def test_protect_offers_what_applies():
    steps = list_steps(configured(), alerted())
    expected = [StepName.NOTIFICATIONS, StepName.BACKUPS, StepName.SAVED_SECRET, StepName.TEST_ACCOUNT]
    assert [step.name for step in steps] == expected


def test_the_only_warning_about_the_configuration_is_the_missing_channel():
    (warning,) = lint.warnings(SPEC)
    assert "notify add" in warning


def test_why_mentions_nothing_of_a_pair():
    state = configured()
    assert not pair_words(" ".join(map(render_reason, explain_group(state, facts(), "mail"))))


def test_the_runbook_mentions_nothing_of_a_pair():
    source = SOURCE + '[groups.mail.resources.backup]\nagent = "hamail:backup"\nafter = ["storage"]\ncritical = false\n'
    state, _ = apply(
        empty_state(), 1, c.ApplyConfig(at_ms=1, spec=parse_cluster(source, "test"), source=source, expected_revision=0)
    )
    book = runbook.build_runbook(state, timings_of(SPEC), "today")
    text = runbook.render_markdown(book, "")
    assert "restore --all" in text
    assert not pair_words(text)
