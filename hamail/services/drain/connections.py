"""Finds the TCP connections of the floating addresses, including those that Docker forwards to a container.

A server may have many thousands, so a connection stays in the form of bytes: the server's port, the client's port, the
server's address and the client's address. Each address takes 16 bytes, in which IPv4 is mapped to IPv6.
"""

import errno
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from hamail.services.base import tcp_sockets

MAPPED = bytes(10) + b"\xff\xff"  # The beginning of an IPv4 address that is mapped to IPv6.
COUNTERS = Path("/proc/net/snmp")
# Constants from linux/netfilter/nfnetlink.h, nfnetlink_conntrack.h and nf_conntrack_tcp.h.
_NETLINK_NETFILTER = 12
_LIST_TRACKED = 0x101  # IPCTNL_MSG_CT_GET
_UPDATES = 0b10  # The multicast group NFNLGRP_CONNTRACK_UPDATE.
_TRACKED_ESTABLISHED = 3
_TRACKED_IN_USE = (1, 2, _TRACKED_ESTABLISHED, 5)  # The others are SYN_SENT, SYN_RECV and CLOSE_WAIT.
_ATTRIBUTE = struct.Struct("=HH")  # An attribute's length and type.
_WITHOUT_FLAGS = 0x3FFF


class Ends(NamedTuple):
    """A connection whose addresses have their usual length."""

    server: bytes
    server_port: int
    client: bytes
    client_port: int

    @property
    def version(self) -> int:
        return 4 if len(self.server) == 4 else 6


def ends_of(connection: bytes) -> Ends:
    server_port, client_port, server, client = struct.unpack("!HH16s16s", connection)
    return Ends(server.removeprefix(MAPPED), server_port, client.removeprefix(MAPPED), client_port)


def as_text(address: bytes) -> str:
    return socket.inet_ntop(socket.AF_INET if len(address) == 4 else socket.AF_INET6, address)


def _wide(address: bytes) -> bytes:
    return MAPPED + address if len(address) == 4 else address


def _attributes(data: bytes) -> dict[int, bytes]:
    found = {}
    offset = 0
    while offset < len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        found[kind & _WITHOUT_FLAGS] = data[offset + _ATTRIBUTE.size : offset + length]
        offset += (length + 3) & ~3
    return found


class Finder:
    """The connections that other machines have with these addresses. Its methods raise OSError.

    A connection to a container has no socket on this node, so with `has_stack`, connection tracking is asked too.
    """

    def __init__(self, addresses: Iterable[str], *, has_stack: bool) -> None:
        self._packed = [ip_address(address).packed for address in addresses]
        self._addresses = set(map(_wide, self._packed))
        self._has_stack = has_stack
        self._accepted = b""
        self._updates: socket.socket | None = None

    def is_ours(self, connection: bytes) -> bool:
        server, client = connection[4:20], connection[20:]
        return server in self._addresses and client != server

    def established(self) -> set[bytes]:
        return self._sockets(tcp_sockets.ESTABLISHED) | self._tracked(_TRACKED_ESTABLISHED)

    def in_use(self) -> set[bytes]:
        """Return also those that are being opened or closed."""
        return self._sockets(*tcp_sockets.CONNECTED) | self._tracked(*_TRACKED_IN_USE)

    def recent(self) -> set[bytes]:
        """Return at least the connections that have been established since the last call, and still are.

        This costs almost nothing while there are none, whereas each listing walks through a large table of the kernel.
        """
        if self._has_stack and self._updates is None:
            updates = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _NETLINK_NETFILTER)
            updates.bind((0, _UPDATES))
            self._updates = updates
            return self.established()
        names, values = (line.split() for line in COUNTERS.read_bytes().splitlines() if line.startswith(b"Tcp:"))
        before, self._accepted = self._accepted, values[names.index(b"PassiveOpens")]
        accepted = self._sockets(tcp_sockets.ESTABLISHED) if self._accepted != before else set()
        return accepted | self._recently_tracked()

    def _sockets(self, *states: int) -> set[bytes]:
        found = (
            ends[:4] + MAPPED + ends[4:8] + MAPPED + ends[20:24] if family == socket.AF_INET else ends[:36]
            for family, ends in tcp_sockets.identities(*states)
        )
        return set(filter(self.is_ours, found))

    def _tracked(self, *states: int) -> set[bytes]:
        if not self._has_stack:
            return set()
        entries = tcp_sockets.dump(_NETLINK_NETFILTER, _LIST_TRACKED, bytes(4))
        return {connection for connection, state in self._parse(entries) if state in states}

    def _recently_tracked(self) -> set[bytes]:
        latest: dict[bytes, int] = {}
        has_missed = False
        while self._updates is not None:
            try:
                latest.update(self._parse(body for _, body in tcp_sockets.receive(self._updates)))
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                has_missed = True
        if has_missed:
            return self._tracked(_TRACKED_ESTABLISHED)
        return {connection for connection, state in latest.items() if state == _TRACKED_ESTABLISHED}

    def _parse(self, entries: Iterable[bytes]) -> Iterator[tuple[bytes, int]]:
        """Yield the connection, as its client sees it, and the TCP state of each entry of connection tracking."""
        for entry in entries:
            if not any(address in entry for address in self._packed):  # Most are between containers.
                continue
            parts = _attributes(entry[4:])
            tcp = _attributes(parts.get(4, b"")).get(1)  # CTA_PROTOINFO, CTA_PROTOINFO_TCP
            if not tcp:
                continue
            original = _attributes(parts[1])  # CTA_TUPLE_ORIG
            client, server = (address for _, address in sorted(_attributes(original[1]).items()))  # CTA_TUPLE_IP
            ports = _attributes(original[2])  # CTA_TUPLE_PROTO, in which 2 is the source and 3 the destination.
            connection = ports[3] + ports[2] + _wide(server) + _wide(client)
            if self.is_ours(connection):
                yield connection, _attributes(tcp)[1][0]
