"""hamailctl as a process of its own: start-up, following, pipes, a daemon that does not answer."""

import json
import os
import signal
import socket
import subprocess
import sys
import time

import pytest
from click.testing import CliRunner

from hamail.cli.main import COMMANDS, cli
from tests import ROOT
from tests.steady import PATIENCE_S
from tests.unit.api.fake import T0, serving
from tests.unit.cli.status_samples import headline_of


def hamailctl(path, *words):
    env = {**os.environ, "HAMAIL_SOCKET": str(path), "PYTHONPATH": str(ROOT)}
    return [sys.executable, "-m", "hamail.cli.main", *words], env


def test_status_loads_no_other_command_and_no_large_library(backend, path):
    code = (
        "import atexit, sys, hamail.cli.main\n"
        "atexit.register(lambda: print(*sys.modules, file=sys.stderr))\n"
        "hamail.cli.main.main()"
    )
    with serving(backend, path):
        command = [sys.executable, "-c", code, "--socket", str(path), "status"]
        done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=True)
    loaded = set(done.stderr.split())
    assert headline_of(backend) in done.stdout
    assert [name for name, place in COMMANDS.items() if place.partition(":")[0] in loaded] == ["status"]
    assert not loaded & {"http.client", "ssl", "asyncio", "cryptography", "rich", "hamail.config"}


def test_every_command_is_listed_under_its_own_name():
    assert [command.name for command in cli.commands.values()] == list(COMMANDS)


def test_events_follow_prints_what_happens_and_survives_a_restart(backend, path):
    command, env = hamailctl(path, "events", "-f", "--json")
    with serving(backend, path):
        process = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        try:
            assert [json.loads(process.stdout.readline())["index"] for _ in range(3)] == [16, 18, 20]
            runner = CliRunner().invoke(cli, ["--socket", str(path), "clear", "mail"])
            assert runner.exit_code == 0
            assert json.loads(process.stdout.readline())["sentence"] == "failures forgotten"
        finally:
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE_S) == 130
            assert "Traceback" not in process.stderr.read()
            process.stdout.close()
            process.stderr.close()


def test_closed_pipe_is_not_a_traceback(backend, path):
    command, env = hamailctl(path, "events", "-f")
    with serving(backend, path):
        process = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        process.stdout.readline()
        process.stdout.close()
        CliRunner().invoke(cli, ["--socket", str(path), "clear", "mail"])
        _, err = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 1 and "Traceback" not in err and "Exception" not in err


@pytest.mark.slow
def test_watch_shows_changes(backend, path):
    command, env = hamailctl(path, "status", "--watch", "--json")
    with serving(backend, path):
        process = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True)
        try:
            assert json.loads(process.stdout.readline())["applied"] == 20
            CliRunner().invoke(cli, ["--socket", str(path), "clear", "mail"])
            assert json.loads(process.stdout.readline())["applied"] == 21
        finally:
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE_S) == 130
            process.stdout.close()


def test_silent_daemon_does_not_hang_the_cli(path, monkeypatch):
    monkeypatch.setattr("hamail.api.client.ANSWER_TIMEOUT_MS", 100)
    monkeypatch.setattr("hamail.api.client.ControlClient.__init__.__defaults__", (str(path), 200))
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen()
    result = CliRunner().invoke(cli, ["--socket", str(path), "status"])
    listener.close()
    assert result.exit_code == 1 and "0.2 s" in result.stderr


def test_fake_clock_is_what_the_golden_texts_assume():
    assert time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(T0 / 1000)) == "2026-11-18 11:06:40"
