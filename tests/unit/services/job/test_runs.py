"""One run of a job, its record, and what a stop or a time limit does to it. systemd is a fake."""

import os
import shutil
import signal
import subprocess
import time
from contextlib import nullcontext
from datetime import datetime
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from hamail.ocf import saved_state, systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.services.backup import agent as backup_agent
from hamail.services.job import runner, schedule, scheduler, units
from hamail.services.job.schedule import Job, Record
from hamail.services.job.scheduler import launch as real_launch
from hamail.system import processes
from hamail.system.packages import package_manager


@pytest.fixture
def job(tmp_path, monkeypatch):
    (tmp_path / "mail").mkdir()
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "run")
    monkeypatch.setattr(scheduler, "mounted_at", lambda _: "a mount")
    monkeypatch.setattr(scheduler, "run_with_deadline", lambda work, _limit_s: work())
    monkeypatch.setattr(scheduler, "launch", Mock())
    monkeypatch.setattr(systemd_units, "systemctl", Mock())
    monkeypatch.setattr(systemd_units, "bus", Mock(SystemdError=OSError))
    monkeypatch.setattr(systemd_units, "CGROUP_ROOTS", (tmp_path / "cgroup",))
    monkeypatch.setattr(package_manager, "WHILE_DPKG_RUNS", tmp_path / "tmp.i")
    monkeypatch.setattr(os, "fchown", lambda *_: None)
    made = Job(group="mail", name="job", mounts=[str(tmp_path / "mail")], every_s=3600)
    scheduler.start(call_for(made))
    return replace(made, command=["touch", str(tmp_path / "ran")])


def call_for(job, values=None):
    meta = {"hamail_group": job.group, "hamail_mounts": job.mounts[0]}
    environ = {f"OCF_RESKEY_CRM_meta_{name}": value for name, value in meta.items()}
    return Call("monitor", environ | {"OCF_RESOURCE_INSTANCE": job.name}, values or {}, 1000)


def run(job, attempts=1):
    scheduler.remember(job, Record(attempts=attempts))
    runner.run(job)
    return schedule.load(scheduler.note_file(job, "record"))


def has_run(job):
    return os.path.exists(job.command[-1])


def test_a_run_is_recorded_on_the_storage_before_it_begins_and_when_it_has_ended(job):
    job = replace(job, command=["cp", str(job.file), job.command[-1]])
    record = run(job)
    assert (record.error, record.attempts) == ("", 0) and schedule.load(job.file) == record
    assert schedule.load(job.file.parents[2] / "ran").attempts == 1
    assert job.file.parent.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("script", "cause"), [("echo a; echo hamailctl: why >&2; echo; exit 1", "why"), ("exit 1", ""), ("kill -9 $$", "9")]
)
def test_a_failed_run_has_its_cause(job, script, cause):
    record = run(replace(job, command=["sh", "-c", script]))
    assert record.error and record.error.endswith(cause) and record.failing_since


def test_nothing_runs_without_an_attempt_after_a_stop_or_without_the_storage(job, monkeypatch):
    run(job, attempts=0)
    scheduler.remember(job, Record(attempts=1))
    scheduler.stop(call_for(job))
    runner.run(job)
    job.file.unlink()
    monkeypatch.setattr(scheduler, "mounted_at", lambda _: None)
    assert run(job).error
    assert not has_run(job) and not job.file.exists()


def test_a_record_that_cannot_be_written_is_a_failure_and_follows_no_link(job, tmp_path):
    (tmp_path / "elsewhere").mkdir()
    job.file.parent.symlink_to(tmp_path / "elsewhere")
    assert run(job).error and has_run(job)
    assert not os.listdir(tmp_path / "elsewhere")


@pytest.mark.parametrize(
    "state", [{"down": False}, {"kind": "forking"}, {"load": "not-found"}, {"exit_code": 1}, {}], ids=str
)
def test_a_unit_runs_only_in_the_jobs_slice_and_only_if_it_is_idle(job, monkeypatch, tmp_path, state):
    unit = SimpleNamespace(**{"load": "loaded", "kind": "oneshot", "down": True, "exit_code": 0} | state)
    monkeypatch.setattr(systemd_units, "BOOTED", tmp_path)
    monkeypatch.setattr(systemd_units, "query_state", lambda _: unit)
    monkeypatch.setattr(systemd_units, "last_journal_error", lambda *_: "cause")
    monkeypatch.setattr(systemd_units, "reset_failed", Mock())
    monkeypatch.setattr(runner.programs, "run", lambda *_: SimpleNamespace(code=unit.exit_code))
    assert bool(run(replace(job, unit="purge.service")).error) == bool(state)
    if not state:
        assert f"Slice={units.slice_name('mail', 'job')}" in runner.drop_in("purge.service").read_text().splitlines()


@pytest.fixture
def running(job, monkeypatch):
    """A process in the job's slice."""
    with subprocess.Popen(["sleep", "600"]) as child:
        process = processes.find(child.pid)
        monkeypatch.setattr(units, "processes", lambda *_: [process] if child.poll() is None else [])
        scheduler.remember(job, Record(attempts=1))
        saved_state.write_note(scheduler.note(job, "launched"))
        yield child
        child.terminate()


def test_a_stop_kills_the_run(job, running):
    scheduler.stop(call_for(job))
    assert running.wait(60) == -signal.SIGKILL
    assert scheduler.probe(call_for(job)) == Code.NOT_RUNNING


