"""Checks a mounted mail store: that a synced write works, how much space is left, and that no other node uses it.

The check runs in a child process, because dead storage blocks its caller in the kernel. A child that hangs is left
behind, and no new one is started until it has ended.

A note is a small file in /run that keeps a fact from one run of the agent to the next. Each mount point has three:

- NAME identifies the child process that hangs, by its pid and start time.
- NAME.watched shows that hamail monitors this file system as the storage of a group.
- NAME.late exists while the test write is overdue. It holds three numbers: since when that is so, when the device
  last completed any write, and the device's count of completed writes.
"""

import json
import mmap
import os
import time
from dataclasses import dataclass
from pathlib import Path

from hamail.ocf.codes import NO_ROOM, Code, Failure, Outage
from hamail.ocf.disk_space import FreeSpace, free_space
from hamail.ocf.saved_state import delete_note, find_background, read_note, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.storage_safety import double_mount_detection
from hamail.system.mounts import Mount
from hamail.system.open_files import open_descriptor
from hamail.system.processes import boottime_s
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

PROBE_NAME = ".hamail-probe"  # The file in the mount point that the test writes.
PROBE_BYTES = 4096
# A test write that takes longer than this counts as hung, even if the device still completes other writes.
SLOW_MAX_S = 120.0
COMPLETED_FIELDS = (4, 15)  # These fields of /sys/dev/block/*/stat count completed writes and flushes.


@dataclass(frozen=True)
class StorageProbeResult:
    """The result of a storage check. `newer_claim` names any node that mounted the storage after this node did."""

    space: FreeSpace
    written_by_others: bool = False
    newer_claim: str = ""


def probe(mount: Mount, device: str, seconds: float, stall_s: float = 0.0) -> StorageProbeResult:
    """Test the storage with a synced write, which may take up to `seconds`.

    Raises Failure if the storage is broken. Raises Trouble, which only causes an alert, if the storage is slow or has
    been stalled for less than `stall_s`.
    """
    directory = mount.point
    note_name = _note_name(directory)
    writes_before = completed_writes(mount)
    watch(directory)
    if find_background(note_name) is not None:
        raise _slow_write_error(mount, "an earlier synced write has not ended", writes_before, stall_s)
    try:
        answer = run_with_deadline(lambda: check_in_this_process(directory, device), seconds)
    except ProbeHung as hung:
        if hung.child is not None:
            write_note(note_name, f"{hung.child.pid} {hung.child.start_ticks}")
        raise _slow_write_error(
            mount, f"a synced write on {directory} did not end within {hung.seconds:g} s", writes_before, stall_s
        ) from None
    except ProbeFailed as failed:
        raise Failure(Code.GENERIC, f"a synced write on {directory} failed: {failed}") from None
    delete_note(f"{note_name}.late")
    result = json.loads(answer)
    return StorageProbeResult(
        space=FreeSpace(**result["space"]), written_by_others=result["rival"], newer_claim=result["newer"]
    )


def raise_if_full(mount: Mount, space: FreeSpace, how_to_enlarge: str) -> None:
    """Raise Trouble if the storage has no room for mail."""
    if space.full:
        reason = f"{mount.point} is full: {space.full}, and mail is refused. Free some space, or {how_to_enlarge}"
        trouble = Trouble("storage-full", reason)
        trouble.summary = f"{space.full} on {mount.point}"
        raise trouble


def watch(directory: str) -> None:
    if not is_group_storage(directory):
        write_note(f"{_note_name(directory)}.watched")


def is_group_storage(directory: str) -> bool:
    """True if hamail monitors the file system at `directory` as the storage of a group."""
    return bool(read_note(f"{_note_name(directory)}.watched"))


def forget_mount(directory: str) -> None:
    """Delete the saved check state of a file system that has been unmounted."""
    delete_note(_note_name(directory))
    delete_note(f"{_note_name(directory)}.watched")
    delete_note(f"{_note_name(directory)}.late")


