"""Reads and writes the claim: a small file in a file system's root that records which node last mounted it.

The claim also holds that mount's epoch, a number that grows whenever a node takes the group over. A node refuses to
mount if the claim has a newer epoch than its own. This stops a start that was delayed until after another node took
over. A node also refuses if the claim names another cluster or group, because `device` then names the wrong disk.

The claim must be readable before the mount, when the journal may not have been replayed yet. A read-only mount is not
safe for that, because ext4 then still writes to process its orphan list. So:

- `store` writes the file and has the kernel checkpoint the journal. The file's inode, data block and directory entry
  are then in their final places on the disk, and can be read without the journal.
- `read_unmounted` reads ext4 with debugfs, which writes nothing and bypasses the page cache. It mounts XFS in a private
  mount namespace with `ro,norecovery`, which writes nothing either.

`read_unmounted` can miss the claim if the root directory was just being re-indexed. So the claim is checked again after
the mount, before anything else may use the file system.
"""

import ctypes
import fcntl
import os
import struct
from pathlib import Path

import msgspec

from hamail.core.model.base import FIRST_MANUAL_EPOCH
from hamail.system import programs
from hamail.system.errors import HamailError
from hamail.system.libc import libc

CLAIM_FILE = ".hamail-claim"
CLAIM_BYTES = 4096
# The ioctls that write out ext4's journal, and that freeze and thaw a file system.
EXT4_IOC_CHECKPOINT = 0x4004662B
FIFREEZE = 0xC0045877
FITHAW = 0xC0045878
# Linux's flags for unshare(2) and mount(2).
CLONE_NEWNS = 0x20000
MS_RDONLY = 0x1
MS_PRIVATE_RECURSIVE = 0x40000 | 0x4000
DEBUGFS_TIMEOUT_S = 20
XFS_TYPE = "xfs"


