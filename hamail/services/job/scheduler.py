"""The actions that hamail:job and hamail:backup share. None of them waits for a job, or fails because of one.

The recurring monitor launches the runner when a run is due. It runs only on the active node and not during
maintenance, so no timer is needed. While the resource is up, a copy of the job's record is kept in /run. An idle
monitor reads only that copy, and a full mail disk cannot make a job run again and again.

The runner (`runner.py`) is the program that carries out one run. The record lists the times and the result of the job's
last run. A note is a small state file in /run.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from hamail.entry_points import EntryPoint
from hamail.ocf import commands, saved_state, systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.services.job import schedule, units
from hamail.services.job.schedule import Job, Record
from hamail.system.mounts import is_subvolume, mounted_at
from hamail.system.packages import package_manager
from hamail.system.processes import boottime_s
from hamail.system.systemd import transient
from hamail.system.text.durations import format_duration
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline
from hamail.system.waiting import wait_until

# After a start, jobs wait for SETTLE_MONITORS monitor intervals, but no longer than SETTLE_S_MAX.
SETTLE_MONITORS = 3
SETTLE_S_MAX = 60
ATTEMPTS_MAX = 3  # A job that is interrupted this often in a row has failed. It may be what brings the node down.
READ_S = 2.0  # The time limit for reading from the storage.
KILL_S = 0.3  # How long a stop waits for the killed processes to end.
KILL_POLL_S = 0.005
T = TypeVar("T")


def job_of(call: Call, **fields: Any) -> Job:
    """Build the Job of this resource. `fields` sets its other fields, such as the unit and the schedule."""
    mounts = sorted(map(os.path.normpath, call.meta("hamail_mounts").splitlines()))
    return Job(
        group=call.meta("hamail_group"), name=call.environ.get("OCF_RESOURCE_INSTANCE", ""), mounts=mounts, **fields
    )


def note(job: Job, topic: str) -> str:
    """Return the name of one of the job's state files in /run. `topic` is "up" or "record", for example."""
    return f"job:{job.group}:{job.name}:{topic}"


def note_file(job: Job, topic: str) -> Path:
    return saved_state.note_path(note(job, topic))


def remember(job: Job, record: Record) -> None:
    """Write the copy of the job's record in /run."""
    schedule.RECORD_IN_RUN.write(note_file(job, "record"), record)


def started_s(job: Job) -> float:
    """Return when the resource started on this node, in seconds since boot, or 0 if it is not started."""
    return saved_state.read_note_time_s(note(job, "up")) or 0


def up_since(job: Job) -> float:
    """Return the Unix time at which the resource started on this node."""
    return time.time() - boottime_s() + started_s(job)


def start(call: Call) -> None:
    job = job_of(call)
    saved_state.delete_note(note(job, "record"))
    saved_state.write_note(note(job, "up"))


def stop(call: Call) -> None:
    job = job_of(call)
    for topic in ("up", "record"):  # A runner that is only just starting exits if these notes are missing.
        saved_state.delete_note(note(job, topic))
    _end_run(job)


def _end_run(job: Job) -> None:
    if not units.kill(job.group, job.name):
        return
    with suppress(Failure, OSError):  # This cancels the start of a unit that is still waiting for another one.
        systemd_units.systemctl(["stop", "--no-block", units.slice_name(job.group, job.name)], KILL_S)
    wait_until(lambda: not units.kill(job.group, job.name), KILL_S, KILL_POLL_S)


def probe(call: Call) -> Code | None:
    """Return NOT_RUNNING unless the resource is started here or a run is still going on."""
    job = job_of(call)
    if note_file(job, "up").exists() or units.processes(job.group, job.name):
        return None
    return Code.NOT_RUNNING


def require_storage(job: Job) -> None:
    if not job.mounts:
        raise Failure(Code.CONFIGURED, "a job needs a file system in its group, on which it records its runs")
    for mount in job.mounts:
        if mounted_at(os.path.realpath(mount)) is None and not is_subvolume(mount):
            raise Failure(Code.GENERIC, f"the storage is not mounted at {mount}")


