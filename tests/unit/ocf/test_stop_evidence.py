"""What counts as a stop on purpose, and when a slow start gets more time."""

import json
import os
from types import SimpleNamespace

import pytest

from hamail.executor.runner import metadata
from hamail.ocf import commands, saved_state, slow_start, stop_evidence, systemd_units, unresponsive
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.services.postfix import stop_command
from hamail.system.processes import find
from tests.unit.services import support

SINCE_S = 100
STARTED = ("start", 101)
INACTIVE = {"ActiveState": "inactive", "Result": "success", "InactiveExit": 99}
LEFT_FIRST = {"ActiveExit": 200, "ExecMainExit": 201}
KILLED = {"ActiveState": "failed", "Result": "signal", "ActiveExit": 201, "ExecMainExit": 200}
# A child ran out of memory, so systemd ran the service's own stop command. It knows no main process of Postfix.
OUT_OF_MEMORY = {"ActiveState": "failed", "Result": "oom-kill", "InactiveExit": 99, "ActiveExit": 200}


def call(action, **meta):
    return Call(action, {f"OCF_RESKEY_CRM_meta_hamail_{name}": str(value) for name, value in meta.items()}, {}, 30_000)


def is_on_purpose(monkeypatch, unit, jobs, own_command=False):
    times = {f"{name}TimestampMonotonic": value * 10**6 for name, value in unit.items() if isinstance(value, int)}
    monkeypatch.setattr(systemd_units.bus, "unit_properties", lambda *_: unit | times)

    def run(_argv, _seconds):
        lines = [json.dumps({"JOB_TYPE": kind, "__MONOTONIC_TIMESTAMP": at * 10**6}) for kind, at in jobs[::-1]]
        return SimpleNamespace(stdout="\n".join(lines), code=0)

    monkeypatch.setattr(commands, "run", run)
    action = stop_evidence.actions(lambda _call: own_command)[stop_evidence.CHECK_STOP]
    return action.run(call(stop_evidence.CHECK_STOP, units="a.service", running_since=SINCE_S)) is Code.SUCCESS


@pytest.mark.parametrize(
    ("unit", "jobs", "own_command", "expected"),
    [
        pytest.param({"ActiveState": "inactive"}, [STARTED, ("stop", 200)], False, True, id="stopped and forgotten"),
        pytest.param(KILLED | LEFT_FIRST, [STARTED, ("stop", 200)], False, True, id="killed by its stop"),
        pytest.param(INACTIVE | LEFT_FIRST, [], False, True, id="stopped without a journal"),
        pytest.param(INACTIVE, [STARTED], True, True, id="own command"),
        pytest.param(INACTIVE | LEFT_FIRST, [STARTED], False, False, id="announced its own exit"),
        pytest.param({"ActiveState": "inactive"}, [], False, False, id="exited and forgotten"),
        pytest.param(INACTIVE, [("stop", 50)], False, False, id="stopped before this run"),
        pytest.param(KILLED, [STARTED], True, False, id="killed"),
        pytest.param(OUT_OF_MEMORY, [STARTED], True, False, id="stopped for lack of memory"),
        pytest.param(OUT_OF_MEMORY | {"InactiveExit": 9, "ActiveExit": 50}, [], True, True, id="an earlier crash"),
        pytest.param(
            {"ActiveState": "failed", "InactiveExit": 202}, [("start", 203)], True, False, id="failed restart"
        ),
    ],
)
def test_the_evidence(monkeypatch, unit, jobs, own_command, expected):
    assert is_on_purpose(monkeypatch, unit, jobs, own_command) is expected


@pytest.mark.parametrize(("own_stop_s", "expected"), [(199, False), (900, True)])
def test_a_stop_that_hamail_has_caused_through_a_dependency_is_no_order(monkeypatch, tmp_path, own_stop_s, expected):
    monkeypatch.setattr(saved_state, "RUN", tmp_path)
    monkeypatch.setattr(systemd_units, "time", SimpleNamespace(monotonic=lambda: own_stop_s))
    monkeypatch.setattr(systemd_units.bus, "run_job", lambda *_given, **_how: None)
    systemd_units.begin_stop("b.service")
    monkeypatch.undo()
    monkeypatch.setattr(saved_state, "RUN", tmp_path)
    assert is_on_purpose(monkeypatch, INACTIVE | {"Requires": ["b.service"]}, [("stop", 200)]) is expected


STOP = f"postfix/postfix-script[7]: {stop_command.STOP_MESSAGES[0]}"
START = "postfix/master[8]: daemon started -- version 3.7"


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([START, STOP], True),
        ([STOP, START], False),
        ([START, STOP.replace("postfix/", "postfix-out/")], False),
        ([START, f"postfix/smtpd[9]: warning: non-SMTP command: Jan 01 00:00:00 n1 {STOP}"], False),
    ],
)
def test_postfix_stop_is_found_in_a_log_file(monkeypatch, tmp_path, lines, expected):
    (tmp_path / "log").write_text("".join(f"Jan 01 00:00:00 n1 {line}\n" for line in lines))
    monkeypatch.setattr(stop_command, "read_main", lambda *_: {"maillog_file": str(tmp_path / "log")})
    monkeypatch.setattr(stop_command, "POSTLOGD_WAIT_S", 0)
    monkeypatch.setattr(stop_evidence, "read_journal", lambda *_: [])
    (tmp_path / "main.cf").write_text(f"maillog_file = {tmp_path}/log\n")
    assert stop_command.was_run(Call("check-stop", {}, {"config_dir": str(tmp_path)}, 1000)) is expected


@pytest.mark.parametrize(("is_short", "step", "succeeds"), [(True, 1, True), (True, 0, False), (False, 1, False)])
def test_only_a_start_that_works_on_a_slow_machine_gets_more_time(monkeypatch, is_short, step, succeeds):
    attempts = []

    def start(seconds):
        attempts.append(seconds)
        if len(attempts) < 5:
            raise Failure(Code.UNKNOWN, "late")

    monkeypatch.setattr(systemd_units, "query_state", lambda _: SimpleNamespace(processes=lambda: [find(os.getpid())]))
    monkeypatch.setattr(slow_start, "processor_ticks", lambda _pid: step * len(attempts))
    monkeypatch.setattr(unresponsive, "is_short_of_processor", lambda: is_short)
    monkeypatch.setattr(unresponsive, "find_overload", lambda _: unresponsive.NO_CAUSE)
    if succeeds:
        slow_start.start_patiently(call("start", progress=1), "a.service", start)
    else:
        with pytest.raises(Failure):
            slow_start.start_patiently(call("start", progress=1), "a.service", start)


def test_the_executor_finds_the_action_although_other_cluster_managers_are_not_offered_it():
    text = support.call(support.load("systemd"), "meta-data").out
    assert metadata.parse(text).timeouts_ms[stop_evidence.CHECK_STOP] == 10_000
    assert f'<action name="{stop_evidence.CHECK_STOP}"' not in text
