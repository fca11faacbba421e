"""Labs and hidden steps for docs/05-storage-and-fencing.md and the guides."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.databases import Pair
from tests.cluster.network import load_balancer_kit
from tests.cluster.replication.postgresql_kit import POSTGRESQL
from tests.lab.lab import Lab
from tests.lab.switch import ip_batch
from tests.manual import labs
from tests.manual.reader import Reader


@contextmanager
def up(lab: Lab, kind: str) -> Iterator[None]:
    """`machines`: hamail is installed but not set up. `postgresql`: group mail has a replicated database."""
    if kind == "machines":
        labs.machines(lab)
    else:
        assert kind == "postgresql", kind
        Pair(lab, POSTGRESQL).start()
        labs.settle(lab, "n1")
    yield


def until_copy(reader: Reader, node: str, state: str) -> None:
    """`state` is current, old or diverged."""
    pair = Pair(reader.lab, POSTGRESQL)
    pair.nodes = reader.lab.nodes

    def reached() -> bool:
        copy = pair.copy(node)
        return state in str(copy) if state == "diverged" else copy.get("current") is (state == "current")

    pair.until(reached, labs.PATIENCE_S, f"the copy on {node} is {state}")


def cable(reader: Reader) -> None:
    """Connects the mail servers directly, as 10.1.0.11 and 10.1.0.12."""
    inside = reader.lab.switch.namespace_of
    ip_batch(inside("n1"), f"link add eth1 type veth peer name eth1 netns {inside('n2')}")
    for node, address in (("n1", "10.1.0.11"), ("n2", "10.1.0.12")):
        ip_batch(inside(node), f"addr add {address}/24 dev eth1", "link set eth1 up")


def adapt(reader: Reader, node: str, *files: str) -> None:
    """Puts the lab's addresses into copies of the samples."""
    load_balancer_kit.adapt(reader.lab, node, *files)


def without_hamail(reader: Reader) -> None:
    """Leaves a pair as another cluster manager would: mail is stopped, and hamail has only its settings."""
    nodes = reader.lab.nodes
    nodes["n1"].run("rm /srv/mail/.hamail-claim && hamailctl stop mail --yes")
    for name in ("n3", "n2", "n1"):
        nodes[name].run("cp -a /etc/hamail /root/saved && systemctl stop hamaild")
        nodes[name].run("hamailctl node erase --force --yes")
        nodes[name].run("cp -a /root/saved/*.toml /root/saved/secrets /etc/hamail")


def start_by_hand(reader: Reader) -> None:
    """Carries the certificates from n1 to their nodes, and runs the block on each."""
    nodes = reader.lab.nodes
    for name in ("n2", "n3"):
        nodes[name].run("mkdir /root/pki")
        shutil.move(nodes["n1"].root / "root/pki" / name, nodes[name].root / "root/pki")
    for name in ("n1", "n2", "n3"):
        script = reader.block.replace(" hamail-executor", "") if name == "n3" else reader.block
        nodes[name].run("bash -e", input=script.replace("NODE", name))
