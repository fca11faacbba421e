"""hamail is not alone on its interface: what network managers and administrators do there moves nothing."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ipaddress import IPv4Interface, IPv6Interface, ip_interface

import pytest

from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES
from tests.lab.instruments import other
from tests.lab.probe import outage

pytestmark = pytest.mark.debian(13)

Interface = IPv4Interface | IPv6Interface
SETTLED_S = 0.5

# The node's own addresses, as an administrator writes them down for Debian's ifupdown, and for systemd-networkd.
INTERFACES = """iface eth0 inet static
    address {own}/24
iface eth0 inet6 static
    address {own6}/64
    dad-attempts 0
"""
NETWORKD = """[Match]
Name=eth0
[Network]
LinkLocalAddressing=ipv6
IPv6AcceptRA=no
[Address]
Address={own}/24
[Address]
Address={own6}/64
DuplicateAddressDetection=none
"""
FILES = {"/etc/network/interfaces": INTERFACES, "/run/systemd/network/10-eth0.network": NETWORKD}
DISTURBANCES = {
    "ifdown and ifup": "ifdown --force eth0; sleep 0.1; ifup eth0",
    "networkd configures it anew": "networkctl reconfigure eth0",
    "addresses flushed and added again": "ip addr flush dev eth0 scope global; sleep 0.4; "
    "ip addr add {own}/24 dev eth0; ip -6 addr add {own6}/64 dev eth0 nodad",
    "interface down for half a second": "ip link set eth0 down; sleep 0.5; ip link set eth0 up; "
    "ip -6 addr add {own6}/64 dev eth0 nodad",
    "floating addresses taken off": "ip addr del {vip}/24 dev eth0; ip addr del {vip6}/64 dev eth0",
}
PORT = 7777
ECHO = f"""import socket
caller, _address = socket.create_server(("", {PORT})).accept()
while text := caller.recv(99):
    caller.sendall(text)
"""
SESSION = f"""import socket, sys
server = socket.create_connection((sys.argv[1], {PORT}), 3)
for line in sys.stdin:
    server.sendall(line.encode())
    print(server.recv(99).decode(), end="", flush=True)
"""


@pytest.fixture(autouse=True)
def forgotten(world: World) -> Iterator[None]:
    """No manager goes on, and the agent forgets what others took off: soon it would be degraded for ten minutes."""
    yield
    for node in MAIL_NODES:
        manager = "systemctl --quiet stop systemd-networkd.socket systemd-networkd"
        world.nodes[node].run(f"{manager}; rm -f /run/hamail-agents/*.taken {' '.join(FILES)}")


def addresses(world: World, node: str) -> set[Interface]:
    """Of the interface that everything shares."""
    shown = world.nodes[node].run("ip -o addr show dev eth0 scope global").stdout
    return {ip_interface(line.split()[3]) for line in shown.splitlines()}


def own_addresses(world: World, node: str) -> set[Interface]:
    at = world.lab.addresses
    return {ip_interface(f"{at.v4(node)}/24"), ip_interface(f"{at.v6(node)}/64")}


def source(world: World, node: str, to: str) -> Interface:
    """From which address would the node connect to it?"""
    return ip_interface(world.nodes[node].run(f"ip route get {to}").stdout.partition(" src ")[2].split()[0])


@pytest.mark.parametrize("what", DISTURBANCES)
def test_a_disturbed_interface_moves_nothing(world: World, what: str) -> None:
    active, epoch = world.active, world.epoch()
    at = world.lab.addresses
    before = addresses(world, active)
    generations = {node: world.nodes[node].generation for node in (active, other(active))}
    names = {"own": at.v4(active), "own6": at.v6(active), "vip": at.vip, "vip6": at.vip6}
    for file, text in FILES.items():
        world.nodes[active].run(["sh", "-c", f"mkdir -p $(dirname {file}); cat >{file}"], input=text.format(**names))
    if "networkd" in what:
        world.nodes[active].run("systemctl start systemd-networkd; networkctl status eth0")
    with world.probing(what.partition(" ")[0]) as probe:
        began_ns = time.monotonic_ns()
        world.nodes[active].run(DISTURBANCES[what].format(**names))
        over_ns = time.monotonic_ns()
        world.until(lambda: addresses(world, active) == before, 3, f"all addresses are back: {before}")
        time.sleep(1.5)  # longer than `detection`: a move would have begun
        assert probe.wait_until_up(("smtp", "imap"), 10), "clients are not served again"
        attempts = probe.stop()
    for service in ("smtp", "imap"):
        out = outage(attempts, service, began_ns)
        late_ms = (out.end - over_ns) / 1e6
        print(f"{what}: {service} out for {out.ms:.0f} ms, {late_ms:.0f} ms longer than the disturbance")
    assert (world.active, world.epoch()) == (active, epoch)
    assert not world.moves()
    assert not world.group(active)["policy"]["restarted"], "nothing has failed"
    assert generations == {node: world.nodes[node].generation for node in generations}, "somebody was fenced"
    assert world.unhealthy() == ""


@contextmanager
def session(world: World, node: str, address: str) -> Iterator[Callable[[str], str]]:
    """An open connection from outside to an address of the node: what is said comes back."""
    world.nodes[node].run(["sh", "-c", "cat >/tmp/echo.py"], input=ECHO)
    world.nodes[node].run("systemd-run --quiet --collect --unit=echo python3 /tmp/echo.py")
    world.until(lambda: world.nodes[node].run(f"ss -Hltn sport = {PORT}").stdout, 30, "the echo server listens")
    subprocess.run(world.lab.enter("client", ["ip", "neigh", "flush", "to", address]), check=True)  # not announced
    command = world.lab.enter("client", [sys.executable, "-c", SESSION, address])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as client:
        assert client.stdin is not None and client.stdout is not None
        said, heard = client.stdin, client.stdout

        def say(words: str) -> str:
            print(words, file=said, flush=True)
            return heard.readline().strip()

        yield say
        client.kill()


def test_an_address_that_goes_takes_nothing_with_it(world: World) -> None:
    """The node's own address, and one that serves something else, come after it: Linux would take them off with it."""
    active, at = world.active, world.lab.addresses
    standby, another = other(active), at.vip.rpartition(".")[0] + ".201"
    flush = DISTURBANCES["addresses flushed and added again"].format(own=at.v4(active), own6=at.v6(active))
    world.nodes[active].run(f"{flush}; ip addr add {another}/24 dev eth0")
    stays = own_addresses(world, active) | {ip_interface(f"{another}/24")}
    floating = {ip_interface(f"{at.vip}/24"), ip_interface(f"{at.vip6}/64")}
    try:
        world.until(lambda: addresses(world, active) == stays | floating, 3, "all addresses are there")
        assert source(world, active, at.v6("client")) == ip_interface(at.v6(active)), (
            "no connection from a floating one"
        )
        with session(world, active, another) as say:
            assert say("before") == "before"
            world.ctl(active, f"switchover mail --to {standby} --yes")
            assert addresses(world, active) == stays
            assert say("after") == "after"
        world.never(lambda: world.view(active, standby)["suspected"], SETTLED_S, "it is heard all the time")
    finally:
        world.nodes[active].run(f"ip addr del {another}/24 dev eth0; systemctl stop echo", check=False)
