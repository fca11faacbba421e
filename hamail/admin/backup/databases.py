"""Puts dumps of the databases into a backup, and verifies and loads them."""

import hashlib
from pathlib import Path

from hamail.admin.backup.manifest import DUMPS, FOLDER, Dump, Manifest
from hamail.admin.mail_store import sql_scripts
from hamail.admin.mail_store.databases import dump as dump  # noqa: PLC0414 - A restore imports it from here.
from hamail.admin.mail_store.databases import live_folders as live_folders  # noqa: PLC0414
from hamail.admin.mail_store.databases import needed_databases
from hamail.admin.mail_store.store import Progress, Store
from hamail.core.wording.render import format_bytes
from hamail.system import safe_walk
from hamail.system.errors import HamailError, SetupError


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
