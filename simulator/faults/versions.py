"""In these faults, an administrator installs the current version or the newest release, node by node, in any order."""

from hamail.core.model.base import NodeName
from simulator.faults.catalogue import Catalogue
from simulator.faults.injection import machine
from simulator.faults.processes import restart_daemon, restart_executor
from simulator.node.machine import Machine
from simulator.world import World

versions = Catalogue()


def _install(world: World, m: Machine, release: str, back_ms: float) -> None:
    """Install a release as the package does: restart hamaild, and also the executor if it holds no group."""
    if m.release == release:
        return
    world.remark(f"hamail {release or 'of today'} is installed on {m.name}")
    m.release = release
    if m.executor is not None and m.executor.recovered and not m.executor.groups and not m.host_state.instances:
        restart_executor(world, m.name, back_ms)
    restart_daemon(world, m.name, back_ms)


@versions.kind(42, draw=lambda rand: {"node": rand.node(), "back_ms": rand.choice(100, 600)}, planned=True)
def upgrade_node(world: World, node: NodeName, back_ms: float) -> None:
    _install(world, machine(world, node), "", back_ms)


@versions.kind(42, draw=lambda rand: {"node": rand.node(), "back_ms": rand.choice(100, 600)}, planned=True)
def downgrade_node(world: World, node: NodeName, back_ms: float) -> None:
    """Reinstall the old release. The manual allows that until the last node is upgraded."""
    if any(world.machines[name].release for name in world.members.nodes):
        _install(world, machine(world, node), world.first_release, back_ms)
