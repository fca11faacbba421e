"""Find and prepare the databases that hamail can replicate, through one interface. Functions raise SetupError.

In the methods below, `first` is True on the node that has the data, and False on a node that gets a copy.
"""

import contextlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Protocol, TypeGuard, cast

from msgspec import Struct

from hamail import registry, services
from hamail.admin.certificate_renewal import provide_database_key
from hamail.admin.node_provisioning import ETC
from hamail.config.node_settings import load_node
from hamail.core.executor.effects import Checkpoint
from hamail.core.model.cluster_spec import ClusterSpec, ResourceSpec
from hamail.core.model.group_parts import agent_type, has_own_agent
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.stored_records import EssentialRecord
from hamail.system.waiting import wait_until

# Each kind of database, with its name in messages.
TITLES = {name: service.title for name, service in registry.DATABASES.items()}
# The kinds of database whose new copy stays empty until hamail is told to "seed" it with the primary's data.
NEED_A_SEED = tuple(name for name, service in registry.DATABASES.items() if service.needs_seed)
RELEASE_TIMEOUT_S = 120.0  # How long to wait until the executor has stopped a removed database.

_CHECKPOINT = EssentialRecord(Checkpoint, "Reboot this node")


class DatabaseSetupModule(Protocol):
    """The interface that each database's `setup` module in `hamail.services` implements."""

    def found(self) -> list[dict[str, str]]:
        """Return the resource parameters of each server of this kind that is in use here."""

    def installed(self, cluster: str) -> dict[str, str]:
        """Return the resource parameters of one installed server."""

    def unit(self, parameters: Mapping[str, str]) -> str:
        """Return the server's systemd unit."""

    def contents(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the names of the databases that users have created."""

    def steps(self, parameters: Mapping[str, str], node: str, nodes: Mapping[str, str], *, first: bool) -> list[str]:
        """Describe the changes that `prepare` will make."""

    def prepare(self, parameters: Mapping[str, str], node: str, nodes: Mapping[str, str], *, first: bool) -> None:
        """Configure the server for replication, and leave its start to hamail."""

    def undo(self, parameters: Mapping[str, str]) -> None:
        """Make the server an ordinary one again."""

    def remove_key(self, parameters: Mapping[str, str]) -> None:
        """Delete the server's key for replication."""


def preparation_for(kind: str) -> DatabaseSetupModule:
    """Return the `setup` module for this kind of database."""
    return cast(DatabaseSetupModule, services.part(kind, "setup"))


class Database(Struct, frozen=True, kw_only=True):
    """A database server on this machine. `kind` is "postgresql" or "mariadb"."""

    kind: str
    name: str  # The name of the database's resource in cluster.toml.
    parameters: dict[str, str] = {}

    @property
    def title(self) -> str:
        return f"{TITLES[self.kind]} {self.parameters.get('cluster', '')}".strip()

    @property
    def option(self) -> str:
        """Return the value of --database that selects this database."""
        return f"{self.kind}:{self.parameters.get('cluster', '')}".rstrip(":")

    @property
    def unit(self) -> str:
        return preparation_for(self.kind).unit(self.parameters)

    @property
    def package(self) -> str:
        """Return the Debian package whose upgrade stops the server."""
        return str(services.part(self.kind, "settings").package(self.parameters))

    def is_same(self, other: "Database | None") -> "TypeGuard[Database]":
        """True if `other` is the same database server, which means that it has the same systemd unit.

        The parameters are not compared, because one description may spell out a default that the other omits.
        """
        return other is not None and other.kind == self.kind and other.unit == self.unit

    def user_databases(self) -> list[str]:
        """Return the names of the databases that users have created on this server."""
        return preparation_for(self.kind).contents(self.parameters)

    def undo(self) -> None:
        preparation_for(self.kind).undo(self.parameters)


class ReplicatedDatabase(Struct, frozen=True, kw_only=True):
    """A replicated database, together with its group, this node, and all nodes that hold a replica."""

    database: Database
    group: str
    node: str
    nodes: dict[str, str]  # Maps each node's name to its address.

    def describe_steps(self, *, first: bool) -> list[str]:
        return preparation_for(self.database.kind).steps(self.database.parameters, self.node, self.nodes, first=first)

    def prepare(self, *, first: bool) -> None:
        provide_database_key()
        preparation_for(self.database.kind).prepare(self.database.parameters, self.node, self.nodes, first=first)

    def stop_replicating(self) -> None:
        """Wait until a database that was removed from cluster.toml has stopped, then undo its replication set-up."""
        checkpoint = load_node(ETC / "node.toml").executor_dir / "executor.held"
        if not wait_until(lambda: not self.is_held_by_executor(checkpoint), RELEASE_TIMEOUT_S):
            raise SetupError(f"hamail has not stopped {self.database.title} here", "Is maintenance on? Try again")
        self.database.undo()

    def is_held_by_executor(self, checkpoint: Path) -> bool:
        """True if the executor still runs the database as a copy."""
        saved = _CHECKPOINT.read(checkpoint)
        copies = saved.copies if saved else ()
        return any(self.database.is_same(database_from_resource(copy.spec.resources[0])) for copy in copies)


def database_from_resource(resource: ResourceSpec) -> Database | None:
    kind = agent_type(resource)
    if not has_own_agent(resource) or kind not in TITLES:
        return None
    return Database(kind=kind, name=resource.name, parameters=dict(resource.parameters))


def running_databases(kind: str) -> list[Database]:
    servers = preparation_for(kind).found()
    return [
        Database(kind=kind, name=f"{kind}-{number}" if len(servers) > 1 else kind, parameters=parameters)
        for number, parameters in enumerate(servers, 1)
    ]


def all_running_databases() -> list[Database]:
    """Return all database servers that are running on this machine.

    A kind of database that cannot be examined is skipped, so that the administrator can still set up a cluster without
    that database.
    """
    databases = []
    for kind in TITLES:
        with contextlib.suppress(SetupError):
            databases += running_databases(kind)
    return databases


def find_database(option: str, spec: ClusterSpec, group: str, node: str) -> tuple[Database, bool]:
    """Return the local database that the --database value `option` selects, and whether `group` already replicates it.

    The database need not be running.
    """
    kind, _, cluster = option.partition(":")
    if kind not in TITLES:
        raise SetupError(f"hamail replicates {' and '.join(TITLES)}, not {kind}")
    name = _unused_name(kind, {resource.name for resource in spec.groups[group].resources})
    selected = Database(kind=kind, name=name, parameters=preparation_for(kind).installed(cluster))
    for other_group in spec.groups.values():
        if node not in other_group.nodes:
            continue
        for resource in other_group.resources:
            configured = database_from_resource(resource)
            if not selected.is_same(configured):
                continue
            if other_group.name != group:
                raise SetupError(f"{selected.title} belongs to the group {other_group.name}")
            return configured, True
    return selected, False


def _unused_name(kind: str, taken: set[str]) -> str:
    name = kind
    number = 1
    while name in taken:
        number += 1
        name = f"{kind}-{number}"
    return name


def selected_databases(options: Iterable[str]) -> tuple[Database, ...]:
    """Return the running databases that the values of --database select."""
    databases: dict[str, Database] = {}
    for option in options:
        if option != "none":
            database = _selected_database(option)
            databases[database.name] = database
    return tuple(databases.values())


def _selected_database(option: str) -> Database:
    kind = option.partition(":")[0]
    if kind not in TITLES:
        raise SetupError(f"--database {option}: hamail replicates {' and '.join(TITLES)}")
    running = running_databases(kind)
    matches = [database for database in running if option in (kind, database.option)]
    if len(matches) == 1:
        return matches[0]
    problem = "several are running" if matches else "no such database is running"
    choices = " or ".join(f"--database {database.option}" for database in running)
    hint = f"Choose one: {choices}" if running else "Start it first"
    raise SetupError(f"--database {option}: {problem} here", hint)


def require_installed(machine: Machine, database: Database) -> None:
    settings = services.part(database.kind, "settings")
    if not machine.path(settings.server_program(database.parameters)).exists():
        raise SetupError(
            f"the cluster replicates {database.title}, which is not installed here", f"apt install {database.package}"
        )
