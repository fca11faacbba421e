"""Marks the length of Dovecot's restored logs, so that only the deletions after a full restore count as new ones.

A restored log also has the deletions from before its backup. Another restore may have brought such a mail back since.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hamail.disaster_recovery.restore.all_mail.journal import UNPACKED, WORK
from hamail.services.dovecot.mailboxes.expunges import Marks, mark_logs
from hamail.system.stored_records import RebuildableRecord

_MARKS = RebuildableRecord(Marks)  # Without them, no mail counts as deleted.


def _file(mounts: Sequence[Path]) -> Path:
    return mounts[0] / WORK / UNPACKED / "log-marks.json"


def mark(mounts: Sequence[Path]) -> None:
    """Save the present length of each log. Call this while Dovecot is stopped.

    If there is no room for the marks, no mail counts as deleted.
    """
    file = _file(mounts)
    file.unlink(missing_ok=True)
    with suppress(OSError):
        file.parent.mkdir(0o700, exist_ok=True)
        file.write_bytes(_MARKS.encode(mark_logs(mounts)))


def load(mounts: Sequence[Path]) -> Marks | None:
    """Return the saved marks, or None if they are missing or damaged."""
    return _MARKS.read(_file(mounts))
