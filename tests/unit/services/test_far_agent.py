"""The agent hamail:far keeps the copier running, and reports one that fails or is silent."""

import subprocess
from types import SimpleNamespace

import psutil
import pytest

from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import copier
from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.services.far import agent
from hamail.services.job import scheduler, units
from hamail.system import processes


@pytest.fixture
def world(tmp_path, monkeypatch):
    world = SimpleNamespace(now_s=1.0, is_running=True, launched=[], kills=0, error=None, far=None)
    monkeypatch.setattr(saved_state, "RUN", tmp_path)
    for module in (agent, copier, saved_state):
        monkeypatch.setattr(module, "boottime_s", lambda: world.now_s)
    monkeypatch.setattr(agent.units, "processes", lambda *_: world.is_running)
    monkeypatch.setattr(agent.units, "end_children_first", lambda *_: setattr(world, "kills", world.kills + 1))
    monkeypatch.setattr(scheduler, "launch", lambda _job, module: world.launched.append(module))
    monkeypatch.setattr(agent, "report_job", lambda _call, error, _since: setattr(world, "error", error))
    monkeypatch.setattr(agent, "write_readings", lambda *_, far: setattr(world, "far", far))
    environment = {"OCF_RESKEY_CRM_meta_hamail_group": "mail", "OCF_RESKEY_CRM_meta_interval": "5000"}
    world.call = Call("monitor", environment, {"server": "oslo", "parallel": 2}, 600_000)
    world.reporter = copier.Reporter(scheduler.job_of(world.call))
    agent.start(world.call)
    return world


def test_an_error_fails_the_job_once_it_has_lasted(world):
    for now_s, error, shown in ((2, "full", ""), (70, "full", "full"), (71, "", ""), (72, "full", "")):
        world.now_s = now_s
        world.reporter.report(FarFacts(server="oslo", error=error))
        agent.monitor(world.call)
        assert (world.error, world.far["error"]) == (shown, error)


def test_a_silent_copier_fails_the_job_and_a_dead_one_is_started_again(world):
    world.reporter.report(FarFacts(server="oslo", merge_running=True))
    world.now_s = 200
    agent.monitor(world.call)
    assert world.error and not world.far["merge_running"] and not world.launched
    world.is_running = False
    agent.monitor(world.call)
    assert [program.value for program in world.launched] == [copier.__name__]


def test_a_copier_is_ended_once_an_upgrade_is_over_and_not_otherwise(world, tmp_path, monkeypatch):
    monkeypatch.setattr(agent, "INSTALLED_FILE", tmp_path / "installed")
    monkeypatch.setattr(agent.package_manager, "is_dpkg_making_progress", lambda: world.is_upgrading)
    agent.INSTALLED_FILE.touch()

    def kills_after_monitor(*, is_running=True, is_upgrading=False):
        world.is_running = is_running
        world.is_upgrading = is_upgrading
        agent.monitor(world.call)
        return world.kills

    assert kills_after_monitor(is_running=False) == 0
    assert kills_after_monitor() == 0
    (tmp_path / "newer").touch()
    (tmp_path / "newer").replace(agent.INSTALLED_FILE)
    assert kills_after_monitor(is_upgrading=True) == 0
    assert kills_after_monitor() == 1
    assert kills_after_monitor(is_running=False) == 1
    assert kills_after_monitor() == 1
    assert len(world.launched) == 2


def test_a_copier_that_a_released_version_has_started_is_ended(world, monkeypatch):
    monkeypatch.setattr(agent.package_manager, "is_dpkg_making_progress", lambda: False)
    agent.monitor(world.call)
    assert world.kills == 1


def test_the_programs_of_an_ended_copier_release_their_locks_while_it_starts_no_others(tmp_path, monkeypatch):
    holder = 'trap "sleep 0.2; rm lock; exit" TERM; touch lock; echo locked; while :; do sleep 1; done'
    words = ["sh", "-c", 'sh -c "$0" & sleep 600; touch continued; wait', holder]
    with subprocess.Popen(words, cwd=tmp_path, stdout=subprocess.PIPE) as old_copier:
        old_copier.stdout.readline()

        def in_slice(*_names):
            family = [old_copier, *psutil.Process(old_copier.pid).children(recursive=True)]
            return list(filter(None, (processes.find(member.pid) for member in family)))

        monkeypatch.setattr(units, "processes", in_slice)
        units.end_children_first("mail", "far", patience_s=60)
    assert not (tmp_path / "lock").exists()
    assert not (tmp_path / "continued").exists()


def test_a_start_forgets_the_report_of_an_earlier_copier(world):
    world.reporter.report(FarFacts(server="oslo", good_ms=5, taken_over=False))
    agent.start(world.call)
    agent.monitor(world.call)
    assert (world.far["good_ms"], world.far["taken_over"]) == (0, None)


@pytest.mark.parametrize("server", ["-oProxyCommand=x", "a b", "a;b", "oslo:22", "::1 ::2", ""])
def test_a_server_is_only_a_name_or_an_address(server):
    assert agent.server_problem(server)
    assert not agent.server_problem("far.example.org") and not agent.server_problem("2001:db8::9")
