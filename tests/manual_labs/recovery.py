"""Pairs with replicated data for the chapters about storage and emergencies, and the checks of their data."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tests.lab import cluster, drbd, ordinary, profile
from tests.lab.clients import message, ok
from tests.lab.lab import Lab
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.manual.reader import Reader
from tests.manual_labs import machines
from tests.profiles import administrator

# XFS, because growing a mounted ext4 needs CAP_SYS_RESOURCE, which containers lack. It leaves 16 MiB of the disk free.
DISK_BYTES = 64 << 20
MKFS = "mkfs.xfs -q -f --unsupported -m reflink=0 -d size=48m,agcount=2 /dev/lun"
SHOWN_DEVICE = " --device /dev/vg/mail"
USER = "bob@example.test"
CONTACT = "changed-after-init"
SQL = {"postgresql": "cd /; runuser -u postgres -- psql -XAt webmail -c", "mariadb": "mariadb -N webmail -e"}
_chosen: dict[str, profile.Profile] = {}


@contextmanager
def up(lab: Lab, storage: str, database: str) -> Iterator[None]:
    """`storage` is drbd or lun. Mail is active on n1."""
    chosen = _chosen[lab.name] = replace(profile.load(database), mount="/srv/mail", mounted=False)
    lab.up(
        hamail=False,
        furnish=lambda node: _furnish(lab, node),
        profile=chosen,
        lun_bytes=DISK_BYTES,
        volatile=True,
        storage="drbd-empty" if storage == "drbd" else storage,
        watchdog_resets=True,
    )
    lab.nodes["n1"].run(MKFS)
    mirrored = storage == "drbd"
    join = "{} --set-databases-aside --yes" + (" --device /dev/lun" if mirrored else "")
    administrator.make_pair(lab, chosen, options=["--fstype", "xfs", *(["--drbd"] if mirrored else [])], join=join)
    _wait_until_whole(lab, "n1")
    _sql(lab, "n1", "CREATE TABLE kept (name VARCHAR(20) PRIMARY KEY)")
    yield


def _furnish(lab: Lab, node: Node) -> None:
    """The host lends its XFS tools, which saves building another layer for each profile."""
    ordinary.furnish(lab, node, _chosen[lab.name])
    for program in ("/usr/sbin/mkfs.xfs", "/usr/sbin/xfs_growfs"):
        needed = subprocess.run(["ldd", program], check=True, capture_output=True, text=True).stdout
        for file in (program, *re.findall(r"=> (\S+)", needed)):
            target = node.root / Path(file).parent.resolve().relative_to("/") / Path(file).name
            if not os.path.lexists(target):
                shutil.copy(file, target)


def _group(lab: Lab, node: str) -> dict:
    return next(iter((lab.status(node) or {}).get("groups", ())), {})


def _wait_until_whole(lab: Lab, node: str) -> dict:
    def whole() -> dict:
        group = _group(lab, node)
        able = [one for one in group.get("candidates", ()) if one["eligible"] and not one["doubt"]]
        well = group.get("phase") == "active" and len(able) == 2 and all(copy["current"] for copy in group["copies"])
        return group if well else {}

    return until(whole, "both servers can run mail, and all copies are current")


def active(reader: Reader, node: str) -> None:
    if _wait_until_whole(reader.lab, node)["owner"] != node:
        reader.step_run(node, f"hamailctl switchover mail --to {node} --yes --force")
        assert _wait_until_whole(reader.lab, node)["owner"] == node


def _sql(lab: Lab, node: str, statement: str) -> str:
    return lab.nodes[node].run(f'{SQL[_chosen[lab.name].name]} "{statement}"', timeout_s=30).stdout


def write(reader: Reader, node: str, number: str) -> None:
    """A client's mail and a commit, both acknowledged."""
    lab, name = reader.lab, f"kept-{number}"
    client = ordinary.clients(lab, _chosen[lab.name], floating=True)[0]
    client.send(25, "friend@client.lab", USER, message("friend@client.lab", USER, name))
    _sql(lab, node, f"INSERT INTO kept VALUES ('{name}')")


def has_all(reader: Reader, node: str, count: str) -> None:
    lab, wanted = reader.lab, {f"kept-{number + 1}" for number in range(int(count))}

    def mails() -> set[str]:
        with ordinary.clients(lab, _chosen[lab.name], floating=True)[0].imap(USER) as imap:
            ok(imap.select("INBOX", readonly=True))
            return set(re.findall(r"kept-\d+", str(imap.fetch("1:*", "(BODY.PEEK[HEADER.FIELDS (SUBJECT)])"))))

    until(lambda: mails() >= wanted, "all acknowledged mail has arrived")
    assert set(_sql(lab, node, "SELECT name FROM kept").split()) >= wanted


