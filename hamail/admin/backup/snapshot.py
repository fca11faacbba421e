"""Keeps a tree of hard links that shows each user's mail as of one instant, without stopping mail."""

from collections.abc import Sequence
from pathlib import Path

from hamail.admin.backup.manifest import FOLDER, TREE, Manifest
from hamail.admin.backup.store import Progress
from hamail.system import programs, safe_walk


def update(manifest: Manifest, skip: Sequence[Path], progress: Progress) -> None:
    """Bring the tree of each mount point up to date, and note restless users in the manifest.

    `skip` names the real paths that stay out of the tree, such as the folders of running databases.
    """
    progress("Taking the snapshot")
    for mount in map(Path, manifest.mounts):
        with safe_walk.open_folder(mount / FOLDER) as folder:
            safe_walk.remove(folder, TREE)
        (mount / FOLDER / TREE).mkdir()
        for path in mount.iterdir():
            if not path.name.startswith(".hamail") and path not in skip:
                programs.run(["cp", "-a", path, mount / FOLDER / TREE], None).check()
