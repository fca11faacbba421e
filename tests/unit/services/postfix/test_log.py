"""The checks read the newest lines of a journal that has more lines than they ask for."""

import time
from unittest.mock import Mock

import pytest

from hamail.services.base import mail_agent_helpers
from hamail.services.postfix import diagnose
from hamail.system.programs import Result

LINES = [f"line {number}" for number in range(5000)]


def debian_12_journalctl(argv, _seconds):
    """With --since, it counts the lines from that time on, unless it reads backwards."""
    lines = (LINES[::-1] if "--reverse" in argv else LINES)[: int(argv[argv.index("-n") + 1])]
    prefix = f"{time.time()} n1 postfix/smtpd[1]: " * ("short-unix" in argv)
    return Result("journalctl", 0, "\n".join(prefix + line for line in lines).encode())


@pytest.fixture(autouse=True)
def journal(monkeypatch):
    monkeypatch.setattr(diagnose, "run", debian_12_journalctl)
    monkeypatch.setattr(mail_agent_helpers, "run", debian_12_journalctl)
    monkeypatch.setattr(diagnose, "configured_instance", lambda _folder: Mock(value=lambda _name: ""))


def test_the_recent_log_ends_with_the_newest_lines():
    found = diagnose.recent_log(diagnose.RunningPostfix("", "", "postfix.service", (), False), 600)
    assert [line for _, line in found] == LINES[-diagnose.JOURNAL_LINES :]


def test_the_last_warning_is_the_newest():
    assert diagnose.last_warning("postfix.service") == LINES[-1]
