"""Describes a store's users and public folders for the manifest, and notes the places that a backup would lack.

This runs at the start of each backup. The store is a group's storage together with its mail services, and the manifest
is the file that describes a backup's contents. A place is a folder or file that holds mail.
"""

import glob
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.user_list import find_accounts
from hamail.disaster_recovery.backup.manifest import FOLDER, MANIFEST, Manifest
from hamail.disaster_recovery.backup.overwritten import notes
from hamail.disaster_recovery.set_aside import entries
from hamail.services.dovecot.mailbox_paths import INDEX_IS_CACHE
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, Dovecot, User, mail_places, printable, public_folders
from hamail.services.mail.drops import NOBODY
from hamail.system import safe_walk
from hamail.system.host import is_below
from hamail.system.programs import ProgramError
from hamail.system.real_paths import real_path
from hamail.system.stored_records import RebuildableRecord

SET_ASIDE = "set-aside mail"  # In a manifest, this stands in the place of a user's name.

LAST_MANIFEST = RebuildableRecord(Manifest, durable=False)


def describe_users(store: Store, manifest: Manifest) -> None:
    """Add the users who have a mailbox, and the public folders, to the manifest.

    A mailbox that is wholly outside the backup is left out of it. If no mailbox is complete, the backup is not good.
    """
    _list_users(store, manifest)
    manifest.public = public_folders(manifest.users)
    shared_patterns = {pattern for user in manifest.users.values() for pattern in user.shared}
    left_out = {name: _mail_left_out(manifest, user) for name, user in manifest.mailboxes().items()}
    for name, user in manifest.mailboxes().items():
        for path in left_out[name]:
            note_place(store, manifest, name, path)
        # A mailbox of which no part is in the backup is removed from the manifest.
        if left_out[name] and not any(is_in_backup(manifest, str(place)) for place in mail_places(user)):
            manifest.public.pop(name, None)
            removed_user = manifest.users.pop(name, None)
            if removed_user and name in manifest.lacking:
                manifest.outside[name] = left_out[name][0]
    names = {name for name, user in manifest.users.items() if not user.is_suspended} | manifest.outside.keys()
    # If every active user lacks some mail, the backup as a whole is not good.
    if names and names <= manifest.lacking.keys():
        example = manifest.lacking[min(names)][0]
        manifest.problems.append(f"no mailbox is wholly on the storage. {example}".rstrip("."))
    for sentence in entries.stranded_mail(store.mounts):
        manifest.note_lacking(SET_ASIDE, sentence)
    for loss in notes.open_losses(store.mounts[0]):
        manifest.note_lacking(notes.LACKING, loss.describe())
    # The shared namespaces may lead to further mail, which belongs to none of the listed users.
    noted_paths = {path for paths in left_out.values() for path in paths}
    for pattern in sorted(shared_patterns):
        for path in map(real_path, glob.glob(pattern)):  # noqa: PTH207 - The pattern is absolute.
            if path not in noted_paths and _has_mail_outside(manifest, path):
                note_place(store, manifest, NOBODY, path)


def note_missed_places(store: Store, manifest: Manifest) -> None:
    """Note the mail that a single server has on other disks than the group's, unless it is noted as a user's."""
    for doubt in store.found.doubts:
        manifest.note_lacking(NOBODY, printable(f"The backup may lack some mail folders: {doubt}."))
    noted = " ".join(manifest.all_lacking())
    for path in map(str, store.found.elsewhere):
        if f" {path}" not in noted and _has_mail_outside(manifest, path):
            note_place(store, manifest, NOBODY, path)


def _list_users(store: Store, manifest: Manifest) -> None:
    """Put the store's users into the manifest. If Dovecot answers no lookups, use those of the last snapshot."""
    earlier = last_manifest(store).users
    try:
        accounts = find_accounts(store, earlier)
    except ProgramError as error:
        manifest.users = {name: user for name, user in earlier.items() if any(map(Path.exists, mail_places(user)))}
        if all(Dovecot(file).has_static_users for file in store.configs("dovecot")):
            return  # A static user database can never list its users, so this is no fault.
        if earlier:
            manifest.note_lacking(NOBODY, f"{error}. So the backup may lack the mail of new users.")
        else:
            manifest.problems.append(str(error))
        return
    manifest.users = accounts.users
    manifest.listing_problem = accounts.listing_problem


def note_place(store: Store, manifest: Manifest, name: str, path: str) -> None:
    """Note that the mail in a real path is not backed up, unless that is the business of another group's backups."""
    if not any(is_below(path, str(mount)) for mount in store.other_mounts):
        manifest.note_lacking(name, manifest.describe_place(name, printable(path)))


def is_in_backup(manifest: Manifest, path: str) -> bool:
    return manifest.storage.holds(path) or any(is_below(path, folder) for folder in manifest.files)


def last_manifest(store: Store) -> Manifest:
    """Return the manifest of the last snapshot, or an empty one."""
    return LAST_MANIFEST.read(store.mounts[0] / FOLDER / MANIFEST) or Manifest.of(store)


def _has_mail_outside(manifest: Manifest, path: str) -> bool:
    with suppress(OSError):
        return not is_in_backup(manifest, path) and bool(safe_walk.survey(Path(path), queue=False).personal)
    return False


def _mail_left_out(manifest: Manifest, user: User) -> list[str]:
    """Return the places outside the backup that have some of the user's mail."""
    left_out = [str(place) for place in mail_places(user) if _has_mail_outside(manifest, str(place))]
    for path in _other_parts_of_dbox(user):
        if not is_in_backup(manifest, path) and safe_walk.has_content(Path(path)):
            left_out.append(path)
    return left_out


def _other_parts_of_dbox(user: User) -> list[str]:
    """Mail in mdbox or sdbox is incomplete without its index, its alternative storage and its attachments."""
    spaces = [space for space in user.namespaces if space["mail_driver"] not in INDEX_IS_CACHE]
    paths = []
    for space in spaces:
        paths += [space[key] for key in ("mail_alt_path", "mail_index_path") if key in space]
    if spaces and ATTACHMENTS in user.settings:
        paths.append(user.settings[ATTACHMENTS])
    return paths
