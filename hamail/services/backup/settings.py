"""The parameters of hamail:backup, the name of its secret, and the record that its runs keep on the mail disk."""

import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct

from hamail.ocf.parameters import PREFIX, Kind, Parameter, absolute_path, parse
from hamail.services.backup.names import FIRST as FIRST  # noqa: PLC0414 - Others import it from here.
from hamail.services.base import records
from hamail.services.job import intervals
from hamail.system import locks
from hamail.system.stored_records import RebuildableRecord
from hamail.system.text.durations import parse_interval

AGENT_NAME = "hamail:backup"
SECRETS = Path("/etc/hamail/secrets")
# The default number of backups to keep for each period.
TIERS = {"hourly": 48, "daily": 30, "weekly": 0, "monthly": 12, "yearly": 0}


def _paths_problem(text: str) -> str:
    try:
        paths = shlex.split(text)
    except ValueError:
        return "has a quotation mark that is not closed"
    for path in paths:
        if problem := absolute_path(path):
            return problem
    return ""


PARAMETERS = (
    Parameter(name="every", short="Time between backups", default="1h", check=intervals.interval_problem),
    Parameter(
        name="at",
        short="When to make backups, instead of `every`",
        long=f"{intervals.AT_EXAMPLES} "
        "The alert for overdue backups goes by the longest gap between two of these times.",
    ),
    *(
        Parameter(name=tier, short=f"Number of {tier} backups to keep", kind=Kind.INTEGER, default=str(kept), minimum=0)
        for tier, kept in TIERS.items()
    ),
    Parameter(
        name="expire",
        short="Remove old backups",
        long="Set this to false for an append-only repository, from which another machine removes the old backups.",
        kind=Kind.BOOLEAN,
        default="true",
    ),
    Parameter(
        name="also",
        short="More paths to back up",
        long="They must be absolute.",
        check=_paths_problem,
    ),
)


class Policy(Struct, frozen=True, kw_only=True):
    """The parsed parameters of a backup resource: when to back up, what to keep, and what else to include."""

    at: str
    every_s: float  # With `at`, this is taken to be a day. Only the agent works out the real gaps.
    tiers: dict[str, int]  # How many backups to keep for each period, such as "daily".
    expire: bool  # True if hamail removes old backups.
    also: list[str]  # Further paths to back up.


def read_policy(parameters: Mapping[str, str]) -> Policy:
    """Parse the parameters of a backup resource. Raises BadParameter."""
    values = parse(PARAMETERS, {PREFIX + name: value for name, value in parameters.items()})
    return Policy(
        at=str(values["at"]),
        every_s=parse_interval("1d" if values["at"] else str(values["every"])) / 1000,
        tiers={tier: int(values[tier]) for tier in TIERS},
        expire=bool(values["expire"]),
        also=shlex.split(str(values["also"])),
    )


def secret_file(resource: str) -> Path:
    """Return the file with the repository's address and password. cluster.toml cannot point to any other file."""
    return SECRETS / (resource if resource.startswith(FIRST) else f"{FIRST}-{resource}")


def setup_command(resource: str) -> str:
    """Return the command that completes the set-up of a repository."""
    if resource == FIRST:
        return "hamailctl backup setup"
    return f"hamailctl backup setup --name {resource}"


class BackupRecord(Struct, kw_only=True):
    """What is known about one repository. Times are Unix times, and 0 means never."""

    good_at: float = 0  # When the newest good backup began.
    unconfirmed_since: float = 0  # Since when runs have been saving backups without a known result.
    kept: int = 0  # The number of good backups.
    oldest_at: float = 0  # When the oldest backup that is kept began.
    expired_at: float = 0  # When old backups were last removed.
    pruned_at: float = 0  # When their space was last freed.
    blocked_since: float = 0  # Since when old backups could not be removed.
    tested_at: float = 0  # When the last restore test ended, whether or not it passed.
    test_error: str = ""
    tests_passed: int = 0  # This chooses the users and the part of the repository for the next test.
    tests_failed: int = 0
    test_again: list[str] = []  # The users for whom the last test has failed. The next test reads them again.
    users_failing_since: float = 0  # Since when the test has failed only for some users, while others have passed.
    test_users: int = 0
    test_mails: int = 0
    restore_s: float = 0  # How long a full restore would take, estimated from the last test or drill.
    # What the newest good backup holds. These are None until a backup has counted its mail.
    users: int | None = None
    mails: int | None = None
    size_bytes: int | None = None
    lacking: list[str] = []  # The mail that Dovecot serves and the newest backup lacks.
    lacking_since: dict[str, float] = {}  # Since when each item in the manifest's `lacking` has been lacking.
    damage: str = ""  # What is damaged in the repository. A repair or a test that reads all data clears it.
    test_warnings: list[str] = []  # What the last test has found to be just as wrong in the live store.


_BACKUP_RECORD = RebuildableRecord(BackupRecord, own_file=True)


def _record_file(mount: Path, resource: str) -> Path:
    return mount / records.RECORDS / f"{resource}.backup.json"


def load_record(mount: Path, resource: str) -> BackupRecord:
    """Return the repository's record, or an empty one if it is missing or damaged.

    `mount` is the first of the group's mount points in alphabetical order.
    """
    return _BACKUP_RECORD.read(_record_file(mount, resource)) or BackupRecord()


def save_record(mount: Path, resource: str, record: BackupRecord) -> None:
    records.make_private_folder(mount / records.RECORDS)
    _BACKUP_RECORD.write(_record_file(mount, resource), record)


@contextmanager
def changing_record(mount: Path, resource: str) -> Iterator[BackupRecord]:
    """Yield the stored record, and save it after the block. The lock is short, so this never waits for an upload."""
    records.make_private_folder(mount / records.RECORDS)
    with locks.locked(mount / records.RECORDS, wait_s=records.RECORD_LOCK_WAIT_S):
        record = load_record(mount, resource)
        yield record
        save_record(mount, resource, record)
