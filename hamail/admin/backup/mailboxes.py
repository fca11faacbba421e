"""Describes a store's users for the manifest, and reads all their mail in an unpacked backup."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.admin.backup.manifest import FOLDER, MANIFEST, Manifest
from hamail.admin.backup.unpacked import Unpacked
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import users_of
from hamail.admin.mail_store.users import ATTACHMENTS, Dovecot, User, mail_places
from hamail.services.dovecot.mailbox_paths import INDEX_IS_CACHE
from hamail.system import safe_walk
from hamail.system.errors import HamailError
from hamail.system.host import is_below
from hamail.system.programs import ProgramError


class Reading(Struct, kw_only=True):
    users: int = 0  # The users who have mail.
    mails: int = 0
    size: int = 0
    problems: list[str] = []  # One sentence for each user whose mail could not be read completely.


def describe_users(store: Store, manifest: Manifest) -> None:
    """Add the users who have a mailbox to the manifest. Mail that the backup would lack is noted there.

    A mailbox that is wholly outside the storage, such as an administrator's, is only a warning if others are saved.
    """
    for file in store.configs("dovecot"):
        try:
            manifest.users |= users_of(Dovecot(file), earlier=_users_of_last_snapshot(store))
        except ProgramError as error:
            manifest.problems.append(f"Dovecot cannot list its users: {error}")
    lacking = {name: paths for name, user in manifest.users.items() if (paths := list(_mail_outside(manifest, user)))}
    elsewhere = [name for name in lacking if not any(map(manifest.in_tree, mail_places(manifest.users[name])))]
    if len(elsewhere) < len(manifest.users):
        for name in elsewhere:
            del manifest.users[name]
            manifest.outside[name] = lacking.pop(name)[0]
    if outside := sorted({path for paths in lacking.values() for path in paths}):
        more = f" and {len(outside) - 1} more places" if outside[1:] else ""
        manifest.problems.append(
            f"the mail in {outside[0]}{more} is neither on the storage nor in the backup; "
            "move it with hamailctl storage adopt, or add it to the backup's parameter also"
        )


def _users_of_last_snapshot(store: Store) -> dict[str, User]:
    try:
        return msgspec.json.decode((store.mounts[0] / FOLDER / MANIFEST).read_bytes(), type=Manifest).users
    except (FileNotFoundError, ValueError, msgspec.DecodeError):
        return {}


def _mail_outside(manifest: Manifest, user: User) -> Iterator[str]:
    def is_left_out(path: str) -> bool:
        return not any(is_below(path, folder) for folder in (*manifest.mounts, *manifest.files))

    for path in filter(is_left_out, map(str, mail_places(user))):
        with suppress(OSError):
            if safe_walk.survey(Path(path), queue=False).personal:
                yield path
    dboxes = [space for space in user.namespaces if space["mail_driver"] not in INDEX_IS_CACHE]
    others = [space.get(key) for space in dboxes for key in ("mail_alt_path", "mail_index_path")]
    for path in filter(None, [*others, user.settings.get(ATTACHMENTS) if dboxes else None]):
        if is_left_out(path) and safe_walk.has_content(Path(path)):
            yield path


def live_secrets(store: Store | None, name: str) -> dict[str, str]:
    """Return the passwords of the keys that decrypt a user's mail, which only the live settings have."""
    found: dict[str, str] = {}
    for dovecot in map(Dovecot, store.configs("dovecot") if store else []):
        if any("mail_crypt" in f"{key} {value}" for _, key, value in dovecot.config.all_settings()):
            found |= dovecot.secrets(dovecot.look_up(name) or {})
    return found


def read_all(
    manifest: Manifest, root: Path, names: Iterable[str], progress: Progress, store: Store | None = None
) -> Reading:
    """Read every mail of these users through Dovecot, in a backup that has been restored into `root`.

    This changes the unpacked files, so they must be thrown away afterwards. `root` should come from `scratch_folder`.
    Without a `store`, keys that have a password cannot be used.
    """
    backup = Unpacked(manifest, root, progress)
    reading = Reading()
    for name in names:
        progress(f"Reading the mail of {name}")
        user = manifest.users[name]
        if not any(backup.find(str(path)) for path in mail_places(user)):
            reading.problems.append(f"{name}: the mailbox is not in the backup")
            continue
        try:
            with backup.mailbox(name, user, live_secrets(store, name)) as mailbox:
                mailbox.read()
        except HamailError as error:
            reading.problems.append(f"{name}: {error}")
            continue
        reading.users += bool(mailbox.contents)
        reading.mails += len(mailbox.contents)
        reading.size += sum(one.size for one in mailbox.contents.values())
        reading.problems += [f"{name}: {mailbox.error}"] if mailbox.error else []
    return reading
