"""Defines which devices and options hamail mounts, and checks whether a file system could be mounted here.

The check mounts nothing: it reads the device, and asks the kernel whether it would accept the options.
"""

import ctypes
import os
import re
import struct
from pathlib import Path

from msgspec.structs import replace

from hamail.services.storage_safety.claim_file import Claim, ClaimError, conflict_reason, read_unmounted
from hamail.services.storage_safety.ext4 import MAGIC, READ_BYTES, SUPERBLOCK_OFFSET, read_device
from hamail.system.libc import libc
from hamail.system.open_files import open_descriptor

SAMPLE_READS = 8  # The number of blocks, spread over the whole device, that are read to test it.
XFS_MAGIC = b"XFSB"
# These system call numbers are the same on every architecture that Debian's systemd runs on.
FSOPEN = 430
FSCONFIG = 431
# The flag of fsopen, and the commands of fsconfig (linux/mount.h).
FSOPEN_CLOEXEC = 1
SET_FLAG = 0
SET_STRING = 1
# mount(8) and the kernel's mount layer handle these options, so the file system never sees them.
GENERIC_OPTIONS = frozenset(
    {f"{no}{name}" for no in ("", "no") for name in ("atime", "diratime", "relatime", "strictatime", "lazytime")}
    | {f"{no}{name}" for no in ("", "no") for name in ("auto", "dev", "exec", "suid", "iversion", "mand", "symfollow")}
    | {f"{no}{name}" for no in ("", "no") for name in ("user", "users", "owner", "group")}
    | {f"{r}{name}" for r in ("", "r") for name in ("private", "shared", "slave", "unbindable")}
    | {"defaults", "nofail", "_netdev", "async", "sync", "dirsync", "ro", "rw", "loud", "silent", "seclabel"}
)
GENERIC_PREFIXES = ("x-", "X-", "comment", "context=", "fscontext=", "defcontext=", "rootcontext=")
# Matches one option in a comma-separated list. A quoted value may contain commas.
OPTION = re.compile(r'(?:"[^"]*"|[^,])+')
# hamail always adds these mount options, because a mail store needs no setuid programs or device nodes.
SECURITY_OPTIONS = ("nosuid", "nodev")


def mount_options(given: str, fstype: str, *more: str) -> list[str]:
    """Return the configured options, with SECURITY_OPTIONS, `more` and, for ext4, errors=remount-ro by default."""
    options = [option for option in given.split(",") if option]
    options += [option for option in (*SECURITY_OPTIONS, *more) if option not in options]
    if fstype == "ext4" and not any(option.startswith("errors=") for option in options):
        options.append("errors=remount-ro")
    return options


def mount_problem(device: str, fstype: str, options: list[str], ours: Claim | None = None) -> str:
    """Return why the device could not be mounted, or "" if it could.

    `ours` is the record of the mount (cluster, group, epoch and node) that this node would write to the storage. Raises
    OSError. This call hangs if the storage hangs.
    """
    # Check the mount options before reading the device, so that a wrong option is reported even if the device is dead.
    if problem := option_problem(fstype, options):
        return problem
    if not Path(device).is_block_device():
        return f"there is no block device {device}"
    actual_fstype = _detect_fstype(read_device(device, 0, READ_BYTES))
    if actual_fstype != fstype:
        return f"{device} holds {actual_fstype or 'no file system that hamail mounts'}, not {fstype}"
    _read_samples(device)
    return _foreign_claim_problem(device, ours) if ours and fstype == "ext4" else ""


def _read_samples(device: str) -> None:
    """Test that blocks from all over the device can be read. Raises OSError.

    One read would not be enough, because only one storage path or one part of a volume may have failed.
    """
    with open_descriptor(device, os.O_RDONLY) as handle:
        blocks = os.lseek(handle, 0, os.SEEK_END) // READ_BYTES
    for part in range(1, SAMPLE_READS + 1):
        read_device(device, max(0, blocks * part // SAMPLE_READS - 1) * READ_BYTES, READ_BYTES)


def _foreign_claim_problem(device: str, ours: Claim) -> str:
    """Return a problem if the claim file, which records the last mount, names another cluster or group.

    An unreadable file is ignored, because the active node may be writing just now.
    """
    try:
        claim = read_unmounted(device, "ext4")
    except ClaimError:
        return ""
    if claim is None:
        return ""
    # Give the stored claim an older epoch and this node's name, so that only the cluster and the group can conflict.
    older_claim = Claim(cluster=claim.cluster, group=claim.group, epoch=0, node=ours.node)
    return conflict_reason(older_claim, replace(ours, epoch=1))


def option_problem(fstype: str, options: list[str]) -> str:
    """Return the kernel's message about the first mount option that it rejects, or "". Nothing is mounted.

    Older kernels check options only during a real mount, so the result is always "" there.
    """
    context = libc.syscall(FSOPEN, fstype.encode(), FSOPEN_CLOEXEC)
    if context < 0:
        return ""  # fsopen is unknown or forbidden, so only a real mount can show a bad option.
    try:
        for option in OPTION.findall(",".join(options)):
            key, equals, value = option.partition("=")
            if option in GENERIC_OPTIONS or option.startswith(GENERIC_PREFIXES):
                continue
            command, given = (SET_STRING, value.encode()) if equals else (SET_FLAG, None)
            if libc.syscall(FSCONFIG, context, command, key.encode(), given, 0) < 0:
                return f"mount option {option!r}: {_kernel_message(context) or os.strerror(ctypes.get_errno())}"
    finally:
        os.close(context)
    return ""


def _detect_fstype(start: bytes) -> str:
    if start.startswith(XFS_MAGIC):
        return "xfs"
    # 0x38 is the offset of the field s_magic in ext4's superblock.
    (magic,) = struct.unpack_from("<H", start, SUPERBLOCK_OFFSET + 0x38)
    return "ext4" if magic == MAGIC else ""


def _kernel_message(context: int) -> str:
    """Return the kernel's message for this fsopen context, without the severity prefix."""
    try:
        return os.read(context, READ_BYTES).decode(errors="replace").strip()[2:]
    except OSError:
        return ""
