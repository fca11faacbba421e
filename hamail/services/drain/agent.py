"""The resource agent hamail:drain, which hides a planned move from senders (ADR 58).

A new connection is held by dropping its SYN. The sender's kernel repeats the SYN, and reaches the next active node.
The rules stay after the stop, because the address is still here then. A second, plain stop removes them.
Without a floating address, senders choose between two MX hosts. The next active node then holds them too.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from itertools import islice
from pathlib import Path

from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.ocf.parameters import Kind, Parameter
from hamail.ocf.saved_state import delete_note, read_note, write_note
from hamail.services.drain import sockets
from hamail.services.drain.sockets import TcpSocket
from hamail.services.postfix.agent import PostfixSettings, decode_settings, find_masters, find_processes
from hamail.services.postfix.diagnose import LONG_QUEUE, queue_files
from hamail.system.processes import Process, boottime_s

QUIET_MS = 2000  # A connection is idle after this much silence, unless Postfix owes an answer or has a mail open.
HANDSHAKE_S = 1.0  # A handshake that takes longer is not waited for, because port scanners never finish theirs.
LINGER_S = 10  # The rules outlast the wait by this long, which is ample for the address to go.
# Without a floating address, this node accepts senders for this long after the next node has been told to hold them.
# A sender whom that node has just refused would otherwise find both MX hosts closed.
HEAD_START_S = 1.0
EXPECT_S = 30  # Postfix gives up a connection after this long, so a longer hold would help no sender.
PROGRAM_S = 2.0
POLL_S = 0.02
SMTP_PORT = 25


def _name(call: Call) -> str:
    """Return the name of the group's nftables table, which is also that of its notes."""
    return f"hamail_drain_{call.meta('hamail_group')}"


def _instances(call: Call) -> list[PostfixSettings]:
    """Return the group's Postfix instances, with the settings that their agent has saved at their start."""
    notes = (read_note(f"postfix-{folder}") for folder in call.meta("hamail_postfix").splitlines())
    return [settings for note in notes if (settings := decode_settings(note))]


@contextmanager
def _or_warn(call: Call, consequence: str) -> Iterator[None]:
    """Turn an error into a warning, because the group must start and stop without the drain's help too."""
    try:
        yield
    except (Failure, OSError) as error:
        call.warn(f"{consequence}: {error.reason if isinstance(error, Failure) else error}")


def _run(program: str, *arguments: str, text: str = "") -> None:
    if (done := run([require_program(program), *arguments], PROGRAM_S, text.encode())).code:
        raise Failure(Code.GENERIC, f"{program}: {(done.stderr.splitlines() or ['no reason given'])[0]}")


def _open_files(processes: Sequence[Process]) -> Iterator[str]:
    for process in processes:
        with suppress(OSError):
            for link in Path(f"/proc/{process.pid}/fd").iterdir():
                with suppress(OSError):
                    yield str(link.readlink())


def _listeners(instances: Sequence[PostfixSettings]) -> list[TcpSocket]:
    """Return the sockets on which these instances listen. Loopback is left out, because mail filters use it."""
    own = {file for settings in instances for file in _open_files(find_masters(settings))}
    return [s for s in sockets.find(sockets.LISTENING) if f"socket:[{s.inode}]" in own and not s.address.is_loopback]


def _greeting_delay_s(instances: Sequence[PostfixSettings]) -> float:
    """Return how long postscreen lets a new client wait for the greeting."""
    return max((one.delay_s for settings in instances for one in settings.listeners), default=0)


def _mail_is_under_way(instances: Sequence[PostfixSettings], listeners: Sequence[TcpSocket], waited_s: float) -> bool:
    states = (sockets.ESTABLISHED, sockets.FIN_WAIT_1, *[sockets.SYN_RECEIVED] * (waited_s < HANDSHAKE_S))
    clients = [
        s
        for s in sockets.find(*states)
        if not s.address.is_loopback
        and any(s.port == to.port and (to.address.is_unspecified or to.address == s.address) for to in listeners)
    ]
    delay_ms = 1000 * _greeting_delay_s(instances)
    if any(
        s.received_ms_ago < s.sent_ms_ago or s.sent_ms_ago < QUIET_MS + (0 if s.received_bytes else delay_ms)
        for s in clients
    ):
        return True
    return bool(clients) and any(
        file.startswith(f"{settings.folder}/incoming/")
        for settings in instances
        for file in _open_files(find_processes(settings))
    )


def _is_delivering(instances: Sequence[PostfixSettings]) -> bool:
    """True if a queue has mail and is moving. A delivery that the stop cuts off would be repeated on the next node."""
    for folder in (Path(settings.folder, name) for settings in instances for name in ("incoming", "active")):
        with suppress(OSError), os.scandir(folder) as mails:
            if next(mails, None) and abs(time.time() - folder.stat().st_mtime) < QUIET_MS / 1000:
                return True
    return False


def _destination(address: str) -> str:
    """Return nftables' match for packets to this address. The wildcard address means all but loopback."""
    ip = ip_address(address)
    family, loopback = ("ip", "127.0.0.0/8") if ip.version == 4 else ("ip6", "::1")
    return f"{family} daddr != {loopback}" if ip.is_unspecified else f"{family} daddr {ip}"


def _hold(call: Call, listeners: Sequence[TcpSocket], addresses: Sequence[str], seconds: int) -> None:
    """Hold new connections to these listeners, and to all ports of these addresses."""
    ports = (f"{_destination(str(s.address))} tcp dport {s.port}" for s in listeners)
    _drop_syns(call, [*ports, *map(_destination, addresses)], seconds)


