"""Creates the files of a new node as one transaction: either all of them or none.

The list of files is recorded before they are created. If a set-up is interrupted, for example by a power cut, the next
set-up uses this list to undo it first.
"""

import os
import shutil
from pathlib import Path

from msgspec import Struct

from hamail.system.disk import Owner, RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.stored_records import RebuildableRecord

UNFINISHED_RECORD = ".setup-unfinished"

# Without this list, nothing is removed, and the next set-up refuses to overwrite what is left.
_CREATED = RebuildableRecord(list[Path], any_value=True)


class NewFile(Struct, frozen=True, kw_only=True):
    path: Path
    content: bytes
    mode: int
    group: int = 0


class FileTransaction:
    """Creates a new node's files and removes them if the set-up fails. Lists them in `folder`, normally /etc/hamail."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._record = folder / UNFINISHED_RECORD
        self._created: list[Path] = []

    def recover(self) -> tuple[str, ...]:
        """Remove what an interrupted set-up has left, and return those paths. Raises SetupError."""
        if not self._record.exists():
            return ()
        paths = _CREATED.read(self._record) or []
        removed = tuple(str(path) for path in paths if path.exists())
        for path in reversed(paths):
            remove(path)
        self._record.unlink()
        return removed

    def begin(self, files: list[NewFile], trees: list[Path]) -> None:
        """Record the paths that are about to be created, so that they can be rolled back. Raises SetupError.

        `files` will be created by `write_files`, and `trees` are directories that the caller will create.
        """
        paths = [*(file.path for file in files if not _is_existing_secret(file)), *trees]
        existing_paths = [str(path) for path in paths if path.exists()]
        if existing_paths and all(Path(path).parent.name == "secrets" for path in existing_paths):
            raise SetupError(
                "this machine has other passwords than the cluster; nothing was changed",
                "Move these files away. For a join, get a new token on the first node: hamailctl token create",
                tuple(f"{path} exists with other content" for path in existing_paths),
            )
        if existing_paths:
            raise SetupError(
                "this machine is already set up", reasons=tuple(f"{path} exists" for path in existing_paths)
            )
        try:
            self._folder.mkdir(mode=0o755, parents=True, exist_ok=True)
            _CREATED.write(self._record, paths)
        except OSError as error:
            raise SetupError(f"{self._record}: cannot be written: {error.strerror}") from error
        self._created = paths

    def write_files(self, files: list[NewFile]) -> None:
        """Write the files. Raises SetupError, after which the caller must call `roll_back`."""
        for file in files:
            try:
                if not file.path.parent.is_dir():
                    file.path.parent.mkdir(mode=0o750, parents=True)
                    os.chown(file.path.parent, os.geteuid(), file.group)
                write_atomically(RealDisk(), file.path, file.content, mode=file.mode, owner=Owner(gid=file.group))
            except OSError as error:
                raise SetupError(f"{file.path}: cannot be written: {error.strerror}") from error

    def roll_back(self) -> None:
        for path in reversed(self._created):
            remove(path)
        self._record.unlink(missing_ok=True)
        self._created = []

    def commit(self) -> None:
        """Make the created files permanent, which turns this machine into a node.

        Call this before its services start.
        """
        self._record.unlink()
        RealDisk().sync_directory(self._folder)
        self._created = []


def _is_existing_secret(file: NewFile) -> bool:
    """True if `file` is a secret that already exists with the same content. A rollback keeps such a file."""
    try:
        return file.path.parent.name == "secrets" and file.path.read_bytes().strip() == file.content.strip()
    except OSError:
        return False


def remove(path: Path) -> None:
    """Remove a folder with its contents, or a file together with any unfinished ".new" version of it."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
        path.with_name(path.name + ".new").unlink(missing_ok=True)


def replace_contents(path: Path, content: bytes) -> None:
    """Replace the contents of a file, and keep its owner and mode. Raises OSError."""
    path = path.resolve()
    old_status = path.stat()
    owner = Owner(old_status.st_uid, old_status.st_gid)
    write_atomically(RealDisk(), path, content, mode=old_status.st_mode & 0o7777, owner=owner)


def write_config(path: Path, text: str) -> None:
    """Write a file that every user can read, whatever the umask is. Create its folder if needed. Raises OSError."""
    if not path.parent.exists():
        path.parent.mkdir()
        path.parent.chmod(0o755)
    write_atomically(RealDisk(), path, text.encode(), mode=0o644)
