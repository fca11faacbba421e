"""hamailctl plan, what status adds to it, and the live screen, against the real control server."""

import json
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from fcntl import ioctl
from functools import partial

import msgspec
import pytest

from hamail.cli.views import watch
from hamail.cli.views.status_details import compute_risks_and_restrictions
from hamail.core.model.drills import DrillRecord, Incident
from hamail.core.model.plan import ServiceImpact
from hamail.core.model.state import Event, Phase, ScheduledMove, TimedSetting
from simulator.faults.clients import clients_shut_out
from simulator.faults.commands import standby
from simulator.spec import cluster
from tests import ROOT
from tests.screens import mentions
from tests.steady import PATIENCE_S
from tests.unit.api.fake import ONE_MOVE, T0, serving
from tests.unit.cli.status_samples import headline_of
from tests.unit.core.forecasts import foretold, running, situation


@pytest.fixture
def run(run):
    return partial(run, columns=80)


# --- plan -------------------------------------------------------------------------------------------------------------


def test_plan_says_what_would_be_done_and_why(run, backend, screen):
    before = backend.st
    code, out, _ = run("plan", "--if", "node-down=n1")
    assert code == 0
    assert mentions(out, "node-down=n1", "ipmi", "527 ms")
    assert mentions(out.splitlines()[0], "mail", "n2"), "the answer comes first"
    screen(out)
    assert max(map(len, out.splitlines())) <= 80
    assert backend.st == before and not backend.submitted, "nothing is done"


def test_plan_ends_with_6_when_service_would_not_go_on(run, screen):
    code, out, _ = run("plan", "--if", "node-down=n1", "--if", "fence-fails=ipmi")
    assert code == 6
    screen(out)
    assert "hamailctl fence confirm n1" in " ".join(out.split())
    body = json.loads(run("plan", "--if", "node-down=n1", "--if", "fence-fails=ipmi", "--json")[1])
    assert (body["schema"], body["continues"]) == ("hamail/plan/1", False)


def test_plan_without_a_supposition_tells_what_comes_next(run, screen):
    code, out, _ = run("plan")
    assert code == 0 and json.loads(run("plan", "--json")[1])["continues"]
    screen(out)


def test_facts_are_shown_on_demand(run, screen):
    short, full = (run("plan", "--if", "node-down=n1", *more)[1] for more in ((), ("--facts",)))
    assert set(short.splitlines()) < set(full.splitlines()) and full.count("ipmi") > short.count("ipmi")
    screen(full)


@pytest.mark.parametrize("saver", [("plan", "--save-state"), ("status", "--save")])
def test_a_saved_state_gives_the_same_plan(run, tmp_path, saver):
    file = tmp_path / "state.json"
    assert run(*saver, str(file))[0] == 0
    assert file.stat().st_mode & 0o777 == 0o600
    live = json.loads(run("plan", "--if", "node-down=n1", "--json")[1])
    saved = json.loads(run("plan", "--state", str(file), "--if", "node-down=n1", "--json")[1])
    assert saved == live


@pytest.mark.parametrize(
    "content", [None, b"", b"{}", b"[" * 100_000, b"\xff\xfe"], ids=["missing", "empty", "no fields", "deep", "binary"]
)
def test_what_is_no_saved_state_is_said(run, tmp_path, content, screen):
    file = tmp_path / "state.json"
    if content is not None:
        file.write_bytes(content)
    code, _, err = run("plan", "--state", str(file))
    assert code == 2 and str(file) in err
    screen(err)


def test_a_saved_state_of_another_kind(run, tmp_path):
    file = tmp_path / "state.json"
    run("plan", "--save-state", str(file))
    file.write_text(file.read_text().replace("hamail/situation/1", "hamail/situation/9"))
    code, _, err = run("plan", "--state", str(file))
    assert code == 2 and "hamail/situation/9" in err


def test_suppositions_are_checked(run):
    code, _, err = run("plan", "--if", "node-down=n9")
    assert code == 2 and mentions(err, "'n9'", "n1, n2, n3", "hamailctl plan --help")
    assert run("plan", *["--if=node-down=n1"] * 17)[0] == 2


