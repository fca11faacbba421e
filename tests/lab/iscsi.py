"""The lab on iSCSI: the shared LUN is served by the kernel's target, in an emulated machine of its own.

Each mail node reaches it through the kernel's initiator in its storage machine (`storage_machine.py`), where its
sg_persist and sg_turs run too. The fence device is Debian's fence_scsi. A second, empty LUN is /dev/scratch there.
"""

import os
import shutil
import subprocess
from pathlib import Path

from tests.lab import debian, lun
from tests.lab.boards import AGENT_PACKAGES
from tests.lab.cgroup import HIERARCHIES, Cgroup
from tests.lab.image import FILES
from tests.lab.lab import Lab, LabError
from tests.lab.node import Node
from tests.lab.storage_machine import TARGET, emulator_of
from tests.lab.waiting import looks

PACKAGES = {12: AGENT_PACKAGES[12], 13: ("fence-agents-scsi",)}  # On Debian 12, the boards' layer has every agent.
SMALL_BYTES = 4 << 20
BOOT_S = 120.0
FENCING = """\
[fencing.disk]
agent = "fence_scsi"
targets = { n1 = "n1", n2 = "n2" }
parameters = { devices = "/dev/lun" }

"""


class IscsiLab(Lab):
    def up(self, **options: object) -> None:
        """Boot the nodes, and only then the target."""
        machine = self._build_storage_machine()
        packages = PACKAGES[debian.chosen().number]
        super().up(**options, packages=packages, furnish=lambda node: _furnish(node, machine))
        self.target = Target(self, machine)
        self.target.on(forget=True)

    def cluster_toml(self) -> str:
        text = super().cluster_toml()
        return text[: text.index("[fencing.pdu]")] + FENCING + text[text.index("[groups.mail]") :]


def _furnish(node: Node, machine: Path) -> None:
    if node.image is None:
        return
    (node.folder / "machine").mkdir()
    shutil.copyfile(machine / "vmlinux", node.folder / "machine/vmlinux")
    shutil.copyfile(machine / "initiator.initrd", node.folder / "machine/initrd")
    for tool in ("sg_persist", "sg_turs"):
        shutil.copyfile(FILES / "drbd_tool", node.root / "usr/bin" / tool)
        (node.root / "usr/bin" / tool).chmod(0o755)


class Target:
    def __init__(self, lab: Lab, machine: Path) -> None:
        self._lab = lab
        self._machine = machine
        self._group = Cgroup(f"{lab.prefix}-target")
        self._console = lab.folder / "target.log"

    def off(self) -> None:
        """Cut its power."""
        self._group.kill()

    def on(self, *, forget: bool = False) -> None:
        """Boot it. With `forget`, it has lost the keys that it had saved, like storage that ignores APTPL."""
        lab = self._lab
        scratch, saved = lab.folder / "scratch.img", lab.folder / "saved-keys.img"
        scratch.touch()
        os.truncate(scratch, SMALL_BYTES)
        if forget:
            lun.create(saved, None, mmp=False, size_bytes=SMALL_BYTES)
        lab.switch.attach_storage(TARGET)
        self._console.write_text("")
        initrd = self._machine / "target.initrd"
        disks = [lab.image, scratch, saved]
        command = emulator_of(lab.switch, TARGET, self._machine / "vmlinux", initrd, self._console, disks)
        self._group.create()
        enter = "".join(f"echo $$ >{root}/{self._group.name}/cgroup.procs; " for root in HIERARCHIES)
        enter += f"echo {lun.PRIORITY} >/proc/self/autogroup || true; "
        shell = ["sh", "-e", "-c", f'{enter}exec "$@"', "-"]
        emulator = subprocess.Popen([*shell, *command], stdin=subprocess.DEVNULL, start_new_session=True)
        for _ in looks(BOOT_S):
            if "the target is up" in self._console.read_text(errors="replace"):
                return
            if emulator.poll() is not None:
                break
        raise LabError(f"the iSCSI target has not booted:\n{self._console.read_text(errors='replace')[-3000:]}")
