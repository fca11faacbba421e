"""Judges a run of a suite's own backup command by what it has written, because such scripts hide their failures.

The size of a run is that of the entries in its destination that it has written to. That is a new folder or archive, or
else the whole of a mirror or a repository.
"""

import re
import shutil
from contextlib import suppress
from pathlib import Path

from hamail.core.model.stack_backups import SETUP_COMMAND
from hamail.core.wording.render import format_bytes
from hamail.services.mail import drops
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError

DESTINATION = "# Destination: "  # This line of the script names the folder.
SIZE_NOTE = ".hamail-size"  # This file in the destination has the size of the last run that counted.
FREE_BYTES_MIN = 1 << 20  # With less free space, the last file has probably been cut off.
_PATH = re.compile(r"""(?<![^\s='"])/[^\s'";&|<>]+""")


def folder_named_in(command: str) -> str:
    """Return the only existing folder that a command names by its absolute path, or else ""."""
    folders = {str(Path(path)) for path in _PATH.findall(command) if Path(path).is_dir()}
    return folders.pop() if len(folders) == 1 else ""


def destination_of(script: str) -> str:
    """Return the folder to which a script writes, or "". The scripts of hamail 0.5.0 have no line for that."""
    lines = script.splitlines()
    named = (line.removeprefix(DESTINATION) for line in lines if line.startswith(DESTINATION))
    return next(named, "") or folder_named_in(script.partition("\ncd ")[2].partition("\n")[2])


def forget_size(destination: str) -> None:
    with suppress(OSError):
        Path(destination, SIZE_NOTE).unlink()


def _written_bytes(entry: Path, began_s: float) -> int:
    """Return the size of a file or folder if a file in it has changed since that time, and otherwise 0."""
    files = [path.lstat() for path in (entry, *entry.rglob("*")) if path.is_file()]
    return sum(file.st_size for file in files) if any(file.st_ctime >= began_s for file in files) else 0


def require_backup(script: str, began_s: float) -> None:
    """Raise SetupError unless the run that began at this Unix time has written a backup. Raises OSError."""
    if not destination_of(script):
        hint = f"Name its folder: {SETUP_COMMAND}"
        raise SetupError("the backup does not count, because its destination is unknown or missing", hint)
    destination = Path(destination_of(script))
    note = destination / SIZE_NOTE
    size = sum(_written_bytes(entry, began_s) for entry in destination.iterdir() if entry != note)
    if not size:
        raise SetupError(f"the backup command has failed to write anything to {destination}")
    if shutil.disk_usage(destination).free < FREE_BYTES_MIN:
        raise SetupError(f"the backup has failed, because the disk of {destination} is full")
    noted = programs.read_head(note)
    earlier = int(noted) if noted.isdecimal() else 0
    if drops.is_sharp(drops.Tally(size_bytes=earlier), drops.Tally(size_bytes=size)):
        raise SetupError(
            f"the backup has probably failed, because it has {format_bytes(size)} after {format_bytes(earlier)}",
            "If that is intended, run: hamailctl backup setup",
        )
    write_atomically(RealDisk(), note, b"%d" % size)
