"""Frees what backups and restores must not keep on a group's storage, and measures what they still hold.

The storage's monitor starts this on the active node, as `python -m hamail.admin.backup.tidy GROUP MOUNT...`.
"""

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from hamail.admin.backup import scratch
from hamail.admin.backup.held_space import HeldSpace
from hamail.admin.backup.snapshot_locks import tidy_idle_folders
from hamail.admin.mail_store.store import common_lock_of
from hamail.services.backup import activity
from hamail.system import locks
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError
from hamail.system.mounts import mounted_at


@contextmanager
def _going_on_after_failure() -> Iterator[None]:
    try:
        yield
    except (HamailError, OSError) as error:
        sys.stderr.write(f"The storage cannot be tidied: {error}\n")


def tidy(group: str, mounts: Sequence[Path]) -> None:
    if not all(mounted_at(str(mount)) for mount in mounts):
        return
    with _going_on_after_failure():
        scratch.scratch_places(mounts)
    with _going_on_after_failure():
        _tidy_snapshots(group, mounts)
    with _going_on_after_failure():
        _measure(group, mounts)


def _tidy_snapshots(group: str, mounts: Sequence[Path]) -> None:
    with suppress(locks.LockBusy), locks.locked(common_lock_of(group), wait_s=0, shared=True):
        tidy_idle_folders(group, mounts)


def _measure(group: str, mounts: Sequence[Path]) -> None:
    began_s = time.monotonic()
    held_bytes = sum(HeldSpace(mount).deleted_bytes for mount in mounts)
    tidied = activity.Tidied(held_bytes=held_bytes, took_s=time.monotonic() - began_s)
    write_atomically(RealDisk(), activity.tidied_file(group), msgspec.json.encode(tidied), durable=False)


if __name__ == "__main__":
    tidy(sys.argv[1], sorted(Path(mount).resolve() for mount in sys.argv[2:]))
