"""Lists and closes this node's TCP sockets through the kernel's sock_diag interface, as `ss` does, but faster."""

import errno
import os
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

ESTABLISHED = 1
SYN_RECEIVED = 3
FIN_WAIT_1 = 4
LISTENING = 10
_NETLINK_SOCK_DIAG = 4
_LIST = 20
_DESTROY = 21
_ERROR = 2
_DONE = 3
_DUMP_FLAGS = 0x301
_ACK_FLAGS = 0x5
_TCP_INFO = 2
_HEADER = struct.Struct("=IHHII")
_SOCKET = struct.Struct("=BB2x48s16xI")  # From inet_diag_msg: the family, the state, the identity and the inode.
_TIMES = struct.Struct("=44xI4xI72xQ")  # From tcp_info: last_data_sent, last_data_recv and bytes_received.


class TcpSocket(NamedTuple):
    address: IPv4Address | IPv6Address  # The address and the port are those of this node's end.
    port: int
    state: int
    inode: int
    family: int
    identity: bytes
    sent_ms_ago: int = 0
    received_ms_ago: int = 0
    received_bytes: int = 0


def find(*states: int) -> list[TcpSocket]:
    """Return the sockets that are in one of these states. Raises OSError."""
    mask = sum(1 << state for state in states)
    families = (socket.AF_INET, socket.AF_INET6)
    return [_parse(body) for family in families for body in _ask(_LIST, _DUMP_FLAGS, family, mask, bytes(48))]


def reset(one: TcpSocket) -> None:
    """Close a connection, and tell its other end. Raises OSError."""
    try:
        list(_ask(_DESTROY, _ACK_FLAGS, one.family, 0, one.identity))
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):  # These mean that it has already ended.
            raise


def _ask(kind: int, flags: int, family: int, states: int, identity: bytes) -> Iterator[bytes]:
    request = struct.pack("=BBBxI", family, socket.IPPROTO_TCP, 1 << (_TCP_INFO - 1), states) + identity
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as link:
        link.send(_HEADER.pack(_HEADER.size + len(request), kind, flags, 0, 0) + request)
        while data := link.recv(1 << 16):
            while data:
                length, answer, *_ = _HEADER.unpack_from(data)
                body = data[_HEADER.size : length]
                data = data[(length + 3) & ~3 :]
                if answer in (_ERROR, _DONE):
                    if code := -struct.unpack_from("=i", body)[0]:
                        raise OSError(code, os.strerror(code))
                    return
                yield body


def _parse(body: bytes) -> TcpSocket:
    family, state, identity, inode = _SOCKET.unpack_from(body)
    address = ip_address(identity[4:8] if family == socket.AF_INET else identity[4:20])
    address = getattr(address, "ipv4_mapped", None) or address
    at = _SOCKET.size
    times = (0, 0, 0)
    while at < len(body):
        length, kind = struct.unpack_from("=HH", body, at)
        if kind == _TCP_INFO:
            times = _TIMES.unpack_from(body, at + 4)
        at += (length + 3) & ~3
    return TcpSocket(address, int.from_bytes(identity[:2]), state, inode, family, identity, *times)
