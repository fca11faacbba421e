"""Lets a pair use the backups from the time when it was a single server.

The growth has moved each place to the same path below the new mount point, such as /var/vmail to /srv/mail/var/vmail.
"""

from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.mail_store.places import may_be_place
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.backup.manifest import Manifest, translated
from hamail.services.base.places import Places
from hamail.services.dovecot.mailboxes.users import with_paths


def as_of_today(manifest: Manifest, store: Store, queues: Sequence[Path] = ()) -> Manifest:
    """Return the manifest with the real paths that the mail has now. `queues` are the present ones, in their order."""
    if manifest.places is None or not manifest.is_plain or store.is_plain:
        return manifest
    places = list(filter(may_be_place, manifest.places))
    moves = {place: f"{store.mounts[0]}{place}" for place in places if not Places(store.mounts).holds(place)}
    moves.update(zip(manifest.queues, map(str, queues), strict=False))

    def moved(path: str) -> str:
        return str(translated(Path(path), moves))

    public = {name: replace(one, owner=with_paths(one.owner, moved)) for name, one in manifest.public.items()}
    if stack := manifest.stack:
        data = {
            title: replace(one, places={path: moved(path) for path in one.places}) for title, one in stack.data.items()
        }
        stack = replace(stack, mail_folders=list(map(moved, stack.mail_folders)), data=data)
    return replace(
        manifest,
        places=list(map(moved, places)),
        moved_from={place: former for former, place in moves.items()},
        users={name: with_paths(user, moved) for name, user in manifest.users.items()},
        public=public,
        stack=stack,
        queues=list(map(moved, manifest.queues)),
        omitted=list(map(moved, manifest.omitted)),
    )
