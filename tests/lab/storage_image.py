"""What a storage machine boots: Debian's kernel with its DRBD, and a root in memory with drbd-utils and Python.

`iscsi_image.py` makes two more roots for the same kernel.
HAMAIL_LAB_DRBD_MODULES names a folder with the modules of another DRBD, built for that kernel.
"""

import lzma
import os
import re
import shutil
import struct
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from hamail.services.drbd.settings import HANDLER
from tests.lab import apt

PACKAGES = ("linux-image-amd64", "drbd-utils", "busybox-static", "open-iscsi", "sg3-utils")
WHOLE = ("drbd-utils_", "busybox-static_", "open-iscsi_", "libopeniscsi", "libisns", "sg3-utils_", "libsgutils")
MODULES = ("virtio_pci", "virtio_blk", "virtio_net", "virtio_console", "crc32c_generic", "drbd")
TRANSPORT = "drbd_transport_tcp"  # only DRBD 9 has it
UNPACKED = ("*/boot/vmlinuz*", "*/virtio*.ko*", "*failover.ko*", "*/crc32c_generic.ko*", "*/kernel/lib/*", "*/drbd.ko*")
UNPACKED += ("*/kernel/block/*", "*/crypto/crc*", "*/scsi/scsi_*", "*/scsi/sd_mod*", "*/scsi/*iscsi*", "*/target/*")
UNPACKED += ("*/fs/configfs/*", "*/fs/ext4/*", "*/fs/jbd2/*", "*/mbcache.ko*")
SERVER = Path(__file__).parent / "files/storage_machine"
SOURCES = (Path(__file__), SERVER, Path(__file__).with_name("iscsi_image.py"), SERVER.with_name("iscsi_target"))
ZSTD = b"\x28\xb5\x2f\xfd"

INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/sbin:/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module; done
hostname $node
ip link set lo up
ip link set eth0 up
ip address add $v4/24 dev eth0
ip address add $v6/64 dev eth0
{storage}
until [ -e /dev/vport*p2 ]; do usleep 10000; done
exec /usr/bin/python3 -IS /serve </dev/null
"""
# DRBD calls this in the machine. The answer is that of the real handler, which runs in the node.
QUESTION = """#!/bin/sh
mkfifo /run/answer$$
echo $$ $DRBD_RESOURCE "$@" >/run/questions
read status </run/answer$$
exit $status
"""


def own_modules() -> list[Path]:
    """Those that take the place of Debian's."""
    folder = os.environ.get("HAMAIL_LAB_DRBD_MODULES")
    if not folder:
        return []
    if not Path(folder, "drbd.ko").is_file():
        raise RuntimeError(f"HAMAIL_LAB_DRBD_MODULES: {folder} has no drbd.ko")
    return sorted(Path(folder).glob("*.ko"))


def fetch(target: Path, lists: Path, base: Path) -> None:
    """Unpack what is needed of the packages into `target`."""
    for name in ("bin", "sbin", "lib"):  # Debian 12 has some of the files outside /usr
        (target / "usr" / name).mkdir(parents=True)
        (target / name).symlink_to(f"usr/{name}")
    with tempfile.TemporaryDirectory() as archives:
        apt.download(lists, base, PACKAGES, Path(archives))
        kernel = next(Path(archives).glob("linux-image-[0-9]*"))
        for file in (kernel, *(file for file in Path(archives).iterdir() if file.name.startswith(WHOLE))):
            members = UNPACKED if file == kernel else ()
            command = ["dpkg-deb", "--fsys-tarfile", str(file)]
            with subprocess.Popen(command, stdout=subprocess.PIPE) as archive:
                unpack = ["tar", "-x", "--keep-directory-symlink", "-C", str(target), "--wildcards", *members]
                subprocess.run(unpack, stdin=archive.stdout, check=True)
    (target / "vmlinux").write_bytes(_kernel(next(target.glob("boot/vmlinuz-*")).read_bytes()))


def _kernel(image: bytes) -> bytes:
    """The kernel inside a bzImage. An emulated processor would spend seconds of each boot on unpacking it."""
    offset, length = struct.unpack_from("<II", image, 0x248)
    packed = image[(image[0x1F1] + 1) * 512 + offset :][: length - 4]
    if packed.startswith(ZSTD):
        return subprocess.run(["zstd", "-dc"], input=packed, capture_output=True, check=True).stdout
    return lzma.decompress(packed)


