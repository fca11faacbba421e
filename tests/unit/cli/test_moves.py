"""hamailctl failover, restart, scheduled, cancel, and the preflight before each order: outputs and exit codes."""

import io
import itertools
import json
import threading
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest

from hamail.cli import order_progress
from hamail.cli.app import App, ExitCode
from hamail.cli.order_progress import ProgressLine, current_phase
from hamail.cli.views import layout
from hamail.core.model import log_commands as c
from hamail.core.model.base import Milestone
from hamail.core.model.client_access import ClientOutage, ClientView
from hamail.core.model.preflight import PhaseBudget, PreflightCheck, PreflightVerdict
from hamail.core.model.reason import reason
from hamail.core.model.state import Move, Trigger
from hamail.core.orders.preflight_checks import make_check
from hamail.core.wording import render_reason
from tests.screens import mentions
from tests.steady import PATIENCE_S
from tests.unit.api.fake import T0

WARNING = PreflightCheck(
    name="recent failure",
    verdict=PreflightVerdict.WARNING,
    reason="postfix of mail failed on n2 3 min ago",
    next_step="find out why, then hamailctl clear mail, or --force",
)
BAD = PreflightCheck(
    name="source", verdict=PreflightVerdict.BAD, reason="n1 is healthy", next_step="hamailctl switchover mail"
)


@pytest.fixture
def run(run):
    return partial(run, columns=80)


# --- preflight --------------------------------------------------------------------------------------------------------


def test_the_preflight_is_shown_before_the_question(run, backend, screen):
    code, out, err = run("switchover", "mail", typed="n\n")
    assert code == 4 and mentions(out, "n1 -> n2", "310 ms", "490 ms") and "[y/N]" in err
    screen(out, err)
    assert backend.submitted == []


@pytest.mark.parametrize(
    "words", [("switchover", "mail"), ("failover", "mail"), ("restart", "mail", "postfix"), ("standby", "n1")]
)
def test_dry_run_shows_and_does_nothing(run, backend, words, screen):
    code, out, _ = run(*words, "--dry-run")
    assert code == 0 and "--dry-run" in out
    screen(out)
    shown = json.loads(run(*words, "--dry-run", "--json")[1])
    assert shown["would_be_refused"] is False and shown["preflight"]["order"] == words[0]
    backend.checks = (BAD,)
    code, _, err = run(*words, "--dry-run")
    assert code == 3 and "  - n1 is healthy" in err
    code, out, _ = run(*words, "--dry-run", "--json")
    assert code == 3 and json.loads(out)["would_be_refused"] is True
    assert backend.submitted == []


@pytest.mark.parametrize(
    "words", [("switchover", "mail"), ("failover", "mail"), ("restart", "mail"), ("standby", "n1")]
)
def test_force_goes_on_in_spite_of_warnings_and_never_of_more(run, backend, words):
    backend.checks = (WARNING,)
    code, out, err = run(*words, "--yes")
    assert code == 3 and "WARNING" in out and mentions(err, "--force", WARNING.reason)
    assert backend.submitted == []
    assert run(*words, "--yes", "--force")[0] == 0
    assert len(backend.submitted) == 1
    backend.checks = (WARNING, BAD)
    code, _, err = run(*words, "--yes", "--force")
    assert code == 3 and "n1 is healthy" in err
    assert len(backend.submitted) == 1


# --- failover, restart ------------------------------------------------------------------------------------------------


def test_failover_says_what_may_be_lost_and_what_proof_is_needed(run, backend, screen):
    backend.loss = ("open client sessions drop", "mail that was acknowledged is on the shared storage and is kept")
    code, out, err = run("failover", "mail", typed="y\n")
    assert code == 0
    assert mentions(out, *backend.loss, "ipmi") and "[y/N]" in err
    screen(out, err)
    assert isinstance(backend.submitted[0], c.RequestFailover) and backend.submitted[0].target == "n2"


def test_restart_waits_for_its_end(run, backend, screen):
    code, out, _ = run("restart", "mail", "postfix", "--yes")
    assert code == 0 and mentions(out.splitlines()[-1], "postfix", "n1")
    screen(out.splitlines()[-1], name="done")
    assert backend.submitted[0].resource == "postfix"
    backend.restart_end = "n1 has not restarted postfix of mail: it exited with code 1."
    code, _, err = run("restart", "mail", "postfix", "--yes")
    assert code == 1 and "n1 has not restarted postfix of mail: it exited with code 1" in err
    assert json.loads(run("restart", "mail", "--yes", "--json")[1])["exit_code"] == 1
    backend.hold_steps = True
    code, _, err = run("restart", "mail", "--yes", "--timeout", "200ms")
    assert code == 5
    screen(err, name="in progress")


