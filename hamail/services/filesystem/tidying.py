"""Periodic clean-up of the mail storage, which the storage's monitor action triggers.

It launches the program `tidy` if there are snapshots, set-aside mail or leftover temporary files, and it removes stale
mailbox locks. The storage's agent does this instead of the backup's agent, because snapshots and set-aside mail also
exist in groups that have no backup resource.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hamail.entry_points import EntryPoint
from hamail.ocf import commands, saved_state, systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Failure
from hamail.ocf.disk_space import FreeSpace
from hamail.services.backup import activity, scratch_places, snapshot_folder
from hamail.services.filesystem import spool_locks
from hamail.services.job import units
from hamail.system.processes import boottime_s, printable
from hamail.system.systemd import transient
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

SET_ASIDE = (".hamail-set-aside", ".hamail-restore")  # The folders that hold mail which a restore has replaced.
URGENT_S = 15.0  # The time between runs if there are leftover files, or snapshots on a nearly full disk.
USUAL_S = 900.0  # The time between runs otherwise.
SPOOL_LOCKS_S = 60.0  # The time between searches for stale locks.
# Measuring a large snapshot takes a while, so the next round waits this many times as long, up to a limit.
PAUSE_FACTOR = 20
PAUSE_S_MAX = 120.0
LIMIT_S = 2.0  # The time limit for each child process.


def launch_if_due(call: Call, directory: str, space: FreeSpace) -> None:
    """Launch `tidy` if it has work and its interval has passed.

    Nothing here makes the monitor fail, and it touches the storage only through a child process.
    """
    group = call.meta("hamail_group")
    mounts = sorted(map(os.path.normpath, call.meta("hamail_mounts").splitlines()))
    if call.probe or not group or not mounts:
        return
    if call.remaining_s() < 4 * LIMIT_S:  # Too little of the monitor's time is left.
        return
    with suppress(Failure, OSError, ProbeFailed, ProbeHung):
        # This timer limits how often the storage is searched for work. The one below limits the launches.
        if not _is_due(f"tidy-look:{directory}", URGENT_S):
            return
        interval = run_with_deadline(lambda: _interval(mounts, Path(directory), space), LIMIT_S)
        if not interval:
            activity.tidied_file(group).unlink(missing_ok=True)
            return
        pause_s = min(PAUSE_S_MAX, PAUSE_FACTOR * activity.last_tidied(group).took_s)
        if _is_due(f"tidy:{group}", max(float(interval), pause_s)):
            _launch(group, mounts)


def remove_spool_locks_if_due(call: Call, directory: str) -> None:
    if call.probe or call.remaining_s() < 4 * LIMIT_S:
        return
    with suppress(OSError, ProbeFailed, ProbeHung):
        if not _is_due(f"spool-locks:{directory}", SPOOL_LOCKS_S):
            return
        if removed := run_with_deadline(lambda: spool_locks.remove_stale(directory, is_plain=call.is_single), LIMIT_S):
            call.warn(f"removed stale locks in {directory}, which kept mail from being delivered: {printable(removed)}")


def _is_due(note: str, interval_s: float) -> bool:
    """Return True once in each interval."""
    last_s = saved_state.read_note_time_s(note)
    if last_s is not None and boottime_s() - last_s < interval_s:
        return False
    saved_state.write_note(note)
    return True


def _interval(mounts: Sequence[str], own_mount: Path, space: FreeSpace) -> str:
    """Return the seconds between two rounds as text, or "" if there is nothing to tidy."""
    folders = list(map(Path, mounts))
    if any(map(scratch_places.leftovers_in, scratch_places.own_places(folders, scratch_places.SCRATCH))):
        return str(URGENT_S)
    if space.nearly_full and _has_snapshot(own_mount):
        return str(URGENT_S)
    has_set_aside = any(os.path.lexists(mount / name) for mount in folders for name in SET_ASIDE)
    if has_set_aside or any(map(_has_snapshot, folders)):
        return str(USUAL_S)
    return ""


def _has_snapshot(mount: Path) -> bool:
    parts = (snapshot_folder.TREE, snapshot_folder.DISCARDED, snapshot_folder.DUMPS)
    return any(os.path.lexists(mount / name / part) for name in snapshot_folder.names_in(mount) for part in parts)


def _launch(group: str, mounts: Sequence[str]) -> None:
    """Start `tidy` as a transient unit, without waiting for it.

    It runs in the slice of the group's jobs, so a stop kills it. systemd refuses a second one.
    """
    if not systemd_units.systemd_runs():
        return
    command = transient.job(
        f"hamail-tidy-{group}.service",
        units.slice_name(group),
        f"hamail tidying of the storage of {group}",
        (*units.LOW_PRIORITY, "KillSignal=SIGKILL", "LogLevelMax=notice", "SyslogLevel=notice"),
        EntryPoint.TIDY.child(group, *mounts),
        wait=False,
    )
    commands.run(command, LIMIT_S)
