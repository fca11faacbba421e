"""A cluster with 0.3.0 is stopped and upgraded in the middle of a restore."""

from collections.abc import Iterator

import pytest

from tests.cluster.backup.restored_pair import mail_processes
from tests.cluster.installation.released_world import DPKG_S, ReleasedWorld, released_world
from tests.cluster.world import HEALTHY_S
from tests.lab.cluster import WITNESS
from tests.lab.instruments import SERVICES
from tests.released.lab import NEW_PACKAGE
from tests.released.releases import WITH_BACKUPS

RESTORE_S = 300
OLD_PYTHON = "/opt/old/bin/python"
# This is hamailctl, except that it is killed when the mailboxes have been set aside and the backup is not in place.
KILLED_HALFWAY = """
import os, pathlib, signal
from hamail.cli.main import main

rename = pathlib.Path.rename

def rename_and_die(path, target):
    done = rename(path, target)
    if {"storage", ".hamail-set-aside"} & set(done.parts) and any(done.rglob("cur")):
        os.kill(os.getpid(), signal.SIGKILL)
    return done

pathlib.Path.rename = rename_and_die
main()
"""


def mails(world: ReleasedWorld, node: str) -> list[str]:
    script = "find /srv/mail/* -type f -regex '.*/\\(cur\\|new\\)/[^/]*' -exec sha256sum {} +"
    return sorted(line.split()[0] for line in world.nodes[node].run(script).stdout.splitlines())


def kill_a_restore(world: ReleasedWorld, node: str) -> None:
    restore = ["restore", "--all", "--group", "mail", "--backup", "saved", "--yes"]
    words = [OLD_PYTHON, "-I", "-c", KILLED_HALFWAY, *restore]
    done = world.nodes[node].run(words, check=False, timeout_s=RESTORE_S)
    assert not mails(world, node), done.stdout + done.stderr


def upgrade_all_at_once(world: ReleasedWorld) -> None:
    """The restore has put the group into maintenance, so nothing moves while the daemons are stopped."""
    units = {name: "hamaild" if name == WITNESS else "hamaild hamail-executor" for name in world.nodes}
    for name, node in world.nodes.items():
        node.run(f"systemctl stop {units[name]}", timeout_s=DPKG_S)
    for node in world.nodes.values():
        node.run(f"dpkg --force-unsafe-io -i {NEW_PACKAGE}", timeout_s=DPKG_S)
    for name, node in world.nodes.items():
        node.run(f"systemctl start {units[name]}", timeout_s=DPKG_S)


def follow_the_first_advice(world: ReleasedWorld, node: str) -> None:
    def is_named() -> bool:
        status = world.status(node) or {}
        return bool(status.get("quorum")) and any(not work["running"] for work in status["unfinished"])

    world.until(is_named, HEALTHY_S, "status names the unfinished work")
    advice = world.status(node)["alerts"][0]["next_step"]
    assert advice.startswith("hamailctl restore --all")
    world.nodes[node].run(f"{advice} --yes", timeout_s=RESTORE_S)


def assert_all_mail_is_served(world: ReleasedWorld, node: str) -> None:
    with world.probing("restore-in-an-upgrade") as probe:
        assert probe.wait_until_up(SERVICES, HEALTHY_S)
    assert mails(world, node) == world.saved
    assert len(mail_processes(world.nodes[node])) >= 2


@pytest.fixture(scope="module")
def world() -> Iterator[ReleasedWorld]:
    with released_world(WITH_BACKUPS[0], "restore-from") as world:
        world.until(lambda: world.load.progress().acknowledged, HEALTHY_S, "some mail")
        assert world.verdict().passed
        world.saved = mails(world, world.active)
        assert world.saved
        world.old_ctl(world.active, "backup run --group mail --keep saved")
        yield world


def test_the_new_version_finishes_the_restore_that_the_old_one_has_begun(world: ReleasedWorld) -> None:
    node = world.active
    kill_a_restore(world, node)
    upgrade_all_at_once(world)
    assert mail_processes(world.nodes[node]) == []
    follow_the_first_advice(world, node)
    assert_all_mail_is_served(world, node)
    world.wait_healthy(HEALTHY_S)
