"""Dumps a group's databases, and loads such dumps into the primary."""

from pathlib import Path

from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.store import Progress, Store


def dump_all(store: Store, manifest: Manifest, progress: Progress) -> list[Path]:
    """Dump each database into DUMPS, and note the dump or its failure in the manifest.

    Return the databases' own folders, which must stay out of the backup.
    """
    return []