def build(target: Path, packages: Path, base: Path) -> None:
    """`packages`: made by `fetch`. `base`: the nodes' Debian, which has Python and the libraries."""
    from tests.lab import iscsi_image  # It imports this module.

    root = target / "root"
    modules = begin_root(root, packages, (*MODULES, TRANSPORT), "run/drbd etc/drbd.d var/lib/drbd var/lock var/run")
    (target / "version").write_text(_field(modules["drbd"], "version") + "\n")
    for tool in ("sbin/drbdadm", "sbin/drbdsetup", "sbin/drbdmeta", "lib/drbd/drbdadm-84", "lib/drbd/drbdsetup-84"):
        _copy(packages / tool, root / tool)
    add_server(root, base, "ln -s vda /dev/lun")
    (root / "usr/lib/drbd").symlink_to("../../lib/drbd")
    write_program(root / HANDLER.lstrip("/"), QUESTION)
    pack(root, target / "initrd")
    _copy(packages / "vmlinux", target / "vmlinux")
    _copy(packages / "etc/drbd.conf", target / "drbd.conf")
    iscsi_image.build(target, packages, base)


def begin_root(root: Path, packages: Path, modules: Sequence[str], folders: str) -> dict[str, bytes]:
    """Make a root with busybox, these modules and these further folders. Return the modules' contents."""
    for folder in f"bin sbin usr dev proc sys tmp run modules {folders}".split():
        (root / folder).mkdir(parents=True)
    (root / "usr/sbin").symlink_to("../sbin")
    _copy(packages / "bin/busybox", root / "bin/busybox")
    contents = _modules(packages, modules)
    for number, (name, content) in enumerate(contents.items()):
        (root / f"modules/{number:02}-{name}.ko").write_bytes(content)
    return contents


def add_server(root: Path, base: Path, storage: str) -> None:
    """Add the program that serves the node. `storage` has the shell commands that prepare the disk before it starts."""
    _python(root, base)
    write_program(root / "init", INIT.format(storage=storage))
    write_program(root / "serve", SERVER.read_text())


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def pack(root: Path, file: Path) -> None:
    names = "".join(f"{path.relative_to(root)}\n" for path in sorted(root.rglob("*")))
    with file.open("wb") as initrd:
        command = [str(root / "bin/busybox"), "cpio", "-o", "-H", "newc"]
        subprocess.run(command, input=names.encode(), stdout=initrd, stderr=subprocess.DEVNULL, cwd=root, check=True)


def _python(root: Path, base: Path) -> None:
    def inside(*command: str) -> str:
        return subprocess.run(["chroot", str(base), *command], capture_output=True, text=True, check=True).stdout

    # The base has no /dev/null, which ldd needs.
    libraries = re.findall(r"(/\S+) \(0x", inside("/lib64/ld-linux-x86-64.so.2", "--list", "/usr/bin/python3"))
    for path in ("/usr/bin/python3", *libraries):
        _copy(base / inside("/usr/bin/realpath", path).strip().lstrip("/"), root / path.lstrip("/"))
    wanted = ("os.py", "encodings/__init__.py", "encodings/aliases.py", "encodings/utf_8.py", "lib-dynload/mmap.*")
    patterns = [f"usr/lib/python3.*/{name}" for name in wanted] + ["usr/lib/*/libkeyutils.so.1"]
    for file in (file for pattern in patterns for file in base.glob(pattern)):
        _copy(file, root / file.relative_to(base))
    inside_root = ["chroot", str(root), "/usr/bin/python3", "-IS", "-"]  # With -c, Python 3.13 would need linecache.
    subprocess.run(inside_root, input=b"import mmap", check=True)  # leaves bytecode behind


def _modules(packages: Path, wanted: Sequence[str]) -> dict[str, bytes]:
    """Each after those that it needs. What has no file is built into the kernel."""
    files = {file.name.partition(".")[0]: file for file in (packages / "usr/lib/modules").rglob("*.ko*")}
    kernel = next(packages.glob("usr/lib/modules/*")).name
    for file in own_modules():
        if (built_for := _field(file.read_bytes(), "vermagic").split()[0]) != kernel:
            raise RuntimeError(f"{file} was built for Linux {built_for}, but the storage machines boot {kernel}")
        files[file.stem] = file
    ordered: dict[str, bytes] = {}

    def add(name: str) -> None:
        if name in files and name not in ordered:
            content = files[name].read_bytes()
            content = lzma.decompress(content) if files[name].suffix == ".xz" else content
            for needed in _field(content, "depends").split(","):
                add(needed)
            ordered[name] = content

    for name in wanted:
        add(name)
    return ordered


def _field(module: bytes, name: str) -> str:
    return re.search(rb"\0%s=([^\0]*)" % name.encode(), module)[1].decode()


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)
