"""Finds out whether a group's Postfix instances are receiving or delivering mail.

The drain uses this before a planned move, to wait until no mail is under way. It looks at the kernel's TCP
counters, at open files and at the queue's folders.
"""

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from hamail.ocf.agent import Call
from hamail.services.base import tcp_sockets
from hamail.services.base.tcp_sockets import TcpSocket
from hamail.services.postfix.diagnose import configured_instance
from hamail.services.postfix.instance import SAVED_SETTINGS, PostfixSettings
from hamail.services.postfix.processes import find_masters, find_processes
from hamail.system.processes import Process

QUIET_MS = 2000  # A connection is idle after this much silence, unless Postfix owes an answer or has a mail open.
# A sender that has another mail ready begins it within this time and these round trips, even if a packet is lost.
NEXT_MAIL_S = 0.25
NEXT_MAIL_ROUND_TRIPS = 3


def instances_of(call: Call) -> list[PostfixSettings]:
    """Return the group's Postfix instances, with the settings that their agent has saved at their start."""
    instances = []
    for folder in call.meta("hamail_postfix").splitlines():
        settings = SAVED_SETTINGS.read(f"postfix-{folder}")
        if settings:
            instances.append(settings)
    return instances


def open_files(processes: Sequence[Process]) -> set[str]:
    """Return the paths of the open files, and "socket:[INODE]" for each socket. A process may end meanwhile."""
    files = set()
    for process in processes:
        with suppress(OSError):
            for link in Path(f"/proc/{process.pid}/fd").iterdir():
                with suppress(OSError):
                    files.add(str(link.readlink()))
    return files


def _find_listeners(instances: Sequence[PostfixSettings]) -> list[TcpSocket]:
    """Return the sockets on which these instances listen. Loopback is left out, because mail filters use it."""
    own_files = set()
    for settings in instances:
        own_files |= open_files(find_masters(settings))
    listeners = []
    for listener in tcp_sockets.find(tcp_sockets.LISTENING):
        if f"socket:[{listener.inode}]" in own_files and not listener.address.is_loopback:
            listeners.append(listener)
    return listeners


def _accepts(listener: TcpSocket, connection: TcpSocket) -> bool:
    if listener.port != connection.port:
        return False
    return listener.address.is_unspecified or listener.address == connection.address


def _may_be_between_mails(connection: TcpSocket) -> bool:
    """True if this sender has sent mail, and Postfix has had the last word.

    The dialogue may be encrypted, so mail is recognised by its size: until the first mail, Postfix sends more than the
    client does. If in doubt, such as after one small mail with TLS, the result is False.
    """
    has_sent_mail = connection.received_bytes > connection.sent_bytes
    return has_sent_mail and connection.is_answered


def _next_mail_s(connection: TcpSocket) -> float:
    return NEXT_MAIL_S + NEXT_MAIL_ROUND_TRIPS * connection.round_trip_us / 1_000_000


def _may_have_proxy_filter(settings: PostfixSettings) -> bool:
    instance = configured_instance(settings.config)
    if not instance.services:
        return True  # The configuration cannot be read.
    return any(instance.value("smtpd_proxy_filter", service) for service in instance.services_running("smtpd"))


def _has_flowing_mail(queue: Path) -> bool:
    """True if this queue has mail, and a mail has just entered or left it."""
    try:
        with os.scandir(queue) as mails:
            has_mail = next(mails, None) is not None
        changed_s = queue.stat().st_mtime
    except OSError:
        return False
    return has_mail and abs(time.time() - changed_s) < QUIET_MS / 1000


class Activity:
    """The present work of a group's Postfix instances. Its methods raise OSError."""

    def __init__(self, instances: Sequence[PostfixSettings]) -> None:
        self._instances = instances
        self.listeners = _find_listeners(instances)
        delays_s = [listener.delay_s for settings in instances for listener in settings.listeners]
        self.greeting_delay_s = max(delays_s, default=0)  # postscreen lets a new client wait this long.
        # For each connection in its present state, the time from which it counts as idle if no more data flows.
        self._idle_from_s: dict[tcp_sockets.Progress, float] = {}

    def is_receiving(self, *, with_handshakes: bool) -> bool:
        states = [tcp_sockets.ESTABLISHED, tcp_sockets.FIN_WAIT_1]
        if with_handshakes:
            states.append(tcp_sockets.SYN_RECEIVED)
        senders = [connection for connection in tcp_sockets.find(*states) if self._is_sender(connection)]
        if not senders:
            return False
        return any(map(self._is_talking, senders)) or self._may_have_a_mail_open()

    def senders_between_mails(self, now_s: float) -> list[TcpSocket]:
        """Return the connections that their senders only keep open for later mail. Call this repeatedly.

        With pipelining, Postfix can have the last word and still owe the answer to a mail. So a pause counts only from
        a moment at which no mail was open.
        """
        connections = filter(self._is_sender, tcp_sockets.find(tcp_sockets.ESTABLISHED))
        senders = list(filter(_may_be_between_mails, connections))
        # If every sender's pause is known and has not run out, there is no need to look for open mail.
        if all(now_s < self._idle_from_s.get(sender.progress, now_s) for sender in senders):
            return []
        if self._may_have_a_mail_open():
            return []
        for sender in senders:
            self._idle_from_s.setdefault(sender.progress, now_s + _next_mail_s(sender))
        return [sender for sender in senders if now_s >= self._idle_from_s[sender.progress]]

    def is_delivering(self) -> bool:
        """True if mail is passing through the incoming or the active queue.

        A delivery that the stop cuts off would be repeated on the next node.
        """
        queues = [Path(settings.folder, name) for settings in self._instances for name in ("incoming", "active")]
        return any(map(_has_flowing_mail, queues))

    def _is_sender(self, connection: TcpSocket) -> bool:
        if connection.address.is_loopback:
            return False
        return any(_accepts(listener, connection) for listener in self.listeners)

    def _is_talking(self, connection: TcpSocket) -> bool:
        postfix_owes_an_answer = connection.received_ms_ago < connection.sent_ms_ago
        quiet_ms: float = QUIET_MS
        if not connection.received_bytes:
            quiet_ms += 1000 * self.greeting_delay_s
        return postfix_owes_an_answer or connection.sent_ms_ago < quiet_ms

    @cached_property
    def _hides_open_mail(self) -> bool:
        """True if there may be a before-queue filter, whose mail has no queue file while it is being read."""
        return any(map(_may_have_proxy_filter, self._instances))

    def _may_have_a_mail_open(self) -> bool:
        if self._hides_open_mail:
            return True
        for settings in self._instances:
            files = open_files(find_processes(settings))
            if any(file.startswith(f"{settings.folder}/incoming/") for file in files):
                return True
        return False
