"""The systemd agent, with systemd's answers given; the lab runs it against the real thing."""

import time
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import pytest

from hamail.ocf import saved_state, systemd_units
from tests.unit.services.support import Answer, call, load, meta, on_an_idle_machine
from tests.unit.services.systemd_agent_kit import Systemd


@pytest.fixture
def agent() -> ModuleType:
    return load("systemd")


@pytest.fixture(autouse=True)
def notes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_state, "RUN", tmp_path)
    on_an_idle_machine(monkeypatch)


def ask(agent: ModuleType, monkeypatch: pytest.MonkeyPatch, systemd: Systemd, action: str, epoch: str = "") -> Answer:
    systemd.take_over(monkeypatch)
    monkeypatch.setattr(systemd_units, "systemd_runs", lambda: True)
    monkeypatch.setattr(systemd_units, "last_journal_error", lambda *_given, **_more: "its last words")
    slept: list[float] = []  # time passes only while the agent sleeps
    monkeypatch.setattr(systemd_units, "boottime_s", lambda: sum(slept))
    monkeypatch.setattr(systemd_units, "time", Mock(wraps=time, sleep=slept.append))
    environ = {"OCF_RESKEY_CRM_meta_timeout": "1300"} | meta(epoch=epoch)
    return call(agent, action, environ, unit="opendkim")


@pytest.mark.parametrize(
    ("states", "code"),
    [
        (["active"], 0),
        (["reloading"], 0),
        (["inactive"], 7),
        (["failed"], 7),
        (["activating", "activating", "active"], 0),
        (["deactivating", "inactive"], 7),
        (["activating"], 190),
    ],
)
def test_monitor(agent: ModuleType, monkeypatch: pytest.MonkeyPatch, states: list[str], code: int) -> None:
    assert ask(agent, monkeypatch, Systemd(*states), "monitor").code == code


def test_start_waits_until_it_is_active(agent: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    systemd = Systemd("inactive")
    systemd.after = {"start": ["activating", "activating", "active"]}
    assert ask(agent, monkeypatch, systemd, "start").code == 0
    assert systemd.orders == ["start opendkim.service"]


def test_start_of_a_unit_that_dies_at_once_fails_with_its_words(
    agent: ModuleType, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    systemd = Systemd("inactive", result="exit-code")
    systemd.after = {"start": ["failed"]}
    answer = ask(agent, monkeypatch, systemd, "start")
    assert answer.code == 1
    expect_message(answer.reason)


def test_a_unit_that_never_gets_done_is_a_failure_after_minutes(
    agent: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    """systemd may be restarting it for a package; another restart would only begin it all anew."""
    first = ask(agent, monkeypatch, Systemd("activating"), "monitor")
    assert (first.code, first.out) == (190, "hamail-cause: restarting\n")
    monkeypatch.setattr(agent.unresponsive, "SILENCE_MAX_S", 0.0)
    assert ask(agent, monkeypatch, Systemd("activating"), "monitor").code == 1


def test_a_unit_that_comes_up_slowly_on_an_overloaded_machine_has_not_failed(
    agent: ModuleType, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    monkeypatch.setattr(agent.unresponsive, "SILENCE_MAX_S", 0.0)
    monkeypatch.setattr(agent, "find_overload", lambda _processes: ("overloaded", "this machine is short of memory"))
    for _ in range(2):
        answer = ask(agent, monkeypatch, Systemd("activating"), "monitor")
        assert answer.code == 190
        expect_message(answer.reason)


def test_what_ran_before_the_grant_is_started_afresh(agent: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(epoch: str) -> list[str]:
        systemd = Systemd("active")
        systemd.after = {"stop": ["inactive"], "start": ["active"]}
        assert ask(agent, monkeypatch, systemd, "start", epoch).code == 0
        return systemd.orders

    again = ["stop opendkim.service", "start opendkim.service"]
    assert [start("5"), start("5"), start("6")] == [again, [], again]
    assert ask(agent, monkeypatch, Systemd("inactive"), "stop", "6").code == 0
    assert start("6") == again, "it was stopped under this grant: somebody else has started it since"


def test_start_of_a_running_unit_orders_nothing(agent: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    systemd = Systemd("active")
    assert ask(agent, monkeypatch, systemd, "start").code == 0
    assert systemd.orders == []


def test_unknown_unit_is_not_installed_here_but_stopped(agent: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    systemd = Systemd("inactive", load_state="not-found")
    assert ask(agent, monkeypatch, systemd, "start").code == 5
    assert ask(agent, monkeypatch, systemd, "stop").code == 0
    assert ask(agent, monkeypatch, systemd, "monitor").code == 7


def test_stop_that_does_not_end_is_a_failure(
    agent: ModuleType, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    systemd = Systemd("active")
    systemd.after = {"stop": ["deactivating"]}
    answer = ask(agent, monkeypatch, systemd, "stop")
    assert answer.code == 1
    expect_message(answer.reason, "deactivating")


def test_without_systemd_nothing_runs(agent: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd_units, "systemd_runs", lambda: False)
    assert [call(agent, a, unit="x").code for a in ("monitor", "stop", "start")] == [7, 0, 5]


@pytest.mark.parametrize("unit", ["", "a b", "../x", "-Hhost", "x;y"])
def test_bad_unit_names(agent: ModuleType, unit: str) -> None:
    assert call(agent, "start", unit=unit).code == 6
