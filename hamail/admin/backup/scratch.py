"""Private folders in which a backup is unpacked, and the room for them. A later run removes what a killed one left."""

import os
import shutil
import stat
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.admin.mail_store.room import has_spare_inodes, spare_bytes
from hamail.admin.mail_store.users import User
from hamail.core.wording.render import format_bytes
from hamail.system import locks, programs
from hamail.system.errors import SetupError
from hamail.system.safe_walk import BLOCK

SCRATCH = Path("/var/cache/hamail-restore")
ON_STORAGE = ".hamail-scratch"
PREFIX = "run-"
UNUSED_S = 60  # A folder is locked just after its creation. So only an empty one of this age is surely a leftover.


def room_in(folder: Path) -> int:
    """Return the bytes that may be added to the disk of a folder, which need not exist yet."""
    existing = next(path for path in (folder, *folder.parents) if path.exists())
    if not has_spare_inodes(existing):
        return 0
    return max(0, spare_bytes(existing))


def space_for(sizes: Iterable[int]) -> int:
    """Return the space that files of these sizes take on a disk."""
    return sum(size + BLOCK - size % BLOCK for size in sizes)


def scratch_places(mounts: Sequence[Path]) -> list[Path]:
    """Return the folders in which a backup may be unpacked, after removing what killed runs have left in them."""
    places = [SCRATCH.resolve(), *(mount / ON_STORAGE for mount in mounts)]
    # A user may own a mount point, and may have put a link or a folder of their own there.
    places = [place for place in places if not os.path.lexists(place) or _is_own_folder(place)]
    for place in places:
        remove_leftovers(place, PREFIX)
    return places


def _is_own_folder(path: Path) -> bool:
    found = path.lstat()
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()


def remove_leftovers(place: Path, prefix: str) -> None:
    for folder in place.glob(f"{prefix}*"):
        with suppress(FileNotFoundError):
            if _is_own_folder(folder) and not _may_be_new(folder) and not locks.is_locked(folder):
                shutil.rmtree(folder)


def _may_be_new(folder: Path) -> bool:
    return not any(folder.iterdir()) and abs(time.time() - folder.stat().st_mtime) < UNUSED_S


def choose_place(mounts: Sequence[Path], size: int) -> Path:
    """Return a place with room for `size` bytes. The node's own disk is preferred."""
    for place in scratch_places(mounts):
        if room_in(place) >= size:
            return place
    raise SetupError(
        f"unpacking the backup needs {format_bytes(size)}, and neither {SCRATCH} nor the storage has that to spare",
        f"Free some space, or mount a larger disk at {SCRATCH}",
    )


@contextmanager
def scratch_folder(mounts: Sequence[Path], size: int) -> Iterator[Path]:
    """Provide a private folder with room for `size` bytes during the block."""
    place = choose_place(mounts, size)
    place.mkdir(exist_ok=True)
    place.chmod(0o711)
    with private_folder(place, PREFIX) as folder:
        yield folder


@contextmanager
def private_folder(place: Path, prefix: str) -> Iterator[Path]:
    """The lock shows that the folder is in use. It ends with the process, even if that is killed."""
    folder = Path(tempfile.mkdtemp(prefix=prefix, dir=place))
    with locks.locked(folder, wait_s=0):
        try:
            yield folder
        finally:
            shutil.rmtree(folder)


@contextmanager
def handed_over(outbox: Path, user: User) -> Iterator[Path]:
    """Move a folder within a scratch folder to a new one that only this user can enter, and remove it afterwards."""
    scratch = next(folder for folder in outbox.parents if folder.name.startswith(PREFIX))
    with private_folder(scratch.parent, PREFIX) as wrapper:
        # The wrapper stays root's, so that a later run recognises it as a leftover.
        moved = outbox.rename(wrapper / "outbox")
        moved.chmod(0o700)
        programs.run(["chown", "-hR", f"+{user.uid}:+{user.gid}", moved], None).check()
        wrapper.chmod(0o711)
        yield moved
