"""Says where a sender may put files on the far server.

A pair's storage is all of its mount points. A single server's mount point is usually the root folder, so there the far
server keeps a record of the mail places, which only grows. A state that names any other path is refused.
"""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from hamail.admin.mail_store.places import may_be_place
from hamail.disaster_recovery.far_copy.history.format import mount_of
from hamail.services.base import places
from hamail.services.base.places import Places

ROOT = Path("/")


def admitted(mounts: Sequence[Path]) -> Places:
    """Return the paths in these mount points that belong to the far copy. Raises OSError."""
    paths: list[Path] = []
    for mount in mounts:
        recorded = places.recorded(mount)
        if recorded is not None:
            paths += recorded
        elif mount != ROOT:
            paths.append(mount)
    return Places(paths)


def admit(mounts: Sequence[Path], paths: Iterable[str], *, takes_files: bool) -> dict[str, str]:
    """Add places to a plain disk, and return the reason for each that is refused. Raises HamailError or OSError.

    Only with `takes_files` may a new place have files already, because the main site's would replace them.
    """
    known = admitted(mounts)
    new = {path: objection_to(path, mounts, known, takes_files=takes_files) for path in paths if not known.holds(path)}
    names = list(map(str, mounts))
    for mount in mounts:
        own = [Path(path) for path, objection in new.items() if not objection and mount_of(path, names) == str(mount)]
        if own:
            places.record(mount, own)
    return {path: objection for path, objection in new.items() if objection}


def objection_to(path: str, mounts: Sequence[Path], known: Places, *, takes_files: bool) -> str:
    """Return why a path in these mount points cannot be added to the `known` places, or ""."""
    if not may_be_place(path) or ".ssh" in Path(path).parts or mount_of(path, map(str, mounts)) is None:
        return "it is no place for mail"
    folder = path if os.path.isdir(path) else str(Path(path).parent)  # noqa: PTH112 - It never raises.
    if os.path.realpath(folder) != folder:
        return "a link is in its way on the far server"
    if not takes_files and _has_files(Path(path), known):
        return "the far server has files of its own there, which only hamailctl far add replaces"
    return ""


def _has_files(path: Path, known: Places) -> bool:
    """True if anything but folders is at or below a path, apart from the `known` places."""
    if known.holds(path):
        return False
    if path.is_symlink() or not path.is_dir():
        return os.path.lexists(path)
    return any(_has_files(inner, known) for inner in path.iterdir())
