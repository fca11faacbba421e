"""Lists and closes this node's TCP sockets through the kernel's sock_diag interface, as `ss` does, but faster."""

import errno
import os
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

# The kernel's numbers for the states of a TCP socket.
ESTABLISHED = 1
SYN_RECEIVED = 3
FIN_WAIT_1 = 4
CLOSE_WAIT = 8
LISTENING = 10
CONNECTED = (ESTABLISHED, 2, SYN_RECEIVED, FIN_WAIT_1, 5, CLOSE_WAIT, 9, 11)  # All but TIME_WAIT, CLOSE and LISTENING.
WAITING_MS = 3000  # A client that has not got a byte for this long is kept waiting.
# Constants from linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG = 4
_LIST = 20  # SOCK_DIAG_BY_FAMILY
_DESTROY = 21
_ERROR = 2
_DONE = 3
_DUMP_FLAGS = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
_ACK_FLAGS = 0x5  # NLM_F_REQUEST | NLM_F_ACK
_TCP_INFO = 2  # INET_DIAG_INFO, the attribute that holds a tcp_info.
_ANY_SOCKET = bytes(48)  # An empty inet_diag_sockid.
_BUFFER_BYTES = 1 << 16
_ATTRIBUTE = struct.Struct("=HH")  # An attribute's length and type.
_HEADER = struct.Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence number and port id.
# inet_diag_req_v2: the family, the protocol, a bit for each wanted attribute, a bit for each state, and the identity.
_REQUEST = struct.Struct("=BBBxI48s")
_SOCKET = struct.Struct("=BB2x48s16xI")  # From inet_diag_msg: the family, the state, the identity and the inode.
# From tcp_info: unacked, last_data_sent, last_data_recv, last_ack_recv, rtt, bytes_acked and bytes_received.
_TRAFFIC = struct.Struct("=24xI16xI4xII8xI48xQQ")
_TRAFFIC_FIELDS = (
    "unacknowledged",
    "sent_ms_ago",
    "received_ms_ago",
    "acknowledged_ms_ago",
    "round_trip_us",
    "sent_bytes",
    "received_bytes",
)

Progress = tuple[bytes, int, int, int]  # See `TcpSocket.progress`.


class TcpSocket(NamedTuple):
    """A TCP socket of this node, with its traffic counters. `identity` is the kernel's inet_diag_sockid."""

    address: IPv4Address | IPv6Address  # The address and the port are those of this node's end.
    port: int
    state: int
    inode: int
    family: int
    identity: bytes
    sent_ms_ago: int = 0
    received_ms_ago: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    # The number of sent packets that are not confirmed. For a listener, it is the number of clients that wait.
    unacknowledged: int = 0
    acknowledged_ms_ago: int = 0
    round_trip_us: int = 0

    @property
    def is_answered(self) -> bool:
        """True if this node has sent the latest data, and the client has received it.

        The times are ages, so the smaller one belongs to the later event. The kernel's clock is coarse. If both ends
        have sent in the same tick, a later acknowledgement from the client shows that this node was last.
        """
        if self.unacknowledged or self.received_ms_ago < self.sent_ms_ago:
            return False
        return min(self.sent_ms_ago, self.acknowledged_ms_ago) < self.received_ms_ago

    @property
    def is_local(self) -> bool:
        """True if the other end is on this node too. The identity has both ports, and then both addresses."""
        return self.address.is_loopback or self.identity[4:20] == self.identity[20:36]

    @property
    def progress(self) -> Progress:
        """Return a value that differs between connections, and changes whenever either end sends data."""
        return self.identity, self.received_bytes, self.sent_bytes, self.unacknowledged


def find(*states: int) -> list[TcpSocket]:
    """Return the sockets that are in one of these states. Raises OSError."""
    mask = sum(1 << state for state in states)
    sockets = []
    for family in (socket.AF_INET, socket.AF_INET6):
        sockets += [_parse(body) for body in _ask(_LIST, _DUMP_FLAGS, family, mask, _ANY_SOCKET)]
    return sockets