def _drop_syns(call: Call, matches: Sequence[str], seconds: int) -> None:
    """Hold the new connections that match, in place of those held so far.

    The rules apply only while the set `held` has its element, which the kernel removes after `seconds`.
    """
    # The set comes last in each rule, because Debian 13's nft refuses a TCP match after it.
    rules = "".join(f"{match} tcp flags & (syn | ack) == syn meta l4proto @held drop\n" for match in matches)
    table = f"""table inet {_name(call)} {{
        set held {{ type inet_proto; flags timeout; elements = {{ tcp timeout {seconds}s }}; }}
        chain inward {{ type filter hook input priority -300; policy accept;\n{rules} }}\n}}\n"""
    with _or_warn(call, "new connections are not held during the move"):
        require_program("nft")
        before = _removal(call) if read_note(f"{_name(call)}.held") else ""
        write_note(f"{_name(call)}.held")
        _run("nft", "-f", "-", text=before + table)


def _removal(call: Call) -> str:
    return f"table inet {_name(call)} {{}}\ndelete table inet {_name(call)}\n"


def _release(call: Call) -> None:
    if read_note(f"{_name(call)}.held"):
        with _or_warn(call, "new connections are held until the rules expire"):
            _run("nft", "-f", "-", text=_removal(call))
            delete_note(f"{_name(call)}.held")


def _drain(call: Call, wait_s: float) -> None:
    began_s = boottime_s()
    instances = _instances(call)
    floating = call.meta("hamail_addresses").split()
    listeners = _listeners(instances)
    if wait_s and listeners and not floating:
        time.sleep(min(HEAD_START_S, call.remaining_s(reserve_s=3)))
        began_s = boottime_s()
    wait_s = wait_s and min(wait_s + _greeting_delay_s(instances), call.remaining_s(reserve_s=3))

    def must_wait() -> bool:
        waited_s = boottime_s() - began_s
        return waited_s < wait_s and (_mail_is_under_way(instances, listeners, waited_s) or _is_delivering(instances))

    # In the end, all ports of the floating addresses are held. An IMAP client would otherwise reconnect to this node.
    # If no mail is under way, one call of nft is enough, unless a sender has come in just before it.
    if not (busy := must_wait()):
        _hold(call, listeners, floating, LINGER_S)
    if busy or must_wait():
        _hold(call, listeners, (), int(wait_s) + LINGER_S)
        while must_wait():
            time.sleep(POLL_S)
        _hold(call, listeners, floating, LINGER_S)
        if _mail_is_under_way(instances, listeners, HANDSHAKE_S):
            call.warn(f"mail was still under way after {wait_s:.0f} s: its senders will try again")
    for one in sockets.find(sockets.ESTABLISHED):
        if str(one.address) in floating:
            sockets.reset(one)


def hold(call: Call) -> None:
    """Hold senders until the group has started here, except those of a server that already listens on this node."""
    served = [s.address for s in sockets.find(sockets.LISTENING) if s.port == SMTP_PORT and not s.address.is_loopback]
    if not any(address.is_unspecified for address in served):
        matches = []
        for version, family in ((4, "ip"), (6, "ip6")):
            others = "".join(f"{family} daddr != {address} " for address in served if address.version == version)
            # Connections from this node pass, because the start of Postfix is verified with one.
            matches.append(f"iif != lo meta nfproto ipv{version} {others}tcp dport {SMTP_PORT}")
        _drop_syns(call, matches, call.number("wait_s") + EXPECT_S)


def start(call: Call) -> None:
    _release(call)
    write_note(_name(call))
    with _or_warn(call, "a planned move cannot hold new connections without the package nftables"):
        require_program("nft")
    for settings in filter(find_masters, _instances(call)):
        with _or_warn(call, "queued mail waits for Postfix's next attempt"):
            if any(islice(queue_files(f"{settings.queue}/deferred"), LONG_QUEUE, None)):
                why = f"more than {LONG_QUEUE} mails are deferred, and `postqueue -f` would delay new mail"
                raise Failure(Code.GENERIC, why)
            _run("postqueue", "-c", settings.config, "-f")


def stop(call: Call) -> None:
    delete_note(_name(call))
    if not (leaving := call.meta("hamail_leaving")):
        _release(call)
        return
    with _or_warn(call, "clients may not notice the move at once"):
        _drain(call, call.number("wait_s") if leaving == "planned" else 0)


def monitor(call: Call) -> Code | None:
    return None if read_note(_name(call)) else Code.NOT_RUNNING


AGENT = Agent(
    name="drain",
    version="1.0",
    short="Lets mail under way finish before a planned move",
    long="Before a planned move, it holds new SMTP connections and waits for mail under way. It then disconnects all "
    "clients of the floating addresses, so that they reconnect at once. After every move, it flushes Postfix's queue, "
    f"unless more than {LONG_QUEUE} mails are deferred. "
    "Without a floating address, the next node holds senders too. It never moves its group. It needs nftables, "
    "and works only under hamail.",
    parameters=(
        Parameter(
            name="wait_s",
            short="longest wait for mail under way, in seconds",
            long="postscreen's wait before the greeting is added. The whole wait ends 3 s before the resource's "
            "stop_timeout, so raise that too for a long one.",
            kind=Kind.INTEGER,
            default="5",
            minimum=0,
        ),
    ),
    start=Action(run=start, timeout_s=10),
    stop=Action(run=stop, timeout_s=30),
    monitor=Action(run=monitor, timeout_s=10, interval_s=10, depth=0),
    validate=Action(run=lambda _: None, timeout_s=10),
    more={"hold": Action(run=hold, timeout_s=10), "release": Action(run=_release, timeout_s=10)},
)
