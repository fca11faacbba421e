"""Remembers the last report of each job and backup.

Unlike other readings, these reports never expire: a backup does not become good because nothing is heard of it. Every
node passes on all that it knows, and keeps a copy on its disk for the case that all nodes restart.
"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from types import MappingProxyType

import msgspec
from msgspec.structs import asdict, replace

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.jobs import BackupFacts, FarFacts, JobFailure, JobReport, JobView
from hamail.core.model.state import ClusterState, Phase
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.monitoring.alerts.jobs import age_limits
from hamail.registry import FAR_AGENT, JOB_AGENTS
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.text.durations import BadDuration, parse_duration

CONFIRM_MS = 60_000  # An unchanged report gets a new time at this interval.
CURRENT_MS = 180_000  # A report counts as outdated this long after it was confirmed.
UNREPORTED_MS = 600_000

JobKey = tuple[str, str]


def _configured(state: ClusterState) -> dict[JobKey, ResourceSpec]:
    resources = (((group.name, r.name), r) for group in state.spec.groups.values() for r in group.resources)
    return {key: r for key, r in resources if r.agent.endswith(JOB_AGENTS)}


def _first_report(key: JobKey, resource: ResourceSpec, state: ClusterState) -> JobReport:
    """Return the report for a resource whose agent has never reported, so that its backups can become overdue."""
    if resource.agent == FAR_AGENT:
        far = FarFacts(server=resource.parameters.get("server", ""), expected_ms=state.config.applied_at_ms)
        return JobReport(group=key[0], resource=key[1], far=far)
    if not resource.agent.endswith("hamail:backup"):
        return JobReport(group=key[0], resource=key[1])
    every_ms = 3_600_000
    with suppress(BadDuration):
        every_ms = parse_duration(resource.parameters.get("every", "1h"))
    backup = BackupFacts(every_ms=every_ms, expected_ms=state.config.applied_at_ms)
    return JobReport(group=key[0], resource=key[1], backup=backup)


class JobReports:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._saved: tuple[JobReport, ...] = ()
        with suppress(OSError, ValueError):
            self._saved = msgspec.json.decode(file.read_bytes(), type=tuple[JobReport, ...])
        self._unsaved = asyncio.Event()
        self._known = {(report.group, report.resource): report for report in self._saved}
        self._excused_ms: dict[JobKey, int] = {}  # When each report was last complete, or not to be expected.

    def all(self) -> tuple[JobReport, ...]:
        return tuple(self._known.values())

    def learn(self, reports: Iterable[JobReport], at_ms: int) -> None:
        """Take over those of a peer's reports that are newer. A time in the future comes from a wrong clock."""
        for report in reports:
            known = self._known.get(key := (report.group, report.resource))
            known_ms = known.seen_ms if known and known.seen_ms <= at_ms + CONFIRM_MS else 0
            if known_ms < report.seen_ms <= at_ms + CONFIRM_MS:
                self._known[key] = report

    def update(
        self,
        state: ClusterState,
        failures: dict[JobKey, JobFailure],
        backups: dict[JobKey, BackupFacts],
        at_ms: int,
        fars: Mapping[JobKey, FarFacts] = MappingProxyType({}),
    ) -> bool:
        """Add what this node's agents report, and forget removed resources. Return True if a report has changed."""
        before = self._known
        self._known = {}
        for key, resource in _configured(state).items():
            report = before.get(key)
            first = _first_report(key, resource, state)
            if report is None or _subject(report) != _subject(first):
                report = first
            if key in failures or key in backups:
                report = _updated(report, failures.get(key), backups.get(key), fars.get(key), at_ms)
            current = _is_current(report, at_ms)
            monitored = state.group(key[0]).phase is Phase.ACTIVE and not maintenance_reason(state, key[0])
            if current or not monitored or key not in before:
                self._excused_ms[key] = at_ms
            too_long = at_ms - self._excused_ms.setdefault(key, at_ms) > UNREPORTED_MS
            self._known[key] = replace(report, unreported=not current and (report.unreported or too_long))
        if self.all() != self._saved:
            self._unsaved.set()
        return self._known != before

    async def keep_saving(self) -> None:
        """Write each change to the disk. This is a task of its own, so that a slow disk holds up no readings."""
        while await self._unsaved.wait():
            self._unsaved.clear()
            with suppress(OSError):
                content = msgspec.json.encode(reports := self.all())
                await asyncio.to_thread(write_atomically, RealDisk(), self._file, content, durable=False)
                self._saved = reports

    def views(self, state: ClusterState, at_ms: int) -> tuple[JobView, ...]:
        configured = _configured(state)
        reports = {key: self._known.get(key) or _first_report(key, r, state) for key, r in configured.items()}
        return tuple(
            JobView(
                **asdict(report),
                unit=configured[key].parameters.get("unit", ""),
                current=_is_current(report, at_ms),
                limits=age_limits(report, reports.values(), state.spec.thresholds.get("backup_age")),
            )
            for key, report in sorted(reports.items())
        )


def _subject(report: JobReport) -> tuple[bool, str | None]:
    return report.backup is not None, report.far.server if report.far else None


def _is_current(report: JobReport, at_ms: int) -> bool:
    return report.complete and abs(at_ms - report.seen_ms) < CURRENT_MS


def _updated(
    old: JobReport, failure: JobFailure | None, backup: BackupFacts | None, far: FarFacts | None, at_ms: int
) -> JobReport:
    if backup and old.backup:
        # A record that is suddenly empty was lost. That must neither end an alert nor restart the count.
        lost = (old.backup.good_ms or old.backup.tested_ms) and not (backup.good_ms or backup.tested_ms)
        backup = None if lost else replace(backup, expected_ms=min(backup.expected_ms, old.backup.expected_ms))
    complete = failure is not None and (backup is not None or old.backup is None)
    new = replace(old, complete=complete, failure=failure or old.failure, backup=old.backup and (backup or old.backup))
    if far and old.far and far.server == old.far.server:
        new = replace(new, far=far.after(old.far))
    if abs(at_ms - old.seen_ms) >= CONFIRM_MS:
        return replace(new, seen_ms=at_ms)
    return old if new == old else replace(new, seen_ms=max(at_ms, old.seen_ms + 1))
