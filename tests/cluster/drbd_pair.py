"""Two nodes on real DRBD whose agent is called by a test, with the variables that hamail would set."""

import json
import os
import shlex
import subprocess
from collections.abc import Callable
from typing import Any

from hamail.executor.resources.promotable import NOT_PRIMARY
from tests.lab import drbd
from tests.lab.cluster import MAIL_NODES
from tests.lab.lab import Lab
from tests.lab.waiting import looks

AGENT = "/usr/lib/ocf/resource.d/hamail/drbd"
PATIENCE_S = 90.0
DISK_BYTES = 16 << 20  # a whole copy takes long on emulated processors
BLOCK = 3500  # of 4 KiB
IN_SYNC = "UpToDate/UpToDate"
# Writes numbers to one block of the device, and prints each as soon as it is acknowledged.
WRITER = f"""
import mmap, os, sys
disk, block = os.open("{drbd.DEVICE}", os.O_RDWR | os.O_DIRECT), mmap.mmap(-1, 4096)
for number in map(int, sys.stdin):
    block[:12] = b"%12d" % number
    os.pwrite(disk, block, {BLOCK} * 4096)
    print(number, flush=True)
"""


class Pair:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab

    def call(self, node: str, action: str, code: int | None = 0, **terms: object) -> subprocess.CompletedProcess[str]:
        nodes = " ".join(f"{name}={self.lab.addresses.v4(name)}" for name in MAIL_NODES)
        words = ["env", f"OCF_RESKEY_resource={drbd.RESOURCE}", f"OCF_RESKEY_device={drbd.DEVICE}"]
        words += [f"OCF_RESKEY_CRM_meta_hamail_{k}={v}" for k, v in {"node": node, "nodes": nodes, **terms}.items()]
        done = self.lab.run(node, [*words, AGENT, action], check=False, timeout_s=PATIENCE_S)
        assert code in (None, done.returncode), f"{node}: {action} ended with {done.returncode}\n{done.stderr}"
        return done

    def report(self, node: str, action: str = "monitor", **terms: object) -> dict[str, Any]:
        done = self.call(node, action, None, **terms)
        assert done.stdout.startswith("hamail-copy: "), done.stderr
        return {"data": "whole", "waiting": False} | json.loads(done.stdout.removeprefix("hamail-copy: "))

    def link(self, node: str, action: str = "monitor", **terms: object) -> str:
        return next(iter(self.report(node, action, **terms)["peers"].values()))["link"]

    def state(self, node: str) -> str:
        return drbd.state(self.lab.nodes[node])

    def until(self, condition: Callable[[], object], what: str) -> None:
        reached = any(condition() for _ in looks(PATIENCE_S))
        assert reached, f"{what}: {[self.state(node) for node in MAIL_NODES]}"

    def in_sync(self) -> None:
        self.until(lambda: all(self.state(node).endswith(IN_SYNC) for node in MAIL_NODES), "both disks in sync")

    def read_only(self, node: str) -> bool:
        """What the executor looks at after a demotion, here in the real kernel."""
        said = drbd.run(self.lab.nodes[node], f"cat /sys/dev/block/147:0/ro; head -c0 {drbd.DEVICE} 2>&1; true")
        return said.startswith("1\n") or any(os.strerror(number) in said for number in NOT_PRIMARY)

    def writer(self, node: str) -> subprocess.Popen[str]:
        return self.lab.nodes[node].popen(["python3", "-c", WRITER], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def write(self, node: str, number: int) -> None:
        self.lab.nodes[node].run(f"python3 -c {shlex.quote(WRITER)}", input=f"{number}\n")

    def stored(self, node: str) -> int:
        """The number on the node's own disk, read past DRBD."""
        with self.lab.nodes[node].image.open("rb") as disk:
            disk.seek(BLOCK * 4096)
            return int(disk.read(12).strip(b"\0") or 0)
