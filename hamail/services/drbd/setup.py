"""Prepares a disk for DRBD, and creates, grows and retires DRBD resources. Functions raise SetupError or OSError.

DRBD keeps its meta-data at the end of the disk, unless it has a separate device for that. So an existing file system
that fills the disk must first be shrunk a little.
"""

import errno
import itertools
import os
import re
import struct
import time
import uuid

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.group_parts import is_own_file_system
from hamail.core.wording import render
from hamail.pki.enrolment.messages import drbd_secret_file
from hamail.services.base import redaction
from hamail.services.base.setup_host import Machine
from hamail.services.drbd import settings, state
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.patience import stretched_s
from hamail.system.text.shell import shell_words

MIB = 1 << 20
BLOCK = 4096
META_DATA_FIXED_BYTES = 36 << 10  # The combined size of DRBD's superblock and activity log, on a disk of any size.
BYTES_PER_BITMAP_BLOCK = 128 * MIB  # One block of DRBD's bitmap covers this much of the disk.
EXT4_SUPERBLOCK_OFFSET = 1024
EXT4_64BIT = 0x80  # The feature flag with which ext4's block count has 64 bits.
# When a shrink is planned, an ext4 block group that would keep fewer blocks than this is treated as removed. That is
# because resize2fs drops a last block group that has little room beyond its bitmaps and inode table.
MIN_GROUP_BLOCKS = 2048
E2FSCK_REPAIRED = 1  # e2fsck's exit code after it has corrected all errors.


