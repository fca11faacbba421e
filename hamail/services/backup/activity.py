"""Reads what the backups of a group are doing on this node, and how much space they hold. It never blocks.

A backup first takes a snapshot of hard links, which keeps deleted mail on the disk. A restore sets the mail that it
replaces aside in a folder. The program `tidy` regularly measures both, and frees what is no longer needed.
"""

from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from hamail.system import locks
from hamail.system.stored_records import HintRecord

RUN = Path("/run/hamail-backup")


class Tidied(Struct, frozen=True, kw_only=True):
    """The result of the last round of `hamail.disaster_recovery.backup.tidy`."""

    deleted_bytes: int = 0  # The deleted mail that only snapshots hold.
    took_s: float = 0  # How long it took to measure that.
    # The size of each entry of set-aside mail. An entry does not change, so it is measured once.
    set_aside_bytes: dict[str, int] = {}


TIDIED = HintRecord(Tidied, durable=False)


def turn_name(group: str, resource: str) -> str:
    """Return the name of the file in RUN that the backup to a repository keeps locked."""
    return f"{group}:repository:{resource}.lock"


def step_name(group: str, resource: str) -> str:
    """Return the name of the file in RUN that holds the current step of the backup to a repository."""
    return f"{group}:repository:{resource}.step"


def tidied_file(group: str) -> Path:
    return RUN / f"{group}:tidied.json"


def running(group: str, resource: str) -> str:
    """Return the present step of the backup to a repository, such as "Saving the backup: 40%", or "" if none runs."""
    with suppress(OSError):
        if locks.is_locked(RUN / turn_name(group, resource)):
            return (RUN / step_name(group, resource)).read_text(errors="replace")
    return ""


def last_tidied(group: str) -> Tidied:
    return TIDIED.read(tidied_file(group)) or Tidied()


def held_bytes(group: str) -> int:
    """Return the size of the deleted mail that only snapshots and set-aside folders keep on the group's storage."""
    tidied = last_tidied(group)
    return tidied.deleted_bytes + sum(tidied.set_aside_bytes.values())
