"""Builds the alerts about jobs, backups and restore tests, and the readings for the age of backups."""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from hamail.core.model.alerts import Alert, make_alert, with_next_step
from hamail.core.model.backup_reports import DOUBTFUL
from hamail.core.model.base import DAY_MS
from hamail.core.model.jobs import BackupFacts, JobReport, JobView
from hamail.core.model.state import ClusterState, Phase, Severity
from hamail.core.model.status import GroupView, Status
from hamail.core.model.thresholds import DAY_S, Limit, Reading, Threshold
from hamail.core.wording.render import format_rough_duration, format_time, format_two_units
from hamail.monitoring.alerts import thresholds
from hamail.monitoring.alerts.backup_reports import doubtful_report_alerts, last_report_is_doubtful
from hamail.monitoring.far_copies import far_alerts

TEST_OVERDUE_MS = 8 * DAY_MS
# An alert on the left is left out, without being resolved, while the same resource has an alert on the right.
COVERED_BY = {
    "job-failed": ("backup-overdue", "far-copy-behind", "far-copy-active"),
    "restore-test-overdue": ("backup-overdue", "restore-test-failed", "job-failed"),
}


def age_limits(report: JobReport, everything: Iterable[JobReport], given: Threshold | None) -> Threshold:
    """Return the limits for the age of a repository's newest backup. `given` is backup_age in [thresholds].

    That key does not apply to a group's slower repository if its schedule could never meet it.
    """
    if report.backup is None:
        return Threshold()
    every_ms = report.backup.every_ms
    if given is not None:
        slower = any(o.group == report.group and o.backup and o.backup.every_ms < every_ms for o in everything)
        first = given.warning or given.critical
        if not (slower and first and first.amount * 1000 <= every_ms):
            return given
    warning_ms = min(3 * every_ms, every_ms + DAY_MS)
    limits_ms = (warning_ms, max(DAY_MS, 2 * warning_ms))
    warning, critical = (Limit(format_two_units(ms).replace(" ", ""), ms / 1000) for ms in limits_ms)
    return Threshold(warning, critical)


def backup_age(job: JobView, backup: BackupFacts, at_ms: int) -> Reading:
    """Return the age of the newest good backup or, if there has never been one, the time since the set-up."""
    age_s = abs(at_ms - (backup.good_ms or backup.expected_ms)) // 1000  # A date in the future must not look fresh.
    where = "" if backup.good_ms else thresholds.NEVER
    reading = Reading(measure="backup_age", value=age_s, group=job.group, resource=job.resource, where=where)
    return thresholds.with_level(reading, job.limits, thresholds.level_of(reading, job.limits))


def age_readings(state: ClusterState, jobs: Sequence[JobView], at_ms: int) -> list[Reading]:
    """Return the ages of the last drill, of the last `backup done`, and of each repository's newest backup."""
    found = thresholds.backup_and_drill_ages(state, at_ms)
    if last_report_is_doubtful(state, jobs):
        found = [replace(age, where=DOUBTFUL) if age.measure == "backup_age" else age for age in found]
    elif _replaces_reports(state, jobs, at_ms):
        found = [reading for reading in found if reading.measure != "backup_age"]
    return found + [backup_age(job, job.backup, at_ms) for job in jobs if job.backup]


def _replaces_reports(state: ClusterState, jobs: Sequence[JobView], at_ms: int) -> bool:
    """True if hamail's own backups have taken the place of the tool that ran `backup done`.

    If that tool went on reporting beside them, its silence raises the alert for a week.
    """
    since_ms = {job.group: job.backup.expected_ms for job in jobs if job.backup}
    others = (r for group in state.spec.groups.values() if group.name not in since_ms for r in group.resources)
    if not since_ms or any(r.agent.lower().endswith(":filesystem") for r in others):
        return False
    limits = thresholds.threshold_of(state.spec.thresholds, "backup_age")
    limit = limits.critical or limits.warning
    silent_s = (at_ms - state.backup_ms) / 1000
    return state.backup_ms <= min(since_ms.values()) or silent_s > (limit.amount if limit else 0) + 7 * DAY_S


def job_alerts(status: Status) -> Iterator[Alert]:
    yield from doubtful_report_alerts(status)
    for group in status.groups:
        step = _step_to_resume(group, status)
        for job in (job for job in status.jobs if job.group == group.name):
            found = {alert.name: alert for alert in _alerts_of(job, group, status)}
            shown = (a for a in found.values() if found.keys().isdisjoint(COVERED_BY.get(a.name, ())))
            yield from (with_next_step(alert, step or alert.next_step) for alert in shown)


def _step_to_resume(group: GroupView, status: Status) -> str:
    """Return the next step if the group's jobs cannot run at all, or else ""."""
    scopes = [""] if status.maintenance.on else []
    scopes += [f" --group {group.name}"] if group.policy and group.policy.maintenance else []
    scopes += [f" --node {node.name}" for node in status.nodes if node.name == group.owner and node.maintenance]
    if scopes:
        return f"no job runs during maintenance; to end it: hamailctl maintenance off{scopes[0]}"
    if group.phase is Phase.ACTIVE:
        return ""
    return f"no job runs while the group is down: hamailctl {'start' if group.stopped else 'why'} {group.name}"


def _alerts_of(job: JobView, group: GroupView, status: Status) -> Iterator[Alert]:
    subject = f"{job.group}/{job.resource}"
    backup = job.backup
    error = job.failure.error
    at_ms = status.at_ms
    run = f"hamailctl backup run --group {job.group} --repository {job.resource}"
    command = f"journalctl -u {job.unit or f'hamail-job-{job.group}:{job.resource}'}"

    def alert(name: str, text: str, **more: str) -> Alert:
        words = {"node": group.owner or "", "group": job.group, "resource": job.resource, "command": command} | more
        return make_alert(name, subject, text, **words)

    if error:
        yield alert("job-failed", f"{subject} has been failing since {format_time(job.failure.since_ms)}: {error}")
    elif job.unreported and job.resource not in group.troubles and group.resources.get(job.resource) != "failed":
        text = f"it is not known whether {subject} works: its record is missing or cannot be read"
        yield alert("job-failed", text, command=run if backup else "journalctl -u hamail-executor")
    if job.far:
        yield from far_alerts(subject, job.far, status, node=group.owner or "", group=job.group, command=command)
    if backup is None:
        return
    known = "" if job.current else " known"
    if (age := backup_age(job, backup, at_ms)).level:
        time = format_rough_duration(int(age.value) * 1000)
        text = f"the last{known} good backup in {subject} is {time} old"
        text = text if backup.good_ms else f"{subject} has had no{known} good backup since its set-up {time} ago"
        text += f" (limit {age.limit})" + (f": {error}" if error else "")
        found = make_alert("backup-overdue", subject, text)
        yield replace(found, severity=Severity(age.level), next_step=f"on {group.owner}: {run}")
    untested_ms = abs(at_ms - (backup.tested_ms or backup.expected_ms))
    if backup.test_error:
        text = f"the restore test of {subject} failed at {format_time(backup.tested_ms)}: {backup.test_error}"
        yield alert("restore-test-failed", text)
    # A test needs a new backup, so a repository that gets one less often than weekly has more time.
    if untested_ms >= max(TEST_OVERDUE_MS, backup.every_ms + DAY_MS):
        text = f"{subject} has had no{known} restore test in {format_rough_duration(untested_ms)}"
        yield alert("restore-test-overdue", text)
