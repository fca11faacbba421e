"""Frees what backups and restores must not keep on a group's storage, and measures what they still hold.

The storage's monitor starts this on the active node, as `hamail-run tidy GROUP MOUNT...`.

Set-aside mail is mail that a restore or a merge has removed, and that is kept for a while in case it is needed.
"""

import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from hamail.admin.mail_store.store import common_lock_of
from hamail.disaster_recovery.backup.snapshots.held_space import HeldSpace
from hamail.disaster_recovery.backup.snapshots.snapshot_locks import tidy_idle_folders
from hamail.disaster_recovery.mailbox import scratch
from hamail.disaster_recovery.set_aside import entries
from hamail.services.backup import activity
from hamail.system import locks, safe_walk
from hamail.system.errors import HamailError
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.mounts import is_subvolume, mounted_at


@contextmanager
def _going_on_after_failure() -> Iterator[None]:
    try:
        yield
    except (HamailError, OSError) as error:
        sys.stderr.write(f"The storage cannot be tidied: {error}\n")


def tidy(group: str, mounts: Sequence[Path]) -> None:
    """Remove leftovers, unneeded snapshots and expired set-aside mail, and record how much space the rest holds."""
    if not all(mounted_at(str(mount)) or is_subvolume(str(mount)) for mount in mounts):
        return
    with _going_on_after_failure():
        scratch.scratch_places(mounts)
    with ExitStack() as stack:
        try:
            stack.enter_context(locks.locked(common_lock_of(group), wait_s=0, shared=True))
        except locks.LockBusy:
            return  # A full restore has the storage for itself.
        with _going_on_after_failure():
            tidy_idle_folders(group, mounts)
    with _going_on_after_failure():
        entries.expire(mounts)
    with _going_on_after_failure():
        _measure(group, mounts)


def _measure(group: str, mounts: Sequence[Path]) -> None:
    began_s = time.monotonic()
    deleted_bytes = sum(HeldSpace(mount).deleted_bytes for mount in mounts)
    took_s = time.monotonic() - began_s
    set_aside_bytes = _measure_set_aside(mounts, activity.last_tidied(group).set_aside_bytes)
    tidied = activity.Tidied(deleted_bytes=deleted_bytes, took_s=took_s, set_aside_bytes=set_aside_bytes)
    activity.TIDIED.write(activity.tidied_file(group), tidied)


def _measure_set_aside(mounts: Sequence[Path], known: Mapping[str, int]) -> dict[str, int]:
    """Return the size of each entry of set-aside mail. The sizes in `known` are not measured again."""
    is_restore_unfinished = (mounts[0] / RESTORE_JOURNAL).exists()  # Its entry is still growing.
    sizes = {}
    for entry in entries.list_entries(mounts):
        if entry.name in known:
            sizes[entry.name] = known[entry.name]
        elif not is_restore_unfinished:
            sizes[entry.name] = sum(safe_walk.survey(entry.folder(mount), queue=False).space for mount in mounts)
    return sizes


if __name__ == "__main__":
    tidy(sys.argv[1], sorted(Path(mount).resolve() for mount in sys.argv[2:]))
