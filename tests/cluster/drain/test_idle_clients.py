"""Clients that only wait are told of every move, although a strict firewall runs on the servers."""

import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest

from tests.cluster import idle_clients
from tests.cluster.drain.support import switch
from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other

DETECTION = "3s"
EARLY_ADDRESS = True
LOGIN = "idle@example.test any"
SIEVE_PORT = 4190
# The lab's nodes have no ManageSieve, so a server that hamail does not know stands in for it.
OTHER_SERVER = f"systemctl is-active other || systemd-run --unit other smtp-sink -u nobody -t 9999 :{SIEVE_PORT} 9"


@pytest.fixture
def links(world: World) -> Iterator[dict[str, socket.socket]]:
    lab, node = world.lab, world.nodes[world.active]
    for name in MAIL_NODES:
        world.nodes[name].run(idle_clients.STRICT_FIREWALL)
    node.run(OTHER_SERVER)
    world.until(lambda: node.run(f"ss -Hltn sport = :{SIEVE_PORT}").stdout, 20, "the other server listens")
    with idle_clients.home_network(lab):
        links = {
            "IPv4": idle_clients.idle(lab, lab.addresses.vip, LOGIN),
            "IPv6": idle_clients.idle(lab, lab.addresses.vip6, LOGIN),
            "NAT": idle_clients.idle(lab, lab.addresses.vip, LOGIN, "home"),
            "other port": idle_clients.connect(lab, lab.addresses.vip, SIEVE_PORT),
        }
        idle_clients.until_listed(lab, node.name, links["other port"])
        yield links


def wait_until_told(world: World, links: dict[str, socket.socket]) -> None:
    with ThreadPoolExecutor() as pool:
        greeted = pool.submit(idle_clients.first_greeting_s, world.lab, world.lab.addresses.vip)
        told_s = idle_clients.until_told(links)
    print("ms after the first greeting:", {name: round(1000 * (at - greeted.result())) for name, at in told_s.items()})


def cut_power(world: World) -> None:
    world.lab.cut(world.active)


def cut_off(world: World) -> None:
    world.lab.isolate(world.active)


@pytest.mark.parametrize("fault", [cut_power, cut_off])
def test_a_failover_is_noticed(world: World, links: dict[str, socket.socket], fault: Callable[[World], None]) -> None:
    spare = other(world.active)
    fault(world)
    wait_until_told(world, links)
    world.until_active(spare)


def test_a_recorder_that_was_killed_is_started_again(world: World) -> None:
    lab, active = world.lab, world.active
    lab.run(active, "kill -KILL $(cut -d' ' -f1 /run/hamail-agents/*.recorder)")
    link = idle_clients.idle(lab, lab.addresses.vip, LOGIN)
    idle_clients.until_listed(lab, active, link)
    cut_power(world)
    idle_clients.until_told({"IPv4": link})
    world.until_active(other(active), 60)


def test_a_switchover_is_noticed(world: World, links: dict[str, socket.socket]) -> None:
    former = world.nodes[world.active]
    switch(world)
    idle_clients.until_told(links)
    world.until(lambda: "hamail_former" not in former.run("nft list tables").stdout, 20, "the rules are removed")


def test_clients_that_have_missed_one_failover_are_told_after_the_next(
    world: World, links: dict[str, socket.socket]
) -> None:
    lab, first = world.lab, world.active
    lab.drop("client", other(first))
    lab.cut(first)
    world.until_active(other(first), 60)
    lab.on(first)
    world.wait_healthy(60)
    world.until(world.spares_fit, 60, "the first node is fit again")
    world.ctl(WITNESS, "clear mail --yes")
    lab.cut(other(first))
    idle_clients.until_told(links)
    world.until_active(first)


def test_a_node_that_comes_back_as_active_tells_its_own_clients(world: World, links: dict[str, socket.socket]) -> None:
    lab, active = world.lab, world.active
    world.ctl(WITNESS, f"standby {other(active)} --yes --force")
    lab.cut(active)
    lab.on(active)
    wait_until_told(world, links)
    world.until_active(active, 60)
    world.ctl(WITNESS, f"unstandby {other(active)}")


def test_after_an_emergency_stop_only_the_connections_that_have_ended_are_reset(
    world: World, links: dict[str, socket.socket]
) -> None:
    lab, active = world.lab, world.active
    world.ctl(WITNESS, f"standby {other(active)} --yes --force")
    lab.isolate(active)
    world.until(lambda: not world.holds(active), 60, "the node holds nothing")
    lab.heal()
    with links.pop("other port") as survivor:  # Its server is not part of the group, and has kept running.
        wait_until_told(world, links)
        world.until_active(active, 60)
        survivor.sendall(b"NOOP\r\n")
        assert any(line.startswith(b"250") for line in survivor.makefile("rb"))
    world.ctl(WITNESS, f"unstandby {other(active)}")


def test_an_address_that_is_added_while_mail_runs_is_covered(world: World) -> None:
    lab, source, spare = world.lab, world.source(), other(world.active)
    added = str(ip_address(lab.addresses.vip) + 1)
    with idle_clients.idle(lab, lab.addresses.vip, LOGIN) as healthy:
        idle_clients.until_listed(lab, world.active, healthy)
        resource = f'[groups.mail.resources.more]\nagent = "hamail:vip"\nparameters = {{ address = "{added}/24" }}'
        world.apply(f"{source}\n{resource}\n")
        world.until(lambda: world.group()["resources"].get("more") == "up", 30, "the address is added")
        link = idle_clients.idle(lab, added, LOGIN)
        idle_clients.until_listed(lab, world.active, link)
        healthy.sendall(b"DONE\r\n")
        assert any(line.startswith(b"c OK") for line in healthy.makefile("rb"))
    cut_power(world)
    idle_clients.until_told({"added": link})
    world.until_active(spare, 60)
