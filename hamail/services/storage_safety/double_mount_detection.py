"""Detects that two machines have mounted the same file system, and limits the damage.

This happens when a fence was wrongly confirmed: a power switch cut the wrong outlet, or a virtual machine was only
suspended. Each machine then has its own cache, and its writes may undo what the other machine has synced.

- The previously active node sees that the claim file, which records the last mount, now names a later mount. This node
  then shuts the file system down before unmounting it. A clean unmount would write back old blocks, and mark the
  journal as empty although it holds new mail.
- The new active node sees that the journal's superblock on the disk differs from its cached copy. That shows that the
  other machine has written the superblock, which ext4 does even after a shutdown. The new active node then flushes the
  journal. This restores the right superblock, so that synced data survives a power cut again.

Both checks bypass the page cache, and read at disk offsets that were recorded when the file system was mounted.
"""

import fcntl
import os
import struct
import time
from pathlib import Path

import msgspec

from hamail.ocf.notes import Note
from hamail.ocf.saved_state import delete_note, read_note, write_note
from hamail.services.storage_safety.claim_file import (
    CLAIM_BYTES,
    CLAIM_FILE,
    Claim,
    ClaimError,
    checkpoint_journal,
    decode,
)
from hamail.services.storage_safety.ext4 import journal_offset, read_to_block_end
from hamail.system.open_files import open_descriptor

FIEMAP = 0xC020660B  # The ioctl that returns where a file's blocks are on the device.
SHUTDOWN = 0x8004587D  # The ioctl that shuts down both ext4 (EXT4_IOC_SHUTDOWN) and XFS (XFS_IOC_GOINGDOWN).
WITHOUT_FLUSH = 2  # Its flag for writing neither data nor the journal.
# The bytes of the journal's superblock that name the first commit to replay. The kernel writes them to the disk
# whenever they change, so the cache and the disk differ only if another machine has written them.
JOURNAL_STATE = slice(24, 32)
# The smallest block size of a file system, in bytes. Only this much of the claim file is parsed from the raw device,
# because the next block on the disk may belong to another file.
SMALLEST_BLOCK = 1024
# How often the journal's superblock on the disk is compared with its cached copy. One mismatch proves nothing, because
# this kernel may be writing the superblock at that moment.
COMPARE_TRIES = 4
COMPARE_PAUSE_S = 0.02


class DiskOffsets(msgspec.Struct, frozen=True, kw_only=True):
    """The device offsets of the journal and of the claim file (the record of the last mount), and this node's claim."""

    journal: int | None = None
    claim: int | None = None
    ours: Claim | None = None


_OFFSETS = Note(DiskOffsets)


def record_offsets(directory: str, device: str, fstype: str, ours: Claim | None) -> None:
    """Save the disk offsets of the journal and of the claim file, for later reads from the raw device.

    `ours` is what this node has written into the claim file to record its mount. Raises OSError.
    """
    places = DiskOffsets(
        journal=journal_offset(device) if fstype == "ext4" else None,
        claim=_disk_offset(str(Path(directory) / CLAIM_FILE)) if ours is not None else None,
        ours=ours,
    )
    _OFFSETS.write(_offsets_note_name(directory), places)


def forget_mount(directory: str) -> None:
    """Delete the saved disk offsets of an unmounted file system, and any record that another machine wrote to it."""
    delete_note(_offsets_note_name(directory))
    delete_note(_foreign_write_note_name(directory))


def our_claim(directory: str) -> Claim | None:
    """Return the record (cluster, group, epoch and node) that this node wrote to the storage when mounting it."""
    return _recorded_offsets(directory).ours


def claim_file_offset_changed(directory: str) -> bool:
    """True if the file that records the last mount is no longer at its saved disk offset. Raises OSError."""
    return _disk_offset(str(Path(directory) / CLAIM_FILE)) != _recorded_offsets(directory).claim


def newer_claim(directory: str, device: str) -> Claim | None:
    """Return the storage's record of the last mount if another node mounted it after this node did. Raises OSError."""
    offsets = _recorded_offsets(directory)
    claim_offset = offsets.claim
    ours = offsets.ours
    if claim_offset is None or ours is None:
        return None
    try:
        claim_on_disk = decode(read_to_block_end(device, claim_offset)[:SMALLEST_BLOCK])
    except ClaimError:
        # The saved disk offset no longer holds the claim file. Somebody has recreated the file on purpose, which is no
        # sign of a second mount.
        return None
    if claim_on_disk is None or (claim_on_disk.cluster, claim_on_disk.group) != (ours.cluster, ours.group):
        return None
    return claim_on_disk if claim_on_disk.epoch > ours.epoch else None


def journal_written_by_others(directory: str, device: str) -> bool:
    """True if another machine has written to the file system's journal since it was mounted here. Raises OSError."""
    journal_at = _recorded_offsets(directory).journal
    if journal_at is None:
        return False
    for _ in range(COMPARE_TRIES):
        if _cached_journal_state(device, journal_at) == read_to_block_end(device, journal_at)[JOURNAL_STATE]:
            # The two agree now. But a note shows if an earlier check has found a foreign write since the mount.
            return bool(read_note(_foreign_write_note_name(directory)))
        time.sleep(COMPARE_PAUSE_S)
    write_note(_foreign_write_note_name(directory))
    return True


def repair_journal(directory: str) -> None:
    """Make the kernel rewrite the journal's superblock, which another machine has overwritten. Raises OSError.

    Call this right after a synced write, because the kernel skips the rewrite if the journal is empty.
    """
    with open_descriptor(directory, os.O_RDONLY | os.O_DIRECTORY) as handle:
        checkpoint_journal(handle)


def shut_down(directory: str) -> None:
    """Stop all further writes of this mount. Data that was not synced is lost. Raises OSError."""
    with open_descriptor(directory, os.O_RDONLY | os.O_DIRECTORY) as handle:
        fcntl.ioctl(handle, SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))


def _disk_offset(path: str) -> int | None:
    """Return the byte offset on the device at which a file begins."""
    with open_descriptor(path, os.O_RDONLY | os.O_NOFOLLOW) as handle:
        # This is a struct fiemap with room for one extent. The answer has the count and the physical offset.
        one_extent = struct.pack("=QQIIII", 0, CLAIM_BYTES, 0, 0, 1, 0) + bytes(56)
        answer = fcntl.ioctl(handle, FIEMAP, one_extent)
    count: int = struct.unpack_from("=I", answer, 20)[0]
    at: int = struct.unpack_from("=Q", answer, 32 + 8)[0]
    return at if count else None


def _cached_journal_state(device: str, at: int) -> bytes:
    with open_descriptor(device, os.O_RDONLY) as handle:
        return os.pread(handle, JOURNAL_STATE.stop, at)[JOURNAL_STATE]


def _recorded_offsets(directory: str) -> DiskOffsets:
    return _OFFSETS.read(_offsets_note_name(directory)) or DiskOffsets()


def _offsets_note_name(directory: str) -> str:
    return f"fs-places{directory}"


def _foreign_write_note_name(directory: str) -> str:
    return f"fs-rival{directory}"
