"""The resource agent hamail:backup, which is a job that runs `hamailctl backup run`."""

import sys
from pathlib import Path

from msgspec.structs import replace

from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.services.backup import settings
from hamail.services.backup.readings import report_backup, report_job
from hamail.services.job import scheduler

RETRY_S = 300


def monitor(call: Call) -> Code | None:
    if call.probe:
        return scheduler.probe(call)
    job = scheduler.job_of(call)
    policy = settings.read_policy({name: str(value) for name, value in call.values.items()})
    try:
        backups = scheduler.read_from_storage(
            job, lambda: settings.load_record(Path(job.mounts[0]), job.name), settings.BackupRecord
        )
    except Failure as failure:
        report_job(call, failure.reason, scheduler.up_since(job))
        return None
    hamailctl = str(Path(sys.executable).with_name("hamailctl"))
    command = [hamailctl, "backup", "run", "--scheduled", f"--group={job.group}", f"--repository={job.name}"]
    job = replace(job, command=command, every_s=policy.every_s, retry_s=RETRY_S)
    record = scheduler.advance(call, job, backups.good_at)
    report_job(call, record.error, record.failing_since)
    report_backup(call, policy, backups, record.added_at)
    return None


AGENT = Agent(
    name="backup",
    version="1.0",
    short="Backups of the group's mail on a schedule",
    long="Makes, tests and expires backups on the active node. hamailctl backup setup adds this resource. "
    "A failed backup raises an alert, and never moves the group. Works only under hamail.",
    parameters=settings.PARAMETERS,
    start=Action(run=scheduler.start, timeout_s=5),
    stop=Action(run=scheduler.stop, timeout_s=5),
    monitor=Action(run=monitor, timeout_s=20, interval_s=10, depth=0),
    # A missing secret or restic must not keep a new server from joining. doctor reports both.
    validate=Action(run=lambda _: None, timeout_s=10),
)
