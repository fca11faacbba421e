"""What the nodes know about jobs and backups. Times are Unix milliseconds, and 0 means never."""

from msgspec import Struct

from hamail.core.model.base import GroupName, ResourceName
from hamail.core.model.thresholds import Threshold


class JobFailure(Struct, frozen=True, kw_only=True):
    error: str = ""  # Why the last run failed; empty if it succeeded.
    since_ms: int = 0


class BackupFacts(Struct, frozen=True, kw_only=True):
    """The backups in one repository, and the last restore test."""

    every_ms: int
    expected_ms: int  # When the backups were set up.
    good_ms: int = 0  # When the newest good backup began.
    kept: int = 0
    oldest_ms: int = 0
    tested_ms: int = 0
    test_error: str = ""
    test_users: int = 0
    test_mails: int = 0
    restore_ms: int = 0  # How long a full restore is expected to take; 0 if that is unknown.


class JobReport(Struct, frozen=True, kw_only=True):
    """The last known state of a hamail:job or hamail:backup resource."""

    group: GroupName
    resource: ResourceName
    seen_ms: int = 0  # When the active node last confirmed the report. Of two reports, the later one counts.
    complete: bool = False  # False if the active node could not read all of it then, and has kept older parts.
    unreported: bool = False  # True if complete reports have been missing for long, although the group was running.
    failure: JobFailure = JobFailure()
    backup: BackupFacts | None = None  # None for a job that makes no backups.


class JobView(JobReport, frozen=True, kw_only=True):
    unit: str = ""  # The systemd unit of a hamail:job.
    current: bool = False  # False if the report may be outdated.
    limits: Threshold = Threshold()  # The limits for the age of the newest good backup.
