"""The resource agent hamail:drain, which hides a planned move from senders (ADR 58).

Before the move, it lets the mail under way finish, and "holds" new connections: a firewall rule drops their SYN. The
sender's kernel repeats the SYN, and so reaches the next active node.

The rules stay after the stop, because the floating address is still on this node then. A second stop removes them.
Without a floating address, senders choose between two MX hosts. The next active node then holds them too.

After every move, `recorder` tells the former node's idle clients that their connections are gone.
"""

import time
from contextlib import suppress
from itertools import islice

from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.parameters import Kind, Parameter
from hamail.ocf.saved_state import delete_note, read_note, write_note
from hamail.services.base import tcp_sockets
from hamail.services.docker import mail_ports, running
from hamail.services.drain import firewall, postfix, recorder, tools
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix.diagnose import LONG_QUEUE, configured_instance, queue_files
from hamail.services.postfix.instance import PostfixSettings
from hamail.services.postfix.processes import find_masters
from hamail.services.postfix.waiting_mail import pausing_setting
from hamail.system.patience import ExactLimit
from hamail.system.processes import boottime_s
from hamail.system.waiting import wait_until

HANDSHAKE_S = 1.0  # A handshake that takes longer is not waited for, because port scanners never finish theirs.
LINGER_S = 30  # The rules expire this long after the wait, by when the services and the address have left this node.
STACK_LINGER_S = 120  # The same for containers, which may take a minute to stop.
# Without a floating address, this node accepts senders for this long after the next node has been told to hold them.
# A sender whom that node has just refused would otherwise find both MX hosts closed.
HEAD_START_S = 1.0
EXPECT_S = 30  # Postfix gives up a connection after this long, so a longer hold would help no sender.
RESERVE_S = 3  # The wait ends this long before the stop's time limit.
# Other clients get this long to finish what they have just begun, such as a delivery by LMTP or an upload by IMAP.
LAST_REQUEST_MS = 200
NEXT_REQUEST_MS = 30  # A nearby client that is not done goes on within this time.
POLL_S = 0.02


def _drain(call: Call, wait_s: float) -> None:
    """Hold new connections, wait up to `wait_s` for mail under way, and disconnect the floating addresses' clients."""
    activity = postfix.Activity(postfix.instances_of(call))
    floating = call.meta("hamail_addresses").split()
    if wait_s:  # It is 0 after a failure, or if the administrator wants no wait.
        if activity.listeners and not floating:
            time.sleep(min(HEAD_START_S, call.remaining_s(RESERVE_S)))
        limit_s = min(wait_s + activity.greeting_delay_s, call.remaining_s(RESERVE_S))
        _hold_after_mail_under_way(call, activity, floating, limit_s)
        wait_until(lambda: _disconnect_idle_clients(floating), ExactLimit(LAST_REQUEST_MS / 1000), POLL_S)
    else:
        firewall.hold(call, activity.listeners, floating, LINGER_S)
    for client in _clients_of(floating):
        tcp_sockets.reset(client)


def _drain_stack(call: Call, wait_s: float) -> None:
    """Hold new senders, and wait up to `wait_s` until the containers have none. Their stop ends the other clients."""
    floating = call.meta("hamail_addresses").split()
    if wait_s and not floating:
        time.sleep(min(HEAD_START_S, call.remaining_s(RESERVE_S)))
    firewall.hold_local_ports(call, mail_ports.SENDING, (), int(wait_s) + STACK_LINGER_S)
    time.sleep(POLL_S)  # A handshake that was under way can end meanwhile.
    limit_s = min(wait_s, call.remaining_s(RESERVE_S))
    if not wait_until(lambda: not running.is_receiving_mail(), ExactLimit(limit_s), POLL_S) and wait_s:
        call.warn(f"a sender was still connected after {limit_s:.0f} s: it will try again")
    firewall.hold_local_ports(call, mail_ports.ALL, floating, STACK_LINGER_S)


def _clients_of(floating: list[str]) -> list[tcp_sockets.TcpSocket]:
    return [
        connection for connection in tcp_sockets.find(tcp_sockets.ESTABLISHED) if str(connection.address) in floating
    ]


def _disconnect_idle_clients(floating: list[str]) -> bool:
    """Reset the connections of idle clients. Return True if no client is left."""
    clients = _clients_of(floating)
    idle_clients = list(filter(_is_idle, clients))
    for client in idle_clients:
        tcp_sockets.reset(client)
    return len(idle_clients) == len(clients)


def _is_idle(client: tcp_sockets.TcpSocket) -> bool:
    """True if a client has sent nothing recently, or has got its answer and has not gone on."""
    if not client.received_bytes or client.received_ms_ago > LAST_REQUEST_MS:
        return True
    return client.is_answered and client.sent_ms_ago > NEXT_REQUEST_MS


