"""Recognises paths on a group's storage, which may be missing on a spare node because the storage is not mounted."""

from collections.abc import Sequence
from pathlib import Path

from hamail.ocf.agent import Call
from hamail.system.mounts import mounted_at
from hamail.system.real_paths import real_path


def mount_points(call: Call) -> tuple[str, ...]:
    """Return the mount points of the storage that moves with the group. The agent must have the parameter `mount`.

    A single server has none, because its disks stay where they are, and hold more than mail.
    """
    if call.is_single:
        return ()
    configured_points = (call.text("mount"), *call.meta("hamail_mounts").splitlines())
    return tuple(dict.fromkeys(point.rstrip("/") for point in configured_points if point.rstrip("/")))


def plain_disks(call: Call) -> tuple[str, ...]:
    """Return the mount points of the disks on which a single server has its mail."""
    return tuple(call.meta("hamail_mounts").splitlines()) if call.is_single else ()


def moving_places(call: Call) -> tuple[str, ...]:
    """Return the group's mount points, and the folders that are mounted from there for its other services."""
    return (*mount_points(call), *call.meta("hamail_folders").splitlines())


def unmounted_mount_points(call: Call) -> tuple[str, ...]:
    """Return those of the group's mount points and bind-mounted folders at which nothing is mounted on this node."""
    return tuple(point for point in moving_places(call) if mounted_at(point) is None)


def is_below(path: str, folders: Sequence[str]) -> bool:
    """True if `path` is in one of the folders, after symbolic links and mail folders are resolved."""
    return any(Path(real_path(path)).is_relative_to(folder) for folder in folders)


def is_missing(path: str, unmounted: Sequence[str]) -> bool:
    """True if `path` does not exist, and mounting the storage would not provide it."""
    return not is_below(path, unmounted) and not Path(path).exists()
