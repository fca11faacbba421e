"""Writes files into folders that the administrator has chosen. Functions raise OSError.

Such a folder may belong to another user, who could have planted a symbolic link there. No function follows one.
"""

import os
import stat
import tempfile
from pathlib import Path

from hamail.system.disk import Owner, RealDisk, write_atomically


def write_new_file(file: Path, text: str) -> None:
    """Create a file that must not exist yet."""
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    with os.fdopen(descriptor, "w", encoding="utf-8") as stream:
        stream.write(text)


def save_under_random_name(content: bytes, *, prefix: str, suffix: str) -> str:
    """Create a file in the current folder, and return its path."""
    descriptor, name = tempfile.mkstemp(prefix=prefix, suffix=suffix, dir=".")
    with os.fdopen(descriptor, "wb") as stream:
        stream.write(content)
    return name


def replace_regular_file(file: Path, content: bytes) -> None:
    """Create a file, or replace it atomically and keep its owner and mode."""
    old_status = _existing_regular_file(file)
    mode = old_status.st_mode if old_status is not None else ~_current_umask()
    owner = Owner(old_status.st_uid, old_status.st_gid) if old_status is not None and os.geteuid() == 0 else None
    write_atomically(RealDisk(), file, content, mode=0o666 & mode, owner=owner, durable=False, private_draft=True)


def _existing_regular_file(file: Path) -> os.stat_result | None:
    try:
        status = file.lstat()
    except FileNotFoundError:
        return None
    if stat.S_ISREG(status.st_mode):
        return status
    kinds = {stat.S_IFDIR: "a folder", stat.S_IFLNK: "a symbolic link"}
    kind = kinds.get(stat.S_IFMT(status.st_mode), "a special file")
    raise OSError(f"is {kind}; name a regular file, or - for standard output")


def _current_umask() -> int:
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
