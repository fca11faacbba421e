"""What the machines of a lab on iSCSI boot: the nodes' initiators, and the target. All have Debian's kernel."""

import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.lab import storage_image

TARGET_INIT = Path(__file__).parent / "files/iscsi_target"
CHECKSUMS = ("crc32c_generic", "crct10dif_generic", "crc64_rocksoft_generic")
INITIATOR_MODULES = ("virtio_pci", "virtio_net", "virtio_console", *CHECKSUMS, "sd_mod", "iscsi_tcp")
TARGET_MODULES = (
    "virtio_pci",
    "virtio_net",
    "virtio_blk",
    *CHECKSUMS,
    "ext4",
    "target_core_iblock",
    "iscsi_target_mod",
)
TOOLS = ("sbin/iscsid", "sbin/iscsiadm", "bin/sg_persist", "bin/sg_turs")
LIBRARIES = "usr/lib/x86_64-linux-gnu"

# The login goes on in the background, so the node boots before its disk is there.
LOGIN = """
ln -s sda /dev/lun
ln -s sdb /dev/scratch
echo InitiatorName=iqn.2026-01.lab:$node >/etc/iscsi/initiatorname.iscsi
echo root:x:0:0::/:/bin/sh >/etc/passwd
echo node.session.initial_login_retry_max = 1000 >/etc/iscsi/iscsid.conf
portal="-m node -T iqn.2026-01.lab:target -p $target:3260,1"
(iscsid; iscsiadm $portal -o new; until iscsiadm $portal --login; do sleep 1; done) &
"""


def build(target: Path, packages: Path, base: Path) -> None:
    """Write initiator.initrd and target.initrd. The arguments are those of `storage_image.build`."""
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder, "initiator")
        storage_image.begin_root(root, packages, INITIATOR_MODULES, "etc/iscsi run/lock/iscsi var/lib/iscsi")
        storage_image.add_server(root, base, LOGIN)
        for tool in TOOLS:
            _copy_program(tool, root, packages, base)
        storage_image.pack(root, target / "initiator.initrd")
        root = Path(folder, "target")
        storage_image.begin_root(root, packages, TARGET_MODULES, "var/target")
        storage_image.write_program(root / "init", TARGET_INIT.read_text())
        storage_image.pack(root, target / "target.initrd")


def _copy_program(tool: str, root: Path, packages: Path, base: Path) -> None:
    shutil.copy(packages / tool, root / tool)
    loader = base / LIBRARIES / "ld-linux-x86-64.so.2"
    command = [loader, "--library-path", f"{packages / LIBRARIES}:{base / LIBRARIES}", "--list", packages / tool]
    listed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    for name, file in re.findall(r"^\s(lib\S+) => (\S+)", listed, re.MULTILINE):
        shutil.copy(file, root / "lib/x86_64-linux-gnu" / name)
