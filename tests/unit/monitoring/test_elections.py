"""An election is a warning while it is short and mail runs. It never looks like good health."""

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from hamail.core.model.reason import Reason
from hamail.core.model.state import Phase
from hamail.monitoring.alerts.majority import ELECTION_MS, NO_COORDINATOR
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.monitoring.status_summary import Level, summarize
from tests.unit.cli.status_samples import status
from tests.unit.cli.status_stories_kit import backend
from tests.unit.monitoring.alert_rules import assert_reads_well, printout
from tests.unit.monitoring.alert_samples import NO_LOGIN, SHARED, SILENT, outages


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
def test_an_election_turns_critical_only_when_it_lasts(node, screen):
    daemon = backend("", by=node)
    shell = daemon._shell
    began_ms = shell.time_ms()

    def after(elapsed_ms: int, leader: str | None = None):
        shell.health().leader = leader
        shell.time_ms = lambda: began_ms + elapsed_ms
        now = daemon.status()
        return [(alert.name, alert.severity) for alert in now.alerts], summarize(now).headlines[0].level

    with capture_logs() as lines:
        assert after(0) == after(ELECTION_MS - 1) == ([(NO_COORDINATOR, "warning")], Level.WARNING)
        assert_reads_well(daemon.status())
        screen(printout(daemon.status()))
        assert after(ELECTION_MS) == ([(NO_COORDINATOR, "critical")], Level.CRITICAL)
    assert [line["severity"] for line in lines] == ["warning", "critical"]
    assert after(ELECTION_MS + 1, "n1") == ([], Level.GOOD)
    assert after(ELECTION_MS + 2) == ([(NO_COORDINATOR, "warning")], Level.WARNING), "this is a new election"


@pytest.mark.parametrize(
    "seen",
    [
        {"nodes": {"n2": SILENT, "n3": SILENT}},
        {"nodes": {"n1": SILENT}, "node": "n2"},
        {"nodes": {"n1": {"ready": False, "cause": Reason("unready.behind")}}},
        {"group": {"lease_ms": 0}},
        {"group": {"denied": True}},
        {"group": {"phase": Phase.IDLE, "owner": None}},
        {"group": {"phase": Phase.STARTING}},
        {"groups": ()},
    ],
)
def test_it_is_critical_at_once_unless_mail_is_known_to_run(seen):
    first = pending_alerts(status(quorum=False, **seen), leaderless_ms=0)[0]
    assert first.name in (NO_COORDINATOR, "no-majority") and first.severity == "critical"


def test_a_short_election_hides_no_outage():
    now = status(quorum=False, **outages(NO_LOGIN, why_not_moved=SHARED))
    (headline,) = summarize(replace(now, alerts=pending_alerts(now, leaderless_ms=0))).headlines
    assert (headline.level, headline.alert) == (Level.CRITICAL, "clients-not-served")
