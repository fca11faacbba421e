"""Three machines with WireGuard and two empty disks, for docs/guides/rented-servers.md.

The host's kernel may lack WireGuard, so the nodes have wireguard-go. DRBD runs in the storage machines, on a plain link
of their own. Each gets its node's address in the tunnel when the tunnel comes up, so DRBD cannot start any earlier.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from tests.lab import cluster
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.switch import HOSTS
from tests.manual.reader import Reader
from tests.manual_labs import machines, recovery

DISK_BYTES = 32 << 20
LEND_ADDRESS = """#!/usr/bin/python3 -IS
import marshal, socket
link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
link.connect("/run/storage-machine/commands")
link.send(marshal.dumps(["/bin/sh", "-c", "ip address add 10.9.0.{host}/24 dev eth0"]))
link.recv(1 << 16)
"""
# Debian 12 installs wireguard-go under a name that wg-quick does not try.
USERSPACE = "[Service]\nEnvironment=WG_QUICK_USERSPACE_IMPLEMENTATION={program}\n"


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    lab.up(
        hamail=False,
        furnish=_furnish,
        packages=("wireguard-tools", "wireguard-go"),
        storage="drbd-empty",
        lun_bytes=DISK_BYTES,
        volatile=True,
        watchdog_resets=True,
    )
    yield


def remove_configuration(node: Node) -> None:
    for pattern in ("*.toml", "pki/*", "secrets/*"):
        for file in (node.root / "etc/hamail").glob(pattern):
            file.unlink()


def _furnish(node: Node) -> None:
    remove_configuration(node)
    unit = USERSPACE.format(program=min((node.root / "usr/bin").glob("wireguard*")).name)
    if node.replicates:
        script = node.root / "usr/local/bin/lend-address"
        cluster.write(script, LEND_ADDRESS.format(host=HOSTS[node.name]))
        script.chmod(0o755)
        unit += "ExecStartPost=/usr/local/bin/lend-address\n"
    cluster.write(node.root / "etc/systemd/system/wg-quick@wg0.service.d/lab.conf", unit)


def write_tunnels(reader: Reader) -> None:
    """Writes the page's file on each node, with that node in the role of n1."""
    nodes = reader.lab.nodes
    public = {name: node.run("wg pubkey </etc/wireguard/key").stdout.strip() for name, node in nodes.items()}
    for name, node in nodes.items():
        roles = {"1": name[1], name[1]: "1"}
        text = re.sub(r"(?<=\.1)\d(?=[/:])|(?<=OF-n)\d", lambda at, to=roles: to.get(at[0], at[0]), reader.block)
        text = re.sub(r"PUBLIC-KEY-OF-(n\d)", lambda at: public[at[1]], text)
        text = text.replace("CONTENT-OF-/etc/wireguard/key", node.run("cat /etc/wireguard/key").stdout.strip())
        node.run("umask 077; cat >/etc/wireguard/wg0.conf", input=text)


def fail_over(reader: Reader) -> None:
    """Mail moves without a fence, and the former active node boots with its tunnel first and becomes the spare."""
    lab = reader.lab
    lab.cut("n1")
    reader.step_until("n2", "active on n2", "hamailctl status")
    machines.greets(reader)
    lab.on("n1")
    recovery.active(reader, "n2")

    def moment(unit: str, name: str) -> int:
        return int(lab.nodes["n1"].run(f"systemctl show -P {name}TimestampMonotonic {unit}").stdout)

    tunnel = moment("wg-quick@wg0", "ActiveEnter")
    assert 0 < tunnel <= min(moment(unit, "ExecMainStart") for unit in ("hamail-executor", "hamaild"))
