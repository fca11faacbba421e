"""Room for DRBD's meta-data at the end of a disk. Functions raise SetupError, OSError."""

import os
import re
import struct

from hamail.setup.machine import Machine
from hamail.setup.problem import SetupError
from hamail.setup.storage import do

MIB, BLOCK = 1 << 20, 4096
FIXED_BYTES = 36 << 10  # superblock and activity log
BYTES_PER_BITMAP_BLOCK = 128 * MIB
EXT4_AT, EXT4_64BIT = 1024, 0x80
SHORTEST_GROUP = 2048  # in blocks; resize2fs drops a last block group that is hardly longer than its own tables
REPAIRED = 1  # exit code of e2fsck


def rounded_up(size: int) -> int:
    return -(-size // MIB) * MIB


def rounded_down(size: int) -> int:
    return size // MIB * MIB


def meta_data_bytes(size: int) -> int:
    """For one peer: one bit for every 4 KiB of the disk."""
    return FIXED_BYTES + -(-size // BYTES_PER_BITMAP_BLOCK) * BLOCK


def before_meta_data(size: int) -> int:
    return size // BLOCK * BLOCK - meta_data_bytes(size)


def device_bytes(machine: Machine, device: str) -> int:
    with machine.path(device).open("rb") as disk:
        return disk.seek(0, os.SEEK_END)


def file_system_bytes(machine: Machine, device: str) -> int:
    """Of ext4 or XFS, from the superblock."""
    with machine.path(device).open("rb") as disk:
        start = disk.read(BLOCK)
    if start.startswith(b"XFSB"):
        block, count = struct.unpack_from(">IQ", start, 4)
        return int(block * count)
    low, shift, features, high = (struct.unpack_from("<I", start, EXT4_AT + at)[0] for at in (4, 0x18, 0x60, 0x150))
    return int((low + (high << 32 if features & EXT4_64BIT else 0)) * (1024 << shift))


def require_free_end(machine: Machine, device: str, fstype: str, size: int) -> None:
    """A file system is shrunk only if resize2fs has no file and no inode to move."""
    lacking = rounded_up(file_system_bytes(machine, device) - size) // MIB
    if fstype != "ext4":
        why = "XFS cannot be shrunk"
    else:
        done = machine.run(["dumpe2fs", str(machine.path(device))])
        if done.returncode:
            raise SetupError(f"dumpe2fs {device}: {done.stderr.strip()[-300:]}")
        why = "" if is_free_from(done.stdout, rounded_down(size)) else "its end is in use"
    if why:
        raise SetupError(
            f"the file system on {device} leaves no room for DRBD's meta-data, and {why}",
            f"Enlarge the disk by {lacking + 1} MiB (not the file system), or name a small, empty device: "
            "--meta-device PATH",
        )


def is_free_from(layout: str, size: int) -> bool:
    """Is everything behind `size` bytes unused? `layout`: what dumpe2fs prints."""
    head, *groups = re.split(r"(?m)^Group \d+: ", layout)
    facts = dict(re.findall(r"(?m)^(Block size|Inodes per group): +(\d+)", head))
    if len(facts) < 2 or not groups:
        return False
    cut = size // int(facts["Block size"])
    for group in groups:
        span = re.match(r"\(Blocks (\d+)-(\d+)\)", group)
        inodes = re.search(r"(\d+) free inodes", group)
        if span is None or inodes is None:
            return False
        first, last = int(span[1]), int(span[2])
        if first + SHORTEST_GROUP > cut:  # the whole group goes
            if inodes[1] != facts["Inodes per group"]:
                return False
        elif last < cut:
            continue
        tail = re.search(rf"(?m)^ +Free blocks: (?:.*, )?(\d+)-{last}$", group)
        if tail is None or int(tail[1]) > (first if first + SHORTEST_GROUP > cut else cut):
            return False
    return True


def check(machine: Machine, device: str, size: int) -> None:
    """Before `shrink`, with the file system unmounted. It may take minutes."""
    done = machine.run(["e2fsck", "-f", "-p", str(machine.path(device))])
    if done.returncode not in (0, REPAIRED):  # negative if it was killed
        raise SetupError(
            f"the file system on {device} has errors, and is not shrunk: {(done.stdout + done.stderr).strip()[-300:]}",
            f"Stop mail, unmount it, and run: e2fsck -f {device}",
        )
    require_free_end(machine, device, "ext4", size)


def shrink(machine: Machine, device: str, size: int) -> None:
    do(machine, ["resize2fs", str(machine.path(device)), f"{rounded_down(size) >> 10}K"])