def test_a_run_is_not_launched_twice_and_is_killed_only_at_its_limit(job, running):
    assert not scheduler.advance(call_for(job), job).error
    assert running.poll() is None
    assert scheduler.advance(call_for(job), replace(job, limit_s=-1)).error
    assert running.wait(60) == -signal.SIGKILL and not scheduler.launch.called


def test_the_time_of_a_start_is_never_rounded_into_the_future(job, monkeypatch):
    for module in (saved_state, scheduler):
        monkeypatch.setattr(module, "boottime_s", lambda: 1000.0009)
    scheduler.start(call_for(job))
    assert 0 < scheduler.started_s(job) <= scheduler.boottime_s()


def test_a_start_forgets_this_nodes_old_copy_of_the_record(job):
    scheduler.remember(job, Record(error="from an earlier time on this node"))
    scheduler.start(call_for(job))
    assert not scheduler.advance(call_for(job), job).error


@pytest.mark.parametrize(("last_step_s_ago", "is_launched"), [(0, False), (3600, True), (-3600, True)])
def test_a_job_waits_for_dpkg_unless_that_is_stuck(job, last_step_s_ago, is_launched):
    stepped_at = time.time() - last_step_s_ago
    package_manager.WHILE_DPKG_RUNS.touch()
    os.utime(package_manager.WHILE_DPKG_RUNS, (stepped_at, stepped_at))
    assert not scheduler.advance(call_for(job), job).error
    assert scheduler.launch.called == is_launched
    package_manager.WHILE_DPKG_RUNS.unlink()
    scheduler.advance(call_for(job), job)
    assert scheduler.launch.called


def test_a_launch_that_fails_is_reported(job):
    scheduler.launch.side_effect = Failure(Code.GENERIC, "no systemd")
    assert scheduler.advance(call_for(job), job).error


@pytest.mark.parametrize(("up_since", "is_due"), [(50, False), (150, True)])
def test_a_failed_job_gets_another_try_after_a_move(job, up_since, is_due):
    assert schedule.is_due(job, Record(began_at=100, ended_at=100, error="x"), 200, up_since) == is_due


def test_a_backup_from_the_future_does_not_end_a_failure(job):
    scheduler.remember(job, Record(error="x", began_at=1, ended_at=1))
    assert scheduler.advance(call_for(job), job, done_at=1e11).error


def test_the_slices_of_groups_and_jobs_do_not_overlap():
    assert units.slice_name("mail-a") != units.slice_name("mail", "a")


def test_the_backup_agent_runs_a_scheduled_backup_of_its_own_repository(job, monkeypatch):
    scheduler.remember(job, Record(began_at=1))
    reported = Mock()
    monkeypatch.setattr(backup_agent, "report_job", reported)
    monkeypatch.setattr(backup_agent, "report_backup", Mock())
    call = Mock(wraps=call_for(job), probe=False, values={"every": "2h"}, environ=call_for(job).environ)
    backup_agent.monitor(call)
    (launched,) = scheduler.launch.call_args.args
    assert launched.command[1:] == ["backup", "run", "--scheduled", "--group=mail", "--repository=job"]
    assert launched.every_s == 7200 and launched.retry_s
    monkeypatch.setattr(scheduler, "mounted_at", lambda _: None)
    monkeypatch.setattr(scheduler, "run_with_deadline", Mock(side_effect=scheduler.ProbeFailed("not mounted")))
    assert backup_agent.monitor(call) is None and reported.call_args.args[1]


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_a_backup_with_a_time_waits_for_it_and_reports_its_longest_gap(job, monkeypatch):
    reported = Mock()
    monkeypatch.setattr(backup_agent, "report_job", Mock())
    monkeypatch.setattr(backup_agent, "report_backup", reported)

    def monitor(at, moment):
        """Return the number of runs that have begun, and the gap in hours."""
        monkeypatch.setattr(time, "time", datetime.fromisoformat(f"{moment}Z").timestamp)
        backup_agent.monitor(call_for(job, {"at": at, "every": "1h"}))
        return schedule.load(scheduler.note_file(job, "record")).attempts, reported.call_args.args[1].every_s / 3600

    assert monitor("Mon..Fri 03:30 UTC", "2030-01-01 00:00") == (0, 72)
    assert monitor("03,12:30 UTC", "2030-01-01 01:00") == (0, 15)
    with patch.object(schedule.commands, "run", side_effect=AssertionError("an idle monitor starts a program")):
        assert monitor("03,12:30 UTC", "2030-01-01 03:29") == (0, 15)
    assert monitor("03,12:30 UTC", "2030-01-01 03:30") == (1, 15)
    with pytest.raises(Failure):
        backup_agent.validate(call_for(job, {"at": "25:00"}))


@pytest.mark.parametrize("exit_code", [0, 1])
def test_the_runner_starts_in_the_jobs_slice(job, monkeypatch, exit_code):
    systemd_run = Mock(return_value=Mock(code=exit_code))
    monkeypatch.setattr(scheduler.commands, "run", systemd_run)
    with pytest.raises(Failure) if exit_code else nullcontext():
        real_launch(job)
    assert f"--slice={units.slice_name('mail', 'job')}" in systemd_run.call_args.args[0]


def test_a_command_moves_into_its_groups_slice(monkeypatch, tmp_path):
    move = Mock()
    monkeypatch.setattr(systemd_units, "systemd_runs", lambda: True)
    monkeypatch.setattr(units.unit_inhibit, "FOLDER", tmp_path)
    monkeypatch.setattr(os, "posix_spawn", Mock())
    monkeypatch.setattr(units, "move_to_scope", move)
    units.join_group("mail")
    assert move.call_args.args[0] == units.slice_name("mail")
