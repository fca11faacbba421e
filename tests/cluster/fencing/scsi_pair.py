"""A running cluster on iSCSI, and what its tests ask of the disk."""

import errno
import os
import re
from collections.abc import Iterator

import pytest

from hamail.system.sg_persist_calls import UNIT_ATTENTION, arguments_for
from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.world import BUILD, World
from tests.lab.iscsi import IscsiLab
from tests.lab.lab import Missing

PATIENCE_S = 120.0  # The storage runs on emulated processors.
READ = ["--in --read-keys", "--in --read-reservation"]
SECTOR_BYTES = 512


@pytest.fixture(scope="module")
def cluster() -> Iterator[World]:
    world = World(IscsiLab(f"{BARE_NAME[:-1]}1", **SAY))
    try:
        world.start(detection="5s")
        yield world
    except Missing as error:
        missing(error)
    finally:
        world.stop()
        world.lab.down()


@pytest.fixture
def pair(cluster: World, request: pytest.FixtureRequest) -> Iterator[World]:
    cluster.begin()
    yield cluster
    cluster.save_logs(BUILD / "cluster-logs" / f"{request.node.name}.txt", mail=False)


def can_write(world: World, node: str) -> bool:
    """Write the first sector, which ext4 does not use, from beneath the node's /dev/lun. The node may be frozen."""
    with (world.nodes[node].folder / "lun").open("r+b", buffering=0) as disk:
        sector = os.pread(disk.fileno(), SECTOR_BYTES, 0)  # This shows that the initiator is connected.
        try:
            os.pwrite(disk.fileno(), sector, 0)
        except OSError as error:
            assert error.errno == errno.EIO
            return False
    return True


def sg_persist(world: World, node: str, disk: str, options: str) -> tuple[int, str]:
    while True:
        done = world.nodes[node].run(["sg_persist", *arguments_for(disk, *options.split())], check=False)
        if done.returncode != UNIT_ATTENTION:
            return done.returncode, done.stdout


def keys(world: World, node: str) -> list[str]:
    return re.findall(r"^ +0x(\w+)$", sg_persist(world, node, "/dev/lun", READ[0])[1], re.MULTILINE)


def mail_flows(world: World) -> None:
    before = world.load.progress().acknowledged
    world.until(lambda: world.load.progress().acknowledged > before + 2, PATIENCE_S, "mail is accepted")


def boots(world: World) -> dict[str, int]:
    return {name: node.generation for name, node in world.nodes.items()}
