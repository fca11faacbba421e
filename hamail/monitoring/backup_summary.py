"""Describes a group's backups for `status` and the status page, and compares them with [objectives]."""

from collections.abc import Iterator

from hamail.core.model.jobs import BackupFacts
from hamail.core.model.status import Status
from hamail.core.wording.render import format_rough_duration, format_time, format_two_units


def backup_details(group: str, status: Status) -> Iterator[tuple[str, str]]:
    """Yield two rows of a label and a text for each repository, and one for the objectives."""
    for job in (job for job in status.jobs if job.group == group):
        if (backup := job.backup) is None:
            continue
        text = "none yet" if job.current else "none is known"
        if backup.good_ms:
            text = f"{format_rough_duration(max(1000, abs(status.at_ms - backup.good_ms)))} old"
            text += f"; {backup.kept:,} kept, back to {format_time(backup.oldest_ms)[:10]}" if backup.oldest_ms else ""
            text = text if job.current and status.quorum else f"last known: {text}"
        yield job.resource if job.resource.startswith("backup") else f"backup {job.resource}", text
        if backup.good_ms or backup.tested_ms:
            yield "", _describe_test(backup, status.at_ms)
    if results := [f"{what}: {verdict}" for _, what, verdict in compare_objectives(group, status)]:
        yield "objectives", "; ".join(results)


def _describe_test(backup: BackupFacts, at_ms: int) -> str:
    if not backup.tested_ms:
        return "not tested yet"
    ago = format_rough_duration(max(1000, at_ms - backup.tested_ms))
    if backup.test_error:
        return f"the restore test FAILED {ago} ago"
    users, mails = (
        f"{n:,} {noun}{'s' * (n != 1)}" for n, noun in ((backup.test_users, "user"), (backup.test_mails, "mail"))
    )
    time = f"; a full restore would take about {format_two_units(_rounded(backup.restore_ms))}"
    return f"tested {ago} ago: {users}, {mails} read{time if backup.restore_ms else ''}"


def _rounded(estimate_ms: int) -> int:
    """Round an estimate up to whole minutes, or to whole seconds if it is shorter."""
    return estimate_ms + -estimate_ms % (60_000 if estimate_ms > 60_000 else 1000)


def compare_objectives(group: str, status: Status) -> Iterator[tuple[str, str, str]]:
    """Yield the key, a description and the verdict of each objective for backups. The best repository counts."""
    backups = [job.backup for job in status.jobs if job.group == group and job.backup]
    ages_ms = [abs(status.at_ms - backup.good_ms) for backup in backups if backup.good_ms]
    times_ms = [backup.restore_ms for backup in backups if backup.restore_ms and not backup.test_error]
    for key, what, limit_ms, measured_ms in (
        ("backup_age", "a backup at most {} old", status.objectives.backup_age_ms, ages_ms),
        ("restore_time", "a full restore within {}", status.objectives.restore_time_ms, times_ms),
    ):
        if backups and limit_ms:
            waited = key == "backup_age" and any(status.at_ms - backup.expected_ms > limit_ms for backup in backups)
            missed = min(measured_ms) > limit_ms if measured_ms else waited
            verdict = "MISSED" if missed else "met" if measured_ms else "not known"
            yield key, what.format(format_two_units(limit_ms)), verdict
