"""The end of a machine in order is a planned move: nobody is fenced for it, and it comes back as the spare node.

The machines are silent after their reboot as long as it takes to fence a lost node several times over.
"""

from collections.abc import Iterator

import pytest

from hamail.core.model.state import Trigger
from tests.cluster.reasons import find
from tests.cluster.world import World
from tests.lab import fenced
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other
from tests.lab.pdu import Mode

FIRMWARE_S = 6.0
# As that of lvm2, which unmounts what is not busy when a machine ends, as early as systemd lets it.
LVM = """\
[Unit]
DefaultDependencies=no
Conflicts=shutdown.target
Before=shutdown.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=/bin/sh -c "grep ' /srv/mail ' /proc/mounts >/root/mounted"
"""


@pytest.fixture(autouse=True)
def slow_firmware(world: World) -> Iterator[None]:
    for node in world.nodes.values():
        node.firmware_s = FIRMWARE_S
    yield
    for node in world.nodes.values():
        node.firmware_s = 0.0


def check_moved_in_order(world: World, former: str) -> None:
    """Once it is back."""
    assert [(m["source"], m["trigger"]) for m in world.moves()] == [(former, Trigger.LEFT)]
    assert fenced.since(world.lab, world.began_ns) == []
    assert world.active == other(former)
    assert world.recorded("event.joined", node=former) and not world.failures()


def test_reboot_of_the_active_server(world: World) -> None:
    active = world.active
    generation = world.nodes[active].generation
    unit = "/etc/systemd/system/blk-availability.service"
    world.nodes[active].run(["sh", "-c", f"cat >{unit}"], input=LVM)
    world.nodes[active].run("systemctl daemon-reload; systemctl start blk-availability")
    world.nodes[active].run("systemctl reboot", check=False)
    world.until_active(other(active))
    world.until(lambda: world.nodes[active].generation > generation, 20, "it boots again")
    assert world.view(active)["left"]["how"] == "reboot"
    assert not any(active in alert for alert in world.alerts(WITNESS))
    world.until_recorded("event.joined", 40, node=active)
    check_moved_in_order(world, active)
    assert world.nodes[active].generation == generation + 1
    assert world.nodes[active].run(f"cat /root/mounted; rm {unit} /root/mounted").stdout == "", "LVM found mail mounted"


def test_poweroff_of_the_active_server_while_its_fence_device_is_broken(world: World) -> None:
    active = world.active
    world.lab.pdu_mode = Mode.FAIL
    world.lab.struck.clear()  # it takes no part in this move
    world.nodes[active].run("systemctl poweroff", check=False)
    world.until_active(other(active))
    world.until(lambda: not world.nodes[active].powered, 20, "it is off")
    world.until(lambda: not world.view(active, by=WITNESS)["alive"], 20, "the witness has noticed")
    (view,) = (node for node in world.ctl_json(WITNESS, "status", code=None)["nodes"] if node["name"] == active)
    assert view["left"]["how"] == "poweroff" and find(view, "leave.powered_off")
    world.nodes[active].on(wait=False)
    world.until_recorded("event.joined", 40, node=active)
    check_moved_in_order(world, active)


def test_reboot_of_the_spare_node_and_of_the_witness(world: World) -> None:
    active, epoch = world.active, world.epoch()
    for node in world.nodes.values():
        node.firmware_s = 2.0  # longer than it takes to miss a node
    generation = world.nodes[WITNESS].generation
    world.nodes[WITNESS].run("systemctl reboot", check=False)
    world.until(lambda: world.view(WITNESS, active)["left"], 10, "the witness says that it leaves")
    world.until(lambda: world.nodes[WITNESS].generation > generation, 20, "it boots again")  # it is asked first of all
    world.until_recorded("event.back", 40, node=WITNESS)
    world.nodes[other(active)].run("systemctl reboot", check=False)
    world.until_recorded("event.joined", 40, node=other(active))
    assert (world.active, world.epoch(), world.moves(), fenced.since(world.lab, world.began_ns)) == (
        active,
        epoch,
        [],
        [],
    )
