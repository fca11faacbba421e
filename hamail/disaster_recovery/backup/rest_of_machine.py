"""Chooses what a backup takes of the node's own disk besides the settings: all that a twin of this machine would get.

That is, for example, the users' .forward files, the crontabs and the programs in /opt. A restore does not install them.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from hamail.admin import own_parts
from hamail.admin.twin.file_reader import ITEM_BYTES_MAX, ITEM_FILES_MAX
from hamail.admin.twin.needed import needed_paths
from hamail.core.model.cluster_spec import GroupSpec
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot.mailboxes.users import printable
from hamail.system import mounts as mount_table
from hamail.system.text import lists

PATHS_MAX = 10_000  # They are all on restic's command line, whose length is limited.
# A folder with these entries is a repository of restic. Two of them would grow without end by saving each other.
REPOSITORY_ENTRIES = frozenset({"config", "data", "index", "keys", "snapshots"})


class RestOfMachine(Struct, kw_only=True):
    paths: list[Path] = []  # The files and folders to save.
    skipped: list[Path] = []  # The mount points, repositories and outdated originals inside those.
    unsaved: list[Path] = []  # What is needed, but is too large.

    def warnings(self) -> list[str]:
        if not self.unsaved:
            return []
        names = lists.some_of([printable(str(path)) for path in self.unsaved], 3)
        return [f"This is too large to be saved unasked: {names}. If you need it, add it to the parameter also."]


def find(groups: Collection[GroupSpec], manifest: Manifest) -> RestOfMachine:
    """Survey this machine. Raises HamailError or OSError."""
    needed = needed_paths(Machine(), groups, manifest.settings, manifest.places or ())
    mount_points = {Path(mount.point) for mount in mount_table.mounts()}
    mount_points.update(map(Path, manifest.places or ()))  # The mail of a plain disk is left out in the same way.
    return choose([Path(path) for path in needed], [Path(path) for path in manifest.files], mount_points)


def choose(needed: Collection[Path], saved: Collection[Path], mount_points: Collection[Path]) -> RestOfMachine:
    """Return the needed paths that the backup does not have already through `saved`."""
    rest = RestOfMachine()
    covered = set(saved)
    for path in sorted(needed):  # A folder comes before what is in it.
        if not covered.isdisjoint((path, *path.parents)) or not os.path.lexists(path):
            continue
        skipped = _skipped_in(path, mount_points)
        if skipped is None or len(rest.paths) == PATHS_MAX:
            rest.unsaved.append(path)
        elif path not in skipped:
            rest.paths.append(path)
            rest.skipped += skipped
            covered.add(path)
    # The exclusion of a folder would also hide the paths in it that are wanted.
    rest.skipped = [folder for folder in rest.skipped if not any(path.is_relative_to(folder) for path in saved)]
    return rest


def _skipped_in(top: Path, mount_points: Collection[Path]) -> list[Path] | None:
    """Return the mount points below a path and the repositories in it, or None if the rest of it is too large.

    A mount there may be the mail, which the snapshot has, or a network disk, which may hang. The original of a folder
    that has moved to the storage is skipped too.
    """
    skipped = []
    files = 0
    size = 0
    pending = [top]
    while pending:
        path = pending.pop()
        if (path in mount_points or own_parts.is_left_by_move(path.name)) and path != top:
            skipped.append(path)
            continue
        with suppress(FileNotFoundError):
            files += 1
            size += path.lstat().st_size
            children = list(path.iterdir()) if not path.is_symlink() and path.is_dir() else []
            if {child.name for child in children} >= REPOSITORY_ENTRIES:
                skipped.append(path)
            else:
                pending += children
        if files > ITEM_FILES_MAX or size > ITEM_BYTES_MAX:
            return None
    return skipped
