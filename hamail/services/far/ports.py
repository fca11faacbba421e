"""Keeps other machines away from a group's mail ports while its far server serves, with rules of nftables.

Postfix and Dovecot keep running, because a merge needs them. Connections from this machine pass, so that their checks
and filters work, but a webmail cannot log in. A sender gets no answer, and tries the next MX host or comes back later.

The rules last until the next boot. The files that decide on them lie beside the far server's key on the storage, so
they move with the group. `disaster_recovery.far_copy.main_site` has the rule for when the ports are closed.
"""

import math
import os
import pwd
import time
from contextlib import suppress
from enum import Enum
from ipaddress import ip_address
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.entry_points import EntryPoint
from hamail.ocf import commands, saved_state
from hamail.ocf.agent import Call
from hamail.ocf.codes import Failure
from hamail.services.base import tcp_sockets
from hamail.services.base.records import RECORDS
from hamail.services.docker import mail_ports
from hamail.services.drain.firewall import FAMILIES, SYN
from hamail.system import processes
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError
from hamail.system.host import Host
from hamail.system.processes import boottime_s
from hamail.system.programs import read_head
from hamail.system.stored_records import EssentialRecord

DAEMON_USER = "hamail"
LEASE_S = 90  # The kernel ends a closure for a handover after this time, unless it is renewed.
LISTENED_S = 120  # A site whose copier has listened to the far server within this time has not been away.
QUESTION_S = 30  # The time limit for the program that asks the far server.


class Reason(Enum):
    HANDOVER = "handover"  # A planned takeover is under way, and may still be given up.
    TAKEOVER = "takeover"  # The far server serves.


class MailPorts(Struct, frozen=True, kw_only=True):
    """What is needed to ask the far server and to close the ports, without hamaild or any configuration."""

    group: str
    server: str
    numbers: list[int]
    addresses: list[str] = []  # If this is empty, the ports are closed at all addresses.
    are_forwarded: bool = False  # True if Docker passes their connections on to containers.


_PORTS = EssentialRecord(MailPorts, "Remove it, and the copier will write it again")


def folder_on(mount: Path) -> Path:
    """Return the far copy's folder, which lies in the first of the group's mount points."""
    return mount / RECORDS / "far"


def _table(group: str) -> str:
    return f"hamail_far_{group}"


def _note(host: Host, group: str) -> Path:
    """Return the file that exists while the rules do. It has the boot time at which they expire."""
    return host.path(str(saved_state.RUN)) / _table(group)


def are_closed(host: Host, group: str) -> bool:
    try:
        return boottime_s() < float(read_head(_note(host, group)))
    except ValueError:
        return False


def _removal(group: str) -> str:
    """Return a script that removes the table. It creates the table first, so that it also works if there is none."""
    return f"table inet {_table(group)} {{}}\ndelete table inet {_table(group)}\n"


def _rules(ports: MailPorts, packets: str, end: str, flags: str = "") -> str:
    """Return the rules of one chain. `end` is "d" or "s", for the packets to or from the ports."""
    numbers = ", ".join(map(str, ports.numbers))
    places = [f"{FAMILIES[ip_address(address).version]} {end}addr {address}" for address in ports.addresses] or [""]
    return "".join(
        f"{packets} {place} tcp {end}port {{ {numbers} }} {flags} meta l4proto @closed drop\n" for place in places
    )


def _webmail_rules(ports: MailPorts) -> str:
    """Return the rules that keep this machine's programs away from the mailboxes, except those of root and hamaild."""
    checkers = ["0"]
    with suppress(KeyError):
        checkers.append(str(pwd.getpwnam(DAEMON_USER).pw_uid))
    numbers = [number for number in (*mail_ports.IMAP, *mail_ports.POP3) if number in ports.numbers]
    if not numbers:
        return ""
    return _rules(replace(ports, numbers=numbers), f"oif lo meta skuid != {{ {', '.join(checkers)} }}", "d")


def _forwarding_chains(ports: MailPorts, *, only_new: bool) -> str:
    """Return the chains for the connections that Docker forwards. They pass neither the hook `input` nor `output`."""
    numbers = ", ".join(map(str, ports.numbers))
    places = [f"ct original {FAMILIES[ip_address(one).version]} daddr {one}" for one in ports.addresses] or [""]
    matches = (f"meta l4proto tcp ct status dnat {place} ct original proto-dst {{ {numbers} }}" for place in places)
    rules = "".join(f"{match} meta l4proto @closed jump shut\n" for match in matches)
    # A client that is still connected learns with its next packet that the connection has ended.
    others = "" if only_new else "ct direction original reject with tcp reset; drop;"
    return f"""chain shut {{ {SYN} drop; {others} }}
        chain forwarded {{ type filter hook forward priority -300; policy accept;\n{rules} }}"""


