"""Opens files by descriptor, and finds the processes that have something open on a file system or a device."""

import ctypes
import json
import os
import stat
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from hamail.system.libc import libc
from hamail.system.mounts import device_number
from hamail.system.processes import PROC, Process, all_pids, find, read_proc_lines, read_proc_text
from hamail.system.timed_probe import run_with_deadline

SOCKET = "socket:["  # How a socket's link in /proc/<pid>/fd begins, as in "socket:[4711]".
# Linux's constants for statx(2).
AT_FDCWD = -100
AT_NO_AUTOMOUNT = 0x800
AT_STATX_DONT_SYNC = 0x4000
STATX_DEVICE = struct.Struct("136xII112x")  # The fields stx_dev_major and stx_dev_minor of struct statx.


@contextmanager
def open_descriptor(path: str | Path, flags: int, mode: int = 0o777, dir_fd: int | None = None) -> Iterator[int]:
    """Open a file as `os.open` does, and close it at the end of the block."""
    handle = os.open(path, flags, mode, dir_fd=dir_fd)
    try:
        yield handle
    finally:
        os.close(handle)


def run_process_search_in_child(search: Callable[[], list[Process]], seconds: float) -> list[Process]:
    """Run `search` in a child, as it may hang on dead storage, and return its result. Raises ProbeFailed, ProbeHung."""
    listed = run_with_deadline(
        lambda: json.dumps([(process.pid, process.start_ticks) for process in search()]), seconds
    )
    return [Process(pid, start_ticks) for pid, start_ticks in json.loads(listed)]


def file_system_users(device: tuple[int, int], point: str) -> list[Process]:
    """Return the processes that keep a file system busy. This may hang on dead storage, so set a time limit."""
    sockets = _bound_sockets(point)
    return [
        process for pid in all_pids() if _uses_file_system(PROC / str(pid), device, sockets) and (process := find(pid))
    ]


def _uses_file_system(proc: Path, device: tuple[int, int], sockets: frozenset[str]) -> bool:
    try:
        return (
            any(_is_on_device(proc / name, device) for name in ("cwd", "root", "exe"))
            or _has_descriptor(proc / "fd", device, sockets)
            or _has_mapping(proc / "maps", device)
        )
    except OSError:
        return False  # The process has exited meanwhile.


def _is_on_device(path: Path, device: tuple[int, int]) -> bool:
    """True if `path` is on the device. This uses only cached data, because stat would hang on a dead network share."""
    buffer = ctypes.create_string_buffer(STATX_DEVICE.size)
    failed = libc.statx(AT_FDCWD, os.fsencode(path), AT_NO_AUTOMOUNT | AT_STATX_DONT_SYNC, 0, buffer)
    return not failed and STATX_DEVICE.unpack(buffer.raw) == device


def _has_descriptor(folder: Path, device: tuple[int, int], sockets: frozenset[str]) -> bool:
    for entry in folder.iterdir():
        if _is_on_device(entry, device):
            return True
        if sockets:
            try:
                target = str(entry.readlink())
            except OSError:
                continue
            if target.startswith(SOCKET) and target[len(SOCKET) : -1] in sockets:
                return True
    return False


def _has_mapping(path: Path, device: tuple[int, int]) -> bool:
    """True if the process has mapped a file of the device. The fourth column of its `maps` is like "08:01"."""
    major, minor = device
    device_column = f"{major:02x}:{minor:02x}"
    return any(line.split(maxsplit=4)[3] == device_column for line in read_proc_lines(path))


def _bound_sockets(point: str) -> frozenset[str]:
    """Return the inodes of the Unix sockets below a mount point. A bound socket keeps its file system busy."""
    try:
        lines = read_proc_lines(PROC / "net" / "unix")[1:]
    except OSError:
        return frozenset()
    prefix = point.rstrip("/") + "/"
    inodes = set()
    for line in lines:
        columns = line.split(maxsplit=7)
        if len(columns) == 8:  # A socket that is not bound lacks the last column.
            inode, path = columns[-2:]
            if path.startswith(prefix):
                inodes.add(inode)
    return frozenset(inodes)


def device_writers(device: str) -> list[Process]:
    """Return the processes that may write to a block device or one stacked on it. This may hang: set a time limit."""
    devices = {os.makedev(*number) for number in _stacked_devices(device_number(device))}
    return [process for pid in all_pids() if _uses_devices(pid, devices) and (process := find(pid))]


def _stacked_devices(number: tuple[int, int]) -> list[tuple[int, int]]:
    """Return this block device and all devices that are stacked on it, such as logical volumes."""
    devices = [number]
    for holder in Path(f"/sys/dev/block/{number[0]}:{number[1]}").glob("holders/*/dev"):
        major, _, minor = holder.read_text().partition(":")
        devices += _stacked_devices((int(major), int(minor)))
    return devices


def _uses_devices(pid: int, devices: set[int]) -> bool:
    """True if the process has opened one of the block devices, or has opened or mapped a file on such a device."""
    with suppress(OSError):  # The process may have exited.
        with os.scandir(f"/proc/{pid}/fd") as entries:
            for entry in entries:
                with suppress(OSError):
                    status = entry.stat()
                    used_device = status.st_rdev if stat.S_ISBLK(status.st_mode) else status.st_dev
                    if used_device in devices:
                        return True
        mappings = read_proc_text(PROC / f"{pid}/maps")
        return any(f" {os.major(device):02x}:{os.minor(device):02x} " in mappings for device in devices)
    return False