def _hold_after_mail_under_way(call: Call, activity: postfix.Activity, floating: list[str], limit_s: float) -> None:
    """Hold new senders, and wait for the mail under way.

    After that, hold all ports of the floating addresses, because an IMAP client would otherwise reconnect to this node.
    """
    began_s = boottime_s()

    def is_quiet() -> bool:
        with_handshakes = boottime_s() - began_s < HANDSHAKE_S
        return not activity.is_receiving(with_handshakes=with_handshakes) and not activity.is_delivering()

    def disconnect_idle_senders_and_check() -> bool:
        # A sender that keeps its connection for later mail would never be done. It connects again, and is then held.
        for sender in activity.senders_between_mails(boottime_s()):
            with suppress(OSError):  # Some kernels cannot close a connection, which is then waited for.
                if not tcp_sockets.has_progressed(sender):
                    tcp_sockets.reset(sender)
        return is_quiet()

    # If no mail is under way, hold Postfix's listeners and the floating addresses at once.
    if is_quiet():
        firewall.hold(call, activity.listeners, floating, LINGER_S)
        if is_quiet():  # No sender has come in just before the rules.
            return
    # During the wait, hold only Postfix's listeners. The call after it adds the floating addresses' other ports.
    firewall.hold(call, activity.listeners, (), int(limit_s) + LINGER_S)
    waited_s = boottime_s() - began_s
    wait_until(disconnect_idle_senders_and_check, ExactLimit(limit_s - waited_s), POLL_S)
    firewall.hold(call, activity.listeners, floating, LINGER_S)
    if activity.is_receiving(with_handshakes=False):
        call.warn(f"mail was still under way after {limit_s:.0f} s: its senders will try again")


def hold(call: Call) -> None:
    """Hold senders until the group has started here, except those of a server that already listens on this node."""
    served = []
    for listener in tcp_sockets.find(tcp_sockets.LISTENING):
        if listener.port == firewall.SMTP_PORT and not listener.address.is_loopback:
            served.append(listener.address)
    if any(address.is_unspecified for address in served):  # A server listens on all addresses, so nobody is held.
        return
    firewall.hold_smtp(call, served, call.number("wait_s") + EXPECT_S)


def _flush_queue(settings: PostfixSettings) -> None:
    if pausing_setting(configured_instance(settings.config)):
        return  # A flush would override that setting.
    beyond_the_limit = islice(queue_files(f"{settings.queue}/deferred"), LONG_QUEUE, None)
    if any(beyond_the_limit):
        why = f"more than {LONG_QUEUE} mails are deferred, and `postqueue -f` would delay new mail"
        raise Failure(Code.GENERIC, why)
    tools.run_program(*postfix_commands.flush_queue(settings.config))


def start(call: Call) -> None:
    """Let new connections in again, tell the former node's clients of the move, and have Postfix send its queue."""
    firewall.release(call)  # This removes the rules from `stop` or `hold`.
    firewall.end_hold_until_served(call)  # This removes those that have held clients while the services started.
    write_note(firewall.table_name(call))  # This state file shows that the drain is started.
    with tools.errors_as_warnings(call, "idle clients may not notice a failover"):
        recorder.start(call)
    with tools.errors_as_warnings(call, "a planned move cannot hold new connections without the package nftables"):
        tools.require_nft()
    for settings in postfix.instances_of(call):
        if find_masters(settings):
            with tools.errors_as_warnings(call, "queued mail waits for Postfix's next attempt"):
                _flush_queue(settings)


def stop(call: Call) -> None:
    """Drain the connections if the group is leaving this node. Otherwise remove the rules that hold connections."""
    delete_note(firewall.table_name(call))
    recorder.stop(call)
    leaving = call.meta("hamail_leaving")
    if not leaving:
        firewall.release(call)
        firewall.forget_former_clients(call)
        return
    wait_s = call.number("wait_s") if leaving == "planned" else 0
    with tools.errors_as_warnings(call, "clients may not notice the move at once"):
        if firewall.has_stack(call):
            _drain_stack(call, wait_s)
        else:
            _drain(call, wait_s)


def monitor(call: Call) -> Code | None:
    is_started = read_note(firewall.table_name(call))
    return None if is_started else Code.NOT_RUNNING


AGENT = Agent(
    name="drain",
    version="1.0",
    short="Lets mail under way finish before a planned move",
    long="Before a planned move, it holds new SMTP connections and waits for mail under way. It then disconnects all "
    "clients of the floating addresses, so that they reconnect at once. After every move, it flushes Postfix's queue, "
    f"unless more than {LONG_QUEUE} mails are deferred, and resets the connections that idle clients had with the "
    "former node. For that, it keeps a list of the connections on the group's storage. "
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
    more={"hold": Action(run=hold, timeout_s=10), "release": Action(run=firewall.release, timeout_s=10)},
)
