"""A silent node may have the storage mounted, and a silent array is no reason for a fence."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from hamail.core.model.api_requests import SwitchoverRequest
from tests.cluster.failover.storage_kit import SEEN_S, watched
from tests.cluster.reasons import find
from tests.cluster.world import MASTER_PID, World
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import other

__all__ = ["watched"]
# These disks hang for minutes. All labs share one kernel, so a sync in any of them would wait just as long.
pytestmark = pytest.mark.alone
ARRAY = {"shared-disk-down mail"}


def mounted(world: World, node: str) -> bool:
    return world.nodes[node].run("grep -q ' /srv/mail ' /proc/mounts", check=False).returncode == 0


@contextmanager
def hung_array(world: World) -> Iterator[None]:
    """No machine may be switched off or reset meanwhile, and mail must return without a command."""
    inits = [world.nodes[name].init() for name in MAIL_NODES]
    for name in MAIL_NODES:
        world.lab.san_hang(name)
    try:
        yield
    finally:
        for name in MAIL_NODES:
            world.lab.san_resume(name)
    print(f"healthy {world.until(lambda: not world.unhealthy(), 60, 'mail is back'):.1f} s after the array")
    assert [world.nodes[name].init() for name in MAIL_NODES] == inits, world.story()


def test_the_array_hangs_beyond_the_default_limits(world: World) -> None:
    """It comes first, before other tests shorten the limits. The services have time to notice the hang as well."""
    active, epoch = world.active, world.epoch()
    with hung_array(world):
        print(f"alert after {world.until(lambda: world.alerts(WITNESS) == ARRAY, 45, 'one alert'):.1f} s")
        world.never(lambda: world.alerts(WITNESS) != ARRAY, 150, "the alerts change")
    assert (world.active, world.epoch()) == (active, epoch), world.story()


def test_the_array_hangs_during_a_start(world: World) -> None:
    world.ctl("n1", "stop mail --yes")
    with hung_array(world):
        world.ctl("n1", "start mail --yes --no-wait")
        world.until(lambda: world.alerts(WITNESS) == ARRAY, 120, "one alert")
        world.never(lambda: not ARRAY <= world.alerts(WITNESS), 40, "the alert ends")


def test_the_array_hangs_for_both_servers(watched: World) -> None:
    world, active, epoch = watched, watched.active, watched.epoch()
    master = world.nodes[active].run(f"cat {MASTER_PID}").stdout
    with hung_array(world):
        took_s = world.until(lambda: all(world.alerts(name) == ARRAY for name in NODES), 30, "one alert")
        print(f"alert after {took_s:.1f} s\n{world.ctl(WITNESS, 'status', code=None).stdout}")
        world.never(lambda: world.alerts(WITNESS) != ARRAY, 75, "the alerts change")
    assert (world.active, world.epoch()) == (active, epoch), world.story()
    assert world.nodes[active].run(f"cat {MASTER_PID}").stdout == master, world.story()


def test_the_array_hangs_during_a_switchover(watched: World) -> None:
    world, active = watched, watched.active
    with hung_array(world):
        world.client(WITNESS).send_order(SwitchoverRequest(group="mail", force=True))
        world.until(lambda: not world.view(active)["ready"], 150, "the stop fails")
        world.until(lambda: world.alerts(WITNESS) == ARRAY, 30, "one alert")
        world.never(lambda: world.group()["phase"] != "stopping", 20, "the failed stop is reported")
    assert world.active == other(active)


def test_the_array_returns_errors_to_both_servers(watched: World) -> None:
    world, epoch = watched, watched.epoch()
    for name in MAIL_NODES:
        world.lab.san_off(name)
    world.until(lambda: world.alerts(WITNESS) == ARRAY, 30, "one alert")
    world.never(lambda: world.alerts(WITNESS) != ARRAY, 20, "the alerts change")
    assert world.epoch() == epoch and all(world.nodes[name].powered for name in MAIL_NODES), world.story()


def test_only_the_active_node_hangs(watched: World) -> None:
    """It needs a quiet machine, because a node that is short of processor time waits longer for killed processes."""
    world, active = watched, watched.active
    world.lab.san_hang(active)
    # The stop waits several seconds for processes that cannot be killed. The fence and the start come on top of it.
    stopped_s = world.until(lambda: world.group().get("phase") != "active", SEEN_S, "the hang is seen")
    print(f"moved after {stopped_s + world.until_active(other(active), SEEN_S):.1f} s")
    assert not world.nodes[active].powered


def test_start_waits_for_a_silent_server(world: World) -> None:
    silent = world.active
    spare = other(silent)
    world.ctl(spare, "stop mail --reason restore --yes")
    world.nodes[silent].run("mount --mkdir /dev/lun /srv/mail && systemctl stop hamaild")
    world.until(lambda: world.view(silent, spare)["suspected"], 30, "it is missed")
    assert find(world.refusal(spare, "start mail --yes --force"), "alone.may_be_mounted")
    assert mounted(world, silent) and not mounted(world, spare)
    world.lab.cut(silent)
    world.ctl(spare, f"fence confirm {silent} --i-know-it-is-off {silent}")
    world.ctl(spare, "start mail --yes")
    assert mounted(world, spare)


def test_an_executor_restarted_in_maintenance_does_not_deny_mail(world: World) -> None:
    active = world.active
    world.ctl(active, "maintenance on")
    try:
        world.nodes[active].run("systemctl restart hamail-executor")
        world.until(lambda: set(world.group()["resources"].values()) == {"unknown"}, 20, "a new executor reports")
        assert world.holds(active)
        assert not [name for name in NODES if "group-gone mail" in world.alerts(name)]
        print(world.ctl(WITNESS, "status", code=None).stdout)
    finally:
        world.ctl(active, "maintenance off --yes")
