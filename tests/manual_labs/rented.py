"""Three machines with WireGuard, two empty disks and a mock of Hetzner Cloud, for chapter 5.

The host's kernel may lack WireGuard, so the nodes have wireguard-go. DRBD runs in the storage machines, on a plain link
of their own. Each gets its node's address in the tunnel when the tunnel comes up, so DRBD cannot start any earlier.
"""

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager

from tests.lab import cluster, instruments
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.provider import Provider, certificate
from tests.lab.waiting import until
from tests.manual.reader import Reader
from tests.manual_labs import machines, recovery

DISK_BYTES = 32 << 20
API = "api.hetzner.cloud"  # Inside the lab, this name leads to the mock.
LEND_ADDRESS = """#!/usr/bin/python3 -IS
import marshal, socket
link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
link.connect("/run/storage-machine/commands")
link.send(marshal.dumps(["/bin/sh", "-c", "ip address add 10.74.60.{host}/24 dev eth0"]))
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
    host = lab.addresses.v4("pdu")
    trusted = certificate(lab.folder, API)
    with in_netns(instruments.netns(lab, "pdu")):
        mock = Provider(host, trusted, port=443)
    with closing(mock):
        mock.cloud_address = lab.addresses.vip
        mock.main_ips = {name: lab.addresses.v4(name) for name in cluster.MAIL_NODES}
        for name in cluster.MAIL_NODES:
            lab.nodes[name].run(f"echo {host} {API} >>/etc/hosts")
            lab.nodes[name].run("cat >>/etc/ssl/certs/ca-certificates.crt", input=trusted.read_text())
        yield
        assert {move.to for move in mock.moves} == {"n1", "n2"}, "both servers have used the provider's token"


def remove_configuration(node: Node) -> None:
    for pattern in ("*.toml", "pki/*", "secrets/*"):
        for file in (node.root / "etc/hamail").glob(pattern):
            file.unlink()


def _furnish(node: Node) -> None:
    remove_configuration(node)
    unit = USERSPACE.format(program=min((node.root / "usr/bin").glob("wireguard*")).name)
    if node.replicates:
        script = node.root / "usr/local/bin/lend-address"
        cluster.write(script, LEND_ADDRESS.format(host=node.name[1]))
        script.chmod(0o755)
        unit += "ExecStartPost=/usr/local/bin/lend-address\n"
    cluster.write(node.root / "etc/systemd/system/wg-quick@hamail0.service.d/lab.conf", unit)


def _keys_known_to(node: Node) -> set[str]:
    return set(node.run("wg show hamail0 peers").stdout.split())


def replace_witness(reader: Reader) -> None:
    """Both mail servers drop the old witness's key, and learn that of a new machine."""
    lab = reader.lab
    witness = lab.nodes["n3"]
    servers = [lab.nodes[name] for name in cluster.MAIL_NODES]
    old_key = witness.run("wg show hamail0 public-key").stdout.strip()
    witness.remove()
    for folder in ("upper", "work"):
        shutil.rmtree(witness.folder / folder)
    witness.mount_root(volatile=True)
    cluster.configure(witness.root, "n3", lab.addresses, lab.cluster_toml(), lab.folder / "pki", lab.pdu_password_file)
    _furnish(witness)
    witness.on()
    replace = "hamailctl node replace n3 --i-know-it-is-off n3"
    reader.step_until("n1", "possible-now", f"{replace} --dry-run && echo possible-now")
    reader.step_run("n1", f"{replace} --yes")
    until(lambda: all(old_key not in _keys_known_to(server) for server in servers), "the old key is dropped")
    reader.step_run("n3", "hamailctl join TOKEN --witness --yes")
    new_key = witness.run("wg show hamail0 public-key").stdout.strip()
    assert all(new_key in _keys_known_to(server) for server in servers)
    until(lambda: "joining" not in reader.step_run("n1", "hamailctl node list"), "the new witness votes")
    for node in lab.nodes.values():
        reader.step_until(node.name, "is-idle", "systemctl is-active --quiet hamail-tunnel.service || echo is-idle")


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

    tunnel = moment("wg-quick@hamail0", "ActiveEnter")
    assert 0 < tunnel <= min(moment(unit, "ExecMainStart") for unit in ("hamail-executor", "hamaild")), (
        "the tunnel is first"
    )


def leave_only_an_old_copy(reader: Reader) -> None:
    """n1 writes while n2 is off. Then n1 fails, and n2 returns."""
    lab = reader.lab

    def copy_is_old() -> bool:
        groups = (lab.status("n1") or {}).get("groups", ())
        return any(copy["node"] == "n2" and not copy["current"] for group in groups for copy in group["copies"])

    lab.cut("n2")
    until(copy_is_old, "the copy on n2 is old")
    reader.step_run("n1", "echo new >/srv/mail/only-on-n1 && sync -f /srv/mail")
    lab.cut("n1")
    lab.on("n2")
    reader.step_until("n2", "only-old-copy", "hamailctl status --json")
