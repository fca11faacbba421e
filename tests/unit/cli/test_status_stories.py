"""What an administrator reads first after a fault, over the simulated cluster: the first line of status, and alerts."""

from types import SimpleNamespace

import pytest

from hamail.daemon.backend import DaemonBackend
from hamail.model.status import Status
from hamail.monitoring.summary import Level, headline, summarize
from hamail.wording import say
from simulator.script import Script

BEGIN = """cluster nodes=n1,n2 witness=n3 devices=1
start
run until mail active on n1
wait 10s
"""


def backend(story: str, by: str = "n3", begin: str = BEGIN) -> DaemonBackend:
    script = Script()
    for line in (begin + story).splitlines():
        script.perform(line)
    world = script.world
    engine = world.machines[by].daemon.engine
    health = SimpleNamespace(leader=world.log.leader, term=3)
    shell = SimpleNamespace(engine=engine, time_ms=lambda: engine.facts().at_ms, health=lambda: health)
    return DaemonBackend(shell, reports=None, configs=None)


def seen(story: str, by: str = "n3") -> Status:
    return backend(story, by).status()


@pytest.mark.parametrize(
    ("story", "first", "alerts"),
    [
        pytest.param(
            "device pdu calls all off\nwait 65s",
            "mail is active on n1; n2 could take over, but only with your help: nothing could fence n1",
            ["fence-wrong n1-n2"],
            id="a device that says off of running servers",
        ),
        pytest.param(
            "device pdu fails\ncut n1\nwait 30s",
            "mail is down: n1 could not be fenced, and hamail keeps trying (pdu: the device refused)",
            ["group-not-active mail"],
            id="a power cut, and a device that fails",
        ),
        pytest.param(
            "device pdu lies\nisolate n1\nwait 5s\nlinks heal\nwait 10s",
            "mail is active on n2; n1 could take over, but only with your help: nothing could fence n2",
            ["fence-refuted n1"],
            id="a fence that proved nothing",
        ),
        pytest.param(
            "standby n2\nwait 1s\ncut n1\nwait 20s",
            "mail is probably down: n1 is not responding, and is not fenced, because no other node could take mail over"
            " (n2: it is in standby)",
            ["group-not-active mail"],
            id="the owner is lost while the other one is in standby",
        ),
        pytest.param(
            "test of n2 says store: no device\nno retry helps on n2\nwait 61s\nexecutor on n1 dies\nwait 20s",
            "mail is probably down: n1 cannot prove that it has stopped mail (its executor is not running (systemctl"
            " status hamail-executor)), and is not fenced, because no other node could take mail over (n2: when it"
            " was last tested it could not start mail: store: no device)",
            ["group-not-active mail"],
            id="the executor is gone while the other node has no storage",
        ),
        pytest.param(
            "cut n1\nwait 20s",
            "mail is active on n2; no node could take over",
            ["no-standby mail"],
            id="after a takeover",
        ),
        pytest.param(
            "reboot of n1, back after 180s\nwait 170s",
            "mail is active on n2; n1 is being restarted; until it is back no node could take over",
            [],
            id="a planned reboot",
        ),
        pytest.param(
            "standby n2\nwait 2s",
            "mail is active on n1; no node could take over: n2 is in standby",
            [],
            id="a standby that was just ordered",
        ),
        pytest.param(
            "poweroff of n3, back after 500s\nwait 5s",
            "mail is active on n1; n2 could take over only once n3 is back: until then it would lack a majority",
            [],
            id="the witness is switched off",
        ),
        pytest.param(
            "switchover mail to n2\nwait 100ms",
            "mail is moving to n2, as anna requested",
            ["group-not-active mail"],
            id="an ordered move",
        ),
        pytest.param(
            "postfix cannot start on n1\npostfix of mail dies on n1\nwait 20s",
            "mail is active on n2; n1 could take over, but postfix failed there 18 s ago",
            [],
            id="a service has failed on the other node",
        ),
        pytest.param(
            "maintenance on\ncut n1\ncut n3\nwait 20s",
            "mail was last known active on n1; without a majority n2 has no newer information",
            ["no-majority n2"],
            id="no majority",
        ),
        pytest.param(
            "maintenance on\nreboot of n1, back after 20s\nwait 45s",
            "mail is down, and hamail does not act: the cluster is in maintenance",
            ["group-not-active mail"],
            id="a reboot of the owner in maintenance",
        ),
        pytest.param(
            "maintenance on\ncut n1\nwait 20s",
            "mail is probably down: n1 is not responding, and hamail does not act: the cluster is in maintenance",
            ["group-not-active mail"],
            id="the owner is lost in maintenance",
        ),
    ],
)
def test_one_cause_is_told_once_and_truly(story: str, first: str, alerts: list[str]) -> None:
    status = seen(story, by="n2")
    assert headline(status.groups[0], status).text == first
    assert [f"{a.name} {a.subject}" for a in status.alerts] == alerts
    summary = summarize(status)
    assert [line.alert for line in (*summary.headlines, *summary.causes) if line.alert] == [
        a.name for a in status.alerts
    ]


