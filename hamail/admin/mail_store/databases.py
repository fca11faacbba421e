"""Finds the databases that a group's mail needs, and dumps them to files."""

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store import sql_scripts
from hamail.admin.mail_store.store import Progress, Store, spare_bytes
from hamail.admin.setup.databases import Database, all_running_databases, database_from_resource
from hamail.services.mail.shared_files import FILE_FINDERS
from hamail.system import processes
from hamail.system.errors import HamailError, SetupError
from hamail.system.programs import read_head

DRIVERS = {"postgresql": "pgsql", "mariadb": "mysql"}  # The names that Postfix and Dovecot use for them.
SERVER_PROGRAMS = ("postgres", "mariadbd", "mysqld")


def live_folders(store: Store) -> list[Path]:
    """Return the data folders of the database servers that run on the storage. A server works in its data folder."""
    found = (processes.find(pid) for pid in processes.all_pids() if processes.name_of(pid) in SERVER_PROGRAMS)
    folders = {Path(processes.working_directory(process)) for process in found if process}
    return sorted(folder for folder in folders if any(map(folder.is_relative_to, store.mounts)))


def _is_used_for_mail(store: Store, kind: str) -> bool:
    mounts = [str(mount) for mount in store.mounts]
    files = (
        file for name, find in FILE_FINDERS.items() for config in store.configs(name) for file in find(config, mounts)
    )
    setting = re.compile(rf"(?m)^[^#\n]*(\b{DRIVERS[kind]}:|driver\s*=\s*{DRIVERS[kind]})")
    return any(setting.search(read_head(file)) for file in files)


def needed_databases(store: Store, live: list[Path]) -> list[tuple[Database, str]]:
    """Return each database that the group needs, and its place: "replicated", "storage" or "node"."""
    found = [(one, "replicated") for one in map(database_from_resource, store.group.resources) if one]
    for one in all_running_databases():
        with suppress(HamailError, OSError):  # If its folder is on the storage, `dump_all` reports it.
            server = sql_scripts.server(one.kind, one.parameters)
            if not server.is_replicated and (server.folder in live or _is_used_for_mail(store, one.kind)):
                found.append((one, "storage" if server.folder in live else "node"))
    return found


def dump(kind: str, parameters: dict[str, str], file: Path, progress: Progress) -> str:
    """Write a dump durably, and return its SHA-256. A dump that fails leaves no file."""
    draft = file.with_suffix(".part")
    digest = hashlib.sha256()
    file.parent.mkdir(0o700, exist_ok=True)
    try:
        with open(draft, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as output:
            for part in sql_scripts.server(kind, parameters).script():
                if len(part) > spare_bytes(file.parent):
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
