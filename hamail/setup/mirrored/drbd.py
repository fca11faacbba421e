"""Gives a disk to DRBD, and takes it back. Functions raise SetupError, OSError."""

import itertools
import time

from msgspec import Struct

from hamail.disk import RealDisk, write_whole
from hamail.enrol.messages import drbd_secret_file
from hamail.machine.drbd import addresses as drbd_addresses
from hamail.machine.drbd import loaded_version
from hamail.machine.host import Host
from hamail.ocf import drbd_config
from hamail.setup.machine import Machine
from hamail.setup.mirrored import disk as disks
from hamail.setup.mirrored.disk import OwnDisk
from hamail.setup.problem import SetupError
from hamail.setup.storage import do

AGENT = "hamail:drbd"
UNIT = "drbd.service"
HELD_OPEN_S = 10.0
POLL_S = 0.2


class Mirrored(Struct, frozen=True, kw_only=True):
    """A DRBD resource that this set-up creates."""

    disk: OwnDisk
    resource: str
    device: str
    nodes: dict[str, str]  # name -> address

    @property
    def file(self) -> str:
        return f"{drbd_config.FOLDER}/{self.resource}.res"

    @property
    def port(self) -> int:
        return drbd_config.PORT + (drbd_config.minor_of(self.device) or 0)


def major_version(machine: Machine) -> int:
    """Of the kernel's module, which this loads."""
    if not machine.has("drbdadm"):
        raise SetupError("DRBD's programs are not installed", "On both mail servers: apt install drbd-utils")
    loading = machine.run(["modprobe", "drbd"])
    version = loaded_version(Host(machine.root))
    if not version:
        raise SetupError(
            f"the kernel module drbd cannot be loaded: {loading.stderr.strip()[-200:] or 'DRBD does not find it'}",
            "Debian's standard kernel has it, and its cloud kernel may not. Install linux-image-amd64, and reboot",
        )
    return int(version.partition(".")[0])


def require_ready(machine: Machine) -> None:
    major_version(machine)
    if machine.enabled(UNIT):
        raise SetupError(f"{UNIT} starts DRBD at boot, which only hamail may do", f"systemctl disable {UNIT}")


def _dump(machine: Machine) -> str:
    done = machine.run(["drbdadm", "dump"])
    if done.returncode and "no resources defined" not in done.stderr + done.stdout:
        raise SetupError(f"DRBD cannot read its configuration: {_complaint(done.stderr)}", "drbdadm dump")
    return done.stdout


def _complaint(said: str) -> str:
    return drbd_config.without_secret(said).strip()[-300:] or "failed"


def configured(machine: Machine) -> dict[str, set[str]]:
    """The resources that DRBD knows here, with the devices and ports that they use."""
    return {
        resource.words[1]: {
            *(f"/dev/drbd{text.split()[-1].removeprefix('/dev/drbd')}" for text in resource.values("device")),
            *(text.rpartition(":")[2] for text in drbd_addresses(resource)),
        }
        for resource in drbd_config.parse(_dump(machine)).find("resource")
    }


def require_fitting(machine: Machine, name: str, device: str) -> None:
    """hamail will demote and stop a resource that it is given, so an unrelated one with the same name is refused."""
    found = drbd_config.mistakes(_dump(machine), name, device, major_version(machine))
    if unsafe := tuple(f"{mistake.text}: {mistake.remedy}" for mistake in found if mistake.unsafe):
        raise SetupError(
            f"this machine has a DRBD resource {name} that does not match the cluster's",
            "If it serves something else, give it another name",
            unsafe,
        )


def unused(machine: Machine) -> tuple[str, str]:
    """A name and a device for a new resource."""
    known = configured(machine)
    taken = set().union(*known.values())
    names = itertools.chain(["mail"], (f"mail{number}" for number in itertools.count(2)))
    name = next(n for n in names if n not in known and not machine.path(f"{drbd_config.FOLDER}/{n}.res").exists())
    minor = next(n for n in itertools.count() if not {f"/dev/drbd{n}", str(drbd_config.PORT + n)} & taken)
    return name, f"/dev/drbd{minor}"


def require_free(machine: Machine, mirrored: Mirrored) -> None:
    for name, used in configured(machine).items():
        if both := used & {mirrored.device, str(mirrored.port)}:
            raise SetupError(f"the DRBD resource {name} already uses {' and '.join(sorted(both))} on this machine")
    if machine.path(mirrored.file).exists():
        raise SetupError(f"{mirrored.file} already exists", "Move it away")
    text(mirrored, 8, "")


def text(mirrored: Mirrored, major: int, secret: str) -> str:
    """The resource file. DRBD wants a disk for the other node as well, and never uses it."""
    disk = mirrored.disk
    hosts = [
        drbd_config.Host(address=address, port=mirrored.port, disk=disk.device, meta_disk=disk.meta)
        for _, address in sorted(mirrored.nodes.items())
    ]
    try:
        return drbd_config.render(mirrored.resource, mirrored.device, hosts, major, secret)
    except ValueError as error:
        raise SetupError(str(error), "Name the disk in another way") from error


def hand_over(machine: Machine, mirrored: Mirrored, *, first: bool) -> None:
    """The disk must be unmounted. The first node's data becomes the good copy; any other waits for that data.

    DRBD is down afterwards: hamail starts it.
    """
    name = mirrored.resource
    if first:
        disks.require_idle(machine, mirrored.disk.device)
    else:
        disks.erase(machine, mirrored.disk)
    key = machine.path(drbd_secret_file(name))
    content = text(mirrored, major_version(machine), key.read_text().strip() if key.exists() else "")
    write_whole(RealDisk(), machine.path(mirrored.file), content.encode(), mode=0o600)
    try:
        known = configured(machine)
    except SetupError:
        machine.path(mirrored.file).unlink()  # or no drbdadm command would work, for any resource
        raise
    if name not in known:
        raise SetupError(f"DRBD does not read {mirrored.file}", 'Add to /etc/drbd.conf: include "drbd.d/*.res";')
    do(machine, ["drbdadm", "create-md", "--force", name])
    if first:
        do(machine, ["drbdadm", "up", name])
        do(machine, ["drbdadm", "primary", "--force", name])
        down(machine, name)


def take_back(machine: Machine, mirrored: Mirrored) -> None:
    """Before any copy exists. The meta-data would hide the file system's UUID, by which /etc/fstab may mount it."""
    if not machine.path(mirrored.file).exists():
        return
    if mirrored.resource in configured(machine):
        down(machine, mirrored.resource)
        do(machine, ["drbdadm", "--", "--force", "wipe-md", mirrored.resource])
    machine.path(mirrored.file).unlink()
    RealDisk().sync_directory(machine.path(mirrored.file).parent)


def down(machine: Machine, name: str) -> None:
    """udev keeps a device open for a moment after it has changed."""
    end_s = time.monotonic() + HELD_OPEN_S
    while (done := machine.run(["drbdadm", "down", name])).returncode:
        if "held open" not in done.stderr or time.monotonic() > end_s:
            raise SetupError(f"drbdadm down {name}: {_complaint(done.stderr)}")
        time.sleep(POLL_S)
