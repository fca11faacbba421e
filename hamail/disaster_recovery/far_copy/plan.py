"""Builds the `FarPlan` on the active node: the folders, files and packages that a far server needs.

The far server is a distant machine that keeps a copy of the mail, and can take over. The plan is sent to it when it is
set up, and again with each refresh of its settings.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.mail_store.packages import COMPILED_TABLES, MORE_SETTINGS, PACKAGES
from hamail.admin.mail_store.places import may_be_place
from hamail.admin.mail_store.store import Store
from hamail.admin.node_provisioning import ETC, load_mail_folders
from hamail.admin.sync import files
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup import contents
from hamail.disaster_recovery.far_copy import changes, names, store_layout
from hamail.disaster_recovery.far_copy.containers import supply
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.companions.model import all_folders, companions_in
from hamail.services.docker import engine
from hamail.services.dovecot import versions
from hamail.services.dovecot.mailboxes.users import User
from hamail.system import safe_walk
from hamail.system.changed_paths import path_and_parents
from hamail.system.errors import SetupError
from hamail.system.packages.dpkg import installed_packages

# A far server does not need the packages whose names begin like this.
ONLY_FOR_NODES = ("drbd-", "fence-", "resource-", "certbot")


def make_plan(store: Store, server: str, addresses: str, users: dict[str, User] | None = None) -> FarPlan:
    """Return the plan. Without `users`, Dovecot is asked for them."""
    if len(store.configs("dovecot")) != 1:
        raise SetupError(f"a far copy needs exactly one Dovecot, and {store.group.name} has none or several")
    users = users or changes.list_users(store)
    _refuse_mbox(users)
    links = supply.links_to_places(store) if store.is_stack else _links_to_storage(store)
    entries = _files_beyond_sync(store)
    places = []
    if store.has_places:
        places = store_layout.outermost_paths(store, users.values(), store_layout.own_folders(store))
    if store.is_stack:
        entries |= supply.files_of_machine(store)
        folders = set(store.mounts) - {Path("/")}
    else:
        folders = _folders_on_plain_disk(store, places) if store.is_plain else _folders_to_create(store, users, links)
    for folder in folders:
        entries[str(folder)] = files.read_folder_as_given(folder)
    packages = [
        name for name in installed_packages() if (engine.PACKAGES if store.is_stack else PACKAGES).fullmatch(name)
    ]
    return FarPlan(
        cluster=store.cluster,
        group=store.group,
        server=server,
        addresses=addresses.split(),
        mounts=[str(mount) for mount in store.mounts],
        links=links,
        files={path: entry for path, entry in entries.items() if not stat.S_ISLNK(entry.mode)},
        packages=sorted(name for name in packages if not name.startswith(ONLY_FOR_NODES)),
        dovecot=versions.installed(),
        places=places,
        docker=supply.docker_settings() if store.is_stack else {},
    )


def _refuse_mbox(users: dict[str, User]) -> None:
    for name, user in users.items():
        if any(namespace["mail_driver"] == "mbox" for namespace in user.namespaces):
            raise SetupError(f"{name} has mail in the format mbox, and a far copy needs Maildir, mdbox or sdbox")


def _links_to_storage(store: Store) -> MailFolders:
    folders = load_mail_folders(ETC)
    links = {path: link for path, link in folders.links.items() if store.holds(Path(link.target))}
    return replace(folders, links=links)


def _files_beyond_sync(store: Store) -> files.Entries:
    """Return the files that the far server needs and that `hamailctl sync` does not copy, such as DNS credentials."""
    needed_paths = [] if store.is_stack else list(MORE_SETTINGS)
    for settings in names.settings_of(store.group):
        needed_paths += filter(None, (settings.credentials_file, settings.command))
    for server in GroupParts(store.group).mail_servers:
        needed_paths += filter(None, [server.resource.parameters.get("probe_password_file")])
    real_paths = list(map(os.path.realpath, needed_paths))
    for path in _keys_in_folders_of_services(store):
        with suppress(OSError):  # The service may have swapped it for a link since it was listed.
            real_paths.append(str(safe_walk.resolve(Path(path))))
    entries = {path: files.read(path) for path in real_paths}
    return {path: entry for path, entry in entries.items() if entry.mode}


def _keys_in_folders_of_services(store: Store) -> list[str]:
    """Return the files, such as rspamd's keys and maps, in the folders of other services, and their folders.

    A spare gets them with the disk, so sync skips them.
    """
    folders = all_folders(companions_in([store.group]))
    paths: set[str] = set()
    named = contents.named_files(store) if folders else []
    compiled = (Path(f"{file}{suffix}") for file in named for suffix in COMPILED_TABLES)
    for file in (*named, *filter(Path.exists, compiled)):
        paths.update(str(path) for path in (file, *file.parents) if any(map(path.is_relative_to, folders)))
    return sorted(paths)


def _folders_to_create(store: Store, users: dict[str, User], links: MailFolders) -> set[Path]:
    """Return the targets of links, the folders whose owner differs from their parent's, and those above them.

    Dovecot can create a folder only inside one that the user owns, and the first mail may be yet to come.
    It cannot create the target of a link.
    """
    places = {path for user in users.values() for path in user.paths}
    places.update(link.target for link in links.links.values())
    for mount in store.mounts:
        places.update(str(path) for path in mount.glob("[!.]*") if path.name != "lost+found")
    needed_paths = {str(mount) for mount in store.mounts}
    needed_paths.update(link.target for link in links.links.values() if Path(link.target).is_dir())
    for folder in map(Path, _with_parents(store, places)):
        if folder.is_dir() and folder.stat().st_uid != folder.parent.stat().st_uid:
            needed_paths.add(str(folder))
    return set(map(Path, _with_parents(store, needed_paths)))


def _folders_on_plain_disk(store: Store, places: list[str]) -> set[Path]:
    """Return the folders above the places that root does not own, such as homes, and the places that are mount points.

    The history sets the owner of neither. All other folders, such as /home, belong to the far server's own system.
    """
    existing = filter(os.path.lexists, places)  # The far server gets only the accounts that have mail.
    parents = {parent for place in existing for parent in Path(place).parents if may_be_place(parent)}
    of_users = {parent for parent in parents if parent.is_dir() and parent.stat().st_uid}
    return of_users | {mount for mount in store.mounts if str(mount) in places}


def _with_parents(store: Store, paths: set[str]) -> set[str]:
    mounts = {str(mount) for mount in store.mounts}
    everything = {folder for path in paths for folder in path_and_parents(path)}
    return {path for path in everything if not mounts.isdisjoint(path_and_parents(path))}
