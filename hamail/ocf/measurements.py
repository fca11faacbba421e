"""Lets agents write measurements to small files, which hamaild compares with the alert thresholds.

Measuring is part of a monitor, so it ends before the resource is stopped and cannot keep the storage busy. It never
changes the monitor's result.
"""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeAlias

from hamail.ocf import saved_state, unit_inhibit
from hamail.ocf.agent import MONITORS, Call
from hamail.ocf.disk_space import FreeSpace, free_space
from hamail.ocf.trouble import Trouble
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.processes import boottime_s
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

VALID_S = 120.0  # A measured value expires this long after the second missed measurement in a row.
RESERVE_S = 2.0  # The seconds of an agent action's time limit that measuring must leave unused.
# Makes slow measurements rarer: the pause after a measurement is at least this many times its duration, though this
# factor never raises the pause above PAUSE_S_MAX.
PAUSE_FACTOR = 300
PAUSE_S_MAX = 600.0
CERTIFICATE_EVERY_S = 300.0
DATABASE_EVERY_S = 30.0
DATABASE_LIMIT_S = 0.5

Values: TypeAlias = list[dict[str, str | float]]  # Each dict has the fields of `hamail.core.model.thresholds.Reading`.


def space_readings(prefix: str, space: FreeSpace, where: str) -> Values:
    """Return the readings PREFIX_free and PREFIX_inodes of a file system. One whose total is 0 is left out."""
    parts = (("free", space.free_bytes, space.all_bytes), ("inodes", space.free_inodes, space.all_inodes))
    return [
        {"measure": f"{prefix}_{suffix}", "value": free, "total": total, "where": where}
        for suffix, free, total in parts
        if total
    ]


def file_for_hamaild(call: Call, kind: str, *topic: str) -> Path | None:
    """Return the file in which this resource leaves data for hamaild, or None if the cluster manager is not hamail."""
    group = call.meta("hamail_group")
    resource = call.environ.get("OCF_RESOURCE_INSTANCE", "")
    name = ".".join((kind, group, resource, *topic))
    return unit_inhibit.FOLDER / name if group and resource and "/" not in name else None


def write_readings(call: Call, topic: str, values: Values, pause_s: float = 0, **more: object) -> None:
    """Write readings for hamaild. `pause_s` is the time until the next measurement, and `more` has further fields."""
    path = file_for_hamaild(call, "reading", topic)
    if path is None:
        return
    interval = call.meta("interval")
    due_s = boottime_s() + pause_s
    content = {
        "group": call.meta("hamail_group"),
        "resource": call.environ["OCF_RESOURCE_INSTANCE"],
        "epoch": call.epoch or 0,
        "due_s": due_s,
        # The readings expire VALID_S after two missed measurements, each of which may wait for a monitor.
        "until_s": due_s + pause_s + VALID_S + (2 * int(interval) / 1000 if interval.isdecimal() else 0),
        "readings": values,
        **more,
    }
    write_for_hamaild(path, content)


def write_for_hamaild(path: Path, content: dict[str, Any]) -> None:
    """Replace the file atomically with `content` as JSON. Errors are ignored."""
    with suppress(OSError):
        # hamaild may read the file, because it inherits hamaild's Unix group from its folder.
        write_atomically(RealDisk(), path, json.dumps(content).encode(), mode=0o640, durable=False, private_draft=True)


def record_response_time(call: Call, measure: str, seconds: float) -> None:
    """Record how long the service took to answer a recurring monitor."""
    if call.action in MONITORS and not call.probe:
        write_readings(call, measure, [{"measure": measure, "value": round(seconds, 3)}])


def measure_if_due(call: Call, topic: str, measure: Callable[[], Values], every_s: float, limit_s: float = 3.0) -> None:
    """Take a measurement in a child process if it is due. Skip it while the previous measurement still hangs.

    After a failed attempt, the last values stay until they expire, so that one timeout does not clear an alert.
    """
    path = file_for_hamaild(call, "reading", topic)
    if path is None or call.remaining_s(RESERVE_S) < limit_s:
        return
    with suppress(OSError, ValueError):
        last = _load_saved_measurements(path)
        began_s = boottime_s()
        is_same_epoch = last.get("epoch") == (call.epoch or 0)  # False if the group has been started again since.
        is_too_early = is_same_epoch and began_s < last["due_s"]
        # `find_background` finds the child of an earlier measurement that still hangs. It is noted below.
        if is_too_early or saved_state.find_background(path.name):
            return
        try:
            values = json.loads(run_with_deadline(lambda: json.dumps(measure()), limit_s))
        except (ProbeFailed, ProbeHung) as error:
            if isinstance(error, ProbeHung) and error.child is not None:
                saved_state.write_note(path.name, f"{error.child.pid} {error.child.start_ticks}")
            # Postpone the next attempt. The last values are kept, unless they are from an earlier start of the group.
            if is_same_epoch:
                write_for_hamaild(path, last | {"due_s": boottime_s() + every_s})
            else:
                write_readings(call, topic, [], every_s)
            return
        duration_s = boottime_s() - began_s
        pause_s = min(PAUSE_S_MAX, PAUSE_FACTOR * duration_s)
        write_readings(call, topic, values, max(every_s, pause_s))


def _load_saved_measurements(path: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return {"due_s": 0, **json.loads(path.read_bytes())}
    return {}


@contextmanager
def measuring_afterwards(measure: Callable[[], None]) -> Iterator[None]:
    """Call `measure` after the `with` block, even if the block reports that the service is degraded.

    If the block reports a failure, skip `measure`, because the failure must be reported without delay.
    """
    try:
        yield
    except Trouble:
        measure()
        raise
    measure()


def measure_database_disk(call: Call, folders: Callable[[], tuple[Path, ...]]) -> None:
    """Record the free space of the fullest disk that holds a database folder, even if the database is not running."""

    def measure() -> Values:
        readings: Values = []
        for path in map(str, filter(Path.exists, folders())):
            for reading in space_readings("database", free_space(path), path):
                readings.append(reading | {"disk": f"{os.statvfs(path).f_fsid:x}"})
        # For each measure, keep the reading with the smallest share that is free.
        worst: dict[str | float, dict[str, str | float]] = {}
        for value in sorted(readings, key=lambda reading: float(reading["value"]) / float(reading["total"])):
            worst.setdefault(value["measure"], value)
        return list(worst.values())

    measure_if_due(call, "disk", measure, DATABASE_EVERY_S, DATABASE_LIMIT_S)
