"""Keeps a record of each procedure that has begun on this machine and not finished, such as an interrupted set-up.

Root's procedures write the records, and anyone may read them. A record is locked for as long as its procedure runs.

Work that belongs to a group, such as a restore, can be finished on another node. So its record here counts only while
it is locked, and an interruption is recorded with the group instead.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.system import locks
from hamail.system.disk import RealDisk
from hamail.system.stored_records import EssentialRecord, UnusableRecord
from hamail.system.text.shell import shell_words

FOLDER = Path("/var/lib/hamail-work")

_WORK = EssentialRecord(UnfinishedWork, "Remove it")


def _file(procedure: str, group: str) -> Path:
    name = re.sub(r"[^a-z]+", "-", procedure)
    return FOLDER / (f"{name}.{group}.json" if group else f"{name}.json")


@contextmanager
def running(work: UnfinishedWork) -> Iterator[None]:
    """Record the work, and show it as running during the block. The record stays until `forget` is called."""
    FOLDER.mkdir(exist_ok=True)
    FOLDER.chmod(0o755)
    RealDisk().sync_directory(FOLDER.parent)
    with locks.published(_file(work.procedure, work.group), _WORK.encode(work), mode=0o644):
        yield


def forget(procedure: str, group: str = "") -> None:
    file = _file(procedure, group)
    # In a service's sandbox the folder is read-only, and there even the removal of a missing file fails.
    if file.exists():
        file.unlink(missing_ok=True)
        RealDisk().sync_directory(FOLDER)


def forget_all_except(procedure: str) -> None:
    """Delete all other records, and what procedures keep beside them."""
    for file in list(FOLDER.glob("*")):
        if file != _file(procedure, ""):
            file.unlink(missing_ok=True)


def find(procedure: str) -> UnfinishedWork | None:
    """Return the record of a procedure that belongs to this node, and not to a group."""
    return next((work for work in read_all() if work.procedure == procedure and not work.group), None)


def read_all() -> list[UnfinishedWork]:
    """Return the work that is running or was interrupted on this machine."""
    unfinished = []
    for file in sorted(FOLDER.glob("*.json")):
        try:
            is_running = locks.is_locked(file)
            work = _read(file)
        except OSError:
            continue  # Records are replaced atomically, so this one has just been removed.
        if is_running or not work.group:
            unfinished.append(replace(work, running=is_running))
    return unfinished


def _read(file: Path) -> UnfinishedWork:
    """A damaged record still shows that work is unfinished. It gets a name by which no procedure would resume it."""
    try:
        return _WORK.require(file)
    except UnusableRecord:
        name, _, group = file.stem.partition(".")
        procedure = f"{name.replace('-', ' ')} (its record is damaged)"
        return UnfinishedWork(procedure=procedure, command=f"rm {shell_words(file)}", group=group, comes_first=False)