class Claim(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the claim file: which node last mounted the storage, for which group, and under which epoch."""

    cluster: str
    group: str
    epoch: int
    node: str


class ClaimError(HamailError):
    """The claim file, which records the last mount, cannot be read or is damaged."""


class DamagedClaim(ClaimError):
    """The claim file, which records the last mount, exists but cannot be parsed."""


# A placeholder that is used as the content of a claim file that cannot be parsed.
DAMAGED_CLAIM = Claim(cluster="(unknown)", group="", epoch=0, node="an unknown node")


def decode(data: bytes) -> Claim | None:
    """Parse the claim file. Return None if it is empty, as after a crash before anything used the storage."""
    text = data[:CLAIM_BYTES].rstrip(b"\0 \n")
    if not text:
        return None
    try:
        return msgspec.json.decode(text, type=Claim)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise DamagedClaim(f"the claim on the storage ({CLAIM_FILE}) is damaged: {error}") from None


def encode(claim: Claim) -> bytes:
    # The size is fixed, so that an update never needs another block or changes the inode's size.
    return msgspec.json.encode(claim).ljust(CLAIM_BYTES - 1) + b"\n"


def conflict_reason(found: Claim | None, ours: Claim) -> str:
    """Return why this node must not mount the storage, or "" if it may.

    `found` is the storage's record of the last mount, and `ours` is the record that this node would write.
    """
    if found is None:
        return ""
    if found == DAMAGED_CLAIM:
        return f"the claim on the storage ({CLAIM_FILE}) is damaged: run on {ours.node}: hamailctl storage reclaim"
    if found.cluster != ours.cluster:
        return (
            f"the storage belongs to cluster {found.cluster!r}, this is {ours.cluster!r}: check `device`, "
            f"or, if it was moved or restored on purpose, run on {ours.node}: hamailctl storage reclaim"
        )
    if found.group != ours.group:
        return f"the storage belongs to group {found.group!r}, not {ours.group!r}: check `device` in the configuration"
    # `hamailctl takeover`, a manual takeover, made the last mount. Only the node that took over knows whether the
    # takeover has ended, so every other node must refuse to mount.
    if found.epoch >= FIRST_MANUAL_EPOCH and ours.epoch < FIRST_MANUAL_EPOCH:
        by_hand = (
            f"node {found.node!r} has taken the storage over by hand: run hamailctl takeover --end there. "
            f"If that was done, or that node will never return, run on {ours.node}: hamailctl storage reclaim"
        )
        return "" if found.node == ours.node else by_hand
    if found.epoch > ours.epoch:
        return (
            f"node {found.node!r} has claimed the storage under epoch {found.epoch}, this start is for epoch "
            f"{ours.epoch}: it is out of date, and nothing was mounted for writing. (If the cluster was set up again "
            f"or the storage was restored since then, run on {ours.node}: hamailctl storage reclaim)"
        )
    if found.epoch == ours.epoch and found.node != ours.node:
        return f"node {found.node!r} has claimed the storage under the same epoch {found.epoch}"
    return ""


def load(directory: str) -> Claim | None:
    """Read the claim file, which records the last mount, from a mounted file system. Raises OSError or ClaimError."""
    flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK  # Guard against a planted symlink or FIFO.
    try:
        handle = os.open(Path(directory) / CLAIM_FILE, flags)
    except FileNotFoundError:
        return None
    try:
        return decode(os.read(handle, CLAIM_BYTES))
    finally:
        os.close(handle)


def store(directory: str, claim: Claim) -> None:
    """Write the claim file durably, so that `read_unmounted` finds it. After an OSError, its content is unknown."""
    data = encode(claim)
    file = Path(directory) / CLAIM_FILE
    # In a sticky mount point, fs.protected_regular refuses O_CREAT for a file that a chown has given to another user.
    create = 0 if os.path.lexists(file) else os.O_CREAT
    handle = os.open(file, os.O_RDWR | create | os.O_CLOEXEC | os.O_NOFOLLOW, 0o644)
    try:
        if os.pwrite(handle, data, 0) != len(data):
            raise OSError(28, "no space for the claim")  # ENOSPC
        os.fsync(handle)
        checkpoint_journal(handle)
    finally:
        os.close(handle)


def checkpoint_journal(handle: int) -> None:
    """Write everything in the file system's journal to its final place on the disk. Raises OSError."""
    try:
        fcntl.ioctl(handle, EXT4_IOC_CHECKPOINT, struct.pack("I", 0))
    except OSError as error:
        # These errors mean that the checkpoint ioctl is not supported (XFS, or kernels before 5.14). Freezing and
        # thawing the file system has the same effect.
        if error.errno not in {22, 25, 95}:  # EINVAL, ENOTTY and EOPNOTSUPP
            raise
        fcntl.ioctl(handle, FIFREEZE, 0)
        fcntl.ioctl(handle, FITHAW, 0)


def read_unmounted(device: str, fstype: str) -> Claim | None:
    """Read the claim file, which records the last mount, from a device that is not mounted here.

    Nothing is written to the device. Raises ClaimError or OSError.
    """
    return _read_unmounted_xfs(device) if fstype == XFS_TYPE else _read_unmounted_ext4(device)


def _read_unmounted_ext4(device: str) -> Claim | None:
    argv = ["debugfs", "-c", "-D", "-R", f"cat /{CLAIM_FILE}", device]
    try:
        done = programs.run(argv, DEBUGFS_TIMEOUT_S, env=programs.CLEAN_ENVIRONMENT)
    except programs.ProgramError as error:
        raise ClaimError(f"cannot read the claim on {device}: {error}") from None
    errors = [line for line in done.stderr.splitlines() if not line.startswith("debugfs ")]
    if not done.data and any("File not found" in line for line in errors):
        return None
    if done.code or (errors and not done.data):
        raise ClaimError(f"cannot read the claim on {device}: {' '.join(errors) or 'debugfs failed'}")
    return decode(done.data)


def _read_unmounted_xfs(device: str) -> Claim | None:
    """Read the claim file, which records the last mount, through a temporary read-only mount of XFS.

    Call this in a short-lived child process, because the calling process enters a new mount namespace.
    """
    _check_libc_result(libc.unshare(CLONE_NEWNS), "unshare")
    _check_libc_result(libc.mount(None, b"/", None, MS_PRIVATE_RECURSIVE, None), "make / private")
    point = Path("/run/hamail-agents/peek")
    point.mkdir(parents=True, exist_ok=True)
    options = b"norecovery,nouuid"
    _check_libc_result(
        libc.mount(device.encode(), bytes(point), b"xfs", MS_RDONLY, options), f"mount {device} read-only"
    )
    try:
        return load(str(point))
    finally:
        _check_libc_result(libc.umount2(bytes(point), 0), f"unmount {device}")


def _check_libc_result(result: int, what: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")
