"""What the nodes know about jobs and backups. Times are Unix milliseconds, and 0 means never.

A job is a task that runs on a schedule on the active node. That node reports on its jobs, backups and far copy to the
others, so that every node can show them in the status and raise alerts. The copier is the process that keeps the far
copy up to date.
"""

from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.base import GroupName, ResourceName
from hamail.core.model.thresholds import Threshold


class JobFailure(Struct, frozen=True, kw_only=True):
    error: str = ""  # Why the last run failed; empty if it succeeded.
    since_ms: int = 0


class DropAdvice(Struct, frozen=True, kw_only=True):
    """The users who are affected by a sharp drop in the amount of mail. All fields are empty if that is not known."""

    users: tuple[str, ...] = ()  # The first few of those who have lost mail.
    users_total: int = 0
    targets: tuple[str, ...] = ()  # The users and "@DOMAIN"s to restore. It is empty if only a full restore helps.
    before_ms: int = 0  # If later backups lack the mail too, a time before the drop.
    moved_to: tuple[str, ...] = ()  # If new mailboxes have as much mail as has vanished, their domains or users.


class BackupFacts(Struct, frozen=True, kw_only=True):
    """The backups in one repository, and the last restore test."""

    every_ms: int  # The interval between two backups.
    expected_ms: int  # When the backups were set up.
    good_ms: int = 0  # When the newest good backup began.
    kept: int = 0  # The number of backups in the repository.
    oldest_ms: int = 0  # The time of the oldest one.
    tested_ms: int = 0  # When a restore was last tested. The next three fields are the result of that test.
    test_error: str = ""
    test_users: int = 0
    test_mails: int = 0
    restore_ms: int = 0  # How long a full restore is expected to take; 0 if that is unknown.
    # What the newest good backup holds; 0 if it has not recorded that.
    users: int = 0
    mails: int = 0
    size_bytes: int = 0
    # Each of these texts is empty if there is nothing to report.
    lacking: str = ""  # Mail that Dovecot serves, but that the newest backup lacks.
    damage: str = ""  # What is damaged in the repository.
    drop: str = ""  # A sharp drop in the amount of mail, which nobody has accepted.
    drop_advice: DropAdvice = DropAdvice()
    running: str = ""  # The present step of a backup, with its progress.
    held_bytes: int = 0  # The space on the storage that only the snapshot and set-aside mail take.


# A value of `FarFacts.good_ms` with which the copier withdraws the time that it reported earlier.
INCOMPLETE = -1


class FarMode(Enum):
    """What a far server is doing. A takeover goes through the modes from COPY to SERVING, in this order."""

    UNKNOWN = auto()  # The far server has not answered yet.
    COPY = auto()  # It receives copies, and serves nobody.
    COPY_IN_TAKEOVER = auto()  # It has recorded a takeover, but is still a copy.
    CLOSED_IN_TAKEOVER = auto()  # It receives no copies any more, and does not serve yet.
    SERVING_IN_TAKEOVER = auto()  # It serves, but later steps of the takeover are missing.
    SERVING = auto()
    CLOSED_IN_MERGE = auto()  # It serves nobody while a merge brings its last mail home.

    @property
    def serves(self) -> bool:
        return self in (FarMode.SERVING_IN_TAKEOVER, FarMode.SERVING)

    @property
    def is_closed(self) -> bool:
        return self in (FarMode.CLOSED_IN_TAKEOVER, FarMode.CLOSED_IN_MERGE)

    @property
    def has_taken_over(self) -> bool:
        """True if the far server is no longer a copy, so that it may have mail that the main site lacks."""
        return self.serves or self.is_closed

    @property
    def is_in_takeover(self) -> bool:
        return self in (FarMode.COPY_IN_TAKEOVER, FarMode.CLOSED_IN_TAKEOVER, FarMode.SERVING_IN_TAKEOVER)


