"""Reads the mount table from /proc/<pid>/mountinfo, which works without touching the storage."""

import errno
import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from hamail.system.processes import PROC, all_pids, read_proc_lines
from hamail.system.real_paths import real_path

ESCAPE = re.compile(r"\\([0-7]{3})")  # Matches an octal escape, such as \040 for a space.
NETWORK_FILE_SYSTEMS = ("nfs", "cifs", "smb3", "ceph", "fuse.glusterfs", "fuse.sshfs", "gfs2", "ocfs2", "virtiofs")
COVER = "hamail-cover"  # The source of the mounts that make a folder unreadable while its data is elsewhere.


@dataclass(frozen=True)
class Mount:
    """One line of /proc/<pid>/mountinfo."""

    id: int
    device: tuple[int, int]  # The file system's (major, minor) device number.
    root: str  # The directory within the file system that is mounted here.
    point: str
    options: frozenset[str]
    fstype: str
    source: str
    super_options: frozenset[str]
    parent: int = 0  # The id of the parent mount.
    is_slave: bool = False  # True for a slave mount, which receives the mount and unmount events of its master mount.
    # The mount's peer group ("shared:N"), or "" if it has none. Mounts and unmounts propagate within a peer group.
    peers: str = ""

    @property
    def is_cover(self) -> bool:
        return self.source == COVER

    @property
    def writable(self) -> bool:
        # Both the mount and its file system must be writable. ext4 shows "emergency_ro" once an error has stopped
        # writes.
        return "rw" in self.options and "rw" in self.super_options and "emergency_ro" not in self.super_options


@lru_cache(maxsize=256)  # A start or a stop reads the same table a dozen times.
def parse_line(line: str) -> Mount | None:
    """Parse a line of mountinfo, or return None if it is malformed.

    A line looks like "36 25 8:1 / /srv/mail rw,noatime shared:7 - ext4 /dev/sda1 rw".
    """
    left, separator, right = line.partition(" - ")
    # Split only at spaces, because other whitespace can be part of a path.
    fields = left.split(" ")
    tail = right.split(" ")
    if not separator or len(fields) < 6 or len(tail) < 3:
        return None
    mount_id, parent_id, device, root, point, options, *tags = fields
    fstype, source, super_options = tail[:3]
    major, _, minor = device.partition(":")
    return Mount(
        id=int(mount_id),
        device=(int(major), int(minor)),
        root=unescape(root),
        point=unescape(point),
        options=frozenset(options.split(",")),
        fstype=fstype,
        source=unescape(source),
        super_options=frozenset(super_options.split(",")),
        parent=int(parent_id),
        is_slave=any(tag.startswith("master:") for tag in tags),
        peers=next((tag for tag in tags if tag.startswith("shared:")), ""),
    )


def unescape(text: str) -> str:
    """Decode the octal escapes that the kernel uses for spaces and similar characters in its tables."""
    return ESCAPE.sub(lambda match: chr(int(match[1], 8)), text)


def mounts(pid: str = "self", *, naming: str = "") -> list[Mount]:
    """Return a process's mounts, or [] if the process has exited.

    If two entries have the same mount point, the later entry hides the earlier entry. If `naming` is a path, only the
    entries that may contain that path are returned, because parsing all entries is slow.
    """
    try:
        listed = read_proc_lines(PROC / pid / "mountinfo")
    except OSError:
        return []
    lines = [line for line in listed if naming in line or "\\" in line]
    return [mount for mount in map(parse_line, lines) if mount is not None]


def read_mounts(pid: str, naming: Sequence[str]) -> list[Mount]:
    """Return a process's mounts like `mounts`, but raise OSError if the table cannot be read.

    With `naming`, only entries that may contain one of those texts are returned.
    """
    path = PROC / pid / "mountinfo"
    matching = []
    # Match the lines that contain one of the wanted names. Also match every line with a backslash, because the kernel
    # may have written a wanted name with octal escapes.
    may_match = re.compile("|".join(map(re.escape, ("\\", *naming))))
    for line in read_proc_lines(path):
        # A line without " - " is malformed. It is parsed too, so that it raises.
        if may_match.search(line) or " - " not in line:
            if (mount := parse_line(line)) is None:
                raise OSError(errno.EBADMSG, f"{path} has a line that is not a mount")
            matching.append(mount)
    return matching


def mounted_at(point: str) -> Mount | None:
    """Return the topmost mount at `point`, or None if `point` is not a mount point or only has a cover."""
    stacked = _stacked_at(point)
    return stacked[-1] if stacked and not stacked[-1].is_cover else None


def is_subvolume(folder: str) -> bool:
    """True for a subvolume of btrfs. It need not be mounted in order to be a single server's disk."""
    mount = mount_of(folder)
    return mount is not None and mount.fstype == "btrfs" and os.path.ismount(folder)


def is_covered(point: str) -> bool:
    return any(mount.is_cover for mount in _stacked_at(point)[-1:])


def _stacked_at(point: str) -> list[Mount]:
    """Return the mounts at `point`, with the topmost last."""
    point = point.rstrip("/") or point[:1]
    return [mount for mount in mounts(naming=point) if mount.point == point]


def mount_of(path: str) -> Mount | None:
    """Return the mount that holds `path`. This resolves the path, so it may access the storage."""
    real = real_path(path)
    best: Mount | None = None
    for mount in mounts():
        covers = mount.point in {"/", real} or real.startswith(mount.point + "/")
        if covers and (best is None or len(mount.point) >= len(best.point)):
            best = mount
    return best


