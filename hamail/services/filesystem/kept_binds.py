"""Remembers the administrator's bind mounts of the storage that a stop has removed, and restores them at a start.

When a stop removes such a bind mount, it normally makes the uncovered folder immutable. Some folders cannot be treated
that way, usually /home, which logins need. Their bind mounts must come back, or mail would be delivered to the node's
own disk. The list is kept on the node, and outlasts a reboot.
"""

import errno
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from hamail.ocf import commands
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.services.base import flag_files
from hamail.services.companions import bind_mounts
from hamail.services.storage_safety import containers
from hamail.system import safe_walk
from hamail.system.mounts import Mount, mounted_at
from hamail.system.stored_records import HintRecord
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline


class KeptBind(NamedTuple):
    """A bind mount that is to be restored."""

    source: str  # The folder's path within the storage.
    options: str
    covers_mount: bool = False  # True if it lay over another file system, as when /home has a partition of its own.


_BINDS = HintRecord(dict[str, KeptBind])


def is_in_place(point: str, storage: Mount | None) -> bool:
    """True if a folder of the storage is mounted at `point`."""
    mount = mounted_at(point)
    return mount is not None and storage is not None and mount.device == storage.device


def keep(device: str, bind: Mount) -> None:
    """Note a bind mount that a stop has removed. Raises OSError."""
    kept = KeptBind(bind.root, ",".join(sorted(bind.options)), covers_mount=mounted_at(bind.point) is not None)
    _save(device, _load(device) | {bind.point: kept})


def restore(call: Call, directory: str) -> None:
    """Mount the noted folders again, before any service starts. Raises Failure."""
    for point, kept in _load(call.text("device")).items():
        storage = mounted_at(directory)
        # Skip a point that has its bind mount already, or at which somebody has mounted something else since.
        if is_in_place(point, storage) or (mounted_at(point) is not None and not kept.covers_mount):
            continue
        source = Path(directory, kept.source.lstrip("/"))
        try:
            result = run_with_deadline(partial(_bind, source, Path(point)), call.remaining_s())
        except (ProbeFailed, ProbeHung) as error:
            problem = f"{source} cannot be mounted at {point}, so mail there would stay on this node: {error}"
            raise Failure(Code.GENERIC, f"{problem}. To give it up, delete {_file(call.text('device'))}") from None
        call.warn(result)
        if is_in_place(point, storage):
            # A new bind mount inherits the storage's options, so its own options need a remount.
            done = commands.run(["mount", "-o", f"remount,bind,{kept.options}", point], call.remaining_s())
            if done.code:
                call.warn(f"{point} lacks its former options {kept.options}: {done.last_line}")
            containers.end_those_without(point, None, call.warn)


def forget_removed(device: str, storage: Mount) -> None:
    """Forget the bind mounts that are missing while the storage is in service, as they were removed on purpose."""
    noted = _load(device)
    mounted = {point: kept for point, kept in noted.items() if is_in_place(point, storage)}
    if mounted != noted:
        with suppress(OSError):  # The next monitor tries again.
            _save(device, mounted)


def _bind(source: Path, point: Path) -> str:
    """Bind-mount `source` at `point`, and return a sentence on the outcome.

    Links are not followed, because users may own folders on both paths.
    """
    try:
        with safe_walk.open_folder(source) as source_folder, safe_walk.open_folder(point) as target_folder:
            bind_mounts.bind(Path(f"/proc/self/fd/{source_folder}"), Path(f"/proc/self/fd/{target_folder}"))
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return f"{source} is no longer mounted at {point}, because one of them is not a folder any more"
    return f"{source} is mounted at {point} again, as it was before the last stop on this node"


def _file(device: str) -> Path:
    return flag_files.PERSISTENT_FOLDER / f"binds{quote(device, safe='')}.json"


def _load(device: str) -> dict[str, KeptBind]:
    return _BINDS.read(_file(device)) or {}


def _save(device: str, binds: dict[str, KeptBind]) -> None:
    flag_files.PERSISTENT_FOLDER.mkdir(mode=0o700, exist_ok=True)
    _BINDS.write(_file(device), binds)
