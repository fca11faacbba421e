"""Receives and loads database dumps on a far server, and saves its databases before they are replaced.

The caller must hold the lock of the far server's state (`FarState.locked`).
"""

import os
import time
from contextlib import suppress

from hamail.admin.local_databases import Database
from hamail.admin.mail_store import databases, room, sql_scripts
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.system.errors import HamailError, SetupError
from hamail.system.stored_records import EssentialRecord

BACKUPS = "/var/backups/hamail"

_DATABASE = EssentialRecord(Database, "Remove it. The next dump from the main site writes it again", makes_folder=True)


def _open_privately(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


class Dumps:
    """The database dumps that a far server receives.

    A dump is loaded only when it is whole, and a takeover repeats an unfinished load.
    """

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._part_file = state.folder / "dump.part"
        self._whole_file = state.folder / "dump.sql"
        self._loading_file = state.folder / "loading"  # It names the database that is being loaded.

    def receive(self, offset: int, data: bytes, database: Database | None) -> None:
        """Store a part of a dump. The last part comes with its database."""
        if database and "/" in database.name:  # Files are named after it.
            raise SetupError(f"{database.name!r} is not the name of a database")
        with open(self._part_file, "ab", opener=_open_privately) as file:
            if offset not in (0, file.tell()):
                raise SetupError("two dumps of a database were sent at the same time")
            file.truncate(offset)
            room.require(self._state.folder, len(data), "for the dump of a database")
            file.write(data)
            if database is None:
                return
            file.flush()
            os.fsync(file.fileno())
        self.finish_load()  # The previous dump may be that of another database.
        record = self._state.folder / f"{database.name}.database"
        if not record.exists():  # The first load replaces what this machine had before it became a far server.
            self._keep(database, "before-far")
        self._part_file.replace(self._whole_file)
        _DATABASE.write(record, database)
        _DATABASE.write(self._loading_file, database)
        self._load()

    def finish_load(self) -> bool:
        """Repeat a load that was interrupted. Return False if a database is still incomplete."""
        with suppress(HamailError, FileNotFoundError):
            self._load()
        return not self._loading_file.exists()

    def _load(self) -> None:
        database = _DATABASE.require(self._loading_file)
        sql_scripts.server(database.kind, database.parameters).load(self._whole_file)
        self._loading_file.unlink()

    def keep_databases(self) -> None:
        """Save the present content of the databases, which the next dumps will replace."""
        for file in self._state.folder.glob("*.database"):
            self._keep(_DATABASE.require(file), "far")

    def _keep(self, database: Database, prefix: str) -> None:
        folder = self._state.machine.path(BACKUPS)
        folder.mkdir(0o700, parents=True, exist_ok=True)
        target = folder / f"{prefix}-{database.name}-{int(time.time())}.sql"
        databases.dump(database.kind, database.parameters, target, lambda _: None)
