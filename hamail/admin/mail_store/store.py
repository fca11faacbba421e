"""Opens a group's mail store for backups and restores, and provides the locks that keep them apart."""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TypeAlias

from hamail.admin import local_node
from hamail.admin.mail_store import places as mail_places
from hamail.admin.mail_store.places import FoundPlaces
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.api.client import ControlClient
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.manual_takeover import node_in_takeover
from hamail.core.model.state import ClusterState
from hamail.services import dovecot_commands
from hamail.services.backup import activity
from hamail.services.base import places as place_records
from hamail.services.base.places import Places
from hamail.services.base.records import RECORDS
from hamail.services.docker import inside
from hamail.services.job.units import join_group
from hamail.services.postfix import commands as postfix_commands
from hamail.services.storage_safety import claim_file
from hamail.system import locks, processes
from hamail.system import mounts as mount_table
from hamail.system.errors import SetupError
from hamail.system.mounts import device_number, mounted_at
from hamail.system.text.names import did_you_mean
from hamail.system.trusted_files import trusted_path

RUN = activity.RUN
LOCK_WAIT_S = 3600.0  # A backup that has the lock may be in the middle of a long upload.

Progress: TypeAlias = Callable[[str], None]  # It receives a short description of the current step, and is called often.


@dataclass(frozen=True, kw_only=True)
class Store:
    """A group's mail storage: its mount points, and the configuration that belongs to it.

    `mounts` says where hamail keeps its own folders, and what paths in a snapshot or a set-aside tree are relative to.
    Only `places` and `holds` say what the storage is. Never walk a mount point, which may be the root of the machine.
    """

    cluster: str
    group: GroupSpec
    mounts: tuple[Path, ...]  # These are sorted. The first holds the records, the manifest and the database dumps.
    source: str  # The text of the current cluster.toml.
    other_mounts: tuple[Path, ...] = ()  # The mount points that are wholly the storage of other groups.

    @property
    def is_plain(self) -> bool:
        """True if the mail lies on disks that other things use too, as it does on a single server."""
        return any(file_system.is_plain for file_system in GroupParts(self.group).file_systems)

    @property
    def is_stack(self) -> bool:
        return GroupParts(self.group).stack is not None

    @property
    def has_places(self) -> bool:
        """True if only some paths in the mount points are the storage."""
        return self.is_plain or self.is_stack

    @cached_property
    def found(self) -> FoundPlaces:
        """The places, and what their search has missed. On a plain disk, the first use asks Dovecot and Postfix."""
        if not self.has_places:
            return FoundPlaces(Places(self.mounts))
        return mail_places.find(self.mounts, *self.configured_paths())

    def configured_paths(self) -> tuple[set[Path], list[str]]:
        """Return the real paths that the mail services use now, on whichever disk, and why some may be missing."""
        if self.is_stack:
            return mail_places.of_stack(GroupParts(self.group).further_projects)
        return mail_places.configured(self.configs("dovecot"), self.configs("postfix"))

    @property
    def places(self) -> Places:
        """The real paths that are the storage: the mount points, or on a plain disk the mail and the queues."""
        return self.found.places

    def holds(self, path: Path) -> bool:
        """True if a real path is on this group's storage."""
        return self.places.holds(path)

    def refreshed(self) -> "Store":
        """Return a store that looks for its places again, so that new users count."""
        return replace(self)

    def record_places(self) -> None:
        """Make the places that exist now stay places, and tell them to the agents. Raises HamailError or OSError.

        Call this before copying mail, and before raising UIDs.
        """
        for mount in self.mounts:
            if self.has_places:
                existing = filter(os.path.lexists, (*self.places, *self.found.elsewhere))
                place_records.record(mount, (place for place in existing if place.is_relative_to(mount)))
            else:
                place_records.forget(mount)

    def refuse_repository_in(self, folder: Path | None) -> None:
        """Raise SetupError if a local repository's folder is on a mail disk, even by way of a link or a bind mount."""
        if folder is None:
            return
        for point in (*self.mounts, *self.other_mounts):
            if is_lost_with(folder, point, is_plain=self.is_plain and point in self.mounts):
                raise SetupError(f"the repository {folder} is on the mail disk {point}, and would be lost with it")

    def choose_programs(self) -> None:
        """Make this process run the programs of this group's mail server, which may be in containers."""
        inside.look_in_containers(self.mounts[0] / RECORDS if self.is_stack and self.mounts else None)

    def configs(self, service: str) -> list[str]:
        """Return the configuration files of the group's Dovecot, or the configuration folders of its Postfix.

        Only the service's own programs may understand these paths. To read the files, use `machine_configs`.
        """
        self.choose_programs()
        if not self.is_stack:
            return self.machine_configs(service)
        home = dovecot_commands if service == "dovecot" else postfix_commands
        try:
            return [inside.remembered(f"{service}-config", home.config_in_use)]
        except inside.NotRunning:
            return []  # The stack has never run it.

    def machine_configs(self, service: str) -> list[str]:
        """Like `configs`, without those in containers, which are among the places."""
        paths = [server.config for server in GroupParts(self.group).mail_servers if server.program == service]
        for config in paths:  # Otherwise hamaild could make root read a configuration that it has written itself.
            trusted_path(Path(config, "main.cf") if service == "postfix" else Path(config))
        return paths

    @property
    def common_lock(self) -> Path:
        return common_lock_of(self.group.name)

    @property
    def change_lock(self) -> Path:
        return run_file(f"{self.group.name}:change.lock")

    @contextmanager
    def locked(self, progress: Progress) -> Iterator[None]:
        """Wait until no other restore changes the group's mail, and keep those out. Backups go on meanwhile."""
        with wait_for_lock(self.change_lock, progress), wait_for_lock(self.common_lock, progress, shared=True):
            yield


