"""Mounts an additional snapshot folder over the usual one, for this process and its children only.

A backup uses an additional folder while another backup has the usual one. restic saves files under their paths, so this
mount gives every backup the same layout, whichever folder it came from.
"""

import ctypes
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from hamail.services.backup.snapshot_folder import open_own_folder
from hamail.system.libc import libc
from hamail.system.open_files import open_descriptor

# Linux's flags for unshare(2) and mount(2).
CLONE_FS = 0x200
CLONE_NEWNS = 0x20000
MS_BIND = 0x1000
MS_REC = 0x4000
MS_SLAVE = 0x80000


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), "a mount namespace for the snapshot")


@contextmanager
def shown_as_usual_folder(mounts: Sequence[Path], name: str) -> Iterator[None]:
    """Mount the snapshot folder with this name over the usual one during the block.

    Raises OSError if this process may not have a mount namespace of its own.
    """
    with (
        open_descriptor("/proc/thread-self/ns/mnt", os.O_RDONLY) as namespace,
        open_descriptor(".", os.O_PATH) as working_folder,
    ):
        _check(libc.unshare(CLONE_NEWNS))
        try:
            # With MS_SLAVE, the node's unmounts reach this namespace, but no other process sees the mounts below.
            _check(libc.mount(None, b"/", None, ctypes.c_ulong(MS_REC | MS_SLAVE), None))
            for mount in mounts:
                _bind(mount, name)
            yield
        finally:
            # Return to the original namespace. setns refuses that while this thread shares its working folder with
            # another thread, which may have started meanwhile. It also changes the working folder to "/".
            _check(libc.unshare(CLONE_FS))
            _check(libc.setns(namespace, CLONE_NEWNS))
            os.fchdir(working_folder)


def _bind(mount: Path, name: str) -> None:
    with open_own_folder(mount, name) as further, open_own_folder(mount) as usual:
        source = f"/proc/self/fd/{further}".encode()
        target = f"/proc/self/fd/{usual}".encode()
        _check(libc.mount(source, target, None, ctypes.c_ulong(MS_BIND), None))
