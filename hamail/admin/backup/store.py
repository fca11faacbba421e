"""The mail store of a group that is active on this node."""

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from hamail.admin.sync.server import services_of
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.state import ClusterState
from hamail.executor.resources.addresses_and_mounts import mount_of
from hamail.system.errors import SetupError
from hamail.system.mounts import mounted_at
from hamail.system.trusted_files import trusted_path

RUN = Path("/run/hamail-backup")

Progress: TypeAlias = Callable[[str], None]  # It receives a short description of the current step, and is called often.


@dataclass(frozen=True, kw_only=True)
class Store:
    cluster: str
    group: GroupSpec
    mounts: tuple[Path, ...]  # These are sorted. The first holds the records, the manifest and the database dumps.
    source: str  # The text of the current cluster.toml.

    def configs(self, service: str) -> list[str]:
        """Return the configuration files of the group's Dovecot, or the configuration folders of its Postfix."""
        found = [one.config for one in services_of(self.group) if one.agent == service]
        for config in found:  # Otherwise hamaild could make root read a configuration that it has written itself.
            trusted_path(Path(config, "main.cf" if service == "postfix" else ""))
        return found

    @contextmanager
    def locked(self, progress: Progress) -> Iterator[None]:
        """Wait until no other backup or restore of this group runs, and keep others out during the block."""
        RUN.mkdir(0o700, exist_ok=True)
        with (RUN / f"{self.group.name}.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                progress("Waiting for another backup or restore")
                fcntl.flock(lock, fcntl.LOCK_EX)
            yield


def open_store(state: ClusterState, group: str, node: str) -> Store:
    """Return the group's store. Raises SetupError unless `node` has it mounted: an empty folder is no backup."""
    spec, owner = state.spec.groups[group], state.group(group).owner
    if owner != node:
        where = f"is active on {owner}" if owner else "is not active on any node"
        raise SetupError(f"{group} {where}, so its mail is not on {node}", f"Run this on {owner}" if owner else "")
    mounts = sorted(Path(os.path.normpath(one.directory)) for one in map(mount_of, spec.resources) if one)
    if not mounts:
        raise SetupError(f"{group} has no storage")
    for mount in mounts:
        if mounted_at(os.path.realpath(mount)) is None:
            raise SetupError(f"the storage of {group} is not mounted at {mount}")
    assert state.config is not None
    return Store(cluster=state.spec.name, group=spec, mounts=tuple(mounts), source=state.config.source)
