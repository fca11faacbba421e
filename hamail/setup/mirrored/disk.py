"""Whether DRBD can take a disk, and what must happen to it first. Functions raise SetupError, OSError.

The mail is copied to the disk itself while DRBD is down. The file system ends before DRBD's meta-data, so it can be
mounted with or without DRBD, and the way back needs no second copy.
"""

import errno
import os
import re
import uuid

from msgspec import Struct
from msgspec.structs import replace

from hamail.setup.machine import Machine
from hamail.setup.migration.survey import amount
from hamail.setup.mirrored import room
from hamail.setup.problem import SetupError
from hamail.setup.storage import do

FILE_SYSTEMS = ("ext4", "xfs")
SMALLEST = 16 << 20
BY_CONTENT = ("/dev/disk/by-uuid/", "/dev/disk/by-label/")
BY_PLACE = ("by-id", "by-partuuid", "by-path")


class OwnDisk(Struct, frozen=True, kw_only=True):
    device: str
    meta: str = ""  # another device for DRBD's meta-data; empty: at the end of this one
    size: int  # in bytes, of the DRBD device
    new_uuid: str = ""  # of a file system that has yet to be made
    shrink: bool = False
    erase: dict[str, str] = {}  # device -> what is on it, and may be overwritten


def names(machine: Machine, device: str) -> list[str]:
    """Names that depend neither on the order of the disks nor on their content."""
    target = machine.path(device).resolve()
    links = (link for folder in BY_PLACE for link in sorted(machine.path(f"/dev/disk/{folder}").glob("*")))
    return [f"/dev/disk/{link.parent.name}/{link.name}" for link in links if link.resolve() == target]


def name_trouble(machine: Machine, device: str) -> tuple[str, str]:
    """As `Machine.device_trouble`, for a disk under DRBD."""
    if device.startswith("/dev/drbd") or re.fullmatch(r"drbd\d+", machine.path(device).resolve().name):
        return (
            f"{device} is already a DRBD device",
            "Name the disk below it. To keep that DRBD: /usr/share/doc/hamail/docs/guides/pacemaker.md",
        )
    reason, hint = machine.device_trouble(device)
    if not reason and device.startswith(BY_CONTENT):
        reason, hint = f"{device} names a file system, which DRBD will hide", "Use a name from /dev/disk/by-id"
    better = names(machine, device) if reason else []
    return reason, f"Use: {better[0]}" if better else hint


def signatures(machine: Machine, device: str) -> list[str]:
    """Every file system, partition table and the like. blkid would show only one, or none if there are two."""
    done = machine.run(["wipefs", "--no-act", "--noheadings", "--output", "TYPE", str(machine.path(device))])
    if done.returncode:
        raise SetupError(f"cannot tell what is on {device}: {done.stderr.strip()[-300:]}")
    return sorted(set(done.stdout.split()))