# --- later, and back --------------------------------------------------------------------------------------------------


def test_a_move_for_later_is_listed_and_called_off(run, backend, screen):
    code, out, _ = run("switchover", "mail", "--to", "n2", "--in", "2h", "--yes", "--reason", "new kernel")
    assert code == 0 and mentions(out, "n2", "2 h", "hamailctl cancel 21")
    screen(out, name="scheduled")
    assert backend.submitted[0].due_ms == T0 + 7_200_000
    code, out, _ = run("scheduled")
    assert code == 0 and "21" in out and "2026-11-18 13:06:40 UTC" in out and "new kernel" in out and "2 h" in out
    assert json.loads(run("scheduled", "--json")[1])["scheduled"][0]["target"] == "n2"
    shown = run("status", columns=120)[1]
    assert "2026-11-18 13:06:40 UTC" in shown
    code, out, _ = run("cancel", "21")
    assert code == 0 and not backend.st.scheduled
    screen(out, run("scheduled")[1], name="cancelled")


def test_a_refusal_of_today_does_not_keep_a_move_from_being_scheduled(run, backend, screen):
    backend.checks = (BAD,)
    code, out, err = run("switchover", "mail", "--in", "2h", typed="y\n")
    assert code == 0 and BAD.reason in out
    screen(err)
    assert len(backend.submitted) == 1


@pytest.mark.parametrize(
    ("checks", "more", "code"),
    [
        ((), (), 0),
        ((BAD,), (), 3),
        ((WARNING,), (), 3),
        ((WARNING,), ("--force",), 0),
        ((), ("--request", "r-1"), 0),
    ],
)
def test_a_dry_run_for_later_ends_as_it_would_today_and_schedules_nothing(run, backend, checks, more, code, screen):
    backend.checks = checks
    ended, out, err = run("switchover", "mail", "--in", "2h", "--dry-run", *more)
    assert (ended, backend.submitted) == (code, []) and mentions(out + err, *(check.reason for check in checks))
    screen(out, err)
    shown = json.loads(run("switchover", "mail", "--in", "2h", "--dry-run", "--json", *more)[1])
    assert shown["would_be_refused"] is (code == 3)


def test_at_and_in_exclude_each_other(run, backend):
    code, _, err = run("switchover", "mail", "--in", "2h", "--at", "03:00", "--yes")
    assert code == 2 and mentions(err, "--in", "--at")
    code, _, err = run("switchover", "mail", "--at", "tomorrow", "--yes")
    assert code == 2 and mentions(err, "'tomorrow'", '"2026-11-24 03:00"')
    assert backend.submitted == []


def test_cancel_follows_the_move_back(run, backend):
    backend.hold_steps = True
    code, _, err = run("switchover", "mail", "--yes", "--timeout", "100ms")
    assert code == 5 and "hamailctl cancel 21" in err
    backend.move_result = "cancelled"
    backend.move_detail = "mail was turned back to n1: root cancelled the move."
    carry_out = backend.carry_out

    def go_on_after(command):
        backend.hold_steps = False
        return carry_out(command)

    backend.carry_out = go_on_after
    code, out, err = run("cancel", "21")
    assert code == 0, err
    assert backend.move_detail.rstrip(".") in out


def test_a_switchover_that_was_cancelled_by_another_is_no_success(run, backend, screen):
    backend.move_result = "cancelled"
    backend.move_detail = "mail was turned back to n1: anna cancelled the move."
    code, _, err = run("switchover", "mail", "--yes")
    assert code == 1 and backend.move_detail.rstrip(".") in err
    screen(err)


def test_a_move_that_ended_elsewhere_than_asked_is_no_success(run, backend):
    backend.move_detail = "mail runs on n4 and not on n2, because n2 could not start it (postfix: no such user)."
    code, _, err = run("switchover", "mail", "--to", "n2", "--yes")
    assert code == 1 and "mail runs on n4 and not on n2" in err


def test_ctrl_c_leaves_the_move_running(run, backend, monkeypatch, screen):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(order_progress, "poll_events", interrupt)
    code, _, err = run("switchover", "mail", "--yes")
    assert code == 5 and len(backend.submitted) == 1
    screen(err)
    assert "hamailctl history 21" in err and "hamailctl cancel 21" in err


# --- progress ---------------------------------------------------------------------------------------------------------


def move(**changes):
    base = Move(
        id=7, group="mail", source="n1", target="n2", trigger=Trigger.SWITCHOVER, actor="anna", reason="",
        started_at_ms=0, stamps={"decided": 0},
    )  # fmt: skip
    return msgspec.structs.replace(base, **changes)


