"""Finds the folders of a stack that are not mail: those with other data, and those that each site has for itself.

The functions raise HamailError or OSError.
"""

from collections.abc import Collection, Iterator
from contextlib import suppress

from hamail.admin.mail_store.store import Store
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy.history.format import escape, unescape
from hamail.disaster_recovery.far_copy.sending.units import Unit, UnitKind
from hamail.services.base.records import RECORDS, make_private_folder
from hamail.services.docker import members
from hamail.services.docker.engine import Container
from hamail.system.host import Host, is_below
from hamail.system.stored_records import RebuildableRecord

LOGS = "/var/log"
RECORD = f"{RECORDS}/containers-data.json"

_FOLDERS = RebuildableRecord(list[list[str]])


def containers_of(group: GroupSpec) -> list[Container]:
    parts = GroupParts(group)
    return members.of_mail_server(Host(), parts.further_projects) if parts.stack else []


def of_logs(group: GroupSpec) -> list[str]:
    """Return the real paths that containers mount only for their logs."""
    host = Host()
    containers = containers_of(group)
    mounts = [mount for container in containers for mount in container.mounts]
    logs = {host.real_path(mount.source) for mount in mounts if is_below(mount.target, LOGS)}
    others = [mount.source for mount in mounts if not is_below(mount.target, LOGS)]
    others += filter(None, (container.project_folder for container in containers))
    return sorted(log for log in logs if not any(is_below(host.real_path(other), log) for other in others))


def _overlaps(folder: str, paths: Collection[str]) -> bool:
    return any(is_below(path, folder) or is_below(folder, path) for path in paths)


def _data_folders(store: Store, mail: Collection[str]) -> list[list[str]]:
    """Return the folders that belong together. A record keeps a database among them while its container is gone."""
    file = store.mounts[0] / RECORD
    recorded = _FOLDERS.read(file) or []
    groups = [data.paths for data in members.data_folders(Host(), containers_of(store.group), mail)]
    taken = [*mail, *(path for paths in groups for path in paths)]
    groups += filter(None, ([path for path in paths if not _overlaps(path, taken)] for paths in recorded))
    if sorted(groups) != recorded:
        with suppress(OSError):  # Mail must be copied from a full disk too.
            make_private_folder(file.parent)
            _FOLDERS.write(file, sorted(groups))
    return sorted(groups)


def units_of(store: Store, mail: Collection[str], left_out: Collection[str]) -> Iterator[Unit]:
    """Yield a unit for each set of folders that the same containers write, unless they overlap the paths in `mail`."""
    for folders in _data_folders(store, mail) if store.is_stack else ():
        copied = (path for path in folders if not any(is_below(path, own) for own in left_out))
        if tops := tuple(escape(path) for path in copied if store.places.holds(path)):
            owner = f"the data in {tops[0]}"
            yield Unit(name=UnitKind.SERVICE.name_for(tops[0]), kind=UnitKind.SERVICE, owner=owner, tops=tops)


def writers_of(group: GroupSpec, unit: Unit) -> list[str]:
    """Return the systemd units of the running containers that write to a unit's files."""
    host = Host()
    tops = list(map(unescape, unit.tops))
    writers = [
        container
        for container in containers_of(group)
        if any(mount.is_writable and _overlaps(host.real_path(mount.source), tops) for mount in container.mounts)
    ]
    return members.DataFolders(tops, writers).units
