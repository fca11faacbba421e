"""Decides when a job is due, and keeps the record of its runs on the mail disk, where it moves with the group.

A job is scheduled work, such as a backup, that runs on the active node. Its parameter `at` is a calendar expression of
systemd, such as "Sun 03:30".
"""

import os
import re
import time
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from hamail.ocf import commands
from hamail.ocf.codes import Code, Failure
from hamail.services.base.records import RECORDS
from hamail.system.open_files import open_descriptor
from hamail.system.private_folders import former_ownership, protect_entries
from hamail.system.stored_records import EssentialRecord, RebuildableRecord
from hamail.system.text.times import utc_offset_s

DAY_S = 86_400
NEVER = 1e12  # A wall-clock time that is thousands of years ahead.
RUNS_COMPARED = 2100  # This many runs cover a week, even with a run every five minutes.
_ADVICE = 'write it as "03:30" or "Sun 03:30"'
# Captures a run's date and time from `systemd-analyze calendar`, as in "Next elapse: Sun 2025-01-05 03:30:00 UTC".
# Newer versions of systemd print "Iteration #2", and older ones "Iter. #2".
_ELAPSE = re.compile(r"(?:Next elapse|#\d+): \w+ (\S+ \S+) UTC")
_CRON = re.compile(r"[\d*]\S*( +\S+){4}|@[a-z]+")  # Matches cron's syntax, such as "30 3 * * *" or "@daily".
# Matches mistyped times of day, such as "3", "3.30", "3:30pm", "25:00" and "03:60".
_NO_TIME_OF_DAY = re.compile(r"\d+([.h]\d*)?|[\d:.]*[ap]m|(2[4-9]|[3-9]\d):.*|\d+:[6-9]\d", re.IGNORECASE)
# Splits "Sun 03:30 Europe/Berlin" into the calendar expression and the optional time zone.
_WITH_ZONE = re.compile(r"(.*?)(?: +(UTC|[A-Z][A-Za-z_]+/[A-Za-z][\w/+-]*))?")


class Record(Struct, kw_only=True):
    """What is known about a job's runs. Times are Unix times, and 0 means never."""

    added_at: float = 0  # When the job was first seen.
    began_at: float = 0  # When the last run began that has come to an end, whether or not it succeeded.
    ended_at: float = 0
    error: str = ""
    failing_since: float = 0
    attempts: int = 0  # The runs begun since the last one ended. All but a running one were interrupted.
    at: str = ""  # The calendar expression from which `next_clock` was computed.
    next_clock: float = 0  # What the wall clock will show when the next run is due. See `wall_clock`.

    def finish(self, began_at: float, now: float, error: str) -> None:
        """Record that a run has ended. `error` is "" if it succeeded."""
        self.began_at = began_at
        self.ended_at = now
        self.error = error
        self.attempts = 0
        if not error:
            self.failing_since = 0
        elif not self.failing_since:
            self.failing_since = now


class Job(Struct, frozen=True, kw_only=True):
    """A job runs either `unit` or `command`, and either `at` certain times or `every_s` seconds."""

    group: str
    name: str
    mounts: list[str]  # These are sorted. The first holds the record.
    unit: str = ""
    command: list[str] = []
    at: str = ""
    every_s: float = 0
    retry_s: float = 0  # If this is set, a failed run is repeated after this time instead of at the next regular time.
    limit_s: float = DAY_S  # A run is killed after this time.

    @property
    def file(self) -> Path:
        return Path(self.mounts[0], RECORDS, f"{self.name}.job.json")


_RECORD = RebuildableRecord(Record, own_file=True)
RECORD_IN_RUN = RebuildableRecord(Record, durable=False)
SETTINGS = EssentialRecord(Job, "The agent writes it again when it starts the job")


class Calendar(NamedTuple):
    expression: str
    zone: str  # This is empty for the machine's own zone.


def _parse_calendar(at: str) -> Calendar:
    match = _WITH_ZONE.fullmatch(at.strip())
    assert match is not None
    expression, zone = match.groups()
    return Calendar(expression=expression, zone=zone or "")


def wall_clock(at: str, now: float) -> float:
    """Return the date and time that a clock in the schedule's zone shows, in seconds since it showed 1970.

    Schedules count in this time. So the run for 03:30 of a certain day happens once, even if daylight saving time skips
    or repeats that hour, or if the group moves to a server in another zone.
    """
    zone = _parse_calendar(at).zone
    time.tzset()  # The machine's zone may have changed since the agent server started.
    offset_s = utc_offset_s(zone, int(now * 1000)) if zone else time.localtime(now).tm_gmtoff
    if offset_s is None:
        raise Failure(Code.CONFIGURED, f"the time zone {zone!r} is not known: check its spelling, or install tzdata")
    return now + offset_s


