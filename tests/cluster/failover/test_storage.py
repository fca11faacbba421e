"""The shared storage goes away under the active node, or answers no more."""

from tests.cluster.failover.storage_kit import QUICK, SEEN_S, STOCK, watched
from tests.cluster.reasons import mentions
from tests.cluster.world import MASTER_PID, World
from tests.lab.cluster import MAIL_NODES
from tests.lab.instruments import other

__all__ = ["watched"]  # The tests use these fixtures.


def test_a_stall_moves_nothing(world: World) -> None:
    """With the default limits. The stall lasts until a check has met it, and at least ten seconds."""
    if QUICK in world.source():
        world.apply(world.source().replace(QUICK, STOCK))
        world.ctl(world.active, "switchover mail --yes")
        world.begin()
    active, epoch = world.active, world.epoch()
    masters = f"cat {MASTER_PID} /run/dovecot/master.pid"
    before = world.nodes[active].run(masters).stdout
    for name in MAIL_NODES:
        world.lab.san_hang(name)
    try:
        world.never(world.moves, 10, "it moves")
        world.until_recorded("trouble.degraded", 30, cause="storage-slow", detail=mentions("60 s"))
    finally:
        for name in MAIL_NODES:
            world.lab.san_resume(name)
    world.until(lambda: not world.unhealthy(), 60, "it is over")
    assert (world.active, world.epoch()) == (active, epoch) and not world.moves(), world.story()
    assert world.nodes[active].run(masters).stdout == before, world.story()


def test_lost_lun(watched: World) -> None:
    world, active = watched, watched.active
    world.lab.san_off(active)
    world.until_active(other(active), SEEN_S)
    assert "storage" in world.told()
    assert "Input/output error" in world.told() or "Read-only file system" in world.told(), world.told()


def test_hung_lun(watched: World) -> None:
    """What hangs in the kernel cannot be stopped by anybody: the node is fenced."""
    world, active = watched, watched.active
    world.lab.san_hang(active)
    world.until(lambda: not world.nodes[active].powered, SEEN_S, f"{active} is fenced")
    world.until_active(other(active))
    world.until_recorded("move.resource_error", resource="storage", detail=mentions("/srv/mail", " 2 s"))
    assert not world.nodes[active].powered
