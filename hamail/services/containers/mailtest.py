"""`hamailctl test mail` for a stack: the test account's mail is sent and read back through the stack's ports."""

import secrets
import time
from ipaddress import ip_address, ip_interface
from pathlib import Path

from hamail.core.model.mailtest import MailTest, StackOrder
from hamail.services.base.conflicting_software import addresses_by_interface
from hamail.services.containers import greetings
from hamail.services.containers.mail_program import SESSION_S, Account, MailProgram
from hamail.services.docker import mail_ports
from hamail.system.errors import HamailError
from hamail.system.text.files import read_secret
from hamail.system.trusted_files import trusted_path
from hamail.system.waiting import wait_until

ARRIVAL_S = 40.0
PAUSE_S = 1.0  # The pause between two logins that look for the mail.
WHY_CHARS_MAX = 1000


class StackTestRun:
    """One run of the test. It passes only if a mail has arrived, and is "skipped" if none could be sent."""

    def __init__(self, order: StackOrder, to: str) -> None:
        self._order = order
        self._to = to
        self._steps: list[str] = []

    def run(self) -> MailTest:
        began_s = time.monotonic()
        try:
            obstacle = self._test()
        except (HamailError, OSError, ValueError) as error:
            why = str(error)[:WHY_CHARS_MAX] or repr(error)
            return MailTest(result="failed", why=why, recipient=self._order.probe_address, steps=tuple(self._steps))
        if obstacle:
            why = f"the mail ports greet, but delivery was not tested, because {obstacle}"
            return MailTest(result="skipped", why=why, steps=tuple(self._steps))
        took_ms = round((time.monotonic() - began_s) * 1000)
        return MailTest(result="passed", recipient=self._order.probe_address, steps=tuple(self._steps), took_ms=took_ms)

    def _test(self) -> str:
        """Test as much as the order allows. Return why no mail could be sent, or "" after one has been read back."""
        order = self._order
        if problem := mail_ports.parameter_problem(order.ports):
            raise HamailError(problem)
        ports = mail_ports.parse(order.ports)
        if not ports:
            raise HamailError("the parameter `ports` is empty")
        floating = _of_this_machine(order.floating)
        for port in sorted(ports, key=lambda port: port in mail_ports.SENDING):  # Sending may need the login service.
            greetings.check(port, floating, SESSION_S)
        self._steps.append(f"greeted on port {', '.join(map(str, ports))}")
        if not (order.probe_user and order.probe_password_file and order.probe_address):
            return "there is no test account. Set probe_user, probe_password_file and probe_address in cluster.toml"
        if self._to.lower() not in ("", order.probe_address.lower()):
            return f"in containers, hamail can read only the mail of {order.probe_address}. Leave out --to"
        program = MailProgram(self._account(), ports, floating)
        if program.sending_port is None or program.imap_port is None:
            return "the parameter `ports` lacks a port for SMTP or for IMAP"
        self._send_and_read_back(program)
        return ""

    def _account(self) -> Account:
        order = self._order
        trusted_path(Path(order.probe_password_file))
        password = read_secret(order.probe_password_file).partition("\n")[0]
        return Account(order.probe_user, password, order.probe_address)

    def _send_and_read_back(self, program: MailProgram) -> None:
        user = self._order.probe_user
        program.collect()  # A mail that could not be read could not be removed either.
        token = f"command-{secrets.token_hex(8)}"
        program.send(token)
        self._steps.append(f"accepted on port {program.sending_port}")
        if not wait_until(lambda: program.collect(token), ARRIVAL_S, PAUSE_S):
            raise HamailError(f"the mail has not reached the inbox of {user}. See: docker logs --tail 100 NAME")
        self._steps += [f"delivered to INBOX of {user}", f"found through port {program.imap_port}", "removed again"]


def _of_this_machine(addresses: tuple[str, ...]) -> list[str]:
    """Return the addresses that this machine has. hamaild is not trusted to name where a password is sent."""
    own = {ip_interface(address).ip for listed in addresses_by_interface().values() for address in listed}
    return [address for address in addresses if ip_address(address) in own]