def require_idle(machine: Machine, device: str) -> None:
    if at := machine.mounted_at(device):
        raise SetupError(f"{device} is mounted at {at}", f"Is it the right disk? Then: umount {at}")
    try:
        os.close(os.open(machine.path(device), os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        raise SetupError(f"{device} is in use", f"To see what uses it: lsblk {device}") from None


def for_first(machine: Machine, device: str, meta: str, fstype: str, mount: str) -> OwnDisk:
    """A file system on the disk is kept, an empty disk gets one, and anything else is refused."""
    disk = _measured(machine, device, meta)
    if fstype not in FILE_SYSTEMS:
        raise SetupError(f"hamail mounts only ext4 and XFS, not {fstype}")
    if meta and (found := signatures(machine, meta)):
        raise _not_empty(meta, found)
    found = signatures(machine, device)
    if "drbd" in found:
        raise SetupError(
            f"{device} already has DRBD's meta-data on it",
            f"If no DRBD uses it any more, this removes only that: wipefs --all --force --types drbd {device}",
        )
    if found not in ([], [fstype]):
        raise _not_empty(device, found)
    if (at := machine.mounted_at(device)) not in ("", mount):
        raise SetupError(
            f"{device} is mounted at {at}", f"If the mail is there, use --mount {at}. Otherwise unmount it"
        )
    if not at:
        require_idle(machine, device)
    if not found:
        if not machine.has(f"mkfs.{fstype}"):
            raise SetupError(
                f"mkfs.{fstype} is missing", f"apt install {'xfsprogs' if fstype == 'xfs' else 'e2fsprogs'}"
            )
        return replace(disk, new_uuid=str(uuid.uuid4()))
    if room.file_system_bytes(machine, device) <= disk.size:
        return disk
    room.require_free_end(machine, device, fstype, disk.size)
    return replace(disk, shrink=True)


def for_further(machine: Machine, device: str, meta: str, needed: int) -> OwnDisk:
    """The first copy overwrites the whole disk. The caller needs consent for what `erase` lists."""
    disk = _measured(machine, device, meta)
    require_idle(machine, device)
    if line := machine.fstab_line(device, device):
        raise SetupError(
            f"/etc/fstab line {line} mounts {device} at boot", "Is it the right disk? Then remove that line"
        )
    if disk.size < needed:
        fits = not meta and room.device_bytes(machine, device) >= needed
        raise SetupError(
            f"{device} is too small: it has room for {disk.size:,} bytes, and the first server's disk has {needed:,}",
            "Use a larger disk" + (", or put DRBD's meta-data on another one: --meta-device PATH" if fits else ""),
        )
    found = {each: signatures(machine, each) for each in filter(None, (device, meta))}
    for each in (each for each in found if "drbd" in found[each]):
        raise SetupError(
            f"{each} has DRBD's meta-data on it, so it may be the one with the mail",
            "To keep it, see /usr/share/doc/hamail/docs/nodes.md on replacing a server. Only if mail runs on the "
            f"other server, and that server does not see this disk: wipefs --all --force {each}",
        )
    return replace(disk, erase={each: ", ".join(what) for each, what in found.items() if what})


def _measured(machine: Machine, device: str, meta: str) -> OwnDisk:
    for each in filter(None, (device, meta)):
        reason, hint = name_trouble(machine, each)
        if reason:
            raise SetupError(reason, hint)
    size = room.device_bytes(machine, device)
    if size < SMALLEST:
        raise SetupError(f"{device} has only {amount(size)}")
    if not meta:
        return OwnDisk(device=device, size=room.before_meta_data(size))
    if machine.path(meta).resolve() == machine.path(device).resolve():
        raise SetupError(f"{meta} is the disk for the mail itself", "Leave --meta-device out, or name another device")
    require_idle(machine, meta)
    if room.device_bytes(machine, meta) < (needed := room.rounded_up(room.meta_data_bytes(size))):
        raise SetupError(f"{meta} is too small for DRBD's meta-data, which needs {needed >> 20} MiB")
    return OwnDisk(device=device, meta=meta, size=size)


def _not_empty(device: str, found: list[str]) -> SetupError:
    return SetupError(
        f"{device} is not empty: it has a signature of {', '.join(found)}",
        f"Is it the right disk? If nothing on it is needed: wipefs --all {device}",
    )


def make_file_system(machine: Machine, disk: OwnDisk, fstype: str) -> None:
    """Can be repeated: an interrupted run has left a file system with the planned UUID, or nothing."""
    path, kib = str(machine.path(disk.device)), room.rounded_down(disk.size) >> 10
    require_idle(machine, disk.device)
    if (found := signatures(machine, disk.device)) and machine.tag(path, "UUID") != disk.new_uuid:
        raise _not_empty(disk.device, found)
    if fstype == "xfs":
        do(machine, ["mkfs.xfs", "-q", "-f", "-m", f"uuid={disk.new_uuid}", "-d", f"size={kib}k", path])
    else:
        do(machine, ["mkfs.ext4", "-q", "-b", "4096", "-U", disk.new_uuid, path, f"{kib}k"])


def erase(machine: Machine, disk: OwnDisk) -> None:
    """Only what the administrator was shown, or DRBD's own mark from an interrupted run."""
    for device in filter(None, (disk.device, disk.meta)):
        require_idle(machine, device)
        found = signatures(machine, device)
        if not set(found) <= {"drbd", *disk.erase.get(device, "").split(", ")}:
            raise _not_empty(device, found)
        if found:
            do(machine, ["wipefs", "--all", "--force", str(machine.path(device))])
