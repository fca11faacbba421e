"""The labs on which pages begin."""

import importlib
import json
import shlex
import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager

from tests.cluster.world import World
from tests.lab import ordinary, profile
from tests.lab.lab import Lab
from tests.lab.node import Node

PATIENCE_S = 120
PASSWORD_FILE = "root/pdu.password"
# The same cluster as in docs/05-storage-and-fencing.md.
INIT = (
    "hamailctl init --cluster example --node n1={n1} --node n2={n2} --witness n3={n3} --vip {vip}/24 --device /dev/lun "
    "--mount /srv/mail --fence 'pdu fence_lab kind=power-strip n1=n1 n2=n2 ip={pdu} username=hamail "
    "password=@/root/pdu.password' --apply-mail-settings --prepare-storage --no-wait-for-witness --yes --json"
)


def machines(lab: Lab, *packages: str, newcomer: bool = False, bare: Sequence[str] = ()) -> None:
    """Postfix, Dovecot and the package are installed, and nothing of hamail is set up."""

    def furnish(node: Node) -> None:
        for pattern in ("*.toml", "pki/*", "secrets/*"):
            for file in (node.root / "etc/hamail").glob(pattern):
                file.unlink()
        if node.name == "n1":
            shutil.copy(lab.pdu_password_file, node.root / PASSWORD_FILE)

    more = {"newcomer": newcomer, "packages": packages, "bare": bare}
    lab.up(hamail=False, furnish=furnish, watchdog_resets=True, volatile=True, **more)


def pair(lab: Lab, *packages: str, newcomer: bool = False, bare: Sequence[str] = ()) -> None:
    """The state in which docs/05-storage-and-fencing.md leaves the machines, with mail on n1."""
    machines(lab, *packages, newcomer=newcomer, bare=bare)
    hosts = {host: lab.addresses.v4(host) for host in ("n1", "n2", "n3", "pdu")}
    init = shlex.split(INIT.format(**hosts, vip=lab.addresses.vip))
    lab.nodes["n1"].run("mkfs.ext4 -q -F /dev/lun")
    joins = json.loads(lab.nodes["n1"].run(init, timeout_s=PATIENCE_S).stdout)["join"]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: lab.nodes[name].run(f"{joins[name]} --yes", timeout_s=PATIENCE_S), joins))
    settle(lab, "n1")


def server(lab: Lab, name: str = "debian", storage: str = "lun") -> None:
    """n1 is an ordinary mail server with mail, and hamail is not set up."""
    ordinary.up(lab, profile.load(name), storage=storage)
    shutil.copy(lab.pdu_password_file, lab.nodes["n1"].root / PASSWORD_FILE)


def world_of(lab: Lab) -> World:
    world = World(lab)
    world.nodes = lab.nodes
    return world


def settle(lab: Lab, active: str = "") -> None:
    """Waits for a healthy cluster, and moves mail to `active`."""
    world = world_of(lab)
    world.wait_healthy(PATIENCE_S)
    world.until(world.spares_fit, PATIENCE_S, "the spare passes its self-test")
    if active and world.active != active:
        world.ctl(active, f"switchover mail --to {active} --yes --force", timeout_s=PATIENCE_S)
        settle(lab)


def reset(lab: Lab, source: str) -> None:
    """Between two pages: no faults, the configuration `source`, and mail on n1."""
    world = world_of(lab)
    lab.restore()
    world.wait_healthy(PATIENCE_S / 2)
    if world.source() != source:
        world.apply(source, interrupt=True)
    world.ctl("n1", "clear mail --yes", code=None)
    world.until(world.devices_ready, PATIENCE_S, "the fence device answers")
    settle(lab, "n1")


@contextmanager
def _own(lab: Lab, packages: tuple[str, ...], newcomer: bool) -> Iterator[None]:
    pair(lab, *packages, newcomer=newcomer)
    yield


def separate(lab: Lab, name: str, arguments: tuple[str, ...], newcomer: bool) -> AbstractContextManager[None]:
    """The lab of a `lab` step."""
    if name == "own":
        return _own(lab, arguments, newcomer)
    return importlib.import_module(f"tests.manual_labs.{name}").up(lab, *arguments)
