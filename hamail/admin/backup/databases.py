"""Chooses the databases that belong into a backup, dumps them to files, and loads such files into the primary."""

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path

from hamail.admin.backup import sql_scripts
from hamail.admin.backup.manifest import DUMPS, FOLDER, Dump, Manifest
from hamail.admin.mail_store.store import Progress, Store, spare_bytes
from hamail.admin.setup.databases import Database, all_running_databases, database_from_resource
from hamail.admin.sync.server import LISTS
from hamail.core.wording.render import format_bytes
from hamail.system import processes, safe_walk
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
    files = (file for name, find in LISTS.items() for config in store.configs(name) for file in find(config, mounts))
    setting = re.compile(rf"(?m)^[^#\n]*(\b{DRIVERS[kind]}:|driver\s*=\s*{DRIVERS[kind]})")
    return any(setting.search(read_head(file)) for file in files)


def needed_databases(store: Store, live: list[Path]) -> list[tuple[Database, str]]:
    """Return each database that the group needs, and its place (see `Dump`)."""
    found = [(one, "replicated") for one in map(database_from_resource, store.group.resources) if one]
    for one in all_running_databases():
        with suppress(HamailError, OSError):  # If its folder is on the storage, `dump_all` reports it.
            server = sql_scripts.server(one.kind, one.parameters)
            if not server.is_replicated and (server.folder in live or _is_used_for_mail(store, one.kind)):
                found.append((one, "storage" if server.folder in live else "node"))
    return found


def dump_all(store: Store, manifest: Manifest, progress: Progress) -> list[Path]:
    """Dump each database into DUMPS, and note the dump or its failure in the manifest.

    Return the databases' own folders, which must stay out of the backup.
    """
    folder = store.mounts[0] / FOLDER / DUMPS
    live = live_folders(store)
    known = []
    with safe_walk.open_folder(folder.parent) as parent:
        safe_walk.remove(parent, DUMPS)
    for one, place in needed_databases(store, live):
        file = folder / f"{one.name}.sql"
        try:
            known.append(sql_scripts.server(one.kind, one.parameters).folder)
            sha256 = dump(one.kind, one.parameters, file, progress)
        except (HamailError, OSError) as error:
            manifest.problems.append(f"{one.title} could not be dumped: {error}")
            continue
        agent = f"hamail:{one.kind}"
        parameters = one.parameters
        manifest.dumps.append(
            Dump(resource=one.name, agent=agent, file=file.name, sha256=sha256, parameters=parameters, place=place)
        )
    for path in (path for path in live if path not in known):
        manifest.problems.append(f"a database server runs in {path}, and hamail cannot dump it")
    return live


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


def verify(one: Dump, folder: Path) -> None:
    """Raise SetupError unless the folder has the dump exactly as it was made."""
    file = folder / one.file
    if not file.is_file():
        raise SetupError(f"the backup lacks the dump of the database {one.resource}")
    with file.open("rb") as content:
        if hashlib.file_digest(content, "sha256").hexdigest() != one.sha256:
            raise SetupError(f"the dump of the database {one.resource} is damaged")


def load(one: Dump, folder: Path, progress: Progress) -> None:
    """Replace the databases and accounts that are in the dump. The server's other databases stay as they are."""
    file = folder / one.file
    progress(f"Loading the database {one.resource} ({format_bytes(file.stat().st_size)})")
    sql_scripts.server(one.kind, one.parameters).load(file)