class Disks:
    """Tells on which file system a path lies, by the mount table at this object's creation."""

    def __init__(self) -> None:
        self._points = {Path(mount.point) for mount in mounts()}

    def top_of(self, path: Path) -> Path:
        """Return the highest folder within which a real path can be linked and renamed. The path need not exist.

        That is its mount point, or its subvolume on btrfs, which has a device number of its own without being mounted.
        """
        for folder in (path, *path.parents):
            # Only folders are compared, because the files of an overlay have the device numbers of its layers.
            if folder in self._points or (os.path.isdir(folder) and os.path.ismount(folder)):  # noqa: PTH112 - It never raises.
                return folder
        return Path("/")


def is_root_of_mount(folder: int, parent: int) -> bool:
    """True if something is mounted on the open folder, which is an entry of the open folder `parent`."""
    return _mount_id(folder) != _mount_id(parent)


def _mount_id(handle: int) -> str:
    lines = Path(f"/proc/self/fdinfo/{handle}").read_text().splitlines()
    return next(line for line in lines if line.startswith("mnt_id:"))


def device_number(path: str) -> tuple[int, int]:
    """Return the (major, minor) number of the block device at `path`. Raises OSError."""
    status = Path(path).stat()
    return os.major(status.st_rdev), os.minor(status.st_rdev)


def mounted_elsewhere(device: tuple[int, int]) -> dict[str, list[int]]:
    """Return the other mount namespaces that have the device mounted, each with its visible processes."""
    return {
        name: pids for name, pids in other_namespaces().items() if any(m.device == device for m in mounts(str(pids[0])))
    }


def other_namespaces(*, of_other_users: bool = False) -> dict[str, list[int]]:
    """Return all mount namespaces except this process's own, each with the pids of its processes.

    With `of_other_users`, only processes in a different user namespace are considered.
    """
    namespaces: dict[str, list[int]] = {}
    kind = "user" if of_other_users else "mnt"
    ours = _namespace("self", kind)
    for pid in all_pids():
        if _namespace(pid, kind) not in ("", ours) and (name := _namespace(pid, "mnt")):
            namespaces.setdefault(name, []).append(pid)
    return namespaces


def _namespace(pid: int | str, kind: str) -> str:
    try:
        return os.readlink(f"{PROC}/{pid}/ns/{kind}")  # noqa: PTH115 - pathlib is too slow to use for every process
    except OSError:
        return ""


def mount_ancestry(mount: Mount, table: Sequence[Mount]) -> list[Mount]:
    """Return the mount, its parent mount, and so on up to the root."""
    return _ancestry(mount, {other.id: other for other in table})


def _ancestry(mount: Mount, by_id: Mapping[int, Mount]) -> list[Mount]:
    ancestry = [mount]
    while (parent := by_id.get(ancestry[-1].parent)) is not None and all(parent.id != step.id for step in ancestry):
        ancestry.append(parent)
    return ancestry


def dependent_mounts(devices: Collection[tuple[int, int]], table: Sequence[Mount]) -> list[Mount]:
    """Return the mounts of these devices and all mounts below them, in an order in which they can be unmounted."""
    dependents = [mount for mount in table if mount.device in devices and mount.point != "/"]
    ids = {mount.id for mount in dependents}
    while more := [mount for mount in table if mount.parent in ids and mount.id not in ids]:
        dependents += more
        ids.update(mount.id for mount in more)
    by_id = {mount.id: mount for mount in table}
    position = {mount.id: index for index, mount in enumerate(table)}
    return sorted(dependents, key=lambda mount: (-len(_ancestry(mount, by_id)), -position[mount.id]))


def is_unsafe_to_unmount(mount: Mount, doomed: Sequence[Mount], table: Sequence[Mount]) -> bool:
    """True if unmounting the mounts below `mount` would miss other mount namespaces, or remove a mount that must stay.

    `doomed` lists the mounts to be removed. For example, after `mount --rbind /dev DIR`, unmounting DIR/pts would
    propagate and also unmount /dev/pts.
    """
    if not any(other.parent == mount.id for other in doomed):
        return False
    return not mount.peers or any(other.peers == mount.peers and other not in doomed for other in table)


def is_hidden_by_other_mount(mount: Mount, table: Sequence[Mount]) -> bool:
    """True if another file system, mounted on a directory above `mount`'s mount point, hides `mount`."""
    return bool(hidden_mounts([mount], table))


def hidden_mounts(among: Sequence[Mount], table: Sequence[Mount]) -> list[Mount]:
    """Return those mounts that another one hides. This stays quick with a mount for each of thousands of users."""
    by_id = {mount.id: mount for mount in table}
    taken = {(mount.parent, mount.point) for mount in table if mount.parent != mount.id}

    def has_mount_above(step: Mount) -> bool:
        parts = step.point.split("/")
        return any((step.parent, "/".join(parts[:length])) in taken for length in range(2, len(parts)))

    return [mount for mount in among if any(map(has_mount_above, _ancestry(mount, by_id)))]


# The environment variable that holds the pid of the process whose mount table should be read. The default is the
# current process. The executor's systemd unit sets the variable to 1, because the executor has a private, read-only
# mount namespace, while the agents (hamail-agents.service) mount in the machine's main namespace.
VARIABLE = "HAMAIL_MOUNTS_OF"
OWN = "self"


def namespace_pid() -> str:
    """Return the pid (or "self") of a process that has the agents' mount namespace. Raises ValueError."""
    given = os.environ.get(VARIABLE, OWN)
    if given != OWN and not (given.isascii() and given.isdigit()):
        raise ValueError(f"{VARIABLE} is {given!r}, which is not a process id")
    return given
