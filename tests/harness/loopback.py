"""A pytest plugin that fails a test before it can send a packet to a real network.

Tests may use loopback and the network namespaces that they create. Only this process is guarded, not its children.
"""

import functools
import ipaddress
import socket
from collections.abc import Callable, Iterator

import pytest

SO_NETNS_COOKIE = 71  # Linux 5.14; it identifies the network namespace of a socket


def namespace_of(sock: socket.socket) -> bytes:
    return sock.getsockopt(socket.SOL_SOCKET, SO_NETNS_COOKIE, 8)


def is_local(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host in ("", "localhost")
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def guarded(method: Callable, machine: bytes) -> Callable:
    @functools.wraps(method)
    def call(sock: socket.socket, *arguments: object) -> object:
        # Connecting a datagram socket sends nothing. hamail does it to learn a route.
        sends = method.__name__ == "sendto" or sock.type == socket.SOCK_STREAM
        if sends and sock.family in (socket.AF_INET, socket.AF_INET6):
            host = arguments[-1][0]
            if not is_local(host) and namespace_of(sock) == machine:
                pytest.fail(f"The test tried to reach {host} on this machine's real network.")
        return method(sock, *arguments)

    return call


@pytest.fixture(scope="session", autouse=True)
def loopback_only() -> Iterator[None]:
    with socket.socket() as sock, pytest.MonkeyPatch.context() as patch:
        try:
            machine = namespace_of(sock)
        except OSError:
            machine = b""  # An older kernel cannot tell namespaces apart, so nothing is guarded.
        for name in ("connect", "connect_ex", "sendto") if machine else ():
            patch.setattr(socket.socket, name, guarded(getattr(socket.socket, name), machine))
        yield
