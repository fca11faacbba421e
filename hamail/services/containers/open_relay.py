"""Asks the stack's port 25 whether it would relay mail for a stranger. No mail is ever sent.

The active node asks itself, and NAT gives that one connection a foreign address. So it does not matter whether the
suite trusts the nodes. Each test has another address, so the suite's fail2ban never counts enough refusals for a ban.
"""

import os
import socket
from contextlib import ExitStack
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from hamail.core.model.resource_reports import CAUSE_OPEN_RELAY
from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.ocf.codes import Failure
from hamail.ocf.notes import Note
from hamail.ocf.trouble import Trouble
from hamail.services.containers import network
from hamail.services.docker import engine, mail_ports
from hamail.system import mail_client
from hamail.system.host import Host
from hamail.system.mail_client import MailSession, NoAnswer
from hamail.system.processes import boottime_s

EVERY_S = 120
FRESH_S = 3 * EVERY_S  # An older answer says nothing.
SESSION_S = 10.0  # postscreen lets a new client wait for 6 s.
STRANGERS = {4: ip_network("198.18.0.0/15"), 6: ip_network("2001:2::/48")}  # They are reserved for tests.
# An empty sender and addresses in place of names need no DNS, so no other refusal can hide an open relay.
RECIPIENT = "hamail-test@[192.0.2.1]"
TEXT_CHARS_MAX = 200
_TABLE = "hamail_relay_test"
_ANSWER = "containers-relay"  # The note with the last answer.


class Answer(NamedTuple):
    code: int  # The code of the reply to RCPT TO, or 0 if the conversation did not get that far.
    text: str  # That reply, or else what has gone wrong.
    address: str  # Where the port was asked.
    at_s: float

    @property
    def is_open(self) -> bool:
        return 200 <= self.code < 300

    @property
    def refuses(self) -> bool:
        """False also for a refusal with another reason, such as greylisting, which could hide an open relay."""
        return self.code >= 400 and "relay" in self.text.lower()


_LAST_ANSWER = Note(Answer)


class _StrangersSession(MailSession):
    """A connection that a container sees as coming from `stranger`, unless it passes through Docker's proxy."""

    def __init__(self, address: str, port: int) -> None:
        self._place = (address, port)
        strangers = STRANGERS[ip_address(address).version]
        # The module `secrets` would load OpenSSL into the agent server.
        self.stranger = strangers[1 + int.from_bytes(os.urandom(8)) % (strangers.num_addresses - 2)]
        super().__init__(mail_client.join_endpoint(address, port), SESSION_S)

    def _connect(self) -> socket.socket:
        version = self.stranger.version
        with ExitStack() as on_error:
            connection = on_error.enter_context(socket.socket(socket.AF_INET6 if version == 6 else socket.AF_INET))
            connection.settimeout(network.PROGRAM_S)
            connection.bind((self._place[0], 0))
            family = network.FAMILIES[version]
            match = f"ct status dnat {family} saddr {self._place[0]} tcp sport {connection.getsockname()[1]}"
            chain = network.nat_chain("stranger", network.FIRST, [f"{match} snat {family} to {self.stranger}"])
            network.load(network.table_script(_TABLE, chain))
            try:
                connection.connect(self._place)
            finally:
                network.load(network.removal_script(_TABLE))
            on_error.pop_all()
        return connection


def ask(address: str, port: int = mail_ports.SMTP) -> Answer:
    """Offer a mail for a foreign recipient at one of this machine's addresses, and quit before DATA."""
    try:
        with _StrangersSession(address, port) as session:
            mail_client.expect_220(session)
            code, line = _offer_mail(session)
            session.quit("QUIT")
    except (NoAnswer, Failure) as error:
        code, line = 0, error.reason
    except OSError as error:
        code, line = 0, f"cannot connect to {address}: {error.strerror or error}"
    return Answer(code, line[:TEXT_CHARS_MAX], address, boottime_s())


def _offer_mail(session: _StrangersSession) -> tuple[int, str]:
    name = f"IPv6:{session.stranger}" if session.stranger.version == 6 else session.stranger
    for command in (f"EHLO [{name}]", "MAIL FROM:<>"):
        code, line = session.smtp(command)
        if code != 250:
            return 0, f"{command} is answered with {line}"
    return session.smtp(f"RCPT TO:<{RECIPIENT}>")


def _addresses(call: Call) -> list[str]:
    """Return an address of each IP version at which strangers can reach port 25."""
    ports = (port for one in engine.read_containers(Host()) if one.is_running for port in one.ports)
    bound = [port.address for port in ports if port.number == mail_ports.SMTP and mail_ports.is_public(port.address)]
    addresses = [address for address in bound if address not in engine.ANY_ADDRESS]
    if len(addresses) < len(bound):
        addresses += call.meta("hamail_addresses").split() or network.own_addresses()
    if network.is_guarded(call):  # The guard refuses strangers at Docker's proxy, but would admit this test.
        addresses = [address for address in addresses if ":" not in address]
    return list({ip_address(address).version: address for address in reversed(addresses)}.values())


def last_answer() -> Answer | None:
    answer = _LAST_ANSWER.read(_ANSWER)
    return answer if answer and boottime_s() - answer.at_s < FRESH_S else None


def _current_answer(call: Call) -> Answer:
    answer = last_answer()
    if answer is None:  # An administrator may be waiting for the first monitor after a start.
        answer = Answer(0, "the stack has only just started", "", boottime_s() - EVERY_S)
    elif answer.is_open or boottime_s() - answer.at_s >= EVERY_S:
        answers = map(ask, _addresses(call))
        answer = max(answers, key=lambda one: (one.is_open, bool(one.code), not one.refuses), default=answer)
    _LAST_ANSWER.write(_ANSWER, answer)
    return answer


def troubles(call: Call) -> list[Trouble]:
    """Report an open relay. It is then asked at each monitor, because an accepted recipient counts for no ban."""
    answer = _current_answer(call)
    if not answer.is_open:
        return []
    return [Trouble(CAUSE_OPEN_RELAY, f"port 25 at {answer.address} accepts a stranger's mail for other domains")]


def forget() -> None:
    saved_state.delete_note(_ANSWER)
