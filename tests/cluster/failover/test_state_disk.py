"""The disk with hamail's state fills up on the active server: it hands over while it can still say why."""

from tests.cluster.reasons import find
from tests.cluster.world import World
from tests.lab import fenced
from tests.lab.instruments import other

STATE = "/var/lib/hamail"
NOTICED_S = 30


def test_full_state_disk_of_the_active_server(world: World) -> None:
    """The cluster is quiet: nothing is written to the log that would run into the full disk."""
    first = world.active
    name = other(first)
    node = world.nodes[name]
    node.run(
        f"systemctl stop hamaild; cp -a {STATE} /root/kept; size=$(du -sk {STATE} | cut -f1);"
        f"mount -t tmpfs -o size=$((size + 8000))k,mode=700 small {STATE}; chown hamail:hamail {STATE};"
        f"cp -a /root/kept/. {STATE}/; systemctl start hamaild"
    )
    try:
        world.wait_healthy(15)
        world.ctl(name, f"switchover mail --to {name} --yes --force")
        node.run(f"dd if=/dev/zero of={STATE}/fill bs=4k 2>/dev/null; true")
        world.until(lambda: find(world.view(name, first), "unready.disk_full"), NOTICED_S, "the full disk is noticed")
        world.until_active(first)
        world.until_recorded("move.ordered_by", actor="hamail", note=lambda why: find(why, "duty.disk_full", node=name))
        assert find(world.view(name, first), "unready.disk_full")
        assert fenced.since(world.lab, world.began_ns) == []
        node.run(f"rm {STATE}/fill")
        world.until(lambda: not world.view(name, first)["detail"], NOTICED_S, "it has room again")
    finally:
        node.run(
            f"systemctl stop hamaild; rm -f {STATE}/fill; cp -a {STATE} /root/now; umount {STATE};"
            f"rm -rf {STATE}/*; cp -a /root/now/. {STATE}/; systemctl start hamaild"
        )
    world.wait_healthy(20)