def is_lost_with(folder: Path, point: Path, *, is_plain: bool) -> bool:
    """True if a real folder is on the file system of a mount point. Other disks may be mounted below a plain one."""
    holder = mount_table.mount_of(str(folder))
    mount = mount_table.mount_of(str(point)) if is_plain else mounted_at(str(point))
    is_same_device = bool(mount and holder and mount.device == holder.device)
    return is_same_device or (not is_plain and folder.is_relative_to(point))


def run_file(name: str) -> Path:
    """Return the path of a file in the backups' runtime folder, and create that folder if necessary."""
    RUN.mkdir(0o700, exist_ok=True)
    return RUN / name


def common_lock_of(group: str) -> Path:
    """Return the lock file that the group's backups and restores share. A full restore takes it exclusively."""
    return run_file(f"{group}.lock")


def wait_for_lock(file: Path, progress: Progress, *, shared: bool = False) -> AbstractContextManager[int]:
    def waiting(holder: str) -> None:
        progress(f"Waiting for {holder}")

    return locks.locked(file, wait_s=LOCK_WAIT_S, waiting=waiting, shared=shared)


def backups_holding(lock: Path) -> list[processes.Process]:
    """Return the other `hamailctl backup` processes that hold this lock."""
    backups = []
    for process in locks.holders(lock):
        words = processes.command_line(process)
        commands = [word for word in words if word in ("backup", "restore")]
        if commands[:1] == ["backup"] and process.pid != os.getpid():
            backups.append(process)
    return backups


def _mount_points(group: GroupSpec) -> dict[Path, str]:
    """Map each mount point to its device."""
    return {Path(file_system.directory): file_system.device for file_system in GroupParts(group).file_systems}


def describe_store(state: ClusterState, group: str) -> Store:
    """Return the group's store without touching it. It may be mounted on another node."""
    assert state.config is not None
    spec = state.spec.groups[group]
    others: list[Path] = []
    for other in state.spec.groups.values():
        if other.name != group:
            others += [Path(disk.directory) for disk in GroupParts(other).file_systems if not disk.is_plain]
    mounts = tuple(sorted(_mount_points(spec)))
    source = state.config.source
    return Store(cluster=state.spec.name, group=spec, mounts=mounts, source=source, other_mounts=tuple(others))


def choose_group(state: ClusterState, group: str) -> str:
    """Return the named group, or else the only one that has storage. Raises CommandFailed."""
    known = list(state.spec.groups)
    if group in known:
        return group
    if group:
        reason = f"no group '{group}' in this cluster{did_you_mean(group, known)}; groups: {', '.join(known)}"
        raise CommandFailed(ExitCode.REFUSED, reason)
    candidates = [name for name in known if _mount_points(state.spec.groups[name])] or known
    if len(candidates) != 1:
        raise CommandFailed(ExitCode.USAGE, f"choose a group with --group; groups: {', '.join(candidates) or 'none'}")
    return candidates[0]


def open_store(state: ClusterState, group: str, node: str) -> Store:
    """Return the group's store. Raises SetupError unless `node` has it mounted: an empty folder is no backup."""
    store = describe_store(state, group)
    owner = state.group(group).owner
    if not store.mounts:
        raise SetupError(f"{group} has no storage")
    if not owner:
        raise SetupError(f"the mail is not on {node}: {group} is not active on any node")
    if owner != node:
        raise SetupError(f"the mail is not on {node}: {group} is active on {owner}, so run this there")
    devices = {Path(os.path.realpath(point)): device for point, device in _mount_points(store.group).items()}
    for point, device in devices.items():
        mount = mounted_at(str(point))
        if store.is_plain and (mount or mount_table.is_subvolume(str(point))):
            continue  # It has neither a device nor a claim.
        if mount is None:
            raise SetupError(f"the storage of {group} is not mounted at {point}")
        if _is_other_device(mount, device) or _is_claimed_by_other(store, point):
            raise SetupError(f"{mount.source}, which is mounted at {point}, is not the storage of {group}")
    store = replace(store, mounts=tuple(sorted(devices)))
    store.choose_programs()
    return store


def _is_other_device(mount: mount_table.Mount, device: str) -> bool:
    if not Path(device).is_block_device() or mount.fstype == "btrfs":  # btrfs reports a device number of its own.
        return False
    return device_number(device) != mount.device


def _is_claimed_by_other(store: Store, point: Path) -> bool:
    try:
        claim = claim_file.load(str(point))
    except claim_file.DamagedClaim:
        return False
    if claim is None:
        return False
    return claim.cluster != store.cluster or claim.group != store.group.name


def join_store(cluster: ControlClient, group: str) -> Store:
    """Open the group's store on this node, and have this process killed when the group stops here."""
    state = cluster.state()
    if state.group(group).owner != local_node.own_name() and (node := node_in_takeover(cluster.status(), group)):
        raise SetupError(f"{node} has taken {group} over by hand", "First run there: hamailctl takeover --end")
    open_store(state, group, local_node.own_name())
    join_group(group)
    return open_store(state, group, local_node.own_name())  # The group may have stopped before we joined it.
