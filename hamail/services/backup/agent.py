"""The resource agent hamail:backup, which is a job that runs `hamailctl backup run`."""

import sys
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.services.backup import settings
from hamail.services.backup.readings import describe_lacking, one_line, report_backup, report_job
from hamail.services.job import scheduler
from hamail.services.mail import drops

RETRY_S = 300


class Stored(Struct, frozen=True):
    record: settings.BackupRecord
    drop: str


def _read(mount: Path, resource: str) -> Stored:
    """The answer of a child process has a limited size, so only what `status` shows is kept of the long texts."""
    record = settings.load_record(mount, resource)
    record.lacking = [describe_lacking(record.lacking)] if record.lacking else []
    record.lacking_since = {}
    record.test_warnings = []
    record.test_error = one_line(record.test_error)
    record.damage = one_line(record.damage)
    drop = drops.current(mount)
    return Stored(record, drop.describe() if drop else "")


def monitor(call: Call) -> Code | None:
    if call.probe:
        return scheduler.probe(call)
    job = scheduler.job_of(call)
    policy = settings.read_policy({name: str(value) for name, value in call.values.items()})
    try:
        stored = scheduler.read_from_storage(job, lambda: _read(Path(job.mounts[0]), job.name), Stored)
    except Failure as failure:
        report_job(call, failure.reason, scheduler.up_since(job))
        return None
    backups = stored.record
    hamailctl = str(Path(sys.executable).with_name("hamailctl"))
    command = [hamailctl, "backup", "run", "--scheduled", f"--group={job.group}", f"--repository={job.name}"]
    job = replace(job, command=command, every_s=policy.every_s, retry_s=RETRY_S)
    record = scheduler.advance(call, job, backups.good_at)
    # A run also ends with 1 if it has done all its work and only mail is lacking, which has an alert of its own.
    only_lacks_mail = backups.lacking and backups.good_at >= record.began_at and not backups.blocked_since
    report_job(call, "" if only_lacks_mail else record.error, record.failing_since)
    report_backup(call, policy, backups, record.added_at, stored.drop)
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