def read_from_storage(job: Job, read: Callable[[], T], kind: type[T]) -> T:
    """Call `read` in a child process, because the storage may hang. Raises Failure."""

    def work() -> str:
        require_storage(job)
        return msgspec.json.encode(read()).decode()

    # The note "reader" names the child of an earlier call that has hung. Start no other one while it lives.
    if saved_state.find_background(note(job, "reader")):
        raise Failure(Code.GENERIC, "its record cannot be read: the storage does not answer")
    try:
        return msgspec.json.decode(run_with_deadline(work, READ_S), type=kind)
    except (ProbeFailed, ProbeHung) as error:
        if isinstance(error, ProbeHung) and error.child is not None:
            saved_state.write_note(note(job, "reader"), f"{error.child.pid} {error.child.start_ticks}")
        raise Failure(Code.GENERIC, f"its record cannot be read: {error}") from None


def advance(call: Call, job: Job, done_at: float = 0) -> Record:
    """Launch or end a run if it is time, and return the record. `done_at` is when the last good backup began."""
    running = bool(units.processes(job.group, job.name))
    now = time.time()
    record = schedule.load(note_file(job, "record"))
    try:
        if record is None:
            # There is no copy in /run yet, because the resource has just started.
            record = read_from_storage(job, lambda: schedule.load(job.file) or Record(added_at=now), Record)
            remember(job, record)
        # A good backup has been made outside the schedule since the last run ended. It counts as a successful run.
        if record.ended_at < done_at <= now and not running:
            record.finish(done_at, done_at, "")
            remember(job, record)
        if done_at >= record.began_at:  # The last run has done its main work, so its failure is not urgent.
            job = msgspec.structs.replace(job, retry_s=0)
        if running:
            _end_if_overdue(job, record, now)
        elif _may_launch(call, job, now):
            _launch_if_due(job, record, now)
    except (Failure, OSError) as error:
        record = record or Record(added_at=up_since(job))
        record.error = str(error)
        record.failing_since = record.failing_since or int(up_since(job))
    return record


def _may_launch(call: Call, job: Job, now: float) -> bool:
    if package_manager.is_dpkg_making_progress():
        return False  # The run could load a program whose files are half replaced, such as hamail itself.
    return now - up_since(job) >= _settle_s(call)


def _settle_s(call: Call) -> float:
    """Return how long jobs wait after a start, so that they do not slow down the mail services' own start."""
    interval_s = int(call.meta("interval") or 0) / 1000
    return min(SETTLE_S_MAX, SETTLE_MONITORS * interval_s)


def _end_if_overdue(job: Job, record: Record, now: float) -> None:
    launched_s = saved_state.read_note_time_s(note(job, "launched"))
    if not launched_s or not record.attempts:
        return
    if boottime_s() - launched_s > job.limit_s:
        _end_run(job)
        _record_failure(
            job, record, now, f"it had not ended after {format_duration(int(job.limit_s * 1000))}, and was killed"
        )


def _record_failure(job: Job, record: Record, now: float, error: str) -> None:
    record.finish(now, now, error)
    remember(job, record)


def _launch_if_due(job: Job, record: Record, now: float) -> None:
    if record.attempts >= ATTEMPTS_MAX:
        _record_failure(job, record, now, f"it was interrupted {record.attempts} times in a row")
        launch(job)
        return
    is_due = schedule.is_due(job, record, now, up_since(job))
    if not is_due and not schedule.needs_plan(job, record, now):
        return
    if job.at:
        schedule.plan(job, record, now)
    if is_due:
        record.attempts += 1
    remember(job, record)
    launch(job)


def launch(job: Job, program: EntryPoint = EntryPoint.JOB) -> None:
    """Start the runner. It writes the record to the mail disk, and runs the job if an attempt is noted there."""
    note_file(job, "settings").write_bytes(schedule.SETTINGS.encode(job))
    saved_state.write_note(note(job, "launched"))
    command = transient.job(
        f"hamail-job-{job.group}:{job.name}.service",
        units.slice_name(job.group, job.name),
        f"hamail job {job.name} of {job.group}",
        (*units.LOW_PRIORITY, "KillSignal=SIGKILL"),
        program.child(str(note_file(job, "settings"))),
    )
    done = commands.run(command, 5)
    if done.code:
        raise Failure(Code.GENERIC, f"systemd cannot start it: {done.last_line}")
