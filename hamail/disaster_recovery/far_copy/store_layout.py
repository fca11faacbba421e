"""Divides a group's storage into the units of its far copy. Both sites do this in the same way."""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from hamail.admin.mail_store import mail_walk
from hamail.admin.mail_store.places import may_be_place
from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import changes, service_units
from hamail.disaster_recovery.far_copy.containers import folders as stack_folders
from hamail.disaster_recovery.far_copy.history.format import escape, unescape
from hamail.disaster_recovery.far_copy.history.messages import Destination
from hamail.disaster_recovery.far_copy.sending.units import Layout, Unit, UnitKind
from hamail.services.companions import bind_mounts
from hamail.services.docker import inside
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, ATTRIBUTES, User, printable, public_folders
from hamail.services.postfix import settings as postfix
from hamail.system import programs
from hamail.system.host import is_below
from hamail.system.real_paths import real_path

# What Postfix keeps in its queue's folder, including its chroot.
IN_A_QUEUE = (
    *("active", "bounce", "corrupt", "defer", "deferred", "flush", "hold", "incoming", "maildrop", "saved", "trace"),
    *("pid", "private", "public", "dev", "etc", "lib", "usr"),
)


def postfix_folders(store: Store) -> list[str]:
    """Return the real paths of Postfix's queues and caches. Each site has its own."""
    mounts = set(map(str, store.mounts))
    folders = []
    for config in store.configs("postfix"):
        settings = postfix.read_main(programs.output, config, "queue_directory", "data_directory")
        for folder in map(real_path, filter(None, map(settings.get, ("queue_directory", "data_directory")))):
            folders += [f"{folder}/{name}" for name in IN_A_QUEUE] if folder in mounts else [folder]
    return folders


def own_folders(store: Store) -> list[str]:
    """Return the real paths that are not copied: Postfix's folders, and the logs of a stack."""
    listed = inside.remembered("own", lambda: "\n".join([*postfix_folders(store), *stack_folders.of_logs(store.group)]))
    return listed.splitlines()


def _scripts_beside(mailbox: str) -> list[str]:
    """Return the Sieve scripts in the home of a mailbox without a user. They must not filter a new user's mail."""
    active = Path(mailbox).with_name(".dovecot.sieve")
    return [str(active), str(active.with_name("sieve"))] if os.path.lexists(active) else []


def _links_to_scripts(store: Store, user: User) -> list[str]:
    """Return the link to the active Sieve script, if that lies beside the places of a plain disk, in the home."""
    home = Path(user.home)
    is_beside = store.is_plain and not store.holds(home) and store.places.are_below(home) and user.uid != 0
    return [changes.active_script(user)] if is_beside and may_be_place(home) else []


def _places(store: Store, left_out: Collection[str]) -> list[str]:
    return [path for path in map(str, store.places) if not any(is_below(path, folder) for folder in left_out)]


def outermost_paths(store: Store, users: Iterable[User], left_out: Collection[str]) -> list[str]:
    """Return the real paths at or below which the units have all their files."""
    return [*_places(store, left_out), *(link for user in users for link in _links_to_scripts(store, user))]


def ask_for_tops(history: Destination, layout: Layout) -> dict[str, str]:
    """Have the history admit the real paths of a plain disk's units. Return the reason for each that it refuses."""
    paths = sorted({unescape(top) for unit in layout.units.values() for top in unit.tops})
    refused = history.admit(paths)
    return {path: printable(refused[path]) for path in paths if path in refused}


def layout_of(
    store: Store,
    users: Mapping[str, User],
    ownerless: Iterable[str],
    left_out: Collection[str],
    refused: Collection[str] = (),
) -> Layout:
    """Return the units for these users, and for the folders with mail that belongs to no user.

    The `refused` paths do not become tops.
    """
    mounts = [str(mount) for mount in store.mounts]

    def unit(kind: UnitKind, owner: str, paths: Iterable[str], user: User | None = None) -> Unit:
        links = _links_to_scripts(store, user) if user and kind is UnitKind.USER else []
        stored = {*links, *(path for path in paths if path and store.holds(Path(path)))}
        tops = sorted(escape(path) for path in stored if path not in refused)
        return Unit(name=kind.name_for(owner), kind=kind, owner=printable(owner), tops=tuple(tops), user=user)

    def mailboxes() -> Iterator[Unit]:
        homes = mail_walk.in_private_homes({user.home for user in users.values()}, users.values())
        for name, user in sorted(users.items()):
            home = real_path(user.home) if user.home in homes else ""
            own_home = "" if home in mounts else home
            paths = [*user.paths, *user.side_paths, user.settings.get(ATTRIBUTES, ""), own_home]
            yield unit(UnitKind.USER, name, paths, user)
        for name, public in sorted(public_folders(users).items()):
            yield unit(UnitKind.PUBLIC, name, public.owner.paths, public.owner)
        for folder in ownerless:
            yield unit(UnitKind.OWNERLESS, folder, [folder, *_scripts_beside(folder)])

    def units() -> Iterator[Unit]:
        of_mail = list(mailboxes())
        attachments = unit(
            UnitKind.FILES, "attachments", {user.settings.get(ATTACHMENTS, "") for user in users.values()}
        )
        yield from of_mail
        yield from service_units.units_of(store)
        mail = [unescape(top) for one in (*of_mail, attachments) for top in one.tops]
        yield from stack_folders.units_of(store, mail, [*left_out, *refused])
        yield attachments
        yield unit(UnitKind.FILES, "other", _places(store, left_out))

    of_services = [str(mount / bind_mounts.TOP) for mount in store.mounts]
    without_unit = [escape(path) for path in (*left_out, *of_services)]
    return Layout((unit for unit in units() if unit.tops), without_unit, has_dumps=not store.is_stack)