def _note_name(directory: str) -> str:
    return f"fs-probe{directory}"


def _slow_write_error(mount: Mount, what: str, before: int | None, stall_s: float) -> Failure:
    """Return the exception for a test write that has not finished in time.

    The result is Trouble, which only causes an alert, while the device still completes other writes. It becomes Failure
    once the device has completed no write for `stall_s`, or the test write has taken longer than both
    SLOW_MAX_S and `stall_s`. `before` is the device's count of completed writes before the test began.
    """
    name = f"{_note_name(mount.point)}.late"
    now_s = boottime_s()
    count = completed_writes(mount) or 0
    try:
        late_since_s, last_write_s, last_count = map(float, read_note(name).split())
    except ValueError:  # There is no note yet, so this is the first overdue check.
        late_since_s = now_s
        last_write_s = now_s
        last_count = before or 0
    has_completed_writes = count > last_count
    newest_write_s = now_s if has_completed_writes else last_write_s
    write_note(name, f"{late_since_s!r} {newest_write_s!r} {count}")
    if now_s - late_since_s < max(SLOW_MAX_S, stall_s):
        if has_completed_writes:
            return Trouble("storage-slow", f"{what}, but the storage of {mount.point} completes other writes")
        # Tolerate the stall only if its start time could be saved in the state file. Otherwise every check would start
        # the clock again, and `stall_s` would never expire.
        if now_s - last_write_s < stall_s and read_note(name):
            return Trouble(
                "storage-slow",
                f"{what}: the storage of {mount.point} has {stall_s:g} s to answer again",
                Outage.MAILBOX,
            )
    return Failure(Code.GENERIC, f"{what}: storage hangs")


def completed_writes(mount: Mount) -> int | None:
    """Return the number of writes that the device has completed, or None if the kernel does not count them."""
    major, minor = mount.device
    try:
        fields = Path(f"/sys/dev/block/{major}:{minor}/stat").read_text().split()
    except OSError:
        return None
    return sum(int(fields[at]) for at in COMPLETED_FIELDS if at < len(fields))


def check_in_this_process(directory: str, device: str) -> str:
    """Run the checks that may hang, and return their results as JSON."""
    newer_claim = double_mount_detection.newer_claim(directory, device)
    written_by_others = False
    if newer_claim is None:  # Do the test write only if no other node has mounted the storage after this node did.
        written_by_others = double_mount_detection.journal_written_by_others(directory, device)
        _write_and_read_back(directory)
        if written_by_others:
            double_mount_detection.repair_journal(directory)
    description = (
        "" if newer_claim is None else f"node {newer_claim.node!r} has claimed it under epoch {newer_claim.epoch}"
    )
    return json.dumps({"space": free_space(directory).__dict__, "rival": written_by_others, "newer": description})


def _write_synced(path: Path, data: bytes) -> None:
    # In a sticky mount point, fs.protected_regular refuses O_CREAT for a file that a chown has given to another user.
    create = 0 if os.path.lexists(path) else os.O_CREAT
    with open_descriptor(path, os.O_WRONLY | create | os.O_NOFOLLOW, 0o600) as handle:
        os.pwrite(handle, data, 0)
        os.fsync(handle)


def _write_and_read_back(directory: str) -> None:
    """Write a test file and read it back past the cache. A full file system counts as working."""
    pattern = f"{time.time_ns()} {os.getpid()}\n".encode().ljust(PROBE_BYTES, b".")
    path = Path(directory) / PROBE_NAME
    try:
        _write_synced(path, pattern)
    except OSError as error:
        if error.errno in NO_ROOM:
            return
        raise
    with open_descriptor(path, os.O_RDONLY | os.O_DIRECT) as handle, mmap.mmap(-1, PROBE_BYTES) as buffer:
        os.preadv(handle, [buffer], 0)
        if buffer[:] != pattern:
            raise ProbeFailed("what was read back is not what was written")
