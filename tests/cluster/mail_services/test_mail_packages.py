"""Postfix and Dovecot are upgraded, restarted and reloaded by others than hamail, on both nodes."""

import pytest

from tests.cluster.mail_archives import fetched, reinstall
from tests.cluster.world import BUILD, PATIENT_DETECTION, World
from tests.lab.debian import postfix_unit
from tests.lab.instruments import other

pytestmark = pytest.mark.debian(13)

DETECTION = PATIENT_DETECTION
BACK_S = 60.0


def test_a_reinstall_on_the_spare_node_starts_nothing(world: World) -> None:
    active, epoch = world.active, world.epoch()
    spare = world.nodes[other(active)]
    done = reinstall(spare, fetched(BUILD))
    assert not done.returncode, done.stdout + done.stderr
    assert "half-configured" not in spare.run("dpkg --audit").stdout
    for unit in ("postfix.service", "dovecot.service"):
        assert not spare.run(f"systemctl start {unit}", check=False).returncode, "a start here is skipped with success"
    assert not world.holds(other(active))
    assert (world.active, world.epoch()) == (active, epoch) and not world.moves()
    world.ctl(active, f"switchover mail --to {other(active)} --yes --reason test")
    world.wait_healthy(30)


def test_a_reinstall_on_the_active_node_moves_nothing(world: World) -> None:
    active, epoch = world.active, world.epoch()
    node = world.nodes[active]
    done = reinstall(node, fetched(BUILD))
    assert not done.returncode, done.stdout + done.stderr
    world.wait_healthy(BACK_S)
    assert (world.active, world.epoch()) == (active, epoch) and not world.moves(), world.story()
    for unit in (postfix_unit(), "dovecot.service"):
        assert node.run(f"systemctl is-active {unit}").stdout.strip() == "active"


@pytest.mark.parametrize("service", ["postfix", "dovecot"])
def test_certificate_hooks_and_administrators_use_systemctl(world: World, service: str) -> None:
    active, epoch = world.active, world.epoch()
    node = world.nodes[active]
    for words in ("status", "reload", "restart"):
        done = node.run(f"systemctl --no-pager {words} {service}", check=False, timeout_s=60)
        assert not done.returncode, f"{words}: {done.stdout}{done.stderr}"
        world.wait_healthy(BACK_S)
    assert (world.active, world.epoch()) == (active, epoch) and not world.moves(), world.story()
