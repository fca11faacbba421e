"""The monitor's login and test mail, against a small mail server."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.ocf.codes import Outage
from hamail.ocf.trouble import Trouble
from hamail.services.containers import round_trip
from hamail.services.docker import mail_ports
from hamail.system import mail_client
from tests.unit.services.containers.small_mail_server import PASSWORD, USER, MailServer, listening

MONITOR_S = 15


class Monitor:
    """Runs the check as the agent's monitor does, on a clock that only the test advances."""

    def __init__(self, password_file: Path) -> None:
        self.now_s = 1000.0
        self.parameters = {
            "ports": "25 587 143",
            "probe_user": USER,
            "probe_password_file": str(password_file),
            "probe_address": USER,
        }

    def run_for(self, seconds: float) -> list[Trouble]:
        """Return the troubles of all monitors in this time."""
        troubles = []
        for _ in range(int(seconds // MONITOR_S)):
            try:
                round_trip.check(Call("monitor", {}, self.parameters, 60_000))
            except Trouble as trouble:
                troubles.append(trouble)
            self.now_s += MONITOR_S
        return troubles


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[MailServer]:
    server = MailServer()
    with listening(server, is_smtp=True) as smtp, listening(server, is_smtp=False) as imap:
        monkeypatch.setattr(mail_client, "join_endpoint", lambda _, port: smtp if port in mail_ports.SENDING else imap)
        yield server


@pytest.fixture
def monitor(server: MailServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Monitor:
    (tmp_path / "password").write_text(f"{server.password}\n")
    monitor = Monitor(tmp_path / "password")
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "notes")
    for module in (saved_state, round_trip):
        monkeypatch.setattr(module, "boottime_s", lambda: monitor.now_s)
    return monitor


def outages(troubles: list[Trouble]) -> set[Outage | None]:
    return {trouble.outage for trouble in troubles}


def test_the_test_mail_is_submitted_with_a_login_and_only_it_is_removed(monitor: Monitor, server: MailServer):
    server.deliver("a letter")
    assert not monitor.run_for(2 * MONITOR_S)
    assert (server.accepted, server.smtp_logins) == (1, 1)
    assert list(server.inbox.values()) == ["a letter"]


def test_not_every_monitor_sends_a_mail(monitor: Monitor, server: MailServer):
    assert not monitor.run_for(3600)
    assert 1 < server.accepted <= 60


def test_without_a_test_account_nothing_is_tried(monitor: Monitor, server: MailServer):
    monitor.parameters["probe_user"] = ""
    assert not monitor.run_for(120)
    assert (server.imap_logins, server.accepted) == (0, 0)


def test_without_an_address_only_the_login_is_checked(monitor: Monitor, server: MailServer):
    monitor.parameters["probe_address"] = ""
    assert not monitor.run_for(120)
    assert server.imap_logins and not server.accepted


@pytest.mark.parametrize(("ports", "outage"), [("25 143", Outage.MAIL), ("25 587 143", Outage.SENDING)])
def test_a_refused_mail_is_an_outage(monitor: Monitor, server: MailServer, ports: str, outage: Outage):
    monitor.parameters["ports"] = ports
    server.accepts_mail = False
    assert outages(monitor.run_for(60)) == {outage}
    server.accepts_mail = True
    assert not monitor.run_for(60)


def test_a_mail_that_does_not_arrive_is_an_outage_until_one_does(monitor: Monitor, server: MailServer):
    server.delivers_mail = False
    assert not monitor.run_for(2 * MONITOR_S)
    assert outages(monitor.run_for(60)) == {Outage.DELIVERY}
    assert len(monitor.run_for(20 * MONITOR_S)) == 20, "a new mail must not end the outage before it has arrived"
    server.delivers_mail = True
    monitor.run_for(round_trip.RESEND_S + 2 * MONITOR_S)
    assert not monitor.run_for(120)


def test_a_login_that_fails_for_everybody_is_an_outage(monitor: Monitor, server: MailServer):
    server.has_user_database = False
    assert outages(monitor.run_for(60)) == {Outage.LOGIN}


def test_a_wrong_password_is_no_outage_and_is_rarely_tried(monitor: Monitor, server: MailServer):
    server.password = "changed"
    troubles = monitor.run_for(20 * MONITOR_S)
    assert len(troubles) == 20 and outages(troubles) == {None}
    assert server.imap_logins == 1
    assert not any(PASSWORD in str(trouble) for trouble in troubles)


@pytest.mark.parametrize("parameters", [{"ports": "25"}, {"probe_password_file": "/nonexistent/password"}], ids=str)
def test_a_check_that_cannot_be_made_is_reported_as_no_outage(monitor: Monitor, parameters: dict[str, str]):
    monitor.parameters |= parameters
    assert outages(monitor.run_for(MONITOR_S)) == {None}


def test_a_restart_does_not_end_the_outage_of_a_stuck_mail(monitor: Monitor, server: MailServer):
    server.delivers_mail = False
    monitor.run_for(120)
    round_trip.forget()
    assert outages(monitor.run_for(MONITOR_S)) == {Outage.DELIVERY}
