"""A link that is away for up to 0.6 times the default `detection` changes nothing.

HAMAIL_ROUNDS=200 measures the tolerance that docs/reference/failures.md states.
HAMAIL_SECONDS="0.7 0.8" tries other lengths.
"""

import json
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import cycle, islice, product
from typing import Any

from pyroute2 import IPRoute

from hamail.services.base.netlink import IFA_F_NODAD
from tests.cluster.world import World
from tests.lab import kernel, pdu
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import netns, other
from tests.lab.lab import Lab

ROUNDS = int(os.environ.get("HAMAIL_ROUNDS", "18"))
LENGTHS_S = [float(word) for word in os.environ.get("HAMAIL_SECONDS", "0.1 0.2 0.3 0.4 0.5 0.6").split()]
WATCH_S = 2.0  # twice `detection`, so a failover would have begun
HEARTBEAT_S = 0.2
UNITS = ("hamaild", "hamail-executor", "postfix@-", "postfix", "dovecot")


@contextmanager
def netlink_of(lab: Lab, host: str) -> Iterator[IPRoute]:
    """Starting `ip` would add to a fault's length, by much on a busy machine."""
    with kernel.in_netns(netns(lab, host)), IPRoute() as netlink:
        yield netlink


def lose_carrier(lab: Lab, node: str, wait: Callable[[], None]) -> None:
    with netlink_of(lab, "sw") as switch:
        (port,) = switch.link_lookup(ifname=f"p-{node}")
        switch.link("set", index=port, state="down")
        wait()
        switch.link("set", index=port, state="up")


def drop_frames(lab: Lab, node: str, wait: Callable[[], None]) -> None:
    with netlink_of(lab, "sw") as switch:
        (port,) = switch.link_lookup(ifname=f"p-{node}")
        (bridge,) = switch.link_lookup(ifname="br0")
        switch.link("set", index=port, master=0)
        wait()
        switch.link("set", index=port, master=bridge)


def take_interface_down(lab: Lab, node: str, wait: Callable[[], None]) -> None:
    with netlink_of(lab, node) as own:
        (interface,) = own.link_lookup(ifname="eth0")
        own.link("set", index=interface, state="down")
        wait()
        own.link("set", index=interface, state="up")
        # The kernel has removed the IPv6 addresses. A network manager would restore the node's own.
        own.addr("add", index=interface, address=lab.addresses.v6(node), prefixlen=64, flags=IFA_F_NODAD)


def evidence(world: World) -> dict[str, Any]:
    """Everything that a stop, a restart, a fence or a move would change."""
    records = (world.lab.folder / pdu.RECORD).read_text().splitlines()
    commands = [json.loads(record)["data"]["words"] for record in records]
    started = f"systemctl show -P InvocationID {' '.join(UNITS)}"
    return {
        "fences": [words for words in commands if words[0] in ("off", "on")],
        "boot ids": {node: world.nodes[node].run("cat /proc/sys/kernel/random/boot_id").stdout for node in NODES},
        "services": {node: world.nodes[node].run(started).stdout for node in NODES},
        "active": world.active,
        "epoch": world.epoch(),
        "moves": world.moves(),
        "failures": world.failures(),
    }


def test_short_faults_change_nothing(world: World) -> None:
    before = evidence(world)
    active = world.active
    chance = random.Random(1)
    cases = cycle(product(LENGTHS_S, (lose_carrier, drop_frames, take_interface_down)))
    # Five nodes in turn, so that each meets every case. Only the active node's silence can start a failover.
    nodes = cycle((active, active, other(active), active, WITNESS))
    done: Counter[str] = Counter()
    longest_s = 0.0
    try:
        for (length_s, fault), node in islice(zip(cases, nodes, strict=False), ROUNDS):

            def wait(length_s: float = length_s) -> None:
                nonlocal longest_s
                began_s = time.monotonic()
                time.sleep(length_s)
                longest_s = max(longest_s, time.monotonic() - began_s)

            fault(world.lab, node, wait)
            time.sleep(WATCH_S + chance.uniform(0, HEARTBEAT_S))
            done[f"{fault.__name__} at {node}"] += 1
            story = f"{fault.__name__} at {node} for {length_s} s, in round {done.total()}\n{world.story()}"
            assert not world.moves() and all(world.nodes[name].powered for name in NODES), story
        assert evidence(world) == before, world.story()
    finally:
        print(f"{done.total()} faults of at most {longest_s:.3f} s, load {os.getloadavg()[1]:.1f}: {dict(done)}")
        print(world.story())
        # The floating IPv6 address was removed with each interface down, which hamail would report for ten minutes.
        for node in MAIL_NODES:
            if world.nodes[node].powered:
                world.nodes[node].run("rm -f /run/hamail-agents/*.taken")
