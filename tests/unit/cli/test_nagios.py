"""`hamailctl status --nagios` keeps to the convention for plug-ins, whatever happens."""

import re
import socket
import subprocess
import sys

import pytest
from msgspec.structs import replace

from hamail.api import client
from hamail.cli import nagios
from hamail.core.model.alerts import Alert
from hamail.core.model.state import Phase, Severity
from simulator.scenario.script import Script
from tests import ROOT
from tests.unit.api.fake import SCENES
from tests.unit.cli import status_stories_kit

OK, WARNING, CRITICAL, UNKNOWN = range(4)
LINE = re.compile(r"HAMAIL ([A-Z]+) - [^|\n]+?( \|( \w+=\d+;;;0(;\d+)?)+)?\n")


def verdict(code, out, err):
    found = LINE.fullmatch(out)
    assert found and found[1] == nagios.STATES[code] and not err, (out, err)
    assert len(out.encode()) < 1024 and bool(found[2]) == (code != UNKNOWN)
    return code


def with_alert(backend, severity, text="something new", subject="n2"):
    alert = Alert(name="of-a-later-version", severity=severity, subject=subject, text=text, next_step="")
    status = replace(backend.status(), alerts=(alert,))
    backend.status = lambda: status


@pytest.mark.parametrize(("scene", "code"), [("well", OK), ("degraded", WARNING), ("down", CRITICAL)])
def test_the_line(run, backend, scene, code, screen):
    SCENES[scene](backend)
    result = run("status", "--nagios")
    assert verdict(*result) == code
    screen(result[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("story", "code"),
    [
        ("cut n2\nwait 20s", WARNING),
        ("cut n3\nwait 20s", WARNING),
        ("standby n2\nwait 1s", WARNING),
        ("maintenance on\nwait 2s", WARNING),
        ("stop group mail\nwait 10s", WARNING),
        ("device pdu fails\ncut n1\nwait 30s", CRITICAL),
    ],
)
def test_what_has_happened(run, backend, story, code):
    status = status_stories_kit.seen(story, by="n1" if "n3" in story else "n3")
    backend.status = lambda: status
    assert verdict(*run("status", "--nagios")) == code


@pytest.mark.slow
def test_a_switchover_is_never_critical(run, backend, monkeypatch):
    script = Script()
    monkeypatch.setattr(
        status_stories_kit, "Script", lambda: script
    )  # Each step goes on in the same simulated cluster.
    status_stories_kit.backend("switchover mail to n2")
    codes = {}
    for _ in range(60):
        status = status_stories_kit.backend("wait 50ms", begin="").status()
        backend.status = lambda status=status: status
        codes.setdefault(status.groups[0].phase, set()).add(verdict(*run("status", "--nagios")))
    assert codes[Phase.STOPPING] == codes[Phase.STARTING] == {WARNING}
    assert CRITICAL not in set().union(*codes.values()) and verdict(*run("status", "--nagios")) == OK


@pytest.mark.parametrize(("severity", "code"), [(Severity.WARNING, WARNING), (Severity.CRITICAL, CRITICAL)])
def test_any_alert_counts_and_cannot_break_the_line(run, backend, severity, code):
    with_alert(backend, severity, "first | second\nthird " + "ü" * 2000)
    result = run("status", "--nagios")
    assert verdict(*result) == code and "first / second third" in result[1]
    assert f"critical={int(code == CRITICAL)};" in result[1] and f"warnings={int(code == WARNING)};" in result[1]


@pytest.mark.parametrize(
    "line",
    [
        *(f"status --nagios {more}" for more in ("--wrong", "--json", "--watch", "--strict", "--html -", "no|group")),
        *("status --json --wrong --nagios", "status --nagios=1", "--nagios status", "statsu --nagios"),
    ],
)
def test_wrong_usage_is_unknown(run, line):
    assert verdict(*run(*line.split())) == UNKNOWN


@pytest.mark.parametrize("error", [PermissionError, ConnectionRefusedError, ZeroDivisionError])
def test_without_an_answer_it_is_unknown(run, monkeypatch, error):
    def connect(_):
        raise error

    monkeypatch.setattr(client.HttpExchange, "connect", connect)
    assert verdict(*run("status", "--nagios")) == UNKNOWN


def test_a_hamaild_that_hangs_is_unknown(run, tmp_path, monkeypatch):
    monkeypatch.setattr(nagios, "TIMEOUT_MS", 50)
    with socket.create_server(str(tmp_path / "deaf"), family=socket.AF_UNIX):
        assert verdict(*run("--socket", str(tmp_path / "deaf"), "status", "--nagios")) == UNKNOWN


@pytest.mark.slow
def test_as_a_process(run, path, tmp_path):
    for place, code in ((path, OK), (tmp_path / "none", UNKNOWN)):
        words = [sys.executable, "-m", "hamail.cli.main", "--socket", place, "status", "--nagios"]
        done = subprocess.run(words, capture_output=True, text=True, cwd=ROOT, check=False)
        assert verdict(done.returncode, done.stdout, done.stderr) == code
