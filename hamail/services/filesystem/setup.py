"""Set-up of the mail store: lists disks, mounts and prepares one by hand, edits /etc/fstab, and grows file systems.

Commands such as `hamailctl init` and `hamailctl storage grow` use this module. A claim is the file on the storage that
records which node has last mounted it.
"""

import contextlib
import os
import pwd
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from msgspec import Struct

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.counterparts import counterpart_of
from hamail.core.model.group_parts import GroupParts, is_own_file_system, is_plain_disk
from hamail.core.model.machine_facts import underlying_drbd_devices
from hamail.core.model.node_report import NodeReport
from hamail.core.wording import render
from hamail.services.base import devices
from hamail.services.base.file_transaction import replace_contents
from hamail.services.base.setup_host import STABLE_FOLDERS, SYSTEM_MOUNTS, Machine
from hamail.services.dovecot import settings as dovecot_settings
from hamail.services.drbd import setup as drbd_setup
from hamail.services.filesystem import mail_folders, settings
from hamail.services.filesystem.mount_validation import SECURITY_OPTIONS
from hamail.services.storage_safety import claim_file
from hamail.services.storage_safety.ext4 import NotExt4, read_superblock
from hamail.system.errors import SetupError
from hamail.system.text import lists
from hamail.system.text.shell import shell_words

FSTAB = str(devices.FSTAB)
MOUNT_OPTIONS = ("noatime", *SECURITY_OPTIONS)
DISABLED_PREFIX = b"# taken out by hamail: "
EXT_TYPES = ("ext2", "ext3", "ext4")
MKFS_ENTRIES = {".", "..", "lost+found"}
# The users that are tried as the mailboxes' owner if Dovecot's configuration names none.
FALLBACK_MAIL_USERS = ("vmail", "mail")


class Storage(Struct, frozen=True, kw_only=True):
    """A file system for mail: its device, its mount point and its type."""

    device: str
    mount: str
    fstype: str


def storages_by_resource(group: GroupSpec) -> dict[str, Storage]:
    """Return the file systems that hamail's own agent mounts, or could mount in place of Pacemaker's."""
    storages = {}
    for resource in group.resources:
        own_resource = counterpart_of(resource) or resource
        if is_own_file_system(own_resource) and not is_plain_disk(own_resource):
            parameters = own_resource.parameters
            mount = parameters["directory"].rstrip("/")
            storages[resource.name] = Storage(
                device=parameters["device"], mount=mount, fstype=parameters.get("fstype", "ext4")
            )
    return storages


def group_storages(group: GroupSpec) -> list[Storage]:
    return list(storages_by_resource(group).values())


def is_mounted(machine: Machine, disk: Storage) -> bool:
    return machine.mount_point_of(disk.device) == disk.mount


def mount(machine: Machine, disk: Storage) -> None:
    """Mount the storage and its mail folders, unless they are mounted already. Raises SetupError or OSError."""
    if not is_mounted(machine, disk):
        machine.require_mount_point(disk.device, disk.mount)
        mount_point = machine.path(disk.mount)
        mount_point.mkdir(mode=0o755, parents=True, exist_ok=True)
        machine.run_checked("mount", "-t", disk.fstype, "-o", ",".join(MOUNT_OPTIONS), disk.device, str(mount_point))
    mail_folders.mount_all(disk.mount, machine.root)


def unmount(machine: Machine, disk: Storage) -> None:
    if is_mounted(machine, disk):
        mail_folders.cover_all(disk.mount, machine.root)
        machine.run_checked("umount", str(machine.path(disk.mount)))


@contextlib.contextmanager
def mount_for_reading(machine: Machine, disk: Storage, ours: bool) -> Iterator[Path | None]:
    """Yield a folder in which the storage can be read, or None if the storage may be in use elsewhere.

    `ours` is True if this set-up has mounted the storage before. The storage is then mounted writable at its usual
    mount point. Otherwise it is mounted read-only in a temporary folder, unless it is mounted already.
    """
    if ours:
        mount(machine, disk)
    if is_mounted(machine, disk):
        yield machine.path(disk.mount)
    elif machine.mount_point_of(disk.device) or _has_dirty_journal(machine, disk):
        # The storage is mounted at another path, or its journal shows that another machine may have it mounted.
        yield None
    else:
        temporary_folder = Path(tempfile.mkdtemp(prefix="hamail-storage-"))
        try:
            machine.run_checked(
                "mount", "-t", disk.fstype, "-o", "ro,norecovery,nosuid,nodev", disk.device, str(temporary_folder)
            )
            yield temporary_folder
        finally:
            machine.run(["umount", str(temporary_folder)])
            temporary_folder.rmdir()


