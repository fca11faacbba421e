"""Was the storage unmounted cleanly? Seen just before it is mounted, asked by the agents that start after that.

A verified stop proves that nothing runs any more, not that everything was tidied up: a node that stopped because its
storage was gone could not remove its lock files from it. ext4 tells by a journal that was not closed.
"""

import time

from hamail.ocf.detached import forget, note, noted
from hamail.ocf.mounts import mount_of


def mark(directory: str, unclean: bool) -> None:
    """`directory`: the mount point, resolved."""
    (note if unclean else forget)(_name(directory))
    note(f"mounted{directory}", str(time.time()))


def mounted_s(path: str) -> float | None:
    """When hamail mounted the storage that `path` lies on, by the clock of file times. None if it did not."""
    mount = mount_of(path)
    text = noted(f"mounted{mount.point}") if mount is not None else ""
    return float(text) if text else None


def marked(path: str) -> bool:
    """Of the storage that `path` lies on."""
    mount = mount_of(path)
    return mount is not None and bool(noted(_name(mount.point)))


def clear(path: str) -> None:
    mount = mount_of(path)
    if mount is not None:
        forget(_name(mount.point))


def _name(directory: str) -> str:
    return f"unclean{directory}"
