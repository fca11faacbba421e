"""The mail store of a group that is active on this node."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeAlias

from hamail.admin import local_node
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.api.client import ControlClient
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.state import ClusterState
from hamail.services.filesystem import claim_file
from hamail.services.job.units import join_group
from hamail.system import locks
from hamail.system import mounts as mount_table
from hamail.system.errors import SetupError
from hamail.system.mounts import device_number, mounted_at
from hamail.system.text.names import did_you_mean
from hamail.system.trusted_files import trusted_path

RUN = Path("/run/hamail-backup")
LOCK_WAIT_S = 3600.0  # A backup that has the lock may be in the middle of a long upload.
RESERVE_BYTES_MAX = 1 << 30

Progress: TypeAlias = Callable[[str], None]  # It receives a short description of the current step, and is called often.


@dataclass(frozen=True, kw_only=True)
class Store:
    cluster: str
    group: GroupSpec
    mounts: tuple[Path, ...]  # These are sorted. The first holds the records, the manifest and the database dumps.
    source: str  # The text of the current cluster.toml.
    other_mounts: tuple[Path, ...] = ()  # The mount points of the other groups.

    def refuse_repository_in(self, folder: Path | None) -> None:
        """Raise SetupError if a local repository's folder is on a mail disk, even by way of a link or a bind mount."""
        if folder is None:
            return
        holder = mount_table.mount_of(str(folder))
        for point in (*self.mounts, *self.other_mounts):
            mount = mounted_at(str(point))
            if folder.is_relative_to(point) or (mount and holder and mount.device == holder.device):
                raise SetupError(f"the repository {folder} is on the mail disk {point}, and would be lost with it")

    def configs(self, service: str) -> list[str]:
        """Return the configuration files of the group's Dovecot, or the configuration folders of its Postfix."""
        found = [server.config for server in GroupParts(self.group).mail_servers if server.program == service]
        for config in found:  # Otherwise hamaild could make root read a configuration that it has written itself.
            trusted_path(Path(config, "main.cf" if service == "postfix" else ""))
        return found

    @contextmanager
    def locked(self, progress: Progress) -> Iterator[None]:
        """Wait until no other backup or restore of this group runs, and keep others out during the block."""

        def waiting(holder: str) -> None:
            progress(f"Waiting for {holder}")

        RUN.mkdir(0o700, exist_ok=True)
        with locks.locked(RUN / f"{self.group.name}.lock", wait_s=LOCK_WAIT_S, waiting=waiting):
            yield


def spare_bytes(folder: Path) -> int:
    """Return how much may be written to a disk. A twentieth of it, or at most 1 GiB, is left for arriving mail."""
    usage = shutil.disk_usage(folder)
    return usage.free - min(usage.total // 20, RESERVE_BYTES_MAX)


def _mount_points(group: GroupSpec) -> dict[Path, str]:
    """Map each mount point to its device."""
    return {Path(file_system.directory): file_system.device for file_system in GroupParts(group).file_systems}


def describe_store(state: ClusterState, group: str) -> Store:
    """Return the group's store without touching it. It may be mounted on another node."""
    assert state.config is not None
    spec = state.spec.groups[group]
    others = (mount for other in state.spec.groups.values() if other.name != group for mount in _mount_points(other))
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
    if owner != node:
        where = f"is active on {owner}, so run this there" if owner else "is not active on any node"
        raise SetupError(f"the mail is not on {node}: {group} {where}")
    real = {Path(os.path.realpath(point)): device for point, device in _mount_points(store.group).items()}
    for point, device in real.items():
        if (mount := mounted_at(str(point))) is None:
            raise SetupError(f"the storage of {group} is not mounted at {point}")
        claim = None
        with suppress(claim_file.DamagedClaim):
            claim = claim_file.load(str(point))
        # btrfs reports a device number of its own.
        other_device = (
            Path(device).is_block_device() and mount.fstype != "btrfs" and device_number(device) != mount.device
        )
        if other_device or (claim and (claim.cluster, claim.group) != (store.cluster, group)):
            raise SetupError(f"{mount.source}, which is mounted at {point}, is not the storage of {group}")
    return replace(store, mounts=tuple(sorted(real)))


def join_store(cluster: ControlClient, group: str) -> Store:
    """Open the group's store on this node, and have this process killed when the group stops here."""
    state = cluster.state()
    open_store(state, group, local_node.own_name())
    join_group(group)
    return open_store(state, group, local_node.own_name())  # The group may have stopped before we joined it.
