"""Whose is a service that runs here, and may systemd start it?"""

import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamail.ocf import saved_state, start_guard, unit_inhibit
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code
from hamail.services.mariadb import accounts
from hamail.system.locks import locked
from tests import ROOT
from tests.unit.services.support import answering, call, meta


@pytest.fixture(autouse=True)
def notes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(saved_state, "RUN", tmp_path)
    monkeypatch.setattr(unit_inhibit, "FOLDER", tmp_path)
    return tmp_path


def under(epoch: str, work: Callable[[Call], object]) -> object:
    seen: list[object] = []
    call(answering(lambda given: seen.append(work(given))), "start", meta(epoch=epoch))  # type: ignore[arg-type]
    return seen[0]


def test_only_what_this_grant_has_started_goes_on() -> None:
    def ours(epoch: str) -> object:
        return under(epoch, lambda given: start_guard.started_under_current_epoch(given, "x"))

    assert not ours("5")
    under("5", lambda given: start_guard.before_start(given, "x"))
    assert ours("5") and not ours("6")
    assert ours(""), "other cluster managers name no grant"
    under("5", lambda given: start_guard.before_stop(given, "x"))
    assert not ours("5")


def test_systemd_may_start_it_where_the_group_is_and_nowhere_else(notes: Path) -> None:
    mark = notes / "only-hamail-starts-postfix"
    under("0", lambda given: start_guard.after_found_stopped(given, "x", "postfix"))
    assert mark.exists()
    under("7", lambda given: start_guard.before_start(given, "x", "postfix"))
    assert not mark.exists()
    under("0", lambda given: start_guard.after_found_stopped(given, "x", "postfix"))
    assert not mark.exists(), "the look began before the start, and must not keep systemd from it"
    under("7", lambda given: start_guard.before_stop(given, "x", "postfix"))
    assert mark.exists()


def test_without_hamail_nothing_is_marked(notes: Path) -> None:
    under("", lambda given: start_guard.before_stop(given, "x", "postfix"))
    assert not (notes / "only-hamail-starts-postfix").exists()


def test_the_drop_ins_ask_for_these_marks() -> None:
    for unit, service in (("postfix", "postfix"), ("postfix@-", "postfix"), ("dovecot", "dovecot")):
        said = (ROOT / "systemd" / f"{unit}.service.d" / "hamail.conf").read_text()
        mark = f"/run/hamail-executor/{unit_inhibit.MARK.format(service=service)}"
        assert f"ConditionPathExists=|!{mark}\n" in said
        assert "ConditionPathExists=|!/run/hamail-executor/executor.sock\n" in said


@pytest.mark.slow
@pytest.mark.parametrize(("action", "code"), [("start", Code.GENERIC), ("monitor", Code.UNKNOWN)])
def test_an_agent_names_the_process_that_keeps_the_lock(action: str, code: Code) -> None:
    agent = answering(lambda given: start_guard.before_start(given, "x"))
    with locked(saved_state.note_path(start_guard.LOCK), wait_s=0):
        answer = call(agent, action, meta(epoch="3", timeout="100"))  # type: ignore[arg-type]
    assert answer.code == code
    assert str(os.getpid()) in answer.reason
    assert not saved_state.read_note("x.epoch")


def test_the_account_of_the_mariadb_agent_is_not_changed_without_its_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts, "ACCOUNT_LOCK_WAIT_S", 0)
    session = Mock(user="root")
    with locked(saved_state.note_path(accounts.ACCOUNT_LOCK), wait_s=0), pytest.raises(OSError, match=str(os.getpid())):
        accounts.create_agent_account(session)
    assert not any(accounts.AGENT_ACCOUNT in query.args[0] for query in session.query.call_args_list)
