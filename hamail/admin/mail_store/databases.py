"""Finds the databases that a group's mail needs, and dumps them to files.

Backups and the far copy use these dumps. Such a database usually holds the accounts and aliases.
"""

import hashlib
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamail.admin.local_databases import Database, all_running_databases, database_from_resource
from hamail.admin.mail_store import sql_scripts
from hamail.admin.mail_store.room import Allowance
from hamail.admin.mail_store.store import Progress, Store
from hamail.services.companions.local_servers import DRIVERS
from hamail.services.docker.members import DATABASE_SERVERS
from hamail.services.shared_settings.shared_files import FILE_FINDERS
from hamail.system import processes
from hamail.system.errors import HamailError, SetupError
from hamail.system.programs import read_head


class NeededDatabase(NamedTuple):
    """A database that the group's mail depends on, and where its data is kept."""

    database: Database
    place: str  # "replicated" by hamail, on the "storage" under another agent, or on each "node" for itself.


def live_folders(store: Store) -> list[Path]:
    """Return the data folders of the database servers that run on the storage.

    A server's data folder is found as its working directory. Those in containers are saved as files instead.
    """
    servers = (process for program in DATABASE_SERVERS for process in processes.named(program))
    folders = {Path(processes.working_directory(process)) for process in servers}
    return sorted(folder for folder in folders if store.holds(folder))


def _is_used_for_mail(store: Store, kind: str) -> bool:
    """True if a mail service's configuration names this kind of database, as in "mysql:…" or "driver = mysql"."""
    places = [str(place) for place in store.places]
    setting = re.compile(rf"(?m)^[^#\n]*(\b{DRIVERS[kind]}:|driver\s*=\s*{DRIVERS[kind]})")
    for service, files_of in FILE_FINDERS.items():
        for config in store.machine_configs(service):
            if any(setting.search(read_head(file)) for file in files_of(config, places)):
                return True
    return False


def needed_databases(store: Store, live: list[Path]) -> list[NeededDatabase]:
    """Return the databases that the group needs. `live` is the result of `live_folders`."""
    needed = []
    for resource in store.group.resources:
        replicated = database_from_resource(resource)
        if replicated:
            needed.append(NeededDatabase(replicated, "replicated"))
    for database in all_running_databases():
        with suppress(HamailError, OSError):  # If its folder is on the storage, the backup reports it.
            server = sql_scripts.server(database.kind, database.parameters)
            if server.is_replicated:
                continue
            if server.folder in live:
                needed.append(NeededDatabase(database, "storage"))
            elif _is_used_for_mail(store, database.kind):
                needed.append(NeededDatabase(database, "node"))
    return needed


def dump(kind: str, parameters: dict[str, str], file: Path, progress: Progress, *, may_borrow: bool = False) -> str:
    """Dump a database server to `file`, and return the dump's SHA-256."""
    return write_script(sql_scripts.server(kind, parameters).script(), file, progress, may_borrow=may_borrow)


def write_script(script: Iterable[bytes], file: Path, progress: Progress, *, may_borrow: bool = False) -> str:
    """Write a dump durably, and return its SHA-256. A dump that fails leaves no file.

    With `may_borrow`, which is for the dump of a snapshot, the file may use part of the disk's reserve (see `room`).
    """
    draft = file.with_suffix(".part")
    digest = hashlib.sha256()
    file.parent.mkdir(0o700, exist_ok=True)
    # A part may be written if either allowance covers it. The second one differs only with `may_borrow`.
    allowances = [Allowance(file.parent, borrow=False), Allowance(file.parent, borrow=may_borrow)]
    try:
        with open(draft, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as output:
            for part in script:
                if not any(allowance.covers(len(part)) for allowance in allowances):
                    raise SetupError(f"the disk of {file.parent} has too little free space")
                progress(f"Dumping the database {file.stem}")
                output.write(part)
                digest.update(part)
            output.flush()
            os.fsync(output.fileno())
        draft.rename(file)
    finally:
        draft.unlink(missing_ok=True)
    return digest.hexdigest()
