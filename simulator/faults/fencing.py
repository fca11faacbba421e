"""These faults make fence devices fail, hang, answer late, lie, or become unreachable."""

from hamail.core.model import log_commands as c
from hamail.core.model.base import DeviceName, NodeName
from simulator.faults.catalogue import FENCE_ONLY, Catalogue, FaultRandom, Parameters
from simulator.faults.injection import later, machine, resolve_node, send
from simulator.faults.network import isolate
from simulator.infrastructure.fence_device import DeviceMode
from simulator.world import World

fencing = Catalogue()
LIARS = (DeviceMode.LIES, DeviceMode.WRONG, DeviceMode.UNUSED)
HONEST = (DeviceMode.WORKS, DeviceMode.FAILS, DeviceMode.SLOW, DeviceMode.SILENT)


def _draw_device(rand: FaultRandom) -> Parameters:
    return {
        "device": rand.choice(*rand.devices),
        "mood": str(rand.choice(*HONEST)),
        "takes_ms": rand.choice(50, 500, 3000),
        "for_ms": 3 * rand.duration_ms(),
    }


@fencing.kind(33, draw=_draw_device, survived=FENCE_ONLY)
def device(world: World, device: DeviceName, mood: str, takes_ms: int, for_ms: float) -> None:
    target_device = world.devices[device]
    target_device.mode, target_device.takes_ms = DeviceMode(mood), takes_ms
    world.remark(f"the device {device} {mood}")

    def repaired() -> None:
        target_device.mode, target_device.takes_ms = DeviceMode.WORKS, 200

    later(world, for_ms, repaired)


def _draw_side(rand: FaultRandom) -> Parameters:
    return {"device": rand.choice(*rand.devices), "node": rand.choice(*rand.mail), "for_ms": 3 * rand.duration_ms()}


@fencing.kind(35, draw=_draw_side, survived=FENCE_ONLY)
def device_out_of_reach(world: World, device: DeviceName, node: NodeName, for_ms: float) -> None:
    """Make the device unreachable from one of the nodes that may use it."""
    world.remark(f"{node} cannot reach the device {device}")
    world.devices[device].unreachable_from.add(node)
    later(world, for_ms, lambda: world.devices[device].unreachable_from.discard(node))


@fencing.kind(
    34,
    draw=lambda rand: {"device": rand.choice(*rand.devices), "for_ms": 6 * rand.duration_ms() + 90_000},
    survived=FENCE_ONLY,
)
def rewired_device(world: World, device: DeviceName, for_ms: float) -> None:
    """Move the servers to other outlets, so that the device reports running nodes as off.

    Periodic checks detect that.
    """
    target_device = world.devices[device]
    target_device.mode = DeviceMode.REWIRED
    world.remark(f"the device {device} {target_device.mode}")

    def repair() -> None:
        target_device.mode = DeviceMode.WORKS

    later(world, for_ms, repair)


@fencing.kind(34, draw=lambda rand: {"for_ms": rand.duration_ms() + 5000}, survived=FENCE_ONLY)
def unknown_power_supply(world: World, for_ms: float) -> None:
    """Give every server a power supply that no device cuts.

    The owner then fails to stop in a switchover, and its heartbeats continue after the fence.
    """
    owner, target = machine(world, "owner"), resolve_node(world, "standby")
    world.remark(f"every server has a power supply that no device cuts, and stops fail on {owner.name}")
    owner.stop_fails = True
    for device in world.devices.values():
        device.mode = DeviceMode.LIES
    group = next(iter(sorted(world.groups)))
    epoch = world.state.group(group).epoch
    send(world, c.RequestSwitchover(at_ms=world.wall_ms, group=group, target=target, expected_epoch=epoch))

    def repair() -> None:
        owner.stop_fails = False
        for device in world.devices.values():
            device.mode = DeviceMode.WORKS

    later(world, for_ms, repair)


def _draw_bad_fence(rand: FaultRandom) -> Parameters:
    return {
        "mood": str(rand.choice(DeviceMode.FAILS, DeviceMode.SLOW, DeviceMode.SILENT)),
        "fails_for_ms": rand.duration_ms(),
        "for_ms": rand.duration_ms(),
    }


@fencing.kind(33, draw=_draw_bad_fence, survived=FENCE_ONLY)
def needed_fence_fails(world: World, mood: str, fails_for_ms: float, for_ms: float) -> None:
    """Isolate the owner while no fence device works. The devices recover later."""
    for name in world.devices:
        device(world, name, mood, 200, fails_for_ms)
    isolate(world, "owner", for_ms)


@fencing.kind(
    34,
    draw=lambda rand: {
        "device": rand.choice(*rand.devices),
        "mood": str(rand.choice(*LIARS)),
        "for_ms": 3 * rand.duration_ms(),
    },
    survived=(),
)
def lying_device(world: World, device: DeviceName, mood: str, for_ms: float) -> None:
    """Make a device report a false success, or cut the wrong node. Only the claim on the storage survives that."""
    target_device = world.devices[device]
    target_device.mode = DeviceMode(mood)
    world.remark(f"the device {device} {mood}")

    def replaced() -> None:
        target_device.mode = DeviceMode.WORKS

    later(world, for_ms, replaced)