def prepare_for_losses(reader: Reader) -> None:
    """The configuration differs from the one that `init` wrote, n2 has a saved copy of the CA, and there is a mail."""
    changed = f"(hamailctl config show; printf '[contacts]\\nadmin = \"{CONTACT}\"\\n') >new.toml"
    reader.step_run("n1", f"{changed}; hamailctl config apply new.toml --yes")
    reader.step_run("n1", "tar -C /var/lib -czf /root/hamail-ca.tar.gz hamail-issuer")
    machines.copy(reader, "n1", "n2", "/root/hamail-ca.tar.gz")
    write(reader, "n1", "1")


def lose_two_nodes(reader: Reader) -> None:
    reader.step_cut("n3")
    reader.step_cut("n1")
    reader.step_until("n2", "no-majority", "hamailctl status --json")


def reboot_and_let_the_others_return(reader: Reader) -> None:
    """n2 has taken over by hand. It accepts a mail before its power cut, after it, and with the others back."""
    write(reader, "n2", "2")
    reader.step_cut("n2")
    reader.step_on("n2")
    reader.step_until("n2", "taken-over", "hamailctl status --json")
    reader.step_until("n2", "runs mail alone", "hamailctl takeover --i-know-it-is-off n1 --yes")
    write(reader, "n2", "3")
    reader.step_on("n1")
    reader.step_on("n3")
    _stays_passive(reader, "n1")
    write(reader, "n2", "4")


def check_the_new_cluster(reader: Reader) -> None:
    active(reader, "n1")
    has_all(reader, "n1", "5")
    assert CONTACT in reader.step_run("n1", "hamailctl config show")


def revert_the_spare(reader: Reader) -> None:
    """n2 boots with a state file from before two switchovers. This is for a pair without copies."""
    reader.step_active("n1")
    machines.save_state(reader, "n2")
    reader.step_active("n2")
    reader.step_active("n1")
    machines.restore_state(reader, "n2")
    for node in ("n1", "n2"):
        reader.step_until(node, '"quorum": true', "hamailctl status --json")
    reader.step_healthy()


def _stays_passive(reader: Reader, name: str) -> None:
    """The kernel shows nothing mounted or promoted, and the cluster has granted nothing to this node."""
    node = reader.lab.nodes[name]
    until(lambda: _group(reader.lab, name).get("phase") == "idle", f"{name} has rejoined")
    assert node.run("findmnt /srv/mail", check=False).returncode
    assert not node.replicates or "Primary/" not in drbd.state(node)


def hide_free_space(reader: Reader) -> None:
    """A storage machine's disk cannot be enlarged while it runs, so DRBD is made smaller instead."""
    if reader.lab.nodes["n1"].replicates:
        reader.step_run("n1", "drbdadm -- --size=50M resize mail")
        until(lambda: _mirrored_mib(reader.lab) == {50}, "DRBD has shrunk")


def _mirrored_mib(lab: Lab) -> set[int]:
    return {int(drbd.run(lab.nodes[name], "cat /sys/block/drbd0/size")) >> 11 for name in cluster.MAIL_NODES}


def has_grown(reader: Reader, node: str) -> None:
    assert int(reader.step_run(node, "df -m --output=size /srv/mail | tail -n 1")) > 50
    if reader.lab.nodes[node].replicates:
        assert _mirrored_mib(reader.lab) == {63}
        # The command returns while DRBD copies the new space, and hamail may not have noticed that yet.
        reader.step_until(node, "UpToDate/UpToDate", "drbdadm dstate mail")


def new(reader: Reader, name: str, address: str = "") -> None:
    """A machine with only the packages and the mail configuration, an empty disk, and perhaps another address."""
    lab, node = reader.lab, reader.lab.nodes[name]
    node.remove()
    for folder in ("upper", "work"):
        shutil.rmtree(node.folder / folder)
    node.mount_root(volatile=True)
    if node.replicates:
        os.truncate(node.image, 0)
        os.truncate(node.image, DISK_BYTES)
        shutil.rmtree(node.folder / "machine")
        drbd.furnish(node, lab._build_storage_machine(), configured=False)
    cluster.configure(node.root, name, lab.addresses, lab.cluster_toml(), lab.folder / "pki", lab.pdu_password_file)
    _furnish(lab, node)
    node.on()
    reader.step_replace(SHOWN_DEVICE, " --device /dev/lun" if node.replicates else "")
    if address:
        add_address(reader, name, address)


def add_address(reader: Reader, name: str, address: str) -> None:
    _in_both_kernels(reader, name, f"ip address add {address}/24 dev eth0")


def remove_address(reader: Reader, name: str, address: str) -> None:
    keep_others = "echo 1 >/proc/sys/net/ipv4/conf/eth0/promote_secondaries"
    _in_both_kernels(reader, name, f"{keep_others}; ip address del {address}/24 dev eth0")


def _in_both_kernels(reader: Reader, name: str, shown: str) -> None:
    node, command = reader.lab.nodes[name], reader.for_lab(shown)
    node.run(command)
    if node.replicates:
        drbd.run(node, command)
