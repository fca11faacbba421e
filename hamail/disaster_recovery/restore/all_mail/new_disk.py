"""Refuses a restore onto a disk that cannot be mounted, and names the command that prepares it.

hamail never makes the file system itself, because a disk with a damaged superblock may still hold all the mail.
"""

from pathlib import Path

from hamail.core.model.cluster_spec import GroupSpec
from hamail.services.filesystem.settings import resolve_device, uuid_and_fstype
from hamail.services.filesystem.setup import storages_by_resource
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

BY_UUID = Path("/dev/disk/by-uuid")
CAUTION = "If the old disk is only damaged, try to repair it first, because mkfs erases all mail on it"


def require_file_systems(group: GroupSpec) -> None:
    """Check the disks that no other resource has to set up first. DRBD, for one, can only be read on its primary."""
    stacked = {resource.name for resource in group.resources if resource.after}
    for name, disk in storages_by_resource(group).items():
        if name in stacked:
            continue
        fstype = disk.fstype
        path, problem = resolve_device(disk.device)
        if not path and Path(disk.device).parent == BY_UUID:
            uuid = Path(disk.device).name
            option = f"-m uuid={uuid}" if fstype == "xfs" else f"-U {uuid}"
            hint = f"Give the new disk the old UUID: mkfs.{fstype} {option} DISK\n{CAUTION}"
            raise SetupError(f"no disk has the file system {disk.device}", hint)
        if not path:
            hint = "Connect the disk. If a new one has another name, change `device`: hamailctl config edit"
            raise SetupError(f"the mail disk is missing: {problem}", hint)
        _, actual_fstype = uuid_and_fstype(path)
        if actual_fstype != fstype:
            hint = f"On a new disk, run: mkfs.{fstype} {shell_words(disk.device)}\n{CAUTION}"
            raise SetupError(f"{disk.device} has no {fstype} file system", hint)
