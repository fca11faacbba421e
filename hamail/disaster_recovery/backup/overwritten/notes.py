"""What the storage records about overwritten mail: the open losses, and the backup that a full restore has put back.

`mount` is always the first of a group's mount points.
"""

import time
from pathlib import Path

from msgspec import Struct

from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.services.base.records import RECORDS, make_private_folder
from hamail.services.mail import losses
from hamail.services.mail.losses import Loss
from hamail.system.private_folders import is_private_folder
from hamail.system.stored_records import RebuildableRecord

CAUSE = "its files have been overwritten"  # The notes of loss are recognised by this, so it is a stored format.
LACKING = "overwritten mail"  # In a manifest's `lacking`, this stands in the place of a user's name.
RESTORED = "restored-backup.json"


class FullRestore(Struct, frozen=True, kw_only=True):
    at_ms: int
    backup_at_ms: int


_RESTORE = RebuildableRecord(FullRestore)  # Without it, later backups are compared too, which can only find more.


def open_losses(mount: Path) -> list[Loss]:
    """Return the losses of overwritten mail that are neither restored nor accepted."""
    return [loss for loss in losses.current(mount) if loss.cause == CAUSE]


def note_full_restore(mount: Path, backup: Backup) -> None:
    """Record that the storage now descends from this backup, and not from those that were made after it."""
    restore = FullRestore(at_ms=round(time.time() * 1000), backup_at_ms=backup.at_ms)
    make_private_folder(mount / RECORDS)
    _RESTORE.write(mount / RECORDS / RESTORED, restore)


def last_full_restore(mount: Path) -> FullRestore | None:
    return _RESTORE.read(mount / RECORDS / RESTORED) if is_private_folder(mount / RECORDS) else None
