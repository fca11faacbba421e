"""Finds out whether Docker's proxy makes an open relay of a single server, on which hamail changes no rule.

Senders that Docker does not forward, usually those with IPv6, arrive through the proxy from the address of its bridge.
So does this machine when it connects to its own address. A recipient is offered only if Postfix trusts that address,
because the suite's fail2ban would ban the bridge after a few refusals. No mail is ever sent.
"""

import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Address, ip_address, ip_network

from hamail.core.model.resource_reports import CAUSE_OPEN_RELAY
from hamail.ocf.commands import run
from hamail.ocf.saved_state import delete_note, read_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.containers import forwarding, network, open_relay
from hamail.services.docker import mail_ports
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import settings as postfix_settings
from hamail.system import mail_client, programs
from hamail.system.errors import HamailError
from hamail.system.mail_client import MailSession
from hamail.system.processes import PROC, boottime_s, read_proc_lines
from hamail.system.programs import SYSTEM_PATH

IPTABLES = {4: "iptables", 6: "ip6tables"}
REMEDY = 'Publish the ports for sending as in "0.0.0.0:25:25", or remove the bridge from Postfix\'s mynetworks'
# The names of the notes that one monitor leaves for the next.
_CLOSED = "containers-proxy-closed"  # When no open relay was last found.
_REFUSED = "containers-proxy-refused"  # The trusted networks with which Postfix has refused nevertheless.


def forget() -> None:
    delete_note(_CLOSED)


def troubles() -> list[Trouble]:
    closed_s = read_note_time_s(_CLOSED)
    if closed_s is not None and boottime_s() - closed_s < open_relay.EVERY_S:
        return []
    try:
        address = _find_open_address()
    except (HamailError, OSError):
        return []  # The stack has no Postfix, or it does not answer, which other checks report.
    if not address:
        write_note(_CLOSED)
        return []
    reason = f"Docker's proxy passes senders at {address} on from a trusted address, so they need no login. {REMEDY}"
    return [Trouble(CAUSE_OPEN_RELAY, reason)]


def _find_open_address() -> str:
    by_version = {ip_address(address).version: address for address in reversed(network.own_addresses())}
    proxied = [address for version, address in by_version.items() if not _is_forwarded(version)]
    if not proxied or not network.has_proxy():
        return ""
    server = postfix_commands.installation().server
    trusted = postfix_settings.read_trusted_networks(programs.output, postfix_commands.config_in_use())
    if server is None or trusted == read_note(_REFUSED):
        return ""
    if not may_trust(trusted, gateways_in(read_proc_lines(PROC / str(server.pid) / "net/route"))):
        return ""
    for address in proxied:
        with suppress(mail_client.NoAnswer):  # The port may be published only for the other version of IP.
            code = _offer_mail(address)
            if code == 250:
                return address
            if code >= 500:
                write_note(_REFUSED, trusted)
    return ""


def _is_forwarded(version: int) -> bool:
    program = shutil.which(IPTABLES[version], path=SYSTEM_PATH)
    listing = run([program, "--wait", "1", "--table", "nat", "--list-rules"], network.PROGRAM_S) if program else None
    return listing is not None and forwarding.forwards_smtp(listing.stdout)


def gateways_in(routes: Sequence[str]) -> list[IPv4Address]:
    """Return the gateways in the lines of /proc/net/route, which has their bytes in the processor's order."""
    numbers = (int(line.split()[2], 16) for line in routes[1:])
    return [IPv4Address(number.to_bytes(4, sys.byteorder)) for number in numbers if number]


def may_trust(mynetworks: str, addresses: Sequence[IPv4Address]) -> bool:
    """True if Postfix's setting has one of the addresses, or names a table that could have it."""
    for entry in mynetworks.split():
        try:
            trusted = ip_network(entry.replace("[", "").replace("]", ""), strict=False)
        except ValueError:
            return True
        if any(address in trusted for address in addresses):
            return True
    return False


def _offer_mail(address: str) -> int:
    """Return the code of the reply to a recipient in a foreign domain."""
    name = f"IPv6:{address}" if ":" in address else address
    with MailSession(mail_client.join_endpoint(address, mail_ports.SMTP), open_relay.SESSION_S) as session:
        mail_client.expect_220(session)
        for command in (f"EHLO [{name}]", "MAIL FROM:<>", f"RCPT TO:<{open_relay.RECIPIENT}>"):
            code, _ = session.smtp(command)
        session.quit("QUIT")
    return code
