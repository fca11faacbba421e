"""Saves the progress of an unfinished merge on the main site's storage, for its next attempt."""

import hashlib
import shutil
from collections.abc import Iterable, Set
from pathlib import Path

from msgspec import Struct

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import link, restores
from hamail.disaster_recovery.far_copy.protocol import MailId
from hamail.services.base.records import make_private_folder
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.stored_records import RebuildableRecord

FOLDER = "merging"
RESTORE = "restore"  # The file with the stamp of the full restore that was pending when the merge began.


class Origins(Struct, kw_only=True):
    """What a user's mail was like before the merge, so that the merge can find the duplicates that it creates."""

    here: set[tuple[str, str]] = set()  # The mails that only this side had, by the GUIDs of folder and mail.
    there: set[tuple[str, str]] = set()
    copies: dict[str, int] = {}  # The mails that a user has had several times in one folder, by GUID.
    listings: int = 0  # How often both sides have been listed.
    # For each mail that is copied or gets a new UID, by GUID, the number of listings before the first one that had it.
    first_seen: dict[str, int] = {}
    attributes: dict[str, dict[str, str]] = {}  # Those of each folder that is getting another GUID, by that GUID.

    def note_listing(self, changing: Iterable[MailId]) -> None:
        for mail in changing:
            self.first_seen.setdefault(mail.guid, self.listings)
        self.listings += 1

    def note_sync(self, before: Set[MailId], after: Set[MailId]) -> None:
        """Record the mails that a sync has removed or added.

        dsync may also renumber a mail that both sides have had from the beginning.
        """
        for mail in before - after:
            self.first_seen.setdefault(mail.guid, 0)
        self.note_listing(after - before)


class Survivors(Struct, frozen=True, kw_only=True):
    """The mails of each side that an attempt must not drop."""

    here: frozenset[MailId]
    there: frozenset[MailId]
    states: list[tuple[str, int]]  # The unit and the number of each state in the history that has them.


_ORIGINS = RebuildableRecord(Origins)
_SURVIVORS = RebuildableRecord(Survivors)


def _folder(store: Store) -> Path:
    return link.folder_path(store) / FOLDER


def _make_folder(store: Store) -> None:
    make_private_folder(link.own_folder(store) / FOLDER)


def _origins_file(store: Store, name: str) -> Path:
    return _folder(store) / hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()


def load_origins(store: Store, name: str) -> Origins | None:
    return _ORIGINS.read(_origins_file(store, name))


def save_origins(store: Store, name: str, origins: Origins) -> None:
    _make_folder(store)
    _ORIGINS.write(_origins_file(store, name), origins)


def forget_origins(store: Store, name: str) -> None:
    _origins_file(store, name).unlink(missing_ok=True)


def _survivors_file(store: Store, name: str) -> Path:
    return _origins_file(store, name).with_suffix(".survivors")


def load_survivors(store: Store, name: str) -> Survivors | None:
    return _SURVIVORS.read(_survivors_file(store, name))


def save_survivors(store: Store, name: str, survivors: Survivors) -> None:
    _make_folder(store)
    _SURVIVORS.write(_survivors_file(store, name), survivors)


def forget_survivors(store: Store, name: str) -> None:
    _survivors_file(store, name).unlink(missing_ok=True)


def note_beginning(store: Store) -> None:
    file = _folder(store) / RESTORE
    if not file.exists():
        restore = restores.pending_restore(store)
        _make_folder(store)
        write_atomically(RealDisk(), file, (restore.stamp if restore else "").encode())


def is_restored_since_beginning(store: Store) -> bool:
    """True if a full restore came after an earlier attempt, and may have brought back what that had deleted."""
    restore = restores.pending_restore(store)
    try:
        return restore is not None and (_folder(store) / RESTORE).read_text() != restore.stamp
    except FileNotFoundError:
        return False


def forget_all(store: Store) -> None:
    shutil.rmtree(_folder(store), ignore_errors=True)