def install_rules(host: Host, ports: MailPorts, seconds: float, *, only_new: bool = False) -> None:
    """Replace the rules in one step. They apply while the set `closed` has its element."""
    timeout = "" if math.isinf(seconds) else f" timeout {seconds}s"
    inward = _rules(ports, "iif != lo", "d", SYN if only_new else "")
    # No acknowledgement may reach a client that is still connected, but the end of its connection may.
    outward = "" if only_new else _rules(ports, "oif != lo", "s", "tcp flags & rst == 0") + _webmail_rules(ports)
    table = f"""table inet {_table(ports.group)} {{
        set closed {{ type inet_proto; flags timeout; elements = {{ tcp{timeout} }}; }}
        chain inward {{ type filter hook input priority -300; policy accept;\n{inward} }}
        chain outward {{ type filter hook output priority -300; policy accept;\n{outward} }}
        {_forwarding_chains(ports, only_new=only_new) if ports.are_forwarded else ""}\n}}\n"""
    expires_s = boottime_s() + seconds
    note = _note(host, ports.group)
    note.parent.mkdir(0o700, parents=True, exist_ok=True)
    note.touch(0o600)
    host.ask("nft", _removal(ports.group) + table)
    write_atomically(RealDisk(), note, str(expires_s).encode(), durable=False)


def remove_rules(host: Host, group: str) -> None:
    """Raises HamailError or OSError."""
    note = _note(host, group)
    if not os.path.lexists(note):
        return
    try:
        host.ask("nft", _removal(group))
    except HamailError:
        if read_head(note):  # An empty note is left by a failed attempt, as on a machine without nftables.
            raise
    note.unlink(missing_ok=True)


def clients_of(ports: MailPorts) -> list[tcp_sockets.TcpSocket]:
    """Return the connections of other machines to these ports."""
    return [
        connection
        for connection in tcp_sockets.find(tcp_sockets.ESTABLISHED, tcp_sockets.CLOSE_WAIT)
        if connection.port in ports.numbers
        and (not ports.addresses or str(connection.address) in ports.addresses)
        and not connection.is_local
    ]


class Closure:
    """Whether a group's ports are closed, and why. The methods raise HamailError or OSError, and can be repeated."""

    def __init__(self, host: Host, folder: Path) -> None:
        self._host = host
        self._ports_file = folder / "ports.json"  # Its time is when the site has last listened to the far server.
        self._reason_file = folder / "closed"

    @property
    def is_known(self) -> bool:
        """False if there is no far copy, or if its copier has never run."""
        return self._ports_file.exists()

    @property
    def ports(self) -> MailPorts:
        return _PORTS.require(self._ports_file)

    def describe(self, ports: MailPorts) -> None:
        _write_if_changed(self._ports_file, _PORTS.encode(ports).decode())

    @property
    def reason(self) -> Reason | None:
        text = read_head(self._reason_file)
        return next((reason for reason in Reason if reason.value == text), None)

    def note_listening(self) -> None:
        os.utime(self._ports_file)

    def has_been_away(self) -> bool:
        """True unless the site has listened to the far server recently, and since this machine's boot.

        A wrong clock costs a needless question, or else leaves the question to the copier.
        """
        first_process = processes.find(1)
        booted_s = first_process.start_ticks / os.sysconf("SC_CLK_TCK") if first_process else 0
        silent_s = abs(time.time() - self._ports_file.stat().st_mtime)
        return silent_s > min(LISTENED_S, boottime_s() - booted_s)

    def hold_new_clients(self) -> None:
        """Let no further client in, but let those finish who are connected. `close` must follow."""
        install_rules(self._host, self.ports, LEASE_S, only_new=True)

    def close(self, reason: Reason) -> None:
        """Close the ports, and disconnect their clients. This also restores rules that a firewall has flushed."""
        ports = self.ports
        install_rules(self._host, ports, LEASE_S if reason is Reason.HANDOVER else math.inf)
        with suppress(OSError):  # Some kernels cannot close a connection. The rules still silence it.
            for client in clients_of(ports):
                tcp_sockets.reset(client)
        _write_if_changed(self._reason_file, reason.value)

    def keep(self) -> None:
        """Renew a closure for a handover, or apply the recorded one on a machine that has no rules yet."""
        reason = self.reason
        if reason is Reason.HANDOVER or (reason and not are_closed(self._host, self.ports.group)):
            self.close(reason)

    def open(self, group: str) -> None:
        try:
            if self._reason_file.exists():
                self._reason_file.unlink(missing_ok=True)
        finally:
            remove_rules(self._host, group)


def _write_if_changed(file: Path, text: str) -> None:
    if read_head(file) != text:
        write_atomically(RealDisk(), file, text.encode())


def before_services(call: Call, mount: str) -> None:
    """Close the ports if the far server serves. The storage's agent calls this last in its start, and it never fails.

    Only a site that has been away asks the far server, so a failover or a switchover does not wait for an answer.
    """
    folder = folder_on(Path(mount))
    closure = Closure(Host(), folder)
    try:
        if not call.meta("hamail_group") or not closure.is_known:
            return
        if closure.has_been_away():
            commands.run(EntryPoint.FAR_PORTS.child("ask", str(folder)), min(QUESTION_S, call.remaining_s() / 2))
        else:
            closure.keep()
    except (HamailError, Failure, OSError) as error:
        call.warn(f"the mail ports may be open although the far server serves: {error}")


def after_services(call: Call) -> None:
    """Remove the rules from a node that the group leaves. The storage's agent calls this in its stop."""
    try:
        remove_rules(Host(), call.meta("hamail_group"))
    except (HamailError, OSError) as error:
        call.warn(f"the mail ports stay closed on this node: {error}")