# --- status -----------------------------------------------------------------------------------------------------------


def test_status_tells_which_single_failure_ends_in_an_outage(run, backend, screen):
    backend.node_changes["n2"] = {"alive": False, "suspected": True, "silent_ms": 9000, "ready": False}
    backend.group_changes = {"successors": ()}
    out = run("status", "-v")[1]
    risks = [line for line in out.splitlines() if line.startswith(" - ")]
    assert len(risks) == 4 and mentions(risks[-1], "vip", "storage", "postfix", "dovecot"), "one line for all resources"
    screen(out)
    body = json.loads(run("status", "--json")[1])
    assert not body["risks"][0]["continues"]
    assert body["schema"] == "hamail/status/2"


def test_status_tells_of_drills_incidents_schedules_and_limits(run, backend, screen):
    term = TimedSetting(since=3, since_ms=T0, until_ms=T0 + 7_200_000, actor="root", reason="noisy disk")
    group = msgspec.structs.replace(backend.st.group("mail"), bans={"n2": term})
    drill = DrillRecord(id="d1", name="switchover", group="mail", at_ms=T0, verdict="passed", rto_ms=1800, rpo=0)
    backend.st = msgspec.structs.replace(
        backend.st, groups={"mail": group}, drills=(drill,),
        incidents=(Incident(id=4, title="slow mail", opened_ms=T0, actor="root", since=4),),
        scheduled=(ScheduledMove(id=9, group="mail", target="n2", due_ms=T0 + 3_600_000, actor="root"),),
    )  # fmt: skip
    out = run("status", "-v", columns=160)[1]
    assert mentions(out, "1.80 s", "slow mail", "2026-11-18 12:06:40 UTC", "2026-11-18 13:06:40 UTC", "noisy disk")
    screen(out)
    body = json.loads(run("status", "--json")[1])
    assert (body["last_drill"]["id"], body["limits"][0]["what"], body["scheduled"][0]["id"]) == ("d1", "ban", 9)


def test_status_of_a_group_that_is_down_does_not_list_what_could_take_it_down(run, backend):
    backend.node_changes["n2"] = {"alive": False, "suspected": True, "silent_ms": 9000, "ready": False}
    assert "\n - n1 " in run("status", "-v")[1]
    backend.group_changes = {"phase": Phase.IDLE, "owner": None}
    code, out, _ = run("status", "-v")
    assert code == 1 and "\n - " not in out


def shut_users_out(world):
    clients_shut_out(world, "n1", 30_000)
    world.run_ms(28_000)


def break_postfix_without_a_spare(world):
    standby(world, "n2", 28_000)
    world.run_ms(1000)
    machine = world.machines["n1"]
    machine.start_fails.add("postfix")
    machine.executor.crash_resource("mail", "postfix")
    world.run_ms(9000)
    machine.start_fails.clear()


@pytest.mark.parametrize("fault", [shut_users_out, break_postfix_without_a_spare])
def test_the_plan_does_not_call_an_active_group_served_while_it_is_not(run, tmp_path, screen, fault):
    world = running(cluster(detection_ms=5000))
    fault(world)
    seen = situation(world)
    for supposed in ((), ("node-down=n2",), ("node-down=n3",)):
        told = foretold(seen, *supposed)
        assert (told.continues, told.groups[0].service) == (False, ServiceImpact.DOWN)
    assert not compute_risks_and_restrictions(seen).risks

    (tmp_path / "state.json").write_bytes(msgspec.json.encode(seen))
    code, out, _ = run("plan", "--state", str(tmp_path / "state.json"))
    assert code == 6
    screen(out)

    world.run_ms(20_000)
    assert foretold(situation(world)).groups[0].service is ServiceImpact.UNINTERRUPTED


