"""Builds the alerts about jobs, backups and restore tests, and the readings for the age of backups.

A job is a resource that runs on a schedule on the active node. Each backup repository is one, and so is a far copy. A
reading is a measured value with its limits. Backups by the administrator's own tool are known only from its reports
with `hamailctl backup done`.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from hamail.core.model.alerts import Alert, with_next_step, with_plan
from hamail.core.model.backup_reports import DOUBTFUL
from hamail.core.model.base import DAY_MS
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import BackupFacts, JobReport, JobView
from hamail.core.model.state import ClusterState, Phase, Severity
from hamail.core.model.status import GroupView, Status
from hamail.core.model.thresholds import DAY_S, Limit, Reading, Threshold
from hamail.core.wording.render import format_rough_duration, format_time, format_two_units, quote
from hamail.monitoring.alerts import thresholds
from hamail.monitoring.alerts.backup_reports import doubtful_report_alerts, first_backup_alerts, last_report_is_doubtful
from hamail.monitoring.alerts.kinds import make_alert
from hamail.monitoring.alerts.lost_mail import lost_mail_alerts
from hamail.monitoring.alerts.maintenance import step_to_end_for
from hamail.monitoring.far_copies import far_alerts
from hamail.system.text.shell import shell_words

TEST_OVERDUE_MS = 8 * DAY_MS  # A repository without a restore test for this long raises an alert.
# Maps an alert to the alerts that cover it. While the same subject has one of those, the covered alert is not shown,
# although it does not count as resolved.
COVERED_BY = {
    "job-failed": ("backup-overdue", "far-copy-behind", "far-copy-active"),
    "mail-lost": ("mail-dropped",),
    "restore-test-failed": ("backup-damaged",),
    "restore-test-overdue": ("backup-overdue", "restore-test-failed", "job-failed"),
}


def age_limits(report: JobReport, all_reports: Iterable[JobReport], configured: Threshold | None) -> Threshold:
    """Return the limits for the age of a repository's newest backup. `configured` is backup_age in [thresholds].

    If a group has several repositories, that setting does not apply to one whose backups are too rare to ever meet it.
    """
    if report.backup is None:
        return Threshold()
    every_ms = report.backup.every_ms
    if configured is not None:
        schedules = [other.backup.every_ms for other in all_reports if other.backup and other.group == report.group]
        is_slower = any(other_ms < every_ms for other_ms in schedules)
        first_limit = configured.warning or configured.critical
        is_out_of_reach = first_limit is not None and first_limit.amount * 1000 <= every_ms
        if not (is_slower and is_out_of_reach):
            return configured
    # By default, warn after three intervals, but at the latest a day after a backup was due.
    warning_ms = min(3 * every_ms, every_ms + DAY_MS)
    critical_ms = max(DAY_MS, 2 * warning_ms)
    return Threshold(_limit(warning_ms), _limit(critical_ms))


def _limit(duration_ms: int) -> Limit:
    return Limit(format_two_units(duration_ms).replace(" ", ""), duration_ms / 1000)


def backup_age(job: JobView, backup: BackupFacts, at_ms: int) -> Reading:
    """Return the age of the newest good backup or, if there has never been one, the time since the set-up."""
    age_s = abs(at_ms - (backup.good_ms or backup.expected_ms)) // 1000  # A date in the future must not look fresh.
    where = "" if backup.good_ms else thresholds.NEVER
    reading = Reading(measure="backup_age", value=age_s, group=job.group, resource=job.resource, where=where)
    return thresholds.with_level(reading, job.limits, thresholds.level_of(reading, job.limits))


def age_readings(state: ClusterState, jobs: Sequence[JobView], at_ms: int) -> list[Reading]:
    """Return the ages of the last drill, of the last `backup done`, and of each repository's newest backup."""
    readings = thresholds.backup_and_drill_ages(state, at_ms)
    if last_report_is_doubtful(state, jobs):
        readings = [replace(age, where=DOUBTFUL) if age.measure == "backup_age" else age for age in readings]
    elif _own_backups_replace_reports(state, jobs, at_ms):
        readings = [reading for reading in readings if reading.measure != "backup_age"]
    return readings + [backup_age(job, job.backup, at_ms) for job in jobs if job.backup]


def _own_backups_replace_reports(state: ClusterState, jobs: Sequence[JobView], at_ms: int) -> bool:
    """True if hamail's own backups have taken the place of the tool that ran `backup done`.

    If the tool's last report (`state.backup_ms`) is older than hamail's backups, the tool counts as replaced at once.
    If the tool has reported since then, it counts as replaced only when its next report is a week overdue.
    """
    # For each group that hamail backs up, when those backups were set up.
    since_ms = {job.group: job.backup.expected_ms for job in jobs if job.backup}
    without_backups = [group for group in state.spec.groups.values() if group.name not in since_ms]
    # The tool is still needed if hamail makes no backups, or leaves out a group that has storage.
    if not since_ms or any(GroupParts(group).file_systems for group in without_backups):
        return False
    if state.backup_ms <= min(since_ms.values()):
        return True
    limits = thresholds.threshold_of(state.spec.thresholds, "backup_age")
    limit = limits.critical or limits.warning
    limit_s = limit.amount if limit else 0
    silent_s = (at_ms - state.backup_ms) / 1000
    return silent_s > limit_s + 7 * DAY_S


