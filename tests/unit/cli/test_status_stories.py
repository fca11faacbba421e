"""What an administrator reads first after a fault, over the simulated cluster: the first line of status, and alerts."""

import pytest

from hamail.core.model.status import Status
from hamail.core.wording import render_reason
from hamail.monitoring.alerts import majority
from hamail.monitoring.status_summary import Level, headline, summarize
from tests.screens import mentions
from tests.unit.cli.status_stories_kit import BEGIN, backend, seen
from tests.unit.monitoring.alert_rules import assert_reads_well, printout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("story", "named", "alerts"),
    [
        pytest.param(
            "device pdu calls all off\nwait 65s",
            ("n1", "n2"),
            ["fence-wrong n1-n2"],
            id="a device that says off of running servers",
        ),
        pytest.param(
            "device pdu fails\ncut n1\nwait 30s",
            ("n1", "pdu"),
            ["group-not-active mail"],
            id="a power cut, and a device that fails",
        ),
        pytest.param(
            "device pdu lies\nisolate n1\nwait 5s\nlinks heal\nwait 10s",
            ("n2", "n1"),
            ["fence-refuted n1"],
            id="a fence that proved nothing",
        ),
        pytest.param(
            "standby n2\nwait 1s\ncut n1\nwait 20s",
            ("n1", "n2"),
            ["group-not-active mail"],
            id="the owner is lost while the other one is in standby",
        ),
        pytest.param(
            "test of n2 says store: no device\nno retry helps on n2\nwait 61s\nexecutor on n1 dies\nwait 20s",
            ("n1", "systemctl status hamail-executor", "n2"),
            ["group-not-active mail"],
            id="the executor is gone while the other node has no storage",
        ),
        pytest.param(
            "cut n1\nwait 20s",
            ("n2",),
            ["no-standby mail"],
            id="after a takeover",
        ),
        pytest.param(
            "reboot of n1, back after 180s\nwait 170s",
            ("n2", "n1"),
            [],
            id="a planned reboot",
        ),
        pytest.param(
            "standby n2\nwait 2s",
            ("n1", "n2"),
            [],
            id="a standby that was just ordered",
        ),
        pytest.param(
            "poweroff of n3, back after 500s\nwait 5s",
            ("n1", "n2", "n3"),
            [],
            id="the witness is switched off",
        ),
        pytest.param(
            "switchover mail to n2\nwait 100ms",
            ("n2",),
            ["group-not-active mail"],
            id="an ordered move",
        ),
        pytest.param(
            "postfix cannot start on n1\npostfix of mail dies on n1\nwait 20s",
            ("n2", "n1", "18 s"),
            [],
            id="a service has failed on the other node",  # not wording: input
        ),
        pytest.param(
            "maintenance on\ncut n1\ncut n3\nwait 20s",
            ("n1", "n2"),
            ["no-majority n2"],
            id="no majority",
        ),
        pytest.param(
            "maintenance on\nreboot of n1, back after 20s\nwait 45s",
            (),
            ["group-not-active mail"],
            id="a reboot of the owner in maintenance",
        ),
        pytest.param(
            "maintenance on\ncut n1\nwait 20s",
            ("n1",),
            ["group-not-active mail"],
            id="the owner is lost in maintenance",
        ),
    ],
)
def test_one_cause_is_told_once_and_truly(story: str, named: tuple[str, ...], alerts: list[str], screen) -> None:
    status = seen(story, by="n2")
    first = headline(status.groups[0], status)
    screen(first.level.name, printout(status))
    assert mentions(first.whole_text, *named)
    assert_reads_well(status)
    assert [f"{a.name} {a.subject}" for a in status.alerts] == alerts
    summary = summarize(status)
    assert [line.alert for line in (*summary.headlines, *summary.causes) if line.alert] == [
        a.name for a in status.alerts
    ]


@pytest.mark.slow
def test_an_owner_that_is_left_alone_has_what_brings_mail_back_as_its_next_step() -> None:
    (alert,) = seen("standby n2\nwait 1s\ncut n1\nwait 20s").alerts
    assert mentions(alert.next_step, "n1", "hamailctl unstandby n2")


@pytest.mark.slow
def test_a_broken_link_is_no_lost_standby(screen) -> None:
    status = seen("link n1 - n2 breaks\nwait 20s", by="n1")
    assert [a.name for a in status.alerts] == ["link-broken"]
    screen(headline(status.groups[0], status).text)


@pytest.mark.slow
def test_a_server_that_came_back_in_maintenance_is_not_being_restarted_for_good(screen) -> None:
    status = seen("maintenance on\nreboot of n1, back after 20s\nwait 45s")
    (n1,) = [node for node in status.nodes if node.name == "n1"]
    assert status.alerts[0].next_step == "hamailctl maintenance off"
    going = seen("maintenance on\nreboot of n1, back after 20s\nwait 100ms")
    (leaving,) = [node for node in going.nodes if node.name == "n1"]
    assert n1.detail != leaving.detail
    screen(n1.detail, leaving.detail)


def causes(status: Status) -> list[tuple[str, str]]:
    return [(line.whole_text.replace("2026-01-01 ", ""), line.step) for line in summarize(status).causes]


@pytest.mark.slow
def test_an_ordered_reboot_is_one_line_without_alarm(screen) -> None:
    summary = summarize(seen("reboot of n1, back after 180s\nwait 20s"))
    (cause,) = summary.causes
    assert cause.level is Level.NOTE and "n1" in cause.text
    screen(cause.text)
    assert summary.headlines[0].level is Level.NOTE


def test_an_order_is_told_with_the_time_that_is_left() -> None:
    ((text, step),) = causes(seen("standby n2 for 7200s\nwait 2s"))
    assert mentions(text, "n2", "1 h 59 min", "12:00:10 UTC", "anna") and step == "hamailctl unstandby n2"


