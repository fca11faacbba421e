"""Fixed time limits grow by the factor that hamaild publishes for a long `detection`. Chosen limits do not."""

import os
import signal
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner

from hamail.cli.usage.options import timeout_option
from hamail.core import timing
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.daemon import limits
from hamail.executor.resources.resource import Resource
from hamail.executor.runner.agents import AgentContext
from hamail.ocf.agent import Action, Agent, Call
from hamail.system import patience, programs, timed_probe, waiting
from hamail.system.patience import ExactLimit, stretched_s

UNIT = Path(__file__).parents[3] / "systemd/hamaild.service"


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(patience, "FACTOR_FILE", tmp_path / "stretch")
    monkeypatch.setattr(patience._this_process, "assumed_factor", 1.0)
    return patience.FACTOR_FILE


@pytest.fixture
def slow(file):
    assert patience.publish_factor(file.parent, 6.0)


def announce(folder, *detections_ms):
    """Return what a hamaild tells systemd when it has these values of `detection` in turn."""
    told = []
    announcer = limits.LimitAnnouncer(folder, SimpleNamespace(send=told.append))
    for detection_ms in detections_ms:
        announcer.step(detection_ms, is_departing=False)
    return told


@pytest.mark.parametrize(("detection_ms", "limit_s"), [(200, 4), (5000, 4), (10_000, 8), (timing.DETECTION_MS_MAX, 24)])
def test_limits_follow_the_newest_detection(file, detection_ms, limit_s):
    announce(file.parent, 20_000, detection_ms)
    assert stretched_s(4) == timing.stretched_ms(4000, detection_ms) / 1000 == limit_s


def test_systemd_is_told_of_longer_limits_and_of_their_end(file, monkeypatch):
    assert {"WatchdogSec=15s", "TimeoutStopSec=10s"} <= set(UNIT.read_text().splitlines())
    monkeypatch.setenv("WATCHDOG_USEC", "15000000")
    assert announce(file.parent, 1000, 5000) == []
    longer = ["WATCHDOG_USEC=90000000", "EXTEND_TIMEOUT_USEC=60000000"]
    assert announce(file.parent, 30_000, 1000) == [*longer, "WATCHDOG_USEC=15000000"]


def test_a_watchdog_that_the_administrator_has_set_stays(file, monkeypatch):
    monkeypatch.setenv("WATCHDOG_USEC", "40000000")
    assert announce(file.parent, 30_000) == ["EXTEND_TIMEOUT_USEC=60000000"]


@pytest.mark.parametrize("text", ["", "x", "nan", "inf", "0", "-3", "0.5", "6.1"])
def test_a_factor_that_hamaild_would_not_write_is_ignored(file, text):
    file.write_text(text)
    assert stretched_s(4) == 4


def test_neither_a_fifo_nor_a_link_is_read(file):
    os.mkfifo(file)
    assert stretched_s(4) == 4
    file.unlink()
    file.with_name("other").write_text("6")
    file.symlink_to("other")
    assert stretched_s(4) == 4


def test_the_set_up_assumes_a_factor_until_hamaild_runs(file):
    patience.assume_factor(3.0)
    assert stretched_s(4) == 12
    announce(file.parent, 1000)
    assert stretched_s(4) == 4


def test_the_functions_that_wait_stretch_their_limits(slow, monkeypatch):
    slept = []
    monkeypatch.setattr(waiting, "time", SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept)))
    assert not waiting.wait_until(bool, 2, 1)
    assert not waiting.wait_until(bool, ExactLimit(2), 1)
    assert sum(slept) == 12 + 2
    wait = Mock(return_value=0)
    monkeypatch.setattr(programs, "_wait", wait)
    programs.run(["true"], 2)
    assert wait.call_args.args[1] == 12
    with pytest.raises(timed_probe.ProbeHung) as hung:
        timed_probe.run_with_deadline(signal.pause, 0.01)
    assert hung.value.seconds == 0.06


def test_only_the_default_limits_of_a_resource_grow(slow):
    spec = ResourceSpec(name="imap", agent="hamail:dovecot", stop_timeout_ms=7000)
    metadata = Mock(timeout_ms=lambda _action: 20_000)
    resource = Resource(spec, Path(), metadata, AgentContext("mail", 1, "", "c", "n1"), Mock(), Mock())
    assert [resource.timeout_ms(action) for action in ("start", "monitor", "stop")] == [120_000, 120_000, 7000]


def test_only_the_default_of_an_agents_parameter_grows(slow):
    call = Call("monitor", {"OCF_RESKEY_given": "5"}, {"given": 5, "left_out": 5}, 20_000)
    assert [stretched_s(call.limit_s(name)) for name in ("given", "left_out")] == [5, 30]


def test_a_stretched_limit_leaves_an_agent_half_of_its_time(slow, monkeypatch):
    monkeypatch.setattr(Call, "remaining_s", lambda _call: 20)
    found = []
    action = Action(run=lambda _call: found.extend(map(stretched_s, (1, 4, 18))), timeout_s=21)
    actions = dict.fromkeys(("start", "stop", "monitor", "validate"), action)
    assert Agent(name="a", version="1", short="", long="", parameters=(), **actions).main(["a", "stop"], {}) == 0
    assert found == [6, 10, 18]
    assert stretched_s(4) == 24


def test_only_the_default_wait_of_a_command_grows(slow):
    @click.command()
    @timeout_option(10_000)
    def command(timeout_ms):
        click.echo(timeout_ms)

    assert CliRunner().invoke(command, []).output == "60000\n"
    assert CliRunner().invoke(command, ["--timeout", "10s"]).output == "10000\n"
