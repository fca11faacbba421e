"""Decides what a restore on a pair will do, once the storage is mounted: which backup, and whether there is room."""

import time
from pathlib import Path

from hamail.admin.backup import whole_backup
from hamail.admin.backup.choices import choose_resource, open_repository
from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.repository import ID_CHARACTERS, Backup, RepositoryError
from hamail.admin.backup.whole_backup import RoomGuard, describe_backup
from hamail.admin.mail_store import databases, sql_scripts
from hamail.admin.mail_store.store import Store
from hamail.admin.restore import storage
from hamail.admin.restore.journal import UNPACKED, WORK, Journal, read_journal
from hamail.admin.restore.request import RestoreRequest, warnings_about
from hamail.admin.restore.storage import StorageSwap
from hamail.services.base.setup_host import Machine
from hamail.services.postfix.settings import read_main
from hamail.system.errors import SetupError

OVERWRITE_HINT = "Make room, or add --overwrite to give up the present data"


class Preparation:
    """Creating it changes nothing. It raises SetupError if the backup cannot be restored here."""

    def __init__(self, request: RestoreRequest, store: Store, machine: Machine, guard: RoomGuard) -> None:
        self._request = request
        self._store = store
        self._machine = machine
        self._earlier = read_journal(store.mounts[0])
        journal = self._choose(guard)
        journal.queue = journal.queue or request.queue
        journal.overwrite = journal.overwrite or request.overwrite
        self.continues_work = self._earlier is not None
        self.is_resumed = journal is self._earlier
        self.swap = StorageSwap(journal)
        self.dumps = [dump for dump in journal.manifest.dumps if dump.place != "node"]
        self.files = whole_backup.FILES / journal.stamp
        self.warnings = warnings_about(journal.backup, journal.manifest)
        self.has_room = self._check_room()

    def _choose(self, guard: RoomGuard) -> Journal:
        """Continue an unfinished restore, unless the administrator has named another backup or repository."""
        request = self._request
        earlier = self._earlier
        if earlier and not request.names_a_backup and request.resource in ("", earlier.repository):
            self.repository = open_repository(earlier.repository, guard)
            return earlier
        resource, _ = choose_resource(self._store.group, request.resource)
        self.repository = open_repository(resource, guard)
        backup = self.repository.choose(self._store.cluster, self._store.group.name, request.at_ms, request.name)
        if earlier and earlier.backup.id == backup.id:
            return earlier
        return self._new_journal(resource, backup)

    def _new_journal(self, resource: str, backup: Backup) -> Journal:
        manifest = self.repository.manifest(backup)
        if self._store.configs("dovecot") and not manifest.users and not self._request.name:
            hint = "If it was made after the loss, choose an older one with --at TIME. Otherwise, name it with --backup"
            raise SetupError(f"backup {backup.id[:ID_CHARACTERS]} has no mailboxes", hint)
        mounts = [str(mount) for mount in self._store.mounts]
        if manifest.mounts != mounts:
            saved = ", ".join(manifest.mounts)
            raise SetupError(f"the backup is of {saved}, but the group's storage is now {', '.join(mounts)}")
        return Journal(
            backup=backup,
            manifest=manifest,
            repository=resource,
            stamp=time.strftime("%Y%m%d-%H%M%S"),
            untouched=[str(folder) for folder in self._untouched_folders(manifest)],
            uses_mark=True,
        )

    def _untouched_folders(self, manifest: Manifest) -> list[Path]:
        """Return the folders of the queues, which hold acknowledged mail, and those of the databases."""
        queues = [Path(queue) for queue in manifest.queues]
        for config in self._store.configs("postfix"):
            settings = read_main(self._machine.ask, config, "queue_directory")
            queues.append(Path(settings["queue_directory"]).resolve())
        folders = [*storage.queue_folders(queues), *databases.live_folders(self._store)]
        # A stopped database has no process that shows its folder, and an unfinished restore may have stopped it.
        if self._earlier:
            return [*folders, *map(Path, self._earlier.untouched)]
        dumps = (dump for dump in manifest.dumps if dump.place != "node")
        return [*folders, *(sql_scripts.server(dump.kind, dump.parameters).folder for dump in dumps)]

    def _check_room(self) -> bool:
        """Return whether the backup fits beside the present data. Raise if it cannot be restored at all."""
        journal = self.swap.journal
        if journal.unpacked or journal.discarded:
            return journal.unpacked
        size, files = self.repository.totals(journal.backup)
        left_over = sum(storage.used_bytes(mount / WORK / UNPACKED) for mount in self.swap.mounts)
        try:
            whole_backup.require_room(self.swap.mounts, size, files, left_over)
        except RepositoryError as error:
            self.require_room_by_overwriting(f"{error.reason} beside the present data")
            return False
        return True

    def require_room_by_overwriting(self, why_no_room: str) -> None:
        """Raise unless the administrator has given up the present data, and the backup fits in its place."""
        if not self.swap.journal.overwrite:
            raise SetupError(why_no_room, OVERWRITE_HINT) from None
        size, files = self.repository.totals(self.swap.journal.backup)
        whole_backup.require_room(self.swap.mounts, size, files, self.swap.present_bytes())

    def heading(self) -> str:
        journal = self.swap.journal
        what = "Continuing the unfinished restore of" if self.is_resumed else "Restoring"
        return f"{what} {describe_backup(journal.backup, journal.manifest)}:"

    def actions(self) -> list[str]:
        journal = self.swap.journal
        if journal.loaded:
            return ["start the services again, because all data is in place"]
        aside = self.swap.aside(self.swap.mounts[0])
        actions = []
        if self.has_room and not journal.unpacked:
            actions.append("unpack the backup beside the present mail")
        actions.append("keep the group on this node, and stop its services")
        if self.has_room:
            actions.append(f"replace the mail, and keep the present mail in {aside}")
        if not journal.unpacked and not journal.discarded and journal.overwrite:
            when = "if room runs out, " if self.has_room else ""
            actions.append(f"{when}DELETE all present files on the storage, and then unpack")
        if journal.discarded and not journal.unpacked:
            actions.append("unpack the backup; the former mail has been deleted already")
        for dump in self.dumps:
            actions.append(f"replace the database {dump.resource}, and keep a dump of it in {aside}")
        if journal.queue:
            actions.append("put the backup's queued mail on hold")
        actions.append(f"start the services again; the queue and /etc stay, and the backup's /etc goes to {self.files}")
        return actions