class FarFacts(Struct, frozen=True, kw_only=True):
    """The state of a far copy, which is a copy of the mail on a server at another site."""

    server: str = ""
    expected_ms: int = 0  # When it was set up.
    # All mail that was acknowledged before this time is there, except the `queued` mails. The copier reports 0 if it
    # knows no such time yet, and INCOMPLETE if an earlier one no longer holds.
    good_ms: int = 0
    users: int = 0
    waiting: int = 0  # The users whose changes are not yet copied.
    syncs: int = 0  # How often the present copier has synced a user.
    queued: int = 0  # The deferred and held mails in Postfix's queue, which is not copied.
    ownerless: str = ""  # A folder with mail that belongs to no user, and is therefore not copied.
    error: str = ""
    # Each of these is empty if there is nothing to report.
    lacking: str = ""  # Mail that Dovecot serves, but that cannot be copied.
    drop: str = ""  # A sharp drop in the amount of mail, whose mail the copy holds.
    drop_advice: DropAdvice = DropAdvice()
    failing: list[str] = []  # A line for each user who cannot be copied, with the cause.
    left_over: str = ""  # Folders on the far server with mail of users whom the main site no longer has.
    differences: str = ""  # The files of the mail services that differ there, and wait for a manual sync.
    unfit: str = ""  # Why the far server would not serve after a takeover.
    tested_ms: int = 0  # When that was last tested.
    cannot_alert: str | None = None  # Why it could not report a silent main site. None until that has been tested.
    dovecot: str = ""  # The version of the far server's Dovecot, if both sides are new enough to report it.
    # The next three fields are how `mode` is stored and sent. Other code reads only `mode`.
    taken_over: bool | None = None  # None until the far server has answered.
    closed: bool | None = None  # True if it serves nobody, within a takeover or at the end of a merge.
    takeover_unfinished: bool = False
    merge_unfinished: bool = False  # A merge goes through several modes, so it is none of its own.
    merge_running: bool = False
    ports_closed: bool = False  # True if the main site keeps clients out, so that they use only the far server.

    @property
    def mode(self) -> FarMode:
        if self.taken_over is None:
            return FarMode.UNKNOWN
        if not self.taken_over:
            return FarMode.COPY_IN_TAKEOVER if self.takeover_unfinished else FarMode.COPY
        if self.closed:
            return FarMode.CLOSED_IN_TAKEOVER if self.takeover_unfinished else FarMode.CLOSED_IN_MERGE
        return FarMode.SERVING_IN_TAKEOVER if self.takeover_unfinished else FarMode.SERVING

    def with_mode_of(self, other: "FarFacts") -> "FarFacts":
        """Return these facts with the far server's takeover and merge state taken from `other`."""
        return replace(
            self,
            taken_over=other.taken_over,
            closed=other.closed,
            takeover_unfinished=other.takeover_unfinished,
            merge_unfinished=other.merge_unfinished,
            merge_running=other.merge_running,
        )

    def after(self, old: "FarFacts") -> "FarFacts":
        """Return this report of the copier, with its unknown values filled in from the previous report `old`."""
        new = replace(self, expected_ms=old.expected_ms, good_ms=max(0, self.good_ms or old.good_ms))
        if not self.tested_ms:  # A copier that has just started has no result of its own yet.
            new = replace(new, unfit=self.unfit or old.unfit, tested_ms=old.tested_ms)
        if self.cannot_alert is None:
            new = replace(new, cannot_alert=old.cannot_alert)
        if self.mode is FarMode.UNKNOWN:  # Without an answer, it is not known that a merge still runs.
            return replace(new.with_mode_of(old), merge_running=False, lacking=self.lacking or old.lacking)
        return new


class JobReport(Struct, frozen=True, kw_only=True):
    """The last known state of a hamail:job, hamail:backup or hamail:far resource."""

    group: GroupName
    resource: ResourceName
    seen_ms: int = 0  # When the active node last confirmed the report. Of two reports, the later one counts.
    complete: bool = False  # False if the active node could not read all of it then, and has kept older parts.
    unreported: bool = False  # True if complete reports have been missing for long, although the group was running.
    failure: JobFailure = JobFailure()
    backup: BackupFacts | None = None  # None for a job that makes no backups.
    far: FarFacts | None = None


class JobView(JobReport, frozen=True, kw_only=True):
    """A job's report as the status shows it."""

    unit: str = ""  # The systemd unit of a hamail:job.
    current: bool = False  # False if the report may be outdated.
    limits: Threshold = Threshold()  # The limits for the age of the newest good backup.
