"""Detached work goes on without its terminal, and a repeated command follows it. The processes are real."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from hamail.admin.procedure.exit_codes import ExitCode
from hamail.system import locks, work_records
from hamail.system.waiting import wait_until
from tests import ROOT

LIMIT_S = 120


class Command:
    def __init__(self, folder):
        words = [sys.executable, "-m", "tests.unit.procedures.slow_example", folder]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(words, cwd=ROOT, stdin=pipe, stdout=pipe, text=True, start_new_session=True)
        self.workers = []

    def read_until(self, wanted):
        assert any(line == f"{wanted}\n" for line in iter(self.process.stdout.readline, ""))
        self.workers = psutil.Process(self.process.pid).children()

    def agree(self):
        self.read_until("question")
        self.process.stdin.write("y\n")
        self.process.stdin.flush()

    def signal_from_terminal(self, number):
        os.killpg(self.process.pid, number)

    def end(self):
        output = self.process.communicate(timeout=LIMIT_S)[0]
        return self.process.returncode, output.splitlines()[-1:]


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(work_records, "FOLDER", tmp_path / "records")
    commands = []

    def start():
        commands.append(Command(tmp_path))
        return commands[-1]

    yield start
    for command in commands:
        command.process.kill()
        for worker in command.workers:
            with suppress(psutil.NoSuchProcess):
                worker.kill()
        command.process.communicate()


@pytest.fixture
def stopping(start, tmp_path):
    """A command that has reached its step of no return."""
    (tmp_path / "prepare").touch()
    command = start()
    command.agree()
    command.read_until("stop")
    return command


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP])
def test_whatever_happens_to_the_terminal_the_work_is_finished(stopping, tmp_path, number):
    stopping.signal_from_terminal(number)
    if number != signal.SIGSTOP:
        assert stopping.end()[0] != ExitCode.DONE
    assert [work.running for work in work_records.read_all()] == [True]
    (tmp_path / "stop").touch()
    assert wait_until(lambda: not locks.is_locked(tmp_path / "run/machine.lock"), LIMIT_S, 0.01)
    assert (tmp_path / "finished").exists()
    assert work_records.read_all() == []


@pytest.mark.slow
def test_a_repeated_command_follows_the_work_and_reports_its_result(start, stopping, tmp_path):
    stopping.signal_from_terminal(signal.SIGHUP)
    repeated = start()
    repeated.read_until("stop")
    (tmp_path / "stop").touch()
    assert repeated.end() == (ExitCode.DONE, ["prepare stop"])


@pytest.mark.slow
def test_a_result_that_nobody_has_seen_is_reported_once_in_place_of_new_work(start, stopping, tmp_path):
    stopping.signal_from_terminal(signal.SIGKILL)
    stopping.end()
    (tmp_path / "stop").touch()
    assert wait_until(lambda: not locks.is_locked(tmp_path / "run/machine.lock"), LIMIT_S, 0.01)
    assert start().end() == (ExitCode.DONE, ["prepare stop"])
    start().read_until("question")


def test_ctrl_c_before_the_step_of_no_return_undoes_the_work(start, tmp_path):
    command = start()
    command.agree()
    command.read_until("prepare")
    command.signal_from_terminal(signal.SIGINT)
    assert command.end()[0] == ExitCode.FAILED
    assert (tmp_path / "undone").exists()
    assert (tmp_path / "steps").read_text() == "prepare\n"


def test_a_hang_up_at_the_question_is_no_yes(start, tmp_path):
    command = start()
    command.read_until("question")
    command.signal_from_terminal(signal.SIGHUP)
    assert wait_until(lambda: not locks.is_locked(tmp_path / "run/machine.lock"), LIMIT_S, 0.01)
    assert not (tmp_path / "steps").exists()


@pytest.mark.slow
def test_a_killed_worker_is_reported_and_its_work_stays_on_record(stopping):
    (worker,) = stopping.workers
    worker.kill()
    assert stopping.end()[0] == ExitCode.FAILED
    assert [(work.command, work.running) for work in work_records.read_all()] == [("hamailctl example", False)]


def test_the_holder_of_a_lock_is_named_even_if_it_has_inherited_it(stopping, tmp_path):
    (worker,) = stopping.workers
    with pytest.raises(locks.LockBusy) as busy, locks.locked(tmp_path / "run/machine.lock", wait_s=0):
        pass
    assert str(worker.pid) in busy.value.reason
