"""Mail programs that only wait. They send no keepalives, so they notice a move only if the server tells them."""

import select
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from tests.lab.instruments import netns
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab
from tests.lab.waiting import until

PATIENCE_S = 90
# Besides invalid packets, this drops those that would make connection tracking adopt an unknown connection.
STRICT_FIREWALL = "nft 'add table inet strict{}'".format(
    "".join(
        f"; add chain inet strict {hook}_ {{ type filter hook {hook} priority -10; }}"
        f"; add rule inet strict {hook}_ meta l4proto tcp ct state invalid drop"
        f"; add rule inet strict {hook}_ tcp flags & (syn | ack) != syn ct state new drop"
        for hook in ("input", "forward", "output")
    )
)
HOME_ROUTER = """set -e
ip link add lan type veth peer name eth0 netns {home}; ip address add 192.168.77.1/24 dev lan; ip link set lan up
ip -n {home} address add 192.168.77.2/24 dev eth0; ip -n {home} link set eth0 up
ip -n {home} route add default via 192.168.77.1; echo 1 >/proc/sys/net/ipv4/ip_forward
nft 'add table ip home; add chain ip home out {{ type nat hook postrouting priority 100; }}'
nft 'add rule ip home out ip saddr 192.168.77.2 masquerade'
nft 'add chain ip home in {{ type filter hook input priority 0; }}; add rule ip home in ct state invalid drop'
"""


@contextmanager
def home_network(lab: Lab) -> Iterator[None]:
    """Add the place "home", for which the lab's client is a router with NAT."""
    home = lab.switch.namespace_of("home")
    subprocess.run(["ip", "netns", "add", home], check=True)
    try:
        lab.run("client", HOME_ROUTER.format(home=home))
        yield
    finally:
        lab.run("client", "ip link delete lan; nft delete table ip home", check=False)
        subprocess.run(["ip", "netns", "delete", home], check=True)


def connect(lab: Lab, address: str, port: int, place: str = "client") -> socket.socket:
    with in_netns(netns(lab, place)):
        return socket.create_connection((address, port), PATIENCE_S)


def idle(lab: Lab, address: str, login: str, place: str = "client", *, with_tls: bool = False) -> socket.socket:
    """Return an IMAP connection in IDLE. `login` is a user and a password."""
    link = connect(lab, address, 993 if with_tls else 143, place)
    if with_tls:
        trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        trusting.check_hostname, trusting.verify_mode = False, ssl.CERT_NONE
        link = trusting.wrap_socket(link)
    with link.makefile("rb") as lines:
        lines.readline()
        link.sendall(f"a LOGIN {login}\r\nb SELECT INBOX\r\nc IDLE\r\n".encode())
        assert any(line.startswith(b"+") for line in lines), "the login has failed"
    plain = socket.socket(fileno=link.detach())
    plain.settimeout(PATIENCE_S)
    return plain


def until_listed(lab: Lab, node: str, link: socket.socket) -> None:
    """Wait until the active node has put this connection on its list."""
    ports = link.getpeername()[1].to_bytes(2) + link.getsockname()[1].to_bytes(2)
    command = "od -An -v -tx1 /srv/mail/.hamail-clients || :"
    until(lambda: ports in bytes.fromhex(lab.run(node, command).stdout), "the connection is listed")


def until_told(links: Mapping[str, socket.socket]) -> dict[str, float]:
    """Wait until each client has seen its connection end, close it, and return the monotonic times of that."""
    waiting = {link: name for name, link in links.items()}
    told_s = {}
    end_s = time.monotonic() + PATIENCE_S
    while waiting and time.monotonic() < end_s:
        for link in select.select(list(waiting), [], [], 1)[0]:
            with suppress(ConnectionResetError):
                if link.recv(4096):
                    continue
            told_s[waiting.pop(link)] = time.monotonic()
    for link in links.values():
        link.close()
    assert not waiting, f"these clients still wait: {list(waiting.values())}"
    return told_s


def first_greeting_s(lab: Lab, address: str) -> float:
    """Return the monotonic time at which IMAP first greets a client that tries again without TCP's long pauses."""
    end_s = time.monotonic() + PATIENCE_S
    while True:
        with suppress(OSError), in_netns(netns(lab, "client")), socket.create_connection((address, 143), 0.05) as link:
            link.settimeout(5)
            if link.recv(4) == b"* OK":
                return time.monotonic()
        assert time.monotonic() < end_s, "IMAP does not greet"
        time.sleep(0.01)