def test_an_owner_that_is_left_alone_has_what_brings_mail_back_as_its_next_step() -> None:
    (alert,) = seen("standby n2\nwait 1s\ncut n1\nwait 20s").alerts
    assert alert.next_step == "bring n1 back, or: hamailctl unstandby n2"


def test_a_broken_link_is_no_lost_standby() -> None:
    status = seen("link n1 - n2 breaks\nwait 20s", by="n1")
    assert [a.name for a in status.alerts] == ["link-broken"]
    assert "only the other nodes know whether n2 could take over" in headline(status.groups[0], status).text


def test_a_server_that_came_back_in_maintenance_is_not_being_restarted_for_good() -> None:
    status = seen("maintenance on\nreboot of n1, back after 20s\nwait 45s")
    (n1,) = [node for node in status.nodes if node.name == "n1"]
    assert n1.detail == "is back, and joins when maintenance ends"
    assert status.alerts[0].next_step == "hamailctl maintenance off"
    going = seen("maintenance on\nreboot of n1, back after 20s\nwait 100ms")
    assert [node.detail for node in going.nodes if node.name == "n1"] == ["is being restarted"]


def causes(status: Status) -> list[tuple[str, str]]:
    return [(line.text.replace("2026-01-01 ", ""), line.step) for line in summarize(status).causes]


def test_an_ordered_reboot_is_one_line_without_alarm() -> None:
    summary = summarize(seen("reboot of n1, back after 180s\nwait 20s"))
    assert [(line.level, line.text) for line in summary.causes] == [(Level.NOTE, "n1 is being restarted")]
    assert summary.headlines[0].level is Level.NOTE


def test_an_order_is_told_with_the_time_that_is_left() -> None:
    assert causes(seen("standby n2 for 7200s\nwait 2s")) == [
        ("n2 is in standby for another 1 h 59 min, until 12:00:10 UTC (by anna)", "hamailctl unstandby n2")
    ]


def test_who_has_cut_the_power_and_how_it_comes_back() -> None:
    ((text, step),) = causes(seen("isolate n1\nwait 20s"))
    assert "hamail switched it off with pdu at 10:00:1" in text and "it stays off" in text
    assert step == "hamailctl fence on n1"


def test_the_error_of_a_service_is_told_until_it_is_cleared() -> None:
    story = "postfix cannot start on n1\npostfix of mail dies on n1\nwait 20s"
    assert causes(seen(story)) == [
        (
            "postfix of mail failed on n1 at 10:00:12 UTC: it exited with code 1",
            "fix postfix on n1, then: hamailctl clear mail",
        )
    ]
    assert not causes(seen(f"{story}\nclear mail\nwait 1s"))
    assert causes(seen("postfix of mail dies on n1\nwait 5s")) == [
        ("postfix of mail failed on n1 and was restarted at 10:00:11 UTC: its main process ended by signal 9", "")
    ]