def _has_dirty_journal(machine: Machine, disk: Storage) -> bool:
    try:
        return disk.fstype in EXT_TYPES and read_superblock(str(machine.path(disk.device))).dirty_journal
    except NotExt4 as error:
        raise SetupError(str(error)) from error


def non_system_file_names(top: Path) -> list[str]:
    """Return the names in the folder `top`, except those that mkfs or hamail has created."""
    return [
        path.name for path in top.iterdir() if path.name not in MKFS_ENTRIES and not path.name.startswith(".hamail")
    ]


def describe_claim(top: Path) -> str:
    """Describe the node that last served mail from this storage, or return "" if no cluster has used it."""
    try:
        claim = claim_file.load(str(top))
    except claim_file.ClaimError as error:
        raise SetupError(str(error)) from error
    return f"{claim.node} of cluster {claim.cluster} (epoch {claim.epoch})" if claim else ""


def require_unclaimed(top: Path, known: str) -> None:
    """Raise SetupError if a node has served mail from this storage, unless `known` describes that claim."""
    claim = describe_claim(top)
    if claim and claim != known:
        raise SetupError(
            f"{claim} has served mail from this storage, so nothing is copied onto it",
            f"Is it the right disk? If that cluster no longer exists, "
            f"save its mail and remove {claim_file.CLAIM_FILE} there",
        )


def disable_fstab_lines(machine: Machine, disk: Storage, points: tuple[str, ...]) -> None:
    """Comment out the lines of /etc/fstab that mount the storage, or anything at `points`."""
    path = machine.path(FSTAB)
    for device, point in ((disk.device, disk.mount), *zip(points, points, strict=True)):
        while number := machine.fstab_line(device, point):
            lines = path.read_bytes().splitlines(keepends=True)
            lines[number - 1] = DISABLED_PREFIX + lines[number - 1]
            replace_contents(path, b"".join(lines))
            machine.systemd.reload_unit_files(check=False)


def ensure_fstab_line(machine: Machine, disk: Storage) -> None:
    """Add the storage and its mail folders to /etc/fstab, unless they are there already.

    The option _netdev makes Postfix and Dovecot wait for the mount, but lets the machine boot without it.
    """
    lines = [bind_line(stored, folder) for folder, stored in mounted_mail_folders(machine, disk.mount).items()]
    if not machine.fstab_line(disk.device, disk.mount):
        lines.insert(0, settings.fstab_text(disk.device, disk.mount, disk.fstype, (*MOUNT_OPTIONS, "_netdev")))
    if lines:
        add_to_fstab(machine, lines)
        machine.systemd.reload_unit_files(check=False)


def bind_line(source: str, folder: str) -> str:
    """Return the line for /etc/fstab that mounts a folder of the storage at its usual path."""
    return settings.fstab_text(source, folder, "none", ("bind", "nofail", "_netdev"))


def mounted_mail_folders(machine: Machine, mount_point: str) -> dict[str, str]:
    """Return the mail folders that need a mount from this storage, each with its place there."""
    folders = mail_folders.of_storage(mount_point, machine.root)
    needed = (folder for folder in folders if folder.is_in_place and not folder.is_link and folder.stored.is_dir())
    return {machine.name(folder.path): machine.name(folder.stored) for folder in needed}


def add_to_fstab(machine: Machine, wanted: list[str]) -> None:
    """Append each line of `wanted` to /etc/fstab, unless the file has that line already."""
    lines = read_fstab(machine).splitlines()
    lines += [line.encode() for line in wanted if line.encode() not in lines]
    machine.path(FSTAB).touch()
    replace_contents(machine.path(FSTAB), b"\n".join([*lines, b""]))


def read_fstab(machine: Machine) -> bytes:
    path = machine.path(FSTAB)
    return path.read_bytes() if path.exists() else b""


