"""What the tests of the drain in a real cluster share."""

import smtplib
import socket

from tests.cluster.world import World
from tests.lab.cluster import WITNESS
from tests.lab.instruments import netns, other
from tests.lab.kernel import in_netns


def switch(world: World) -> None:
    target = other(world.active)
    world.ctl(WITNESS, "switchover mail --yes --force")
    world.until_active(target)


def holds_connections(world: World, node: str) -> bool:
    return "hamail_drain" in world.nodes[node].run("nft list tables").stdout


def connect(world: World, port: int) -> socket.socket:
    with in_netns(netns(world.lab, "client")):
        return socket.create_connection((world.lab.addresses.vip, port), 20)


def open_smtp(world: World, port: int = 25) -> smtplib.SMTP:
    with in_netns(netns(world.lab, "client")):
        return smtplib.SMTP(world.lab.addresses.vip, port, "client.test", 20)