def test_a_group_that_starts_nowhere_has_the_error_of_each_node() -> None:
    status = seen("store cannot start on n1\nstore cannot start on n2\nswitchover mail to n2\nwait 5s")
    assert headline(status.groups[0], status).text.startswith("mail is down: it could not be started anywhere")
    assert [text for text, _ in causes(status)] == [
        f"store of mail failed on {node} at 10:00:11 UTC: it exited with code 1" for node in ("n1", "n2")
    ]


def test_nothing_is_up_above_a_storage_that_has_failed() -> None:
    status = seen("standby n2\nwait 1s\nstore cannot start on n1\nstore of mail dies on n1\nwait 22s")
    (group,) = status.groups
    assert group.resources == {"store": "failed", "postfix": "down", "dovecot": "down", "address": "down"}
    assert headline(group, status).text.startswith("mail is down on n1: store FAILED there")
    (alert,) = status.alerts
    assert "postfix" not in alert.text and "mail runs" not in alert.text


def test_why_without_a_majority_says_what_status_says() -> None:
    there = backend("cut n3\nwait 20s\ncut n2\nwait 30s", by="n1")
    why, summary = [say(line) for line in there.why("mail")], summarize(there.status())
    assert why[0] == f"{summary.headlines[0].text}."
    assert why[2] == f"Next: {summary.causes[0].step}" and why[2].startswith("Next: switch on n2 or n3 (one is enough")
    assert why[3] == "Last known:"


@pytest.mark.parametrize(
    ("story", "first"),
    [
        (
            "cut n3\ncut n2\nwait 30s",
            "mail is down on n1, which had to stop it without a majority; if n2 is on, it may run there",
        ),
        ("stops fail on n1\ncut n2\ncut n3\nwait 12s", "mail may still be running on n1, which has no majority"),
        (
            "cut n1\nwait 20s\nisolate n1\npower on n1\nwait 40s",
            "mail was last known active on n1, before hamaild started here; if n2 is on, it may run there",
        ),
    ],
    ids=["it has stopped", "its stop fails", "the other node has taken over"],
)
def test_a_node_without_a_majority_claims_only_what_it_knows(story: str, first: str) -> None:
    assert summarize(seen(story, by="n1")).headlines[0].text.startswith(first)


def test_an_owner_that_was_never_fenced_is_not_called_down() -> None:
    status = seen("device pdu fails\ncut n1\nwait 30s\ncut n3\nwait 5s", by="n2")
    assert summarize(status).headlines[0].text.startswith("mail may still be running on n1, which was never proven")


def test_groups_that_lack_the_same_spare_share_a_line() -> None:
    script = BEGIN.replace("devices=1", "devices=1 groups=mail,a,b")
    status = backend("cut n1\nwait 20s", begin=script).status()
    ((text, step),) = causes(status)
    assert len(status.alerts) == 3 and text.endswith("The same goes for b, mail") and step == "hamailctl fence on n1"


def test_a_step_is_not_repeated() -> None:
    assert [step for _, step in causes(seen("standby n2\nwait 1s\ncut n1\nwait 20s"))] == [""]


def test_the_former_active_node_is_the_first_to_switch_on() -> None:
    ((_, step),) = causes(seen("switchover mail to n2\nwait 5s\ncut n1\ncut n2\nwait 20s"))
    assert step.startswith("switch on n2 or n1 ")


def test_maintenance_keeps_a_group_running_without_a_majority() -> None:
    status = seen("maintenance on\nwait 2s\ncut n2\ncut n3\nwait 30s", by="n1")
    assert headline(status.groups[0], status).text == "mail still runs on n1, in maintenance and without a majority"
