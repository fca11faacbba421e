"""Describes a store's users for the manifest, and notes the mail that a backup would lack."""

from contextlib import suppress
from pathlib import Path

import msgspec

from hamail.admin.backup.manifest import FOLDER, MANIFEST, Manifest
from hamail.admin.mail_store.store import Store
from hamail.admin.mail_store.user_list import users_of
from hamail.admin.mail_store.users import ATTACHMENTS, Dovecot, User, mail_places, public_folders
from hamail.services.dovecot.mailbox_paths import INDEX_IS_CACHE
from hamail.system import safe_walk
from hamail.system.host import is_below
from hamail.system.programs import ProgramError


def describe_users(store: Store, manifest: Manifest) -> None:
    """Add the users who have a mailbox to the manifest. Mail that the backup would lack is noted there.

    A mailbox that is wholly outside the storage, such as an administrator's, is only a warning if others are saved.
    """
    earlier = _users_of_last_snapshot(store)
    for file in store.configs("dovecot"):
        try:
            manifest.users |= users_of(Dovecot(file), earlier=earlier)
        except ProgramError as error:
            manifest.problems.append(f"Dovecot cannot list its users: {error}")
    manifest.public = public_folders(manifest.users)
    lacking = {name: _mail_left_out(manifest, user) for name, user in manifest.users.items()}
    wholly_outside = []
    for name, user in manifest.users.items():
        if lacking[name] and not has_mail_on_storage(manifest, user):
            wholly_outside.append(name)
    if len(wholly_outside) < len(manifest.users):
        for name in wholly_outside:
            del manifest.users[name]
            manifest.outside[name] = lacking.pop(name)[0]
    places = sorted({path for paths in lacking.values() for path in paths})
    if places:
        more = f" and {len(places) - 1} more places" if len(places) > 1 else ""
        manifest.problems.append(
            f"the mail in {places[0]}{more} is neither on the storage nor in the backup; "
            "move it with hamailctl storage adopt, or add it to the backup's parameter also"
        )


def has_mail_on_storage(manifest: Manifest, user: User) -> bool:
    return any(manifest.in_tree(place) for place in mail_places(user))


def _users_of_last_snapshot(store: Store) -> dict[str, User]:
    try:
        return msgspec.json.decode((store.mounts[0] / FOLDER / MANIFEST).read_bytes(), type=Manifest).users
    except (FileNotFoundError, ValueError, msgspec.DecodeError):
        return {}


def _mail_left_out(manifest: Manifest, user: User) -> list[str]:
    """Return the places outside the backup that have some of the user's mail."""

    def is_left_out(path: str) -> bool:
        return not any(is_below(path, folder) for folder in (*manifest.mounts, *manifest.files))

    left_out = []
    for place in mail_places(user):
        with suppress(OSError):
            if is_left_out(str(place)) and safe_walk.survey(place, queue=False).personal:
                left_out.append(str(place))
    for path in _other_parts_of_dbox(user):
        if is_left_out(path) and safe_walk.has_content(Path(path)):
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


def live_secrets(store: Store, name: str) -> dict[str, str]:
    """Return the passwords of the keys that decrypt a user's mail, which only the live settings have."""
    secrets: dict[str, str] = {}
    for dovecot in map(Dovecot, store.configs("dovecot")):
        if any("mail_crypt" in f"{key} {value}" for _, key, value in dovecot.config.all_settings()):
            secrets |= dovecot.secrets(dovecot.look_up(name) or {})
    return secrets
