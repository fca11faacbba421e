"""Another target of systemd is entered: mail is wanted by none, since hamail starts it."""

import pytest

from tests.cluster.world import World
from tests.lab import fenced
from tests.lab.instruments import other

pytestmark = pytest.mark.debian(13)


def test_multi_user_mode_leaves_mail_alone(world: World) -> None:
    active, epoch = world.active, world.epoch()
    before = world.main_pid(active, "dovecot")
    world.nodes[active].run("systemctl isolate multi-user.target")
    world.never(lambda: world.epoch() != epoch, 3, "mail stays")
    assert world.main_pid(active, "dovecot") == before
    assert set(world.group()["resources"].values()) == {"up"}
    assert not world.failures() and not world.recorded("repair.started_again") and not world.recorded("trouble.remark")
    for unit in ("hamaild", "hamail-executor", "hamail-agents", "hamail-leave"):
        world.nodes[active].run(f"systemctl is-active {unit}")


def test_rescue_mode_hands_over_first(world: World) -> None:
    active = world.active
    world.nodes[active].run("systemctl --no-block isolate rescue.target")
    try:
        world.until_active(other(active))
        world.until_recorded("group.left", node=active, group="mail")
        assert fenced.since(world.lab, world.began_ns) == []
        world.until(lambda: not world.main_pid(active, "dovecot"), 10, "nothing of mail runs there")
    finally:
        world.nodes[active].run("systemctl --no-block isolate multi-user.target")
    world.wait_healthy(30)