def test_the_plan_assumes_that_a_move_ends_an_outage_of_the_clients():
    world = running(cluster(detection_ms=5000))
    shut_users_out(world)
    told = foretold(situation(world), "switchover=mail@n2").groups[0]
    assert (told.after, told.service) == ("n2", ServiceImpact.INTERRUPTED)


# --- the live screen --------------------------------------------------------------------------------------------------


def live_screen(backend, columns=80, lines=24, events=None):
    situation = backend.situation()
    many = [Event(index=n, at_ms=T0 + n, kind="note", sentence=f"event {n} " + "words " * 20) for n in range(50)]
    shown = watch.render_screen(backend.status(), situation, many if events is None else events, (columns, lines))
    return [line.plain for line in shown]


@pytest.mark.parametrize("columns", [60, 80, 200])
@pytest.mark.parametrize("lines", [10, 24, 60])
@pytest.mark.parametrize("bad", [False, True])
def test_the_screen_fits(backend, columns, lines, bad):
    if bad:
        backend.node_changes["n2"] = {"alive": False, "suspected": True, "silent_ms": 9000, "ready": False}
        backend.st = msgspec.structs.replace(backend.st, incidents=tuple(
            Incident(id=n, title="words " * 20, opened_ms=T0, actor="root", since=n) for n in range(9)
        ))  # fmt: skip
    shown = live_screen(backend, columns, lines)
    assert len(shown) <= lines
    assert max(map(len, shown)) <= columns
    assert headline_of(backend)[:30] in shown[0]
    assert any("event 49" in line for line in shown), "the newest event is always there"


def test_the_screen_shows_the_nodes_when_one_of_them_is_lost(backend):
    """What one more failure would do took up all the lines of a terminal with 24, and the table of nodes had none."""
    backend.node_changes["n2"] = {"alive": False, "suspected": True, "silent_ms": 9000, "ready": False}
    assert any(line.startswith("n2 ") and "9 s" in line for line in live_screen(backend))


def test_the_screen_shows_how_far_a_move_is(backend, screen):
    move = msgspec.structs.replace(
        ONE_MOVE, id=30, result="running", source="n1", target="n2", started_at_ms=T0 + 3_599_000,
        stamps={"detected": T0 + 3_599_000, "decided": T0 + 3_599_010},
    )  # fmt: skip
    fencing = msgspec.structs.replace(
        backend.st.group("mail"), phase=Phase.FENCING, move=30, since_ms=T0 + 3_599_000
    )  # fmt: skip
    backend.st = msgspec.structs.replace(backend.st, moves=(ONE_MOVE, move), groups={"mail": fencing})
    text = "\n".join(live_screen(backend))
    assert mentions(text, "30", "n1 -> n2 (node lost)", "1.00 s", "2.00 s")
    screen(text)


@pytest.mark.slow
@pytest.mark.parametrize("key", [b"q", None])
def test_the_live_view_leaves_the_terminal_as_it_was(backend, path, key):
    master, slave = pty.openpty()
    ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    env = {**os.environ, "HAMAIL_SOCKET": str(path), "TERM": "xterm-256color", "PYTHONPATH": str(ROOT)}
    env = {name: value for name, value in env.items() if name not in ("COLUMNS", "LINES")}
    with serving(backend, path):
        command = [sys.executable, "-m", "hamail.cli.main", "status", "--watch"]
        process = subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave, env=env, cwd=ROOT)
        os.close(slave)
        seen, interrupted, deadline_s = b"", False, time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline_s:
            if select.select([master], [], [], 0.1)[0]:
                try:
                    seen += os.read(master, 65536)
                except OSError:  # it has ended, and all its output has been read
                    break
            if headline_of(backend).encode() in seen and not interrupted:
                interrupted = True
                os.write(master, key) if key else process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == (0 if key else 130)
    assert termios.tcgetattr(master)[3] & termios.ECHO
    os.close(master)
    assert seen.count(b"\x1b[?1049h") == 1, "it has the other screen"
    assert b"\x1b[?1049l" in seen and b"\x1b[?25h" in seen, "and gives both back"
    assert b"Traceback" not in seen
