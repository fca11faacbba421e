"""The journal of a full restore. It is on the storage, from just before the first change until mail runs again."""

from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.repository import Backup
from hamail.system.errors import SetupError
from hamail.system.holds import RESTORE_JOURNAL

WORK = Path(RESTORE_JOURNAL).parent.name  # Each mount point has this folder for what is unpacked and set aside.
UNPACKED = "unpacked"


class Journal(Struct, kw_only=True):
    backup: Backup
    manifest: Manifest
    repository: str  # The name of its resource.
    stamp: str  # The name of the folder in WORK for the data that is set aside.
    queue: bool = False  # True if the backup's queued mail is put on hold.
    overwrite: bool = False  # True if the administrator has given up the present data.
    untouched: list[str] = []  # The folders of queues and of running databases.
    discarded: bool = False  # True once --overwrite has deleted the present mail.
    unpacked: bool = False
    loading: bool = False  # True once the databases are being replaced.
    loaded: bool = False  # True once mail and databases are complete.
    uses_mark: bool = False  # False in a journal of hamail 0.3.0, which did not mark the storage (see `system.holds`).


def read_journal(mount: Path) -> Journal | None:
    file = mount / RESTORE_JOURNAL
    try:
        return msgspec.json.decode(file.read_bytes(), type=Journal)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise SetupError(f"{file} is damaged: {error}", "Remove it, and start the restore again") from None
