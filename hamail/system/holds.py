"""Reads and writes the files that make the executor keep a group's services stopped while its storage is mounted.

That state is called a "hold", and a procedure such as a full restore needs it (ADR 61). Two kinds of file ask for one,
and only root can write them:

- A "request" is on the node, and counts only while the process that wrote it is alive.
- A "mark" is on the group's storage, so it also counts after a kill or a power cut, and on any node.

If both exist, the executor follows the request.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct

from hamail.core.model.unfinished_work import RESTORE, UnfinishedWork, work_on_group
from hamail.system import locks
from hamail.system.disk import RealDisk
from hamail.system.stored_records import EssentialRecord, UnusableRecord

FOLDER_NAME = "holds"  # The executor creates this folder in its run folder.
REQUEST_SUFFIX = ".request"
MARK = ".hamail-hold"
MARK_BYTES_MAX = 1 << 16
# hamail 0.3.0 wrote no mark. These two files show that its `restore --all` has left the storage half replaced.
RESTORE_JOURNAL = ".hamail-restore/journal.json"
OLDER_DATA_MARK = ".hamail-older-data"


class Hold(Struct, frozen=True, kw_only=True):
    """The content of a request or a mark: the work for which the services are kept stopped."""

    work: UnfinishedWork
    id: str = ""  # The answer to a request repeats this.
    keeps_running: tuple[str, ...] = ()  # These resources are not held.
    is_release: bool = False  # True for a request that all services run again.

    def covers(self, resource: str) -> bool:
        return not self.is_release and resource not in self.keeps_running


class Answer(Struct, frozen=True, kw_only=True):
    """The executor has carried out a request. `problems` names the services that did not stop or did not start."""

    id: str
    epoch: int  # The number of the group's assignment to this node.
    problems: tuple[str, ...] = ()


class RestoreProgress(Struct, frozen=True):
    """The part of a restore's journal that shows whether the storage is half replaced."""

    unpacked: bool = False
    loaded: bool = False
    uses_mark: bool = False  # True if the restore is of a newer version, which writes a mark itself.


_ON_NODE = "End the command that holds the group, and run it again"
_ON_STORAGE = "hamailctl restore --all --cancel"
REQUEST = EssentialRecord(Hold, _ON_NODE)
ANSWER = EssentialRecord(Answer, _ON_NODE, durable=False)
_MARK = EssentialRecord(Hold, _ON_STORAGE, own_file=True, bytes_max=MARK_BYTES_MAX)
_PROGRESS = EssentialRecord(RestoreProgress, _ON_STORAGE, own_file=True)


def request_file(folder: Path, group: str) -> Path:
    return folder / f"{group}{REQUEST_SUFFIX}"


def answer_file(folder: Path, group: str) -> Path:
    return folder / f"{group}.answer"


def read_request(folder: Path, group: str) -> Hold | None:
    """Return the group's request, or None if there is none or its writer has ended."""
    file = request_file(folder, group)
    try:
        return REQUEST.read(file) if locks.is_locked(file) else None
    except FileNotFoundError:
        return None


def read_answer(folder: Path, group: str) -> Answer | None:
    return ANSWER.read(answer_file(folder, group))


def write_mark(mount: Path, work: UnfinishedWork) -> None:
    _MARK.write(mount / MARK, Hold(work=work))


def remove_mark(mount: Path) -> None:
    (mount / MARK).unlink(missing_ok=True)
    RealDisk().sync_directory(mount)


def read_mark(mounts: Iterable[Path], group: str) -> Hold | None:
    """Return the hold that the storage asks for. Raises OSError, and blocks if the storage hangs."""
    restore = Hold(work=work_on_group(RESTORE, group))
    for mount in mounts:
        try:
            if hold := _MARK.read(mount / MARK):
                return hold
            if _is_half_restored_without_mark(mount):
                return restore
        except UnusableRecord:
            return restore  # The file is damaged. `restore --all --cancel` leads out of that.
    return None


def _is_half_restored_without_mark(mount: Path) -> bool:
    progress = _PROGRESS.read(mount / RESTORE_JOURNAL)
    if progress is None:
        return False
    # With `loaded`, the restore has come so far that the services may start.
    if progress.loaded or progress.uses_mark:
        return False
    # A restore that had not unpacked the backup is taken for one that deletes the old mail first, so mail may be
    # missing. Otherwise, the restore writes OLDER_DATA_MARK when it begins to swap the mail, and the next start of
    # Dovecot removes that file. So without the file, either the swap has not begun or the store has been in use since.
    return not progress.unpacked or os.path.lexists(mount / OLDER_DATA_MARK)