def test_who_has_cut_the_power_and_how_it_comes_back(screen) -> None:
    ((text, step),) = causes(seen("isolate n1\nwait 20s"))
    assert "pdu" in text and "10:00:1" in text
    screen(text)
    assert step == "hamailctl fence on n1"


@pytest.mark.slow
def test_the_error_of_a_service_is_told_until_it_is_cleared(screen) -> None:
    story = "postfix cannot start on n1\npostfix of mail dies on n1\nwait 20s"
    ((text, step),) = causes(seen(story))
    assert mentions(text, "postfix", "n1", "10:00:12 UTC") and "hamailctl clear mail" in step
    screen(text, step, name="moved")
    assert not causes(seen(f"{story}\nclear mail\nwait 1s"))
    ((text, step),) = causes(seen("postfix of mail dies on n1\nwait 5s"))
    assert mentions(text, "postfix", "n1", "10:00:11 UTC") and not step
    screen(text, name="restarted")


@pytest.mark.slow
def test_a_group_that_starts_nowhere_has_the_error_of_each_node(screen) -> None:
    status = seen("store cannot start on n1\nstore cannot start on n2\nswitchover mail to n2\nwait 5s")
    (alert,) = status.alerts
    assert mentions(alert.why, "store", "n1", "n2") and not causes(status)
    assert_reads_well(status)
    screen(printout(status))


@pytest.mark.slow
def test_nothing_is_up_above_a_storage_that_has_failed(screen) -> None:
    status = seen("standby n2\nwait 1s\nstore cannot start on n1\nstore of mail dies on n1\nwait 22s")
    (group,) = status.groups
    assert group.resources == {"store": "failed", "postfix": "down", "dovecot": "down", "address": "down"}
    assert headline(group, status).level is Level.CRITICAL
    (alert,) = status.alerts
    assert "store" in alert.text and "postfix" not in alert.text
    assert_reads_well(status)
    screen(printout(status))


@pytest.mark.slow
def test_why_without_a_majority_says_what_status_says(screen) -> None:
    there = backend("cut n3\nwait 20s\ncut n2\nwait 30s", by="n1")
    why, summary = [render_reason(line) for line in there.why("mail")], summarize(there.status())
    assert why[0] == f"{summary.headlines[0].text}."
    assert why[2].endswith(summary.causes[0].step) and mentions(why[2], "n2", "n3")
    screen(*why[:4])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("story", "cause"),
    [
        ("cut n3\ncut n2\nwait 30s", "minority.stopped"),
        ("stops fail on n1\ncut n2\ncut n3\nwait 12s", "minority.not_stopped"),
        ("cut n1\nwait 20s\nisolate n1\npower on n1\nwait 40s", "minority.restarted"),
    ],
    ids=["it has stopped", "its stop fails", "the other node has taken over"],
)
def test_a_node_without_a_majority_claims_only_what_it_knows(story: str, cause: str, screen) -> None:
    status = seen(story, by="n1")
    assert majority.last_known_state(status.groups[0], status).code == cause
    screen(summarize(status).headlines[0].text)


@pytest.mark.slow
def test_an_owner_that_was_never_fenced_is_not_called_down(screen) -> None:
    status = seen("device pdu fails\ncut n1\nwait 30s\ncut n3\nwait 5s", by="n2")
    assert majority.last_known_state(status.groups[0], status).code == "minority.was_in_doubt"
    screen(summarize(status).headlines[0].text)


def test_groups_that_lack_the_same_spare_share_a_line() -> None:
    script = BEGIN.replace("devices=1", "devices=1 groups=mail,a,b")
    status = backend("cut n1\nwait 20s", begin=script).status()
    ((text, step),) = causes(status)
    assert len(status.alerts) == 3 and "b, mail" in text and step == "hamailctl fence on n1"


@pytest.mark.slow
def test_a_standby_that_the_alert_names_gets_no_line_of_its_own() -> None:
    assert not causes(seen("standby n2\nwait 1s\ncut n1\nwait 20s"))


def test_the_former_active_node_is_the_first_to_switch_on() -> None:
    ((_, step),) = causes(seen("switchover mail to n2\nwait 5s\ncut n1\ncut n2\nwait 20s"))
    assert step.index("n2") < step.index("n1")


def test_maintenance_keeps_a_group_running_without_a_majority(screen) -> None:
    status = seen("maintenance on\nwait 2s\ncut n2\ncut n3\nwait 30s", by="n1")
    assert majority.last_known_state(status.groups[0], status).code == "minority.in_maintenance"
    screen(headline(status.groups[0], status).text)


def test_a_server_that_has_never_joined_is_not_reported_as_switched_off() -> None:
    begin = "cluster nodes=n1,n2 witness=n3 devices=1\nstart\ncut n2\nrun until mail active on n1\n"
    status = backend("wait 20s", by="n1", begin=begin).status()
    (alert,) = status.alerts
    assert alert.name == "no-standby" and "hamailctl token create --node n2" in alert.next_step
    assert not any("token" in alert.next_step for alert in seen("cut n2\nwait 20s").alerts)


@pytest.mark.slow
def test_a_witness_that_has_never_joined_is_not_reported_as_silent() -> None:
    begin = "cluster nodes=n1,n2 witness=n3 devices=1\nstart n1,n2\nrun until mail active on n1\n"
    (alert,) = backend("wait 20s", by="n1", begin=begin).status().alerts
    assert alert.name == "node-not-ready" and "hamailctl token create --node n3" in alert.next_step
    restarted = seen("cut n3\nhamaild on n2 is restarted, taking 1s\nwait 20s", by="n2")
    assert "witness-lost" in [alert.name for alert in restarted.alerts]
