"""Record the progress of an unfinished `init` or `join`. Each step is saved to disk before it is taken."""

import contextlib
from collections.abc import Iterable, Iterator
from enum import StrEnum
from pathlib import Path

from msgspec import Struct

from hamail.admin.local_databases import ReplicatedDatabase
from hamail.admin.setup.migration.service_folders import ServiceMove
from hamail.admin.setup.stack_planner import StackPlanner
from hamail.services.base.companion_table import OPENLDAP
from hamail.services.base.setup_host import Machine
from hamail.services.drbd.setup import NewResource
from hamail.services.filesystem.setup import Storage
from hamail.services.mail.setup import FolderMove, MailPlan, MailPlanner
from hamail.system import locks, work_records
from hamail.system.disk import RealDisk
from hamail.system.stored_records import EssentialRecord

FILE_NAME = ".migration"
SETUP_COMMANDS = ("init", "join")


class Phase(StrEnum):
    """How far a migration has come. The phase determines how an interrupted migration is recovered."""

    COPYING = "copying"  # Mail is being copied to the storage, while the mail services run with their old settings.
    # The mail services are stopped. The original folders still hold the valid mail, so an interrupted migration is
    # rolled back to them.
    SWITCHING = "switching"
    HANDED_OVER = "handed over"  # hamail has taken over, and the shared storage now holds the valid mail.
    RETURNING = "returning"  # hamail failed to start the mail services, so hamail is being stopped for a rollback.


class MigrationRecord(Struct, frozen=True, kw_only=True):
    """The saved plan and progress of a migration, with everything that is needed to continue or undo it."""

    storage: Storage
    vips: tuple[str, ...]  # The floating addresses.
    first: bool  # True on the cluster's first node, the only one that writes to the shared storage during a migration.
    # The configuration folders of the Postfix instances outside the resource group being migrated.
    other_instances: tuple[str, ...] = ()
    options: dict[str, str] = {}  # The options that were given on the command line of `hamailctl init` or `join`.
    applying: bool = True  # True if the administrator has agreed to changing the mail settings.
    phase: Phase = Phase.COPYING
    mail: MailPlan = MailPlan()
    # The folders to copy to the storage. Their target folders were empty when the migration began, so the migration may
    # overwrite anything in them.
    copies: tuple[FolderMove, ...] = ()
    # The content of the storage's claim file when the migration began. hamail records each of its mounts in that file,
    # so different content later means that hamail has used the storage.
    claim: str = ""
    was_mounted: bool = False  # True if the storage was already mounted when the migration began.
    needs_mount: bool = False  # True if the migration has to mount the storage to create or copy folders on it.
    suffix: str = ""  # The migration keeps each original mail folder, and renames it by appending this suffix.
    partitions: tuple[str, ...] = ()  # The mail folders that are mount points.
    fstab: bytes = b""  # The content of /etc/fstab before mail moved to the storage.
    # The systemd units of the mail services that were running before the migration. They are stopped for the move, and
    # started again by a rollback.
    running: tuple[str, ...] = ()
    filters: tuple[str, ...] = ()  # The units of running mail filters whose settings the migration changes.
    start: tuple[str, ...] = ()  # The units of hamail to start once mail has moved to the storage.
    # The cluster's failure detection time, which is needed to wait for hamail's first start of the mail services. If it
    # is 0, a failure of that start is not rolled back.
    detection_ms: int = 0
    # The IP addresses that this server already has and that will become floating addresses. Each address maps to its
    # current network interface.
    addresses: dict[str, str] = {}
    # True if the migration was rolled back after hamail had already mounted the storage. The mailboxes then stay on the
    # storage, because new mail may have arrived there.
    served: bool = False
    # True if the administrator has agreed that the mail already on this joining server is kept in renamed folders,
    # where users will not see it.
    aside: bool = False
    drbd: NewResource | None = None  # The DRBD resource to create if the storage is this server's own disk.
    databases: tuple[ReplicatedDatabase, ...] = ()
    databases_changed: bool = False  # True once the migration has begun to prepare `databases` for replication.
    services: ServiceMove = ServiceMove()  # The other services that move with the mail.
    is_stack: bool = False  # True if the mail server runs in containers.

    @property
    def is_disk_blank(self) -> bool:
        """True if the storage has no file system yet."""
        return self.drbd is not None and bool(self.drbd.disk.new_uuid)

    @property
    def awaits_user_database(self) -> bool:
        """True if this is a joining server and the cluster has replicated databases or a directory.

        The mail users may be stored in such a database, so they may be unknown here until the database has been
        replicated.
        """
        has_directory = any(companion.kind is OPENLDAP for companion in self.services.companions)
        return (bool(self.databases) or has_directory) and not self.first

    @property
    def mail_programs(self) -> str:
        """What a message calls the programs that stop for the move."""
        return "Docker and all containers" if self.is_stack else "Postfix and Dovecot"

    def planner(self, machine: Machine, links: Iterable[str] = ()) -> MailPlanner | StackPlanner:
        """Return what plans the changes to this server's mail programs. `links` are those of the first server."""
        if self.is_stack:
            links = [*links, *(folder.path for folder in self.mail.folders)]
            return StackPlanner(machine, self.storage.mount, self.vips, is_first=self.first, links=links)
        return MailPlanner(machine, self.storage.mount, self.vips, self.awaits_user_database, self.other_instances)

    @property
    def moved_folders(self) -> tuple[FolderMove, ...]:
        return tuple(folder for folder in self.mail.folders if folder.path != folder.target)


_MIGRATION = EssentialRecord(
    MigrationRecord, "It describes an unfinished set-up. Find out where the mail is now, before you remove the file"
)


class RecordStore:
    """Saves, loads and locks the file that records a migration's progress. Methods raise SetupError, OSError."""

    def __init__(self, etc: Path) -> None:
        self.path = etc / FILE_NAME

    def load(self) -> MigrationRecord | None:
        return _MIGRATION.read(self.path)

    def save(self, record: MigrationRecord) -> None:
        self.path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        _MIGRATION.write(self.path, record)

    def delete(self) -> None:
        """Delete the record, and the entry that makes `hamailctl status` list the set-up as unfinished."""
        for command in SETUP_COMMANDS:
            work_records.forget(command)
        if self.path.exists():
            self.path.unlink()
            RealDisk().sync_directory(self.path.parent)

    @contextlib.contextmanager
    def locked(self, wait_s: float = 0) -> Iterator[None]:
        """Hold the lock that excludes another init, join or storage adopt, and hamail-setup-guard.service.

        Raises LockBusy, which names the holder.
        """
        self.path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        with locks.locked(Path(f"{self.path}.lock"), wait_s=wait_s):
            yield
