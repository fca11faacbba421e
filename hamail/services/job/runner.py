"""Carries out one run of a job, and records its result at once. The scheduler starts this as a transient unit."""

import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from hamail.ocf import systemd_units
from hamail.ocf.codes import Code, Failure
from hamail.services.job import schedule, scheduler, units
from hamail.services.job.agent import drop_in, require_unit
from hamail.services.job.schedule import Job
from hamail.system import programs

ERROR_CHARS_MAX = 400
# With these settings, `systemctl start` waits for the end of the run and reports its result, and nothing outlives it.
ONE_RUN = ("Type=oneshot", "RemainAfterExit=no", "Restart=no", "KillMode=control-group")


def run_unit(job: Job) -> None:
    """Run the job's unit inside the job's slice. Raises Failure with the cause."""
    if not require_unit(job.unit).down:
        raise Failure(Code.GENERIC, f"{job.unit} is already running, but hamail has not started it")
    place = f"Slice={units.slice_name(job.group, job.name)}"
    drop_in(job.unit).parent.mkdir(exist_ok=True)
    forget = "CollectMode=inactive-or-failed"  # A run that a move has killed leaves no failed unit on the spare.
    drop_in(job.unit).write_text(
        "\n".join(("[Unit]", forget, "[Service]", place, *ONE_RUN, *scheduler.LOW_PRIORITY, ""))
    )
    # systemd reads the files of an idle unit when it is next used, so a reload is rarely needed.
    if systemd_units.systemctl(["show", "--property=Slice", "--value", job.unit], 60).stdout != place[len("Slice=") :]:
        systemd_units.systemctl(["daemon-reload"], 60)
    systemd_units.reset_failed(job.unit)  # This also resets systemd's limit on starts.
    began = f"@{time.time():.3f}"
    done = programs.run(["systemctl", "--no-ask-password", "start", job.unit], None)
    if done.code:
        programs.run(["journalctl", "--sync"], None)  # The last lines of the unit may not have reached the journal yet.
        cause = systemd_units.last_journal_error(job.unit, began) or done.stderr.strip().partition("\n")[0]
        raise Failure(Code.GENERIC, f"{job.unit} failed: {cause}")


def run_command(job: Job) -> None:
    """Run the job's command, and pass its output on to the journal. Raises Failure with the last line."""
    last = ""
    with subprocess.Popen(job.command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as child:
        for line in child.stdout or ():
            sys.stdout.buffer.write(line)
            sys.stdout.flush()
            last = line.decode(errors="replace").strip().removeprefix("hamailctl: ") or last
    if child.returncode:
        raise Failure(Code.GENERIC, last if child.returncode > 0 else f"it was killed by signal {-child.returncode}")


def run(job: Job) -> None:
    record = schedule.load(scheduler.note_file(job, "record"))
    began_at = time.time()
    if record is None:
        return  # The resource has stopped since the launch.
    with suppress(OSError, Failure):  # The job runs even if the disk is full, because it may be what frees space.
        scheduler.require_storage(job)
        schedule.save(job, record)
    if not record.attempts:
        return
    try:
        scheduler.require_storage(job)
        systemd_units.systemctl(["set-property", "--runtime", units.slice_name(), "CPUWeight=20"], 60)
        (run_unit if job.unit else run_command)(job)
        record.finish(began_at, time.time(), "")
    except (Failure, OSError) as error:
        record.finish(began_at, time.time(), str(error)[:ERROR_CHARS_MAX] or "it failed without a message")
    try:
        scheduler.require_storage(job)
        schedule.save(job, record)
    except (Failure, OSError) as error:
        record.finish(began_at, time.time(), record.error or f"it ran, but that cannot be recorded: {error}")
    scheduler.remember(job, record)


if __name__ == "__main__":
    run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Job))
