"""At a shutdown, hamail's copies are disconnected by force and go down, and nothing else is touched."""

import shlex
import subprocess

import pytest

from hamail.entry_points import LAUNCHER, EntryPoint
from hamail.services.drbd import settings, shutdown
from hamail.system import programs
from hamail.system.programs import Result
from tests import ROOT
from tests.unit.services.drbd.agent_kit import EVENTS_8, EVENTS_9, HOSTS

OWN = settings.render_resource_file("r0", "/dev/drbd0", HOSTS)
FOREIGN = OWN.replace(settings.HANDLER, "/usr/lib/drbd/crm-fence-peer.sh")
DISCONNECT = "drbdsetup disconnect r0 1 --force"
DOWN = "drbdsetup down r0"


def changes(monkeypatch, dump=OWN, events=EVENTS_9, failing=""):
    answers = {"dump": dump, "events2": events, "show": "connection { _peer_node_id 1; }"}
    ran = []

    def run(words, _timeout_s):
        if words[1] not in answers:
            ran.append(" ".join(words))
        return Result(words[0], int(words[1] == failing), answers.get(words[1], "").encode())

    monkeypatch.setattr(programs, "run", run)
    monkeypatch.setattr(settings, "loaded_major_version", lambda: 9)
    assert shutdown.main() == bool(failing)
    return ran


def test_a_copy_breaks_its_link_by_force_before_it_goes_down(monkeypatch):
    assert changes(monkeypatch) == [DISCONNECT, DOWN]


def test_a_copy_that_is_still_connected_stays_up(monkeypatch):
    assert changes(monkeypatch, failing="disconnect") == [DISCONNECT]


def test_a_copy_without_a_link_only_goes_down(monkeypatch):
    assert changes(monkeypatch, events=EVENTS_9.replace("Connected", "StandAlone")) == [DOWN]


@pytest.mark.parametrize(
    "case",
    [{"dump": FOREIGN}, {"events": EVENTS_8}, {"events": ""}],
    ids=["another manager's resource", "a primary", "already down"],
)
def test_everything_else_is_left_alone(monkeypatch, case):
    assert not changes(monkeypatch, **case)


@pytest.mark.parametrize("system", ["stopping", "running", "degraded", ""])
def test_the_unit_runs_it_only_at_a_shutdown(system):
    lines = (ROOT / "systemd/hamail-agents.service").read_text().splitlines()
    (command,) = [line.removeprefix("ExecStopPost=-") for line in lines if LAUNCHER in line]
    shell, option, script = shlex.split(command.replace(LAUNCHER, "echo"))
    printed = subprocess.check_output([shell, option, f"systemctl() {{ echo {system}; }}; {script}"], text=True)
    assert (EntryPoint(shutdown.__name__).word in printed) == (system == "stopping")
