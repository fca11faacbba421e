"""Carries out one run of a job, and records its result at once. The scheduler starts this as a transient unit."""

import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from hamail.ocf import systemd_units
from hamail.ocf.codes import Code, Failure
from hamail.services.job import schedule, scheduler, units
from hamail.services.job.agent import drop_in, require_unit
from hamail.services.job.schedule import Job, Record
from hamail.system import programs
from hamail.system.systemd import journal, systemctl

ERROR_CHARS_MAX = 400
# With these settings, `systemctl start` waits for the end of the run and reports its result, and nothing outlives it.
ONE_RUN = ("Type=oneshot", "RemainAfterExit=no", "Restart=no", "KillMode=control-group")
# With this setting, a run that a move has killed leaves no failed unit on the spare.
FORGET_FAILURE = "CollectMode=inactive-or-failed"


def run_unit(job: Job) -> None:
    """Run the job's unit inside the job's slice. Raises Failure with the cause."""
    if not require_unit(job.unit).down:
        raise Failure(Code.GENERIC, f"{job.unit} is already running, but hamail has not started it")
    job_slice = units.slice_name(job.group, job.name)
    lines = ["[Unit]", FORGET_FAILURE, "[Service]", f"Slice={job_slice}", *ONE_RUN, *units.LOW_PRIORITY]
    drop_in(job.unit).parent.mkdir(exist_ok=True)
    drop_in(job.unit).write_text("\n".join(lines) + "\n")
    # systemd reads the files of an idle unit when it is next used, so a reload is rarely needed.
    if systemd_units.systemctl(["show", "--property=Slice", "--value", job.unit], 60).stdout != job_slice:
        systemd_units.systemctl(["daemon-reload"], 60)
    systemd_units.reset_failed(job.unit)  # This also resets systemd's limit on starts.
    began = f"@{time.time():.3f}"
    done = programs.run(systemctl.command("--no-ask-password", "start", job.unit), None)
    if done.code:
        programs.run(journal.SYNC, None)  # The last lines of the unit may not have reached the journal yet.
        cause = systemd_units.last_journal_error(job.unit, began) or done.stderr.strip().partition("\n")[0]
        raise Failure(Code.GENERIC, f"{job.unit} failed: {cause}")


def run_command(job: Job) -> None:
    """Run the job's command, and pass its output on to the journal. Raises Failure with the last line."""
    last_line = ""
    with subprocess.Popen(job.command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as child:
        assert child.stdout is not None
        for line in child.stdout:
            sys.stdout.buffer.write(line)
            sys.stdout.flush()
            text = line.decode(errors="replace").strip().removeprefix("hamailctl: ")
            if text:
                last_line = text
    if child.returncode < 0:
        raise Failure(Code.GENERIC, f"it was killed by signal {-child.returncode}")
    if child.returncode > 0:
        raise Failure(Code.GENERIC, last_line)


def run(job: Job) -> None:
    """Save the job's record to the storage. If the record counts a new attempt, also run the job."""
    record = schedule.load(scheduler.note_file(job, "record"))
    if record is None:
        return  # The resource has stopped since the launch.
    began_at = time.time()
    with suppress(OSError, Failure):  # The job runs even if the disk is full, because it may be what frees space.
        _save(job, record)
    if not record.attempts:
        return  # The scheduler has launched this process only to save the record.
    error = _attempt(job)
    record.finish(began_at, time.time(), error)
    try:
        _save(job, record)
    except (Failure, OSError) as failure:
        record.finish(began_at, time.time(), error or f"it ran, but that cannot be recorded: {failure}")
    scheduler.remember(job, record)


def _save(job: Job, record: Record) -> None:
    scheduler.require_storage(job)
    schedule.save(job, record)


def _attempt(job: Job) -> str:
    """Run the job, and return why it has failed, or ""."""
    try:
        scheduler.require_storage(job)
        systemd_units.systemctl(["set-property", "--runtime", units.slice_name(), "CPUWeight=20"], 60)
        if job.unit:
            run_unit(job)
        else:
            run_command(job)
    except (Failure, OSError) as error:
        return str(error)[:ERROR_CHARS_MAX] or "it failed without a message"
    return ""


if __name__ == "__main__":
    run(schedule.SETTINGS.require(Path(sys.argv[1])))
