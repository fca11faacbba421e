"""What the tests of a name in a real cluster share."""

from tests.cluster.world import World
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other
from tests.lab.names import NameServers

ELSEWHERE = "address-elsewhere"


def public(names: NameServers, node: str) -> set[str]:
    return {names.v4(node), names.v6(node)}


def settle(world: World, names: NameServers) -> None:
    names.until_points_at(public(names, world.active))
    world.until(lambda: world.group()["resources"].get("name") == "up", 30, "the agent sees that all servers agree")


def switch(world: World, options: str = "") -> None:
    target = other(world.active)
    world.ctl(WITNESS, f"switchover mail --yes {options}")
    world.until_active(target)
