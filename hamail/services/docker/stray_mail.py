"""Finds the places in which a running container could keep mail that a move or an update would lose.

Those are a writable folder outside the storage, and a queue or mailbox in memory or in the container's own layer.
"""

import os
import re
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path

from hamail.services.docker import places
from hamail.services.docker.engine import Container
from hamail.system import mounts
from hamail.system.mounts import Mount
from hamail.system.processes import PROC, Process

FOLDERS_MAX = 5000  # The most folders that are searched in one layer.
# Matches a file that shows a queue or a mailbox: that of Postfix, Exim, a Maildir, and Dovecot's own formats.
_SIGN_OF_MAIL = re.compile(
    r"(?P<folder>.*)/(pid/master\.pid|input/[\w-]+-H|dovecot-uidlist|(cur|new)/\d{9,}\.[^/]+|dbox-Mails/u\.\d+|storage/m\.\d+)"
)
_UPPER_LAYER = "upperdir="  # This mount option names the folder in which a container's own changes are kept.

Device = tuple[int, int]


def writable_folders_outside(container: Container, process: Process, storage: Collection[Device]) -> Iterator[str]:
    """Yield a problem for each folder or file that the container may write to, and that is on another device."""
    sources = {bind.target: bind.source for bind in container.binds}
    for mount in mounts.mounts(str(process.pid)):
        source = sources.get(mount.point, mount.point)
        is_in_memory = mount.fstype == "tmpfs"
        if mount.point == "/" or is_in_memory or not mount.writable or mount.device in storage:
            continue
        if places.may_hold_data(source, _inside(process, mount.point)):
            yield f"{container.name} can write to {source}, which is not on the storage. Move it, or mount it read-only"


def mail_without_volume(container: Container, process: Process) -> Iterator[str]:
    """Yield a problem for each queue or mailbox in the container's memory or in its own layer."""
    for mount in mounts.mounts(str(process.pid)):
        searched = _folder_with_own_files(mount, process)
        folder = _find_mail(searched) if searched else None
        if folder is not None:
            place = os.path.normpath(f"{mount.point}/{folder}").replace("//", "/")
            fate = "a move" if mount.fstype == "tmpfs" else "the next update"
            yield f"{container.name} keeps mail in {place}, which {fate} would lose. Give it a volume there"


def is_sign_of_mail(path: str) -> bool:
    return bool(_SIGN_OF_MAIL.fullmatch(path))


def _inside(process: Process, path: str) -> Path:
    return PROC / str(process.pid) / "root" / path.lstrip("/")


def _folder_with_own_files(mount: Mount, process: Process) -> Path | None:
    """Return where the files that the container has written to this mount are, unless the mount is a volume."""
    if mount.point == "/":
        layers = (option for option in mount.super_options if option.startswith(_UPPER_LAYER))
        return next((Path(mounts.unescape(layer.removeprefix(_UPPER_LAYER))) for layer in layers), None)
    if mount.fstype == "tmpfs" and mount.writable and not mount.point.startswith(("/dev", "/proc/", "/sys/")):
        return _inside(process, mount.point)
    return None


def _find_mail(top: Path) -> str | None:
    """Return the folder of a queue or mailbox below `top`, as a path that begins there, or None."""
    for folder, _, files in islice(os.walk(top), FOLDERS_MAX):
        below_top = folder.removeprefix(str(top))
        for name in files:
            if sign := _SIGN_OF_MAIL.fullmatch(f"{below_top}/{name}"):
                return sign["folder"]
    return None
