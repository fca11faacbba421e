"""Stores the list of the mail services' files that differ on the far server, and wait for a manual sync.

The list lies on the storage, so that the copier, `hamailctl sync` and the next active node all share it.
"""

from collections.abc import Iterable

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import link
from hamail.system.stored_records import RebuildableRecord

FILE = "unsent-files.json"

_PATHS = RebuildableRecord(list[str])  # Each sync with the far server finds them again.


def read(store: Store) -> list[str]:
    return _PATHS.read(link.folder_path(store) / FILE) or []


def note(store: Store, paths: Iterable[str]) -> None:
    """Record the files that wait for a manual sync. The caller has the lock of the sync with the far server."""
    listed = sorted(set(paths))
    if listed != read(store):
        _PATHS.write(link.own_folder(store) / FILE, listed)
