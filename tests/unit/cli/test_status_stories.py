"""What an administrator reads first after a fault, over the simulated cluster: the first line of status, and alerts."""

from types import SimpleNamespace

import pytest

from hamail.cli import glance
from hamail.daemon.backend import DaemonBackend
from hamail.model.status import Status
from hamail.monitoring.summary import headline
from simulator.script import Script

BEGIN = """cluster nodes=n1,n2 witness=n3 devices=1
start
run until mail active on n1
wait 10s
"""


def backend(story: str, by: str = "n3") -> DaemonBackend:
    script = Script()
    for line in (BEGIN + story).splitlines():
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
            "mail is active on n1; n2 could take over, but only with your help: nothing could fence n1 (pdu said that"
            " n1 was off while n1 was running)",
            ["fence-wrong n1-n2"],
            id="a device that says off of running servers",
        ),
        pytest.param(
            "device pdu fails\ncut n1\nwait 30s",
            "mail is down: n1 could not be fenced. If you have made sure that it is off: hamailctl fence confirm n1",
            ["group-not-active mail"],
            id="a power cut, and a device that fails",
        ),
        pytest.param(
            "device pdu lies\nisolate n1\nwait 5s\nlinks heal\nwait 10s",
            "mail is active on n2; n1 could take over, but only with your help: nothing could fence n2 (n1 ran on after"
            " a fence with pdu; once that is mended: hamailctl fence trust n1)",
            ["fence-refuted n1"],
            id="a fence that proved nothing",
        ),
        pytest.param(
            "standby n2\nwait 1s\ncut n1\nwait 20s",
            "mail is probably down: n1 is not heard, and nobody is fenced, because no other node could take mail over"
            " (n2: it is in standby)",
            ["group-not-active mail"],
            id="the owner is lost while the other one is in standby",
        ),
        pytest.param(
            "test of n2 says store: no device\nno retry helps on n2\nwait 61s\nexecutor on n1 dies\nwait 20s",
            "mail is probably down: n1 cannot prove that it has stopped mail (its executor is not running (systemctl"
            " status hamail-executor)), and nobody is fenced, because no other node could take mail over (n2: when it"
            " was last tested it could not start mail: store: no device)",
            ["group-not-active mail"],
            id="the executor is gone while the other node has no storage",
        ),
        pytest.param(
            "cut n1\nwait 20s",
            "mail is active on n2; nobody could take over",
            ["no-standby mail"],
            id="after a takeover",
        ),
        pytest.param(
            "reboot of n1, back after 180s\nwait 170s",
            "mail is active on n2; n1 is being restarted; until it is back nobody could take over",
            [],
            id="a planned reboot",
        ),
        pytest.param(
            "standby n2\nwait 2s",
            "mail is active on n1; nobody could take over: n2 is in standby (next: hamailctl unstandby n2)",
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
            "maintenance on\nreboot of n1, back after 20s\nwait 45s",
            "mail is down, and nothing is done about it: the cluster is in maintenance",
            ["group-not-active mail"],
            id="a reboot of the owner in maintenance",
        ),
        pytest.param(
            "maintenance on\ncut n1\nwait 20s",
            "mail is probably down: n1 is not heard, and nothing is done about it: the cluster is in maintenance",
            ["group-not-active mail"],
            id="the owner is lost in maintenance",
        ),
    ],
)
def test_one_cause_is_told_once_and_truly(story: str, first: str, alerts: list[str]) -> None:
    status = seen(story, by="n2")
    assert headline(status.groups[0], status).text == first
    assert [f"{a.name} {a.subject}" for a in status.alerts] == alerts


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


def test_what_one_more_failure_would_do_during_an_ordered_reboot_is_one_line_without_alarm() -> None:
    def told(story: str) -> list[str]:
        there = backend(story)
        return [str(line) for line in glance.render(glance.look(there.situation()), there.status())]

    expected = "while n1 is being restarted, one more failure ends in an outage: hamailctl status --json lists which"
    assert told("reboot of n1, back after 180s\nwait 20s") == [expected, "last drill: none yet"]
    assert told("cut n1\nwait 20s")[0] == "ONE FAILURE AWAY FROM AN OUTAGE:", "nobody has ordered that"
