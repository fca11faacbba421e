"""The lab on DRBD: each mail node has its own disk, and a storage machine (`storage_machine.py`) that mirrors it.

In a node /dev/lun is the backing disk and /dev/drbd0 the replicated one.
"""

import marshal
import os
import re
import shutil
import socket
import struct
import subprocess
from pathlib import Path

from tests.lab import cluster, lun
from tests.lab.image import FILES
from tests.lab.node import Node, NodeError

RESOURCE = "r0"
DEVICE = "/dev/drbd0"
METADATA_BYTES = 1 << 20
SAME_DATA = "1122334455667788:0:0:0:1:1"  # for drbdmeta: generations, then the flags consistent and up to date
METADATA = {
    8: ("v08", [["create-md"], ["set-gi", SAME_DATA]]),
    9: ("v09", [["create-md", "1"], ["set-gi", "--node-id=0", SAME_DATA]]),
}
COMMON = "global {\n    usage-count no;\n}\n"


def major(machine: Path) -> int:
    """Of the DRBD that a storage machine boots from this folder."""
    return int((machine / "version").read_text().partition(".")[0])


def furnish(node: Node, machine: Path, configured: bool) -> None:
    """DRBD's tools for a node. `machine`: the layer that its storage machine boots."""
    from hamail.services.drbd.settings import DrbdHost, render_resource_file

    shutil.copytree(machine, node.folder / "machine", ignore=shutil.ignore_patterns("root"))
    cluster.write(node.folder / "modules/drbd/version", (machine / "version").read_text())
    for tool in ("drbdadm", "drbdsetup", "drbdmeta"):
        shutil.copyfile(FILES / "drbd_tool", node.root / "usr/sbin" / tool)
        (node.root / "usr/sbin" / tool).chmod(0o755)
    shutil.copyfile(machine / "drbd.conf", node.root / "etc/drbd.conf")
    cluster.write(node.root / "etc/drbd.d/global_common.conf", COMMON)
    if configured:
        hosts = [DrbdHost(address=node.switch.addresses.v4(name), disk="/dev/lun") for name in cluster.MAIL_NODES]
        cluster.write(
            node.root / f"etc/drbd.d/{RESOURCE}.res", render_resource_file(RESOURCE, DEVICE, hosts, major(machine))
        )


def create(disks: list[Path], machine: Path, content: Path | None, size_bytes: int) -> None:
    """Disks that are in sync and have a file system with `content`; without it they are empty."""
    first = disks[0]
    first.touch()
    if content:
        lun.create(first, content, mmp=False, size_bytes=size_bytes - METADATA_BYTES, block=4096)
    os.truncate(first, size_bytes)
    if content:
        form, orders = METADATA[major(machine)]
        for order in orders:
            command = [*_on_this_host(machine, "sbin/drbdmeta"), "--force", "-", form, str(first), "internal", *order]
            subprocess.run(command, check=True, capture_output=True, stdin=subprocess.DEVNULL, timeout=60)
        _record_size(first, size_bytes)
    for disk in disks[1:]:
        subprocess.run(["cp", "--sparse=always", str(first), str(disk)], check=True, timeout=60)


def _on_this_host(machine: Path, program: str) -> list[str]:
    """Return the command for a storage machine's program. It needs its own C library, as the host's may be older."""
    root = machine / "root"
    return [f"{root}/lib64/ld-linux-x86-64.so.2", "--library-path", f"{root}/lib/x86_64-linux-gnu", f"{root}/{program}"]


def _record_size(disk: Path, size_bytes: int) -> None:
    """In DRBD's superblock. Without it DRBD would take the disk for grown, and mark all of it as out of sync."""
    with disk.open("r+b") as file:
        superblock = size_bytes - 4096
        (metadata_sectors,) = struct.unpack(">I", os.pread(file.fileno(), 4, superblock + 64))
        os.pwrite(file.fileno(), struct.pack(">Q", size_bytes // 512 - metadata_sectors), superblock)


def run(node: Node, script: str, timeout_s: float = 60) -> str:
    """Run a shell line in the node's storage machine. Raises NodeError if it fails."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
        link.settimeout(timeout_s)
        link.connect(str(node.folder / "storage/commands"))
        link.send(marshal.dumps(["/bin/sh", "-c", script]))
        status, out, err = marshal.loads(link.recv(1 << 18))
    if status:
        raise NodeError(f"storage machine of {node.name}: {script}: exit code {status}\n{(out + err).decode()}")
    return out.decode()


def lose_disk(node: Node) -> None:
    """Take the disk from under DRBD.

    A forced detach abandons the writes under way, and DRBD panics if the disk then completes one. So force is used only
    where DRBD refuses an orderly detach, which is when no other disk is up to date.
    """
    node.run("drbdsetup detach 0 || drbdsetup detach 0 --force")


def state(node: Node) -> str:
    """As the kernel says it: `Connected Primary/Secondary UpToDate/UpToDate`; empty while DRBD is down."""
    if major(node.folder / "machine") >= 9:
        return _in_old_words(run(node, "drbdsetup events2 --now"))
    words = run(node, "cat /proc/drbd").split()
    return " ".join(word[3:] for word in words if word[:3] in ("cs:", "ro:", "ds:"))


def story(node: Node) -> str:
    """What the kernel says about DRBD, for the report of a failure."""
    try:
        return f"-- DRBD on {node.name}:\n{run(node, 'drbdsetup events2 --now --statistics; dmesg | tail -n 40', 10)}"
    except (NodeError, OSError, EOFError) as error:
        console = (node.folder / "console.log").read_text(errors="replace")
        return f"-- The storage machine of {node.name} does not answer ({error}):\n{console[-3000:]}"


def _in_old_words(events: str) -> str:
    """DRBD 9 has no states in /proc/drbd."""
    seen = dict(re.findall(r"(\S+?):(\S+)", events))
    roles = re.findall(r" role:(\S+)", events)
    if "peer-disk" not in seen:
        return ""
    link = seen["connection"] if seen["replication"] in ("Off", "Established") else seen["replication"]
    return f"{link} {'/'.join(roles)} {seen['disk']}/{seen['peer-disk']}"
