"""Stores the list of users whom a merge has left for later.

The far server still has mail of theirs that the main site lacks, so the copier leaves them alone.
"""

from collections.abc import Mapping

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import link
from hamail.system.stored_records import EssentialRecord

FILE = "unmerged.json"

_REASONS = EssentialRecord(dict[str, str], "Remove it, and run: hamailctl far merge")


def unmerged_users(store: Store) -> dict[str, str]:
    """Return why each listed user is not merged. Raises SetupError if the list is damaged, as anyone may be on it."""
    return _REASONS.read(link.folder_path(store) / FILE) or {}


def save_unmerged_users(store: Store, reasons: Mapping[str, str]) -> None:
    _REASONS.write(link.own_folder(store) / FILE, dict(reasons))
