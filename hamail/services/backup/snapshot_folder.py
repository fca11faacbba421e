"""The folder in each mount point that holds the snapshot of its mail. Only root may enter it."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.system import safe_walk
from hamail.system.errors import SetupError
from hamail.system.open_files import open_descriptor

FOLDER = safe_walk.BACKUP_FOLDER
TREE = "tree"  # The subfolder that mirrors the file system.
MARKS = "marks"  # The file that says which copies in the tree are current. Each snapshot writes it.


@contextmanager
def open_own_folder(mount: Path) -> Iterator[int]:
    """Yield a descriptor of the folder. Raises SetupError if another user could have put something into it."""
    with safe_walk.open_folder(mount) as top, open_descriptor(FOLDER, safe_walk.FOLDER, dir_fd=top) as folder:
        found = os.fstat(folder)
        if found.st_uid != os.geteuid() or found.st_mode & 0o077:
            raise SetupError(f"{mount / FOLDER} is open to other users than root", "Remove that folder")
        yield folder


def discard(mount: Path) -> None:
    """Remove a mount point's tree, which frees the space of its copies and of deleted mail."""
    with suppress(FileNotFoundError), open_own_folder(mount) as folder:
        safe_walk.remove(folder, MARKS)
        safe_walk.remove(folder, TREE)