def restore_fstab(machine: Machine, before: bytes, points: tuple[str, ...]) -> None:
    """Reactivate the lines of /etc/fstab that set-up commented out, and mount `points` again."""
    current = read_fstab(machine)
    original_lines = set(before.splitlines(keepends=True))
    restored = b"".join(
        line if line in original_lines else line.removeprefix(DISABLED_PREFIX)
        for line in current.splitlines(keepends=True)
    )
    if restored != current:
        replace_contents(machine.path(FSTAB), restored)
        machine.systemd.reload_unit_files(check=False)
    for point in sorted(set(points) - machine.mounts().keys()):
        machine.run_checked("mount", str(machine.path(point)))


def is_empty(machine: Machine, device: str, fstype: str) -> bool:
    """True if the file system holds only what mkfs created. False if it cannot be read without a mount."""
    names = _root_entries(machine, device, fstype)
    return "." in names and names <= MKFS_ENTRIES


def _root_entries(machine: Machine, device: str, fstype: str, *options: str) -> set[str]:
    """Return the names in the top folder of an unmounted file system, or none if debugfs cannot read it."""
    if fstype not in EXT_TYPES:
        return set()
    done = machine.run(["debugfs", *options, "-R", "ls -p /", device])
    # debugfs prints each entry as /inode/mode/uid/gid/name/size/.
    return set() if done.code else {line.split("/")[5] for line in done.stdout.splitlines() if line.count("/") >= 6}


def mail_user(machine: Machine) -> str:
    """Return the user who owns the mailboxes. Raises SetupError."""
    config = str(machine.path(dovecot_settings.CONFIG))
    candidates = dovecot_settings.possible_mail_owners(lambda *words: machine.run(list(words)).stdout, config)
    for name in (*candidates, *FALLBACK_MAIL_USERS):
        try:
            return pwd.getpwuid(int(name)).pw_name if name.isdigit() else pwd.getpwnam(name).pw_name
        except KeyError:
            continue
    raise SetupError("cannot determine who owns the mailboxes", "Set mail_uid in Dovecot, or create a user vmail")


def create_mail_folders(machine: Machine, device: str, mount: str, fstype: str) -> list[str]:
    """Create the folders that Postfix and Dovecot need, and return their descriptions. Raises SetupError.

    The file system must be empty, and no machine may have it mounted. It is unmounted again afterwards.
    """
    if not is_empty(machine, device, fstype):
        raise SetupError(
            f"{device} is not empty: its contents are not touched",
            f"Create {mount}/queue for root and {mount}/box for the owner of the mailboxes on it yourself, "
            "and run: postfix check",
        )
    if mounted_at := machine.mount_point_of(device):
        raise SetupError(f"{device} is mounted at {mounted_at}", f"umount {shell_words(mounted_at)}")
    owner = pwd.getpwnam(mail_user(machine))
    mount_point = machine.path(mount)
    mount_point.mkdir(mode=0o755, parents=True, exist_ok=True)
    machine.run_checked("mount", "-t", fstype, device, str(mount_point))
    try:
        for name, user, group, mode in (("queue", 0, 0, 0o755), ("box", owner.pw_uid, owner.pw_gid, 0o700)):
            folder = mount_point / name
            folder.mkdir(mode=mode)
            os.chown(folder, user, group)
        if machine.has_program("postfix"):
            machine.run_checked("postfix", "check")  # This creates the queue's folders with the right owners.
    except OSError as error:
        raise SetupError(f"{error.filename}: {error.strerror}") from error
    finally:
        machine.run_checked("umount", str(mount_point))
    return [f"{Path(mount) / 'queue'}", f"{Path(mount) / 'box'} for user {owner.pw_name}"]


# The next functions list the disks that could hold the mail. They never mount a disk or write to it.

NAMES_SHOWN = 4


class CandidateDisk(Struct, frozen=True, kw_only=True):
    name: str  # A device name that is stable across reboots.
    description: str
    unused: bool  # True if the disk has a file system that is not mounted here.
    blank: bool = False  # True if the disk has no file system.