def identities(*states: int) -> Iterator[tuple[int, bytes]]:
    """Yield only the family and the identity of the sockets in these states, which is much faster than `find`.

    A socket is left out if its program has closed it, and its client does not answer. Raises OSError.
    """
    mask = sum(1 << state for state in states)
    for family in (socket.AF_INET, socket.AF_INET6):
        request = _REQUEST.pack(family, socket.IPPROTO_TCP, 0, mask, _ANY_SOCKET)
        for body in dump(_NETLINK_SOCK_DIAG, _LIST, request):
            if not (body[1] == FIN_WAIT_1 and body[3]):  # These are the state and the number of retransmissions.
                yield family, body[4:52]


def ports_that_keep_waiting(within_ms: int) -> set[int]:
    """Return the ports at which a client has waited in vain for its first byte, and reached WAITING_MS that recently.

    This is only a reason to check a port, because a client that should speak first may be silent itself.
    """
    try:
        connections = find(ESTABLISHED, CLOSE_WAIT)
    except OSError:
        return set()
    # Until something is sent, `sent_ms_ago` is the age of the connection.
    return {
        connection.port
        for connection in connections
        if not connection.sent_bytes and WAITING_MS <= connection.sent_ms_ago <= WAITING_MS + within_ms
    }


def reset(connection: TcpSocket) -> None:
    """Close a connection, and notify its other end. Raises OSError."""
    try:
        list(_ask(_DESTROY, _ACK_FLAGS, connection.family, 0, connection.identity))
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):  # These mean that it has already ended.
            raise


def has_progressed(connection: TcpSocket) -> bool:
    """True if data has flowed since this connection was listed. Raises OSError if it has ended."""
    answers = _ask(_LIST, _ACK_FLAGS, connection.family, 0, connection.identity)
    return any(_parse(body).progress != connection.progress for body in answers)


def _aligned(length: int) -> int:
    """Round up to a multiple of four bytes, to which netlink pads each message and each attribute."""
    return (length + 3) & ~3


def _ask(kind: int, flags: int, family: int, states: int, identity: bytes) -> Iterator[bytes]:
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_TCP_INFO - 1), states, identity)
    return dump(_NETLINK_SOCK_DIAG, kind, request, flags)


def dump(protocol: int, kind: int, request: bytes, flags: int = _DUMP_FLAGS) -> Iterator[bytes]:
    """Send one netlink request to the kernel, and yield the body of each answer. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as link:
        link.send(_HEADER.pack(_HEADER.size + len(request), kind, flags, 0, 0) + request)
        while True:
            for answer, body in receive(link):
                if answer in (_ERROR, _DONE):
                    (negative_errno,) = struct.unpack_from("=i", body)
                    if negative_errno:
                        raise OSError(-negative_errno, os.strerror(-negative_errno))
                    return
                yield body


def receive(link: socket.socket) -> Iterator[tuple[int, bytes]]:
    """Read from a netlink socket once, and yield the type and the body of each message. Raises OSError."""
    data = link.recv(_BUFFER_BYTES)
    offset = 0
    while offset < len(data):
        length, kind, _, _, _ = _HEADER.unpack_from(data, offset)
        yield kind, data[offset + _HEADER.size : offset + length]
        offset += _aligned(length)


def _local_address(family: int, identity: bytes) -> IPv4Address | IPv6Address:
    if family == socket.AF_INET:
        return IPv4Address(identity[4:8])
    address = IPv6Address(identity[4:20])
    return address.ipv4_mapped or address


def _parse(body: bytes) -> TcpSocket:
    family, state, identity, inode = _SOCKET.unpack_from(body)
    tcp_socket = TcpSocket(
        address=_local_address(family, identity),
        port=int.from_bytes(identity[:2]),
        state=state,
        inode=inode,
        family=family,
        identity=identity,
    )
    offset = _SOCKET.size
    while offset < len(body):
        length, kind = _ATTRIBUTE.unpack_from(body, offset)
        if kind == _TCP_INFO:
            traffic = _TRAFFIC.unpack_from(body, offset + _ATTRIBUTE.size)
            return tcp_socket._replace(**dict(zip(_TRAFFIC_FIELDS, traffic, strict=True)))
        offset += _aligned(length)
    return tcp_socket