def round_up_to_mib(size: int) -> int:
    return -(-size // MIB) * MIB


def round_down_to_mib(size: int) -> int:
    return size // MIB * MIB


def meta_data_bytes(size: int) -> int:
    """Return the size of DRBD's meta-data for one peer, which needs one bit for every 4 KiB of the disk."""
    return META_DATA_FIXED_BYTES + -(-size // BYTES_PER_BITMAP_BLOCK) * BLOCK


def usable_bytes(size: int) -> int:
    return size // BLOCK * BLOCK - meta_data_bytes(size)


def device_bytes(machine: Machine, device: str) -> int:
    with machine.path(device).open("rb") as disk:
        return disk.seek(0, os.SEEK_END)


def file_system_bytes(machine: Machine, device: str) -> int:
    """Return the size of an ext4 or XFS file system, read from its superblock."""
    with machine.path(device).open("rb") as disk:
        start = disk.read(BLOCK)
    if start.startswith(b"XFSB"):
        # XFS stores its block size and its number of blocks right after those four bytes.
        block, count = struct.unpack_from(">IQ", start, 4)
        return int(block * count)
    # Read s_blocks_count_lo, s_log_block_size, s_feature_incompat and s_blocks_count_hi from ext4's superblock.
    low, shift, features, high = (
        struct.unpack_from("<I", start, EXT4_SUPERBLOCK_OFFSET + at)[0] for at in (4, 0x18, 0x60, 0x150)
    )
    block_count = low + (high << 32) if features & EXT4_64BIT else low
    block_bytes = 1024 << shift
    return int(block_count * block_bytes)


def require_shrinkable(machine: Machine, device: str, fstype: str, size: int) -> None:
    """Refuse to shrink the file system to `size` if resize2fs would have to move any file or inode."""
    lacking_mib = round_up_to_mib(file_system_bytes(machine, device) - size) // MIB
    if fstype != "ext4" or not is_unused_beyond(
        machine.run_checked("dumpe2fs", str(machine.path(device))), round_down_to_mib(size)
    ):
        why = "its end is in use" if fstype == "ext4" else "XFS cannot be shrunk"
        raise SetupError(
            f"the file system on {device} leaves no room for DRBD's meta-data, and {why}",
            f"Enlarge the disk by {lacking_mib + 1} MiB (not the file system), or name a small, empty device: "
            "--meta-device PATH",
        )


def is_unused_beyond(layout: str, size: int) -> bool:
    """True if everything beyond `size` bytes is unused. `layout` is the output of dumpe2fs."""
    # After a header, dumpe2fs describes each block group, beginning like "Group 3: (Blocks 98304-131071)".
    head, *groups = re.split(r"(?m)^Group \d+: ", layout)
    facts = dict(re.findall(r"(?m)^(Block size|Inodes per group): +(\d+)", head))
    if len(facts) < 2 or not groups:
        return False
    new_block_count = size // int(facts["Block size"])
    for group in groups:
        span = re.match(r"\(Blocks (\d+)-(\d+)\)", group)
        free_inodes = re.search(r"(\d+) free inodes", group)
        if span is None or free_inodes is None:
            return False
        first_block, last_block = map(int, span.groups())
        would_be_removed = first_block + MIN_GROUP_BLOCKS > new_block_count
        if would_be_removed:  # All inodes of such a block group must be free.
            if free_inodes[1] != facts["Inodes per group"]:
                return False
        elif last_block < new_block_count:
            continue  # This block group lies wholly before the new end.
        must_be_free_from = first_block if would_be_removed else new_block_count
        # Find where the last range begins in a line such as "Free blocks: 100-200, 300-32767".
        free_tail = re.search(rf"(?m)^ +Free blocks: (?:.*, )?(\d+)-{last_block}$", group)
        if free_tail is None or int(free_tail[1]) > must_be_free_from:
            return False
    return True


def check_before_shrink(machine: Machine, device: str, size: int) -> None:
    """Run e2fsck on the unmounted file system, which may take minutes, and confirm that its end is still free."""
    done = machine.run(["e2fsck", "-f", "-p", str(machine.path(device))])
    # Test for these exact codes instead of an upper limit, because the code is negative if a signal killed e2fsck.
    if done.code not in (0, E2FSCK_REPAIRED):
        raise SetupError(
            f"the file system on {device} has errors, and is not shrunk: {(done.stdout + done.stderr).strip()[-300:]}",
            f"Stop mail, unmount it, and run: e2fsck -f {shell_words(device)}",
        )
    require_shrinkable(machine, device, "ext4", size)


def shrink(machine: Machine, device: str, size: int) -> None:
    machine.run_checked("resize2fs", str(machine.path(device)), f"{round_down_to_mib(size) >> 10}K")


# The next functions decide whether DRBD can use a disk, and what must be done to the disk first.
#
# Set-up copies the mail directly onto the backing disk while DRBD is down. The file system ends before DRBD's meta-data
# begins, so it can be mounted with or without DRBD. Undoing the set-up therefore does not have to copy the mail again.

FILE_SYSTEMS = ("ext4", "xfs")
MIN_DISK_BYTES = 16 << 20
CONTENT_BASED_NAMES = ("/dev/disk/by-uuid/", "/dev/disk/by-label/")
HARDWARE_BASED_NAMES = ("by-id", "by-partuuid", "by-path")


class BackingDiskPlan(Struct, frozen=True, kw_only=True):
    """How set-up will prepare the disk below a DRBD device."""

    device: str
    meta: str = ""  # A separate device for DRBD's meta-data. If it is empty, the meta-data is at the disk's end.
    size: int  # The size of the DRBD device in bytes.
    new_uuid: str = ""  # The UUID for the file system that set-up will create, or "" if it creates none.
    shrink: bool = False
    # Maps each device to the signatures (of file systems and the like) that set-up may wipe from it.
    erase: dict[str, str] = {}


def require_stable_name(machine: Machine, device: str) -> None:
    """Refuse a device name that may change at a reboot, or that depends on the disk's content (UUID or label)."""
    if device.startswith("/dev/drbd") or re.fullmatch(r"drbd\d+", machine.path(device).resolve().name):
        raise SetupError(
            f"{device} is already a DRBD device",
            "Name the disk below it. To keep that DRBD: /usr/share/doc/hamail/docs/12-upgrading-arriving-leaving.md",
        )
    better = "".join(f"Use: {name}" for name in machine.stable_names(device, HARDWARE_BASED_NAMES)[:1])
    try:
        machine.require_device(device)
    except SetupError as error:
        raise SetupError(error.reason, better or error.hint) from None
    if device.startswith(CONTENT_BASED_NAMES):
        hint = better or "Use a name from /dev/disk/by-id"
        raise SetupError(f"{device} names a file system, which DRBD will hide", hint)


def signatures(machine: Machine, device: str) -> list[str]:
    """Return the types of all signatures on the device, such as file systems. wipefs finds several, unlike blkid."""
    done = machine.run(["wipefs", "--no-act", "--noheadings", "--output", "TYPE", str(machine.path(device))])
    if done.code:
        raise SetupError(f"cannot tell what is on {device}: {done.stderr.strip()[-300:]}")
    return sorted(set(done.stdout.split()))


def require_idle(machine: Machine, device: str) -> None:
    if at := machine.mount_point_of(device):
        raise SetupError(f"{device} is mounted at {at}", f"Is it the right disk? Then: umount {shell_words(at)}")
    try:
        os.close(os.open(machine.path(device), os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        raise SetupError(f"{device} is in use", f"To see what uses it: lsblk {shell_words(device)}") from None


def plan_first_disk(machine: Machine, device: str, meta: str, fstype: str, mount: str) -> BackingDiskPlan:
    """Plan how to prepare the first server's disk for DRBD.

    An existing file system of type `fstype` is kept, and an empty disk gets a new one. Any other content is refused.
    """
    disk = _measure_disk(machine, device, meta)
    if fstype not in FILE_SYSTEMS:
        raise SetupError(f"hamail mounts only ext4 and XFS, not {fstype}")
    if meta and (disk_signatures := signatures(machine, meta)):
        raise _not_empty_error(meta, disk_signatures)
    disk_signatures = signatures(machine, device)
    if "drbd" in disk_signatures:
        wipe = shell_words("wipefs", "--all", "--force", "--types", "drbd", device)
        raise SetupError(
            f"{device} already has DRBD's meta-data on it",
            f"If no DRBD uses it any more, this removes only that: {wipe}",
        )
    if disk_signatures not in ([], [fstype]):
        raise _not_empty_error(device, disk_signatures)
    if (mounted_at := machine.mount_point_of(device)) not in ("", mount):
        raise SetupError(
            f"{device} is mounted at {mounted_at}",
            f"If the mail is there, use --mount {mounted_at}. Otherwise unmount it",
        )
    if not mounted_at:
        require_idle(machine, device)
    if not disk_signatures:
        if not machine.has_program(f"mkfs.{fstype}"):
            raise SetupError(
                f"mkfs.{fstype} is missing", f"apt install {'xfsprogs' if fstype == 'xfs' else 'e2fsprogs'}"
            )
        return replace(disk, new_uuid=str(uuid.uuid4()))
    if file_system_bytes(machine, device) <= disk.size:
        return disk
    require_shrinkable(machine, device, fstype, disk.size)
    return replace(disk, shrink=True)


def plan_joining_disk(machine: Machine, device: str, meta: str, needed: int) -> BackingDiskPlan:
    """Plan how to prepare the joining server's disk, which DRBD's first sync will overwrite.

    The plan's field `erase` lists what is on the disk now. The caller must get the administrator's consent to erase it.
    """
    disk = _measure_disk(machine, device, meta)
    require_idle(machine, device)
    if line := machine.fstab_line(device, device):
        raise SetupError(
            f"/etc/fstab line {line} mounts {device} at boot", "Is it the right disk? Then remove that line"
        )
    if disk.size < needed:
        fits = not meta and device_bytes(machine, device) >= needed
        raise SetupError(
            f"{device} is too small: it has room for {disk.size:,} bytes, and the first server's disk has {needed:,}",
            "Use a larger disk" + (", or put DRBD's meta-data on another one: --meta-device PATH" if fits else ""),
        )
    signatures_by_device = {path: signatures(machine, path) for path in filter(None, (device, meta))}
    for path in (path for path in signatures_by_device if "drbd" in signatures_by_device[path]):
        raise SetupError(
            f"{path} has DRBD's meta-data on it, so it may be the one with the mail",
            "To keep it, see /usr/share/doc/hamail/docs/reference/recovery.md. Only if mail runs on the "
            f"other server, and that server does not see this disk: wipefs --all --force {shell_words(path)}",
        )
    return replace(disk, erase={path: ", ".join(what) for path, what in signatures_by_device.items() if what})


def _measure_disk(machine: Machine, device: str, meta: str) -> BackingDiskPlan:
    for path in filter(None, (device, meta)):
        require_stable_name(machine, path)
    size = device_bytes(machine, device)
    if size < MIN_DISK_BYTES:
        raise SetupError(f"{device} has only {render.format_bytes(size)}")
    if not meta:
        return BackingDiskPlan(device=device, size=usable_bytes(size))
    if machine.path(meta).resolve() == machine.path(device).resolve():
        raise SetupError(f"{meta} is the disk for the mail itself", "Leave --meta-device out, or name another device")
    require_idle(machine, meta)
    if device_bytes(machine, meta) < (needed := round_up_to_mib(meta_data_bytes(size))):
        raise SetupError(f"{meta} is too small for DRBD's meta-data, which needs {needed >> 20} MiB")
    return BackingDiskPlan(device=device, meta=meta, size=size)


def _not_empty_error(device: str, found: list[str]) -> SetupError:
    return SetupError(
        f"{device} is not empty: it has a signature of {', '.join(found)}",
        f"Is it the right disk? If nothing on it is needed: wipefs --all {shell_words(device)}",
    )


def make_file_system(machine: Machine, disk: BackingDiskPlan, fstype: str) -> None:
    """Create the planned file system. A repeated run overwrites only a file system that has the planned UUID."""
    path = str(machine.path(disk.device))
    kib = round_down_to_mib(disk.size) >> 10
    require_idle(machine, disk.device)
    if (disk_signatures := signatures(machine, disk.device)) and machine.blkid_tag(path, "UUID") != disk.new_uuid:
        raise _not_empty_error(disk.device, disk_signatures)
    if fstype == "xfs":
        machine.run_checked("mkfs.xfs", "-q", "-f", "-m", f"uuid={disk.new_uuid}", "-d", f"size={kib}k", path)
    else:
        machine.run_checked("mkfs.ext4", "-q", "-b", "4096", "-U", disk.new_uuid, path, f"{kib}k")


def erase(machine: Machine, disk: BackingDiskPlan) -> None:
    """Wipe the disk's signatures, but refuse if there is one that the administrator has not agreed to erase.

    DRBD's own signature is always allowed, because an interrupted set-up may have left it.
    """
    for device in filter(None, (disk.device, disk.meta)):
        require_idle(machine, device)
        disk_signatures = signatures(machine, device)
        if not set(disk_signatures) <= {"drbd", *disk.erase.get(device, "").split(", ")}:
            raise _not_empty_error(device, disk_signatures)
        if disk_signatures:
            machine.run_checked("wipefs", "--all", "--force", str(machine.path(device)))


UNIT = "drbd.service"
HELD_OPEN_S = 10.0
POLL_S = 0.2
RESIZE_WAIT_S = 5.0  # How long to wait for a resize, which needs the other node's answer.
RETIRED_SUFFIX = ".dissolved"


class NewResource(Struct, frozen=True, kw_only=True):
    """A DRBD resource that set-up is about to create."""

    disk: BackingDiskPlan
    resource: str
    device: str
    nodes: dict[str, str]  # Maps each node's name to its address.

    @property
    def file(self) -> str:
        return f"{settings.FOLDER}/{self.resource}.res"

    @property
    def port(self) -> int:
        return settings.PORT + (settings.minor_of(self.device) or 0)


def major_version(machine: Machine) -> int:
    """Load the DRBD module and return its major version."""
    if not machine.has_program("drbdadm"):
        raise SetupError("DRBD's programs are not installed", "On both mail servers: apt install drbd-utils")
    loading = machine.run(["modprobe", "drbd"])
    if not (major := settings.loaded_major_version(machine.root)):
        raise SetupError(
            f"the kernel module drbd cannot be loaded: {loading.stderr.strip()[-200:] or 'DRBD does not find it'}",
            "Debian's standard kernel has it, and its cloud kernel may not. Install linux-image-amd64, and reboot",
        )
    return major


def require_ready(machine: Machine) -> None:
    major_version(machine)
    if machine.is_unit_enabled(UNIT):
        raise SetupError(f"{UNIT} starts DRBD at boot, which only hamail may do", f"systemctl disable {UNIT}")


def _dump_config(machine: Machine) -> str:
    done = machine.run(["drbdadm", "dump"])
    if done.code and "no resources defined" not in done.stderr + done.stdout:
        raise SetupError(f"DRBD cannot read its configuration: {_error_excerpt(done.stderr)}", "drbdadm dump")
    return done.stdout


def _error_excerpt(output: str) -> str:
    return redaction.without_secret(output).strip()[-300:] or "failed"


def configured_resources(machine: Machine) -> dict[str, set[str]]:
    """Return the resources in this machine's DRBD configuration, each with the devices and ports that it uses."""
    return {
        resource.words[1]: {
            *(f"/dev/drbd{text.split()[-1].removeprefix('/dev/drbd')}" for text in resource.values("device")),
            *(text.rpartition(":")[2] for text in resource.endpoints()),
        }
        for resource in settings.parse(_dump_config(machine)).find("resource")
    }


def require_matching_resource(machine: Machine, name: str, device: str) -> None:
    """Refuse an unrelated DRBD resource that has the new resource's name, because hamail would demote and stop it."""
    mistakes = settings.mistakes(_dump_config(machine), name, device, major_version(machine))
    if unsafe := tuple(f"{mistake.text}: {mistake.remedy}" for mistake in mistakes if mistake.unsafe):
        raise SetupError(
            f"this machine has a DRBD resource {name} that does not match the cluster's",
            "If it serves something else, give it another name",
            unsafe,
        )


def unused_name_and_device(machine: Machine) -> tuple[str, str]:
    known = configured_resources(machine)
    taken = set().union(*known.values())
    names = itertools.chain(["mail"], (f"mail{number}" for number in itertools.count(2)))
    name = next(n for n in names if n not in known and not machine.path(f"{settings.FOLDER}/{n}.res").exists())
    minor = next(n for n in itertools.count() if not {f"/dev/drbd{n}", str(settings.PORT + n)} & taken)
    return name, f"/dev/drbd{minor}"


def require_no_collision(machine: Machine, mirrored: NewResource) -> None:
    for name, used in configured_resources(machine).items():
        if both := used & {mirrored.device, str(mirrored.port)}:
            raise SetupError(f"the DRBD resource {name} already uses {' and '.join(sorted(both))} on this machine")
    if machine.path(mirrored.file).exists():
        raise SetupError(f"{mirrored.file} already exists", "Move it away")
    resource_file_text(mirrored, 8, "")


def resource_file_text(mirrored: NewResource, major: int, secret: str) -> str:
    """Return DRBD's resource file. The peer's disk entry is required but unused, so it repeats this node's path."""
    disk = mirrored.disk
    hosts = [
        settings.DrbdHost(address=address, port=mirrored.port, disk=disk.device, meta_disk=disk.meta)
        for _, address in sorted(mirrored.nodes.items())
    ]
    try:
        return settings.render_resource_file(mirrored.resource, mirrored.device, hosts, major, secret)
    except ValueError as error:
        raise SetupError(str(error), "Name the disk in another way") from error


def create_resource(machine: Machine, mirrored: NewResource, *, first: bool) -> None:
    """Create the DRBD resource on an unmounted disk, and leave it down for hamail to start.

    On the `first` node, the disk's data is kept and marked as up to date. On the other node, the disk is erased, and
    later receives the first node's data.
    """
    name = mirrored.resource
    if first:
        require_idle(machine, mirrored.disk.device)
    else:
        erase(machine, mirrored.disk)
    key = machine.path(drbd_secret_file(name))
    content = resource_file_text(mirrored, major_version(machine), key.read_text().strip() if key.exists() else "")
    write_atomically(RealDisk(), machine.path(mirrored.file), content.encode(), mode=0o600)
    try:
        known = configured_resources(machine)
    except SetupError:
        # Delete the new resource file, because a broken file would make drbdadm fail for every resource.
        machine.path(mirrored.file).unlink()
        raise
    if name not in known:
        raise SetupError(f"DRBD does not read {mirrored.file}", 'Add to /etc/drbd.conf: include "drbd.d/*.res";')
    machine.run_checked("drbdadm", "create-md", "--force", name)
    if first:
        machine.run_checked("drbdadm", "up", name)
        machine.run_checked("drbdadm", "primary", "--force", name)
        take_down(machine, name)


def undo_create_resource(machine: Machine, mirrored: NewResource) -> None:
    """Remove a newly created DRBD resource that has not been mirrored to a peer yet.

    DRBD's meta-data is wiped too, because it would hide the file system's UUID, which /etc/fstab may use.
    """
    if not machine.path(mirrored.file).exists():
        return
    if mirrored.resource in configured_resources(machine):
        take_down(machine, mirrored.resource)
        machine.run_checked("drbdadm", "--", "--force", "wipe-md", mirrored.resource)
    machine.path(mirrored.file).unlink()
    RealDisk().sync_directory(machine.path(mirrored.file).parent)


def take_down(machine: Machine, name: str) -> None:
    """Run `drbdadm down`, with retries, because udev keeps a device open for a moment after a change."""
    end_s = time.monotonic() + stretched_s(HELD_OPEN_S)
    while (done := machine.run(["drbdadm", "down", name])).code:
        if "held open" not in done.stderr or time.monotonic() > end_s:
            raise SetupError(f"drbdadm down {name}: {_error_excerpt(done.stderr)}")
        time.sleep(POLL_S)


def require_in_sync(machine: Machine, resource: str) -> None:
    disks = machine.run(["drbdadm", "dstate", resource]).stdout.strip()
    if disks != "UpToDate/UpToDate":
        raise SetupError(
            f"DRBD can only grow while both disks of {resource} are in sync, and reports {disks or 'nothing'}",
            "Wait until the copy is current: hamailctl copies",
        )


def mirrored_bytes(machine: Machine, resource: str) -> int:
    """Return the size of a DRBD device, even on a secondary. Return 0 while DRBD is down."""
    events = machine.run(["drbdsetup", "events2", "--now", "--statistics", resource]).stdout
    return state.parse(events).size


def grow(machine: Machine, resource: str) -> None:
    """Let DRBD fill disks that were enlarged."""
    size = mirrored_bytes(machine, resource)
    end_s = time.monotonic() + stretched_s(RESIZE_WAIT_S)
    machine.run_checked("drbdadm", "resize", resource)
    while mirrored_bytes(machine, resource) <= size and time.monotonic() < end_s:
        time.sleep(POLL_S)


class RetiringResource(Struct, frozen=True, kw_only=True):
    """A DRBD resource that is to be removed, with its backing disk and its resource file."""

    resource: str
    device: str
    disk: str
    file: str


def plan_retirement(machine: Machine, group: GroupSpec, resource: ResourceSpec) -> RetiringResource:
    """Check, without changing anything, that the backing disk could be used directly once DRBD is removed."""
    name = resource.parameters["resource"]
    device = resource.parameters["device"]
    mounted = (other.parameters["device"] for other in group.resources if is_own_file_system(other))
    if machine.real_path(device) not in map(machine.real_path, mounted):
        raise SetupError(
            f"no file system of {group.name} is directly on {device}, so nothing could use that disk without DRBD",
            "Take that disk out of the cluster by hand first: hamailctl config edit",
        )
    disks = machine.run(["drbdadm", "sh-ll-dev", name]).stdout.split()
    file = settings.resource_file(name, machine.path(str(settings.FOLDER)))
    if file is None or len(disks) != 1:
        raise SetupError(
            f"the DRBD resource {name} cannot be taken out: it needs one disk, and a file of its own",
            f"Describe it, and nothing else, in {settings.FOLDER}/{name}.res",
        )
    return RetiringResource(resource=name, device=device, disk=disks[0], file=machine.name(file))


def retire(machine: Machine, mirror: RetiringResource, *, mounted: bool) -> None:
    """Take the DRBD resource out of service by renaming its resource file.

    Later writes go directly to the backing disk, so DRBD's meta-data must never be trusted again. If the file system is
    still `mounted`, DRBD stays up until the next boot, but never connects or freezes writes again.
    """
    path = machine.path(mirror.file)
    if not path.exists():
        return
    if not mounted:
        take_down(machine, mirror.resource)
    # Disconnect only if the resource is up. After a reboot it is down.
    elif machine.run(["drbdadm", "cstate", mirror.resource]).code == 0:
        machine.run_checked("drbdadm", "disconnect", mirror.resource)
        machine.run_checked("drbdadm", "resume-io", mirror.resource)
    path.replace(f"{path}{RETIRED_SUFFIX}")
    RealDisk().sync_directory(path.parent)
