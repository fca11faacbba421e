"""Remembers the last report of each job and backup.

Unlike other readings, these reports never expire: a backup does not become good because nothing is heard of it. Every
node passes on all that it knows, and keeps a copy on its disk for the case that all nodes restart.

A "far copy" is a copy of the mail on a server at another site. It reports like a backup.
"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from msgspec.structs import asdict, replace

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import BackupFacts, FarFacts, JobFailure, JobReport, JobView
from hamail.core.model.state import ClusterState, Phase
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.monitoring.alerts.jobs import age_limits
from hamail.system.stored_records import HintRecord
from hamail.system.text.durations import parse_duration

CONFIRM_MS = 60_000  # An unchanged report gets a new time at this interval.
CURRENT_MS = 180_000  # A report counts as outdated this long after it was confirmed.
UNREPORTED_MS = 600_000  # A monitored job counts as unreported after this long without a current report.
DEFAULT_INTERVAL_MS = 3_600_000  # This is assumed for a backup whose `every` is missing or invalid.
CALENDAR_INTERVAL_MS = 86_400_000  # This is assumed for a backup with `at`, until its agent reports the real gap.

JobKey = tuple[str, str]  # The names of the group and of the resource.

_REPORTS = HintRecord(tuple[JobReport, ...], durable=False)


class ConfiguredJob(NamedTuple):
    unit: str  # The job's systemd unit, if it has one.
    # A stand-in until the agent sends its first report, so that a backup that never runs still becomes overdue.
    first_report: JobReport


def _configured_jobs(state: ClusterState) -> dict[JobKey, ConfiguredJob]:
    """Return all jobs, backups and far copies in the configuration."""
    jobs = {}
    for group in state.spec.groups.values():
        parts = GroupParts(group)
        for resource in group.resources:
            report = JobReport(group=group.name, resource=resource.name)
            if resource in parts.backups:
                backup = BackupFacts(every_ms=_interval_ms(resource), expected_ms=state.config.applied_at_ms)
                report = replace(report, backup=backup)
            elif resource == parts.far_copy:
                far = FarFacts(server=resource.parameters.get("server", ""), expected_ms=state.config.applied_at_ms)
                report = replace(report, far=far)
            elif resource not in parts.jobs:
                continue
            jobs[group.name, resource.name] = ConfiguredJob(resource.parameters.get("unit", ""), report)
    return jobs


def _interval_ms(backup: ResourceSpec) -> int:
    if backup.parameters.get("at"):
        return CALENDAR_INTERVAL_MS
    try:
        return parse_duration(backup.parameters.get("every", ""))
    except ValueError:
        return DEFAULT_INTERVAL_MS


class JobReports:
    """The newest known report of each job, backup and far copy in the cluster."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._saved = _REPORTS.read(file) or ()
        self._unsaved = asyncio.Event()
        self._known = {(report.group, report.resource): report for report in self._saved}
        # For each job, the last time at which its report was current, or at which none could be expected.
        self._silent_since_ms: dict[JobKey, int] = {}

    def all(self) -> tuple[JobReport, ...]:
        return tuple(self._known.values())

    def learn(self, reports: Iterable[JobReport], at_ms: int) -> None:
        """Store those of a peer's reports that are newer.

        `at_ms` is the time now. A report's `seen_ms` in the future comes from a wrong clock. Such a report is not
        stored, and if one is known already, any other report replaces it.
        """
        latest_ms = at_ms + CONFIRM_MS
        for report in reports:
            key = (report.group, report.resource)
            known = self._known.get(key)
            known_ms = known.seen_ms if known and known.seen_ms <= latest_ms else 0
            if known_ms < report.seen_ms <= latest_ms:
                self._known[key] = report

    def update(
        self,
        state: ClusterState,
        failures: dict[JobKey, JobFailure],
        backups: dict[JobKey, BackupFacts],
        at_ms: int,
        fars: Mapping[JobKey, FarFacts] = MappingProxyType({}),  # The facts about far copies.
    ) -> bool:
        """Add what this node's agents report, and forget removed resources. Return True if a report has changed."""
        before = self._known
        self._known = {}
        for key, job in _configured_jobs(state).items():
            report = before.get(key)
            # Start afresh if the resource is new, or if its name now stands for a different job.
            if report is None or not _has_same_subject(report, job.first_report):
                report = job.first_report
            if key in failures or key in backups:
                report = _updated(report, failures.get(key), backups.get(key), fars.get(key), at_ms)
            is_current = _is_current(report, at_ms)
            # The silence does not count while the report is current, the job is new, or no monitor runs for it.
            if is_current or key not in before or not _is_monitored(state, report.group):
                self._silent_since_ms[key] = at_ms
            silent_ms = at_ms - self._silent_since_ms.setdefault(key, at_ms)
            is_unreported = not is_current and (report.unreported or silent_ms > UNREPORTED_MS)
            self._known[key] = replace(report, unreported=is_unreported)
        if self.all() != self._saved:
            self._unsaved.set()
        return self._known != before

    async def keep_saving(self) -> None:
        """Write each change to the disk. This is a task of its own, so that a slow disk holds up no readings."""
        while True:
            await self._unsaved.wait()
            self._unsaved.clear()
            reports = self.all()
            with suppress(OSError):
                await asyncio.to_thread(_REPORTS.write, self._file, reports)
                self._saved = reports

    def views(self, state: ClusterState, at_ms: int) -> tuple[JobView, ...]:
        configured = _configured_jobs(state)
        reports = {key: self._known.get(key, job.first_report) for key, job in configured.items()}
        return tuple(
            JobView(
                **asdict(report),
                unit=configured[key].unit,
                current=_is_current(report, at_ms),
                limits=age_limits(report, reports.values(), state.spec.thresholds.get("backup_age")),
            )
            for key, report in sorted(reports.items())
        )


def _has_same_subject(report: JobReport, other: JobReport) -> bool:
    """False if the resource's name now stands for another kind of job, or for a copy on another far server."""
    if report.far and other.far:
        return report.far.server == other.far.server
    if report.far or other.far:
        return False
    return (report.backup is None) == (other.backup is None)


def _is_monitored(state: ClusterState, group: str) -> bool:
    return state.group(group).phase is Phase.ACTIVE and not maintenance_reason(state, group)


def _is_current(report: JobReport, at_ms: int) -> bool:
    return report.complete and abs(at_ms - report.seen_ms) < CURRENT_MS


def _updated(
    old: JobReport, failure: JobFailure | None, backup: BackupFacts | None, far: FarFacts | None, at_ms: int
) -> JobReport:
    """Return the report with the agent's new facts. Its time advances if it has changed, or after CONFIRM_MS."""
    new = replace(old, complete=failure is not None, failure=failure or old.failure)
    if old.backup:
        if backup is None or _is_record_lost(old.backup, backup):
            new = replace(new, complete=False)
        else:
            expected_ms = min(backup.expected_ms, old.backup.expected_ms)
            new = replace(new, backup=replace(backup, expected_ms=expected_ms))
    if far and old.far and far.server == old.far.server:
        new = replace(new, far=far.after(old.far))
    if abs(at_ms - old.seen_ms) >= CONFIRM_MS:
        return replace(new, seen_ms=at_ms)
    if new == old:
        return old
    return replace(new, seen_ms=max(at_ms, old.seen_ms + 1))


def _is_record_lost(old: BackupFacts, new: BackupFacts) -> bool:
    """True if a backup's record is suddenly empty. That must neither end an alert nor restart the count."""
    had_results = bool(old.good_ms or old.tested_ms)
    has_results = bool(new.good_ms or new.tested_ms)
    return had_results and not has_results