def candidate_disks(machine: Machine, folders: tuple[str, ...] = STABLE_FOLDERS) -> list[CandidateDisk]:
    """List the disks, except the system's own and those that only contain partitions or volumes."""
    # Map each device to its first stable name. The list is reversed because later entries overwrite earlier ones.
    names = {device: name for name, device in reversed(machine.disk_names(folders).items())}
    disks = []
    for device, name in sorted(names.items()):
        fstype = machine.fstype(name)
        mounted_at = machine.mount_point_of(name)
        container = fstype.endswith(("_member", "_LUKS")) or (not fstype and machine.blkid_tag(name, "PTTYPE"))
        if container or fstype in ("swap", "iso9660", "vfat") or mounted_at in SYSTEM_MOUNTS:
            continue
        label = machine.blkid_tag(name, "LABEL")
        size = machine.run(["blockdev", "--getsize64", name]).stdout.strip()
        size = render.format_bytes(int(size)) if size.isdigit() else ""
        facts = (
            device.name,
            size,
            fstype or "no file system",
            f"label {label}" if label else "",
            f"mounted at {mounted_at}" if mounted_at else "",
            _describe_content(machine, name, fstype, mounted_at),
        )
        text = ", ".join(filter(None, facts))
        printable = "".join(character if character.isprintable() else "?" for character in text)
        disks.append(
            CandidateDisk(name=name, description=printable, unused=bool(fstype) and not mounted_at, blank=not fstype)
        )
    return disks


def _describe_content(machine: Machine, device: str, fstype: str, mounted_at: str) -> str:
    if mounted_at:
        try:
            names = {entry.name for entry in machine.path(mounted_at).iterdir()}
        except OSError as error:
            return f"content unknown ({error.strerror})"
    elif not (names := _root_entries(machine, device, fstype, "-c")):
        return "content unknown" if fstype else ""
    shown = sorted(names - {"", *MKFS_ENTRIES})
    return f"contains {lists.some_of(shown, NAMES_SHOWN)}" if shown else "empty"


class GrowthPlan(Struct, frozen=True, kw_only=True):
    storage: Storage
    mirror: str = ""  # The DRBD resource directly beneath the file system, if there is one.


def plan_growth(machine: Machine, group: GroupSpec, me: str, reports: Mapping[str, NodeReport]) -> list[GrowthPlan]:
    """Plan how to grow each file system of the group.

    Raises SetupError if another server of the group could not mount the larger file system.
    """
    plans = []
    mirrors = {machine.real_path(disk.parameters["device"]): disk for disk in GroupParts(group).mirrors}
    for name, storage in storages_by_resource(group).items():
        if not is_mounted(machine, storage):
            raise SetupError(f"{storage.device} is not mounted at {storage.mount}", "See: hamailctl status")
        mirror = mirrors.get(machine.real_path(storage.device))
        if mirror is not None:
            drbd_setup.require_in_sync(machine, mirror.parameters["resource"])
        elif not underlying_drbd_devices(group, name):
            for node in (node for node in group.nodes if node != me):
                _require_same_size(machine, storage, node, reports.get(node), f"{group.name}/{name}")
        plans.append(GrowthPlan(storage=storage, mirror=mirror.parameters["resource"] if mirror else ""))
    return plans


def _require_same_size(machine: Machine, storage: Storage, node: str, report: NodeReport | None, key: str) -> None:
    facts = report.machine.storage.get(key) if report and report.machine else None
    if facts is None or not facts.size_bytes:
        raise SetupError(f"{node} does not report the size of {storage.device}", "See: hamailctl doctor --only storage")
    here = drbd_setup.device_bytes(machine, storage.device)
    if facts.size_bytes < here:
        raise SetupError(
            f"{storage.device} has {here:,} bytes here but {facts.size_bytes:,} on {node}, which could not mount it",
            f"Rescan the disk on {node}: see /usr/share/doc/hamail/docs/05-storage-and-fencing.md",
        )


def grow(machine: Machine, growth: GrowthPlan) -> tuple[int, int]:
    """Grow the file system, and return its capacity in bytes before and after. It is safe to call this again."""
    storage = growth.storage
    before = _capacity(machine, storage)
    if growth.mirror:
        drbd_setup.grow(machine, growth.mirror)
    machine.run_checked(
        *(["xfs_growfs", "-d", storage.mount] if storage.fstype == "xfs" else ["resize2fs", storage.device])
    )
    return before, _capacity(machine, storage)


def _capacity(machine: Machine, storage: Storage) -> int:
    usage = os.statvfs(machine.path(storage.mount))
    return usage.f_blocks * usage.f_frsize