def next_clock(at: str, now: float, *, may_end: bool = False) -> float:
    """Return the first wall-clock time after `now` that matches the calendar expression. Raises Failure.

    With `may_end`, a schedule whose last time has passed is no error, and the result is NEVER.
    """
    clocks = _coming_clocks(at, now, 1)
    if not clocks and not may_end:
        raise Failure(Code.CONFIGURED, f'at = "{at}" names no time in the future; {_ADVICE}')
    return clocks[0] if clocks else NEVER


def longest_gap_s(at: str, now: float) -> float:
    """Return the longest time between two of the coming runs. Raises Failure."""
    clocks = _coming_clocks(at, now, RUNS_COMPARED)
    if len(clocks) < 2:
        raise Failure(Code.CONFIGURED, f'at = "{at}" names no time that repeats; {_ADVICE}')
    return max(later - earlier for earlier, later in pairwise(clocks))


def calendar_problem(at: str, *, must_repeat: bool = False) -> str:
    """Return why `at` is no schedule, or "". Without an answer from systemd, only the usual mistakes are found."""
    try:
        if must_repeat:
            longest_gap_s(at, time.time())
        else:
            next_clock(at, time.time())
    except Failure as failure:
        return failure.reason if failure.code is Code.CONFIGURED else _usual_mistake(at)
    except OSError:
        return _usual_mistake(at)
    return ""


def _coming_clocks(at: str, now: float, count: int) -> list[float]:
    """Return up to `count` wall-clock times after `now` that match the calendar expression. Raises Failure."""
    options = [f"--base-time=@{wall_clock(at, now):.0f}", f"--iterations={count}"]
    expression = f"{_parse_calendar(at).expression} UTC"
    commands.require_program("systemd-analyze")
    done = commands.run(["env", "TZ=UTC", "systemd-analyze", "calendar", *options, "--", expression], 5)
    times = _ELAPSE.findall(done.stdout)
    if not times and "Next elapse: never" not in done.stdout:
        raise Failure(Code.CONFIGURED, _usual_mistake(at) or f'at = "{at}" is not a calendar expression; {_ADVICE}')
    return [datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp() for text in times]


def _usual_mistake(at: str) -> str:
    if _CRON.fullmatch(at.strip()):
        return f'at = "{at}" has the form of cron, which hamail does not read; {_ADVICE}'
    if any(_NO_TIME_OF_DAY.fullmatch(word) for word in at.split()):
        return f'at = "{at}" has no time of day from 00:00 to 23:59; {_ADVICE}'
    return ""


def needs_plan(job: Job, record: Record, now: float) -> bool:
    """True if `next_clock` is unknown, or was computed while the clock was far ahead."""
    if not job.at:
        return False
    clock_was_ahead = max(record.added_at, record.began_at) > now + DAY_S
    return record.at != job.at or clock_was_ahead


def plan(job: Job, record: Record, now: float) -> None:
    """Note the next time for a run. A wall clock that has gone back does not bring an earlier time again."""
    is_first = needs_plan(job, record, now)
    earliest = 0 if is_first else record.next_clock
    record.at = job.at
    record.next_clock = max(earliest, next_clock(job.at, now, may_end=not is_first))
    record.added_at = min(record.added_at, now)
    record.began_at = min(record.began_at, now)


def is_due(job: Job, record: Record, now: float, up_since: float) -> bool:
    """True if the job should run now.

    `up_since` is when the resource started on this node. A move or a restart gives a failed job another try.
    """
    if record.attempts:
        return True  # The last run was interrupted.
    if record.error and record.ended_at < up_since <= now:
        return True
    if record.error and job.retry_s and abs(now - record.ended_at) >= job.retry_s:
        return True
    if job.at:
        return not needs_plan(job, record, now) and wall_clock(job.at, now) >= record.next_clock
    return abs(now - record.began_at) >= job.every_s  # The last run lies in the future if the clock was set back.


def load(file: Path) -> Record | None:
    """Read a job's record, or return None if it is missing or damaged."""
    return _RECORD.read(file)


def save(job: Job, record: Record) -> None:
    """Write the record to the mail disk. Raises OSError. The mail's owner may own the mount, so no link is followed."""
    owner = former_ownership(job.file.parent.parent).uid
    protect_entries(job.file.parent.parent)
    job.file.parent.mkdir(0o700, exist_ok=True)
    with open_descriptor(str(job.file.parent), os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW) as folder:
        if os.fstat(folder).st_uid not in (os.geteuid(), owner):  # The owner gets it from a chown -R of the storage.
            raise PermissionError(f"{job.file.parent} is not a folder that belongs to root. Move it away")
        os.fchown(folder, 0, 0)
        os.fchmod(folder, 0o700)
        file = Path(f"/proc/self/fd/{folder}", job.file.name)
        file.with_name(f"{file.name}.new").unlink(missing_ok=True)
        _RECORD.write(file, record)
