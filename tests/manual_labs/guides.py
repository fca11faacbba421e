"""Hidden steps for the second network and the load balancer in chapter 6, and for Pacemaker in chapter 12."""

import shutil

from tests.cluster.network import load_balancer_kit
from tests.lab.switch import ip_batch
from tests.manual.reader import Reader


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