@pytest.mark.parametrize(
    ("changes", "phase", "named"),
    [
        ({}, "stop", ("n1",)),
        ({"trigger": Trigger.FAILOVER}, "fence", ("n1",)),
        ({"stamps": {"stopped": 1}}, "start", ("n1",)),
        ({"stamps": {"granted": 1}}, "start", ("n2",)),
        ({"stamps": {"granted": 1}, "failures": {"n2": "could not start it"}}, "start", ("n2",)),
        ({"cancelled": "anna cancelled the move."}, "stop", ()),
        ({"result": "done"}, "", ()),
    ],
)
def test_phases(changes, phase, named, screen):
    name, said = current_phase(move(**changes))
    assert name == phase and mentions(said, *named)
    screen(said)


def test_the_line_shows_phase_elapsed_and_budget():
    clock = [0]
    budget = (PhaseBudget(phase="stop", usual_ms=400, limit_ms=60_000), PhaseBudget(phase="start"))
    progress = ProgressLine(lambda: clock[0], budget)
    progress.set_phase("stop", "n1 stops it")
    clock[0] = 1500
    assert mentions(progress.render_line().plain, "n1 stops it", "1.50 s", "400 ms", "1 min")
    progress.set_phase("start", "n2 starts it")
    clock[0] = 2000
    assert mentions(progress.render_line().plain, "n2 starts it 500 ms", "2.00 s")


@pytest.mark.parametrize("as_json", [False, True])
def test_on_a_terminal_the_line_lives_at_the_bottom(monkeypatch, as_json):
    drawn, terminal = threading.Event(), io.StringIO()
    terminal.isatty, terminal.flush = lambda: True, lambda: terminal.tell() and drawn.set()
    monkeypatch.setattr("sys.stdout", terminal)
    monkeypatch.setattr(layout, "terminal_size", lambda: (80, 24))
    monkeypatch.setenv("TERM", "xterm")
    app, progress = App("/nowhere"), ProgressLine(lambda: 0)
    app.json = as_json
    progress.set_phase("stop", "working")
    with progress.display(app):
        assert as_json or drawn.wait(PATIENCE_S)
        app.print("a step")
    left = [line.rpartition(layout.ERASE_LINE)[2] for line in terminal.getvalue().split("\n")]
    assert (left, "working" in terminal.getvalue()) == (([""], False) if as_json else (["a step", ""], True))


def test_the_command_ends_right_after_the_first_answer_although_that_is_no_event(backend, monkeypatch):
    clock = SimpleNamespace(ms=1000)
    answered_ms = clock.ms + 30

    def events(after, wait_ms):
        clock.ms += wait_ms
        return SimpleNamespace(events=(), next=after)

    def move(_number):
        stamps = {Milestone.DONE: T0} | ({Milestone.ANSWERED: T0 + 30} if clock.ms >= answered_ms else {})
        return SimpleNamespace(move=msgspec.structs.replace(backend.st.moves[-1], result="done", stamps=stamps))

    monkeypatch.setattr(order_progress, "boottime_ms", lambda: clock.ms)
    monkeypatch.setattr(App, "client", SimpleNamespace(events=events, move=move))
    assert Milestone.ANSWERED in order_progress.follow_move(App(""), 1, 60_000).stamps
    assert clock.ms - answered_ms < 50


def test_a_refusal_has_its_code_in_json(run, backend):
    backend.checks = (make_check("target", PreflightVerdict.BAD, reason("veto.standby")),)
    shown = json.loads(run("switchover", "mail", "--yes", "--json")[1])
    assert (shown["reasons"], shown["causes"]) == ([render_reason(reason("veto.standby"))], [{"code": "veto.standby"}])


def test_a_switchover_after_which_clients_are_not_served_fails(run, backend, screen):
    outage = ClientOutage(kind="login", text="the user database does not answer", resource="dovecot", since_ms=T0)
    view = ClientView(state="not served", outages=(outage,), why_not_moved=reason("clients.shared"))
    backend.group_changes = {"clients": view, "epoch": 0}
    code, _, err = run("switchover", "mail", "--yes")
    assert code == 1 and outage.text in err
    screen(err)
    code, out, _ = run("switchover", "mail", "--yes", "--json")
    assert code == 1 and json.loads(out)["result"] == "not served"
    backend.group_changes = {"clients": ClientView(state="served"), "epoch": 0}
    assert run("switchover", "mail", "--yes")[0] == 0


@pytest.mark.parametrize("state", ["checking", "doubt"])
def test_a_switchover_whose_check_has_no_result_is_no_success(run, backend, monkeypatch, state):
    monkeypatch.setattr(order_progress, "boottime_ms", partial(next, itertools.count(step=20_000)))
    backend.group_changes = {"clients": ClientView(state=state), "epoch": 0}
    assert run("switchover", "mail", "--yes")[0] == ExitCode.UNKNOWN