def job_alerts(status: Status) -> Iterator[Alert]:
    yield from first_backup_alerts(status)
    yield from doubtful_report_alerts(status)
    for group in status.groups:
        jobs = [job for job in status.jobs if job.group == group.name]
        yield from lost_mail_alerts(group, status)
        for job in jobs:
            alerts_by_name = {alert.name: alert for alert in _alerts_of(job, group, status)}
            for name, alert in alerts_by_name.items():
                is_covered = any(other in alerts_by_name for other in COVERED_BY.get(name, ()))
                if not is_covered:
                    yield _with_obstacle(alert, group, status)


def _with_obstacle(alert: Alert, group: GroupView, status: Status) -> Alert:
    """Return the alert, with another plan and next step if maintenance or a stop keeps all jobs from running."""
    is_owner_in_maintenance = any(node.name == group.owner and node.maintenance for node in status.nodes)
    is_group_in_maintenance = group.policy and group.policy.maintenance
    if status.maintenance.on or is_group_in_maintenance or is_owner_in_maintenance:
        plan = "hamail runs no job during maintenance"
        step = step_to_end_for(group, status)
    elif group.phase is not Phase.ACTIVE:
        plan = f"hamail runs no job while {group.name} is down"
        step = f"hamailctl {'start' if group.stopped else 'why'} {group.name}"
    else:
        return alert
    return with_next_step(with_plan(alert, plan), step)


def _subject(job: JobView) -> str:
    return f"{job.group}/{job.resource}"


def _backup_command(job: JobView) -> str:
    return f"hamailctl backup run --group {job.group} --repository {job.resource}"


def _alerts_of(job: JobView, group: GroupView, status: Status) -> Iterator[Alert]:
    subject = _subject(job)
    unit = job.unit or f"hamail-job-{job.group}:{job.resource}"
    owner = group.owner or "the active node"
    make = partial(make_alert, node=owner, group=job.group, resource=job.resource)
    log_command = f"journalctl -u {shell_words(unit)}"
    has_other_alert = job.resource in group.troubles or group.resources.get(job.resource) == "failed"
    if job.failure.error:
        why = f"the job has been failing since {format_time(job.failure.since_ms)} with {quote(job.failure.error)}"
        yield make("job-failed", subject, why, command=log_command)
    elif job.unreported and not has_other_alert:
        command = _backup_command(job) if job.backup else "journalctl -u hamail-executor"
        yield make("job-failed", subject, "the record of the job is missing or cannot be read", command=command)
    if job.far:
        yield from far_alerts(subject, job.far, status, partial(make, command=log_command))
    if job.backup:
        yield from _backup_alerts(job, job.backup, status.at_ms, owner)


def _backup_alerts(job: JobView, backup: BackupFacts, at_ms: int, owner: str) -> Iterator[Alert]:
    make = partial(make_alert, node=owner, group=job.group, resource=job.resource)
    subject = _subject(job)
    known = "" if job.current else " known"  # Without a current report, the texts speak of the last known backup.
    age = backup_age(job, backup, at_ms)
    if age.level:
        duration = format_rough_duration(int(age.value) * 1000)
        why = f"the last{known} good backup is {duration} old"
        if not backup.good_ms:
            why = f"there has been no{known} good backup since the set-up {duration} ago"
        why += f" (limit {age.limit})"
        if job.failure.error:
            why += f"; the last run failed with {quote(job.failure.error)}"
        impact = f"a restore from {subject} would lack recent mail"
        plan = "hamail tries again with the next backup"
        step = f"on {owner}, run {_backup_command(job)}"
        alert = make("backup-overdue", subject, why, impact=impact, plan=plan, step=step)
        yield replace(alert, severity=Severity(age.level))
    if backup.damage:
        yield make("backup-damaged", subject, f"the repository is damaged ({quote(backup.damage)})")
    if backup.lacking:
        yield make("backup-lacks-mail", subject, f"the newest backup is incomplete ({quote(backup.lacking)})")
    if backup.test_error:
        why = f"the restore test failed at {format_time(backup.tested_ms)} with {quote(backup.test_error)}"
        yield make("restore-test-failed", subject, why)
    # A test needs a new backup, so a repository that gets one less often than weekly has more time.
    untested_ms = abs(at_ms - (backup.tested_ms or backup.expected_ms))
    if untested_ms >= max(TEST_OVERDUE_MS, backup.every_ms + DAY_MS):
        why = f"there has been no{known} restore test in {format_rough_duration(untested_ms)}"
        yield make("restore-test-overdue", subject, why)
