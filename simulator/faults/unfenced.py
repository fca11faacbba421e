"""These faults keep a former owner running with its old view. They are only drawn for `requires = "copies"`."""

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import RequiredProof
from simulator.faults.catalogue import Catalogue, FaultRandom, Parameters
from simulator.faults.injection import later, machine, send
from simulator.faults.processes import hang_daemon
from simulator.world import World

unfenced = Catalogue()
COPIES_ONLY = (RequiredProof.COPIES,)


def _draw(rand: FaultRandom) -> Parameters:
    return {"node": rand.mail_node(), "for_ms": rand.choice(1, 1, 1, 8) * rand.duration_ms()}


@unfenced.kind(6, draw=_draw, survived=COPIES_ONLY)
def freeze_hamail(world: World, node: NodeName, for_ms: float) -> None:
    """Freeze hamaild and the executor. The services, the copies, the clock and the watchdog keep running."""
    m = machine(world, node)
    world.remark(f"hamail on {m.name} stands still, and its services run on")
    m.pause(only_hamail=True)
    later(world, for_ms, m.resume)


@unfenced.kind(7, draw=lambda rand: {**_draw(rand), "unaware_ms": rand.duration_ms()}, survived=COPIES_ONLY)
def wake_unaware(world: World, node: NodeName, for_ms: float, unaware_ms: float) -> None:
    """Pause a virtual machine with its clocks and its watchdog. Afterwards, its hamaild learns nothing for a while."""
    m = machine(world, node)
    world.remark(f"{m.name}, a guest, stands still with its clocks, and will wake up unaware")
    m.pause_guest()
    hang_daemon(world, m.name, for_ms + unaware_ms)
    later(world, for_ms, m.resume)


@unfenced.kind(43, draw=lambda rand: {"for_ms": rand.duration_ms()}, survived=COPIES_ONLY, planned=True)
def change_requires(world: World, for_ms: float) -> None:
    """Require fencing for a while. That also changes the length of the lease, while leases are running."""
    require(world, RequiredProof.FENCING)
    later(world, for_ms, lambda: require(world, RequiredProof.COPIES))


def require(world: World, proof: RequiredProof) -> None:
    spec, revision = world.state.spec, world.state.config.revision
    groups = {name: replace(group, requires=proof) for name, group in spec.groups.items()}
    if groups != spec.groups:
        changed = replace(spec, groups=groups)
        send(world, c.ApplyConfig(at_ms=world.wall_ms, spec=changed, source="", expected_revision=revision))
