"""Coordinates a full restore with the far copy.

The restore leaves a note on the storage, and so does the copier if the storage has gone back in another way. The copier
pauses until the restore has ended. The note stays until `restore_watch` has seen each unit's first state after it.
"""

import secrets
from contextlib import suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store.store import Store
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import link
from hamail.disaster_recovery.far_copy.history.format import KEPT_DAYS
from hamail.services.dovecot.uid_raise import LAST_RAISE
from hamail.system.disk import RealDisk, read_own_file, write_atomically
from hamail.system.errors import SetupError
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.stored_records import EssentialRecord, RebuildableRecord, UnusableRecord

NOTE = "restored.json"
STAMP = "rollback-stamp"  # The last `_rollback_stamp` that the copier has seen. It is empty if any will do.
RELEASED_RECORD = "record.json"  # hamail 0.5.0 has stored that stamp here.


class RestoreNote(Struct, frozen=True, kw_only=True):
    stamp: str  # A random value that distinguishes one restore from the next.
    exact: bool  # True if newer mail stays in the far server's history, instead of coming back.


class _ReleasedRecord(Struct):
    rollback: str = ""


_NOTE = EssentialRecord(RestoreNote, remedy="")  # A damaged one counts as a restore that is not exact.
_RELEASED = RebuildableRecord(_ReleasedRecord)


def _note_file(store: Store) -> Path:
    return link.folder_path(store) / NOTE


def note_restore(store: Store, *, exact: bool) -> None:
    """Leave the note that tells the copier of a full restore. Call this before the mail changes.

    It needs neither the far server nor its key, and can be repeated. The note is also left without a far copy, because
    a rebuilt cluster may be given its old far server again.
    """
    link.own_folder(store)
    note = RestoreNote(stamp=secrets.token_hex(8), exact=exact)
    _NOTE.write(_note_file(store), note)


def note_merge(store: Store) -> None:
    """Make a pending restore count as not exact, because a merge brings the newer far mail home.

    Whatever the main site lacks after that is lost, and the restore does not explain it. A merge also raises the UIDs,
    which must not be taken for a rollback.
    """
    write_atomically(RealDisk(), link.own_folder(store) / STAMP, b"")
    note = pending_restore(store)
    if note is not None and note.exact:
        _NOTE.write(_note_file(store), replace(note, exact=False))


def describe_for_plan(group: GroupSpec, *, exact: bool) -> list[str]:
    """Return the actions that a restore's plan lists for the far copy. There are none if the group has no far copy."""
    resource = GroupParts(group).far_copy
    if resource is None:
        return []
    server = resource.parameters["server"]
    if exact:
        search = "hamailctl restore USER --since TIME"
        return [f"leave the newer mail in the history on {server}, where {search} finds it for {KEPT_DAYS} days"]
    return [f"afterwards, bring the mail that only the far copy on {server} has back into the mailboxes"]


def warn_of_replaced_settings(group: GroupSpec) -> list[str]:
    """Return the warning for the plan of a restore that replaces whole accounts, if the group has a far copy."""
    resource = GroupParts(group).far_copy
    if resource is None:
        return []
    return [
        f"Only mail comes back from the far copy. If {resource.parameters['server']} has newer Sieve scripts, ACLs, "
        "IMAP metadata or subscriptions, the restored ones replace them. "
        f"Its history keeps the newer ones for {KEPT_DAYS} days."
    ]


def advice_after_restore(store: Store) -> list[str]:
    """Return what the administrator must still do. A new disk lacks the key for the far server."""
    resource = GroupParts(store.group).far_copy
    if resource is None or (link.folder_path(store) / link.KNOWN_HOSTS).exists():
        return []
    server = resource.parameters["server"]
    command = f"hamailctl far add {server} --group {store.group.name}"
    return [f"The far copy may have newer mail, but the storage lacks its key. To fetch that mail, run: {command}"]


def pending_restore(store: Store) -> RestoreNote | None:
    """Return the note of a restore that the far copy has not yet followed completely."""
    try:
        return _NOTE.read(_note_file(store))
    except UnusableRecord:
        return RestoreNote(stamp="damaged", exact=False)


def _rollback_stamp(store: Store) -> str:
    """Return a text that changes whenever the storage has gone back to older data, as after `copies use`."""
    raises = [read_own_file(mount / LAST_RAISE, 20) or b"" for mount in store.mounts]
    return ascii(raises)


def _last_stamp(store: Store) -> str:
    folder = link.folder_path(store)
    with suppress(FileNotFoundError):
        return (folder / STAMP).read_text(errors="replace")
    released = _RELEASED.read(folder / RELEASED_RECORD)
    return released.rollback if released else ""


def notice_rollback(store: Store, *, has_taken_over: bool) -> None:
    """Treat older data like a restore, so that the newer mail comes home. After a takeover, the merge does that."""
    stamp = _rollback_stamp(store)
    last = _last_stamp(store)
    if last not in ("", stamp) and not has_taken_over:
        note = pending_restore(store)
        note_restore(store, exact=note is not None and note.exact)
    if last != stamp or not (link.folder_path(store) / STAMP).exists():
        write_atomically(RealDisk(), link.own_folder(store) / STAMP, stamp.encode())


def is_restore_unfinished(store: Store) -> bool:
    return (store.mounts[0] / RESTORE_JOURNAL).exists()


def require_finished(store: Store) -> None:
    if is_restore_unfinished(store):
        raise SetupError("nothing is copied until the full restore has ended")


def forget_restore(store: Store, followed: RestoreNote) -> None:
    if pending_restore(store) == followed:
        _note_file(store).unlink(missing_ok=True)
