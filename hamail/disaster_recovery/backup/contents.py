"""Lists the files that a backup takes from the node's own disk.

These are /etc, the files that the mail services' settings refer to, and the paths in the backup's parameter `also`.
`rest_of_machine` adds what a restore does not install.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.admin.tunnel import wireguard
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.private_files import private_files
from hamail.services.docker import engine, members, places
from hamail.services.shared_settings.shared_files import DEPTH_MAX, FILE_FINDERS, Search
from hamail.system.host import Host
from hamail.system.real_paths import mail_folders, real_path

ETC = Path("/etc")
# A cluster that is set up again gets new certificates, keys and a new log. The old ones would only help an intruder.
LEFT_OUT = (
    *map(Path, ("/etc/hamail/pki", "/var/lib/hamail", "/var/lib/hamail-issuer")),
    *map(Path, (wireguard.KEY_FILE, wireguard.CONFIG_FILE)),
)


def left_out(manifest: Manifest, node_files: Sequence[Path]) -> list[Path]:
    """Return the paths that a backup must not hold, whatever `also` or the mail services name."""
    # A folder such as /home shows the live mail of its users, which the snapshot has already.
    inside = (folder for folder in mail_folders() if _is_below_any(Path(folder), node_files))
    mounted = [Path(folder) for folder in inside if real_path(folder) != folder]
    mounted += [Path(place) for place in manifest.places or () if _is_below_any(Path(place), node_files)]
    return [*LEFT_OUT, *mounted, *map(manifest.in_backup, private_files(map(str, node_files)))]


def named_files(store: Store, left_out: Sequence[Path] = (ETC, *LEFT_OUT)) -> list[Path]:
    """Return the keys, tables and scripts outside `left_out` and the storage that the group's mail services name.

    Links are listed together with their targets. The storage is not touched, so this works on the spare too.
    """
    storage = [str(place) for place in (*store.places, *store.other_mounts)]
    referenced_files: set[Path] = set()
    for service, files_of in FILE_FINDERS.items():
        for config in store.machine_configs(service):
            referenced_files.update(files_of(config, storage, for_backup=True))
    search = Search(storage, for_backup=True)
    for path in _settings_of_stack(store):
        referenced_files.update(map(Path, search.add(path, DEPTH_MAX)))
    with_links: set[Path] = set()
    for file in referenced_files:
        with_links.update(map(Path, search.trace(str(file))))
    return sorted(path for path in with_links if not _is_below_any(path, left_out))


def _settings_of_stack(store: Store) -> list[str]:
    """Return Docker's settings, and what the containers read from the machine, such as certificates."""
    if not store.is_stack:
        return []
    containers = members.of_mail_server(Host(), GroupParts(store.group).further_projects)
    bound = places.bound_from_machine(Host(), containers, map(str, store.places))
    return [engine.SETTINGS_FOLDER, *(path for path in bound if places.can_move(path) or ETC in Path(path).parents)]


def add_paths(store: Store, paths: Iterable[str], named_by: str, manifest: Manifest) -> None:
    """Add the real paths to the manifest's files, or note why they cannot be backed up.

    `named_by` says where the paths were configured, for those notes.
    """
    mounts = (*store.mounts, *store.other_mounts)
    for given in paths:
        path = Path(real_path(given))
        if not path.exists():
            manifest.problems.append(f"{given}, which {named_by} names, does not exist")
        elif store.holds(path):
            continue  # The snapshot has it.
        elif _is_below_any(path, store.other_mounts) or any(mount.is_relative_to(path) for mount in mounts):
            manifest.problems.append(
                f"{given}, which {named_by} names, was left out, because it overlaps a group's storage"
            )
        elif not _is_below_any(path, manifest.files):
            manifest.files.append(str(path))


def _is_below_any(path: Path, folders: Iterable[str | Path]) -> bool:
    return any(path.is_relative_to(folder) for folder in folders)
