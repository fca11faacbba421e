"""Decides what a restore on a pair will do, once the storage is mounted: which backup, and whether there is room."""

from functools import cached_property
from pathlib import Path

from hamail.admin.backup import whole_backup
from hamail.admin.backup.choices import choose_resource, open_repository
from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.repositories.repository import Backup, RepositoryError
from hamail.admin.backup.whole_backup import RoomGuard, describe_backup
from hamail.admin.far import restores as far_copy
from hamail.admin.mail_store import databases, sql_scripts
from hamail.admin.mail_store.store import Store
from hamail.admin.restore import making_room, service_data, storage
from hamail.admin.restore.choice import choose_backup, require_mailboxes, saved_files, warnings_about
from hamail.admin.restore.journal import UNPACKED, WORK, Journal, read_journal
from hamail.admin.restore.kept_files import mailbox_places
from hamail.admin.restore.newer_mail import SavedFiles, files_below
from hamail.admin.restore.request import RestoreRequest
from hamail.admin.restore.storage import StorageSwap
from hamail.admin.set_aside import entries
from hamail.core.wording.render import format_bytes
from hamail.services.base.setup_host import Machine
from hamail.services.postfix.settings import read_main
from hamail.system.errors import SetupError

OVERWRITE_HINT = "Make room, or add --overwrite, which first deletes the present files that the backup has too"
NEWER_MAIL_HINT = (
    "Enlarge the disk, or add only what is missing, which needs less room: hamailctl restore @DOMAIN --in-place\n"
    "With --overwrite, the restore goes on, and what does not fit stays set aside"
)
CLIENTS_WARNING = "Mail programs drop mail that the server no longer has. If theirs is the last copy, save it first."


class Preparation:
    """Creating it changes nothing. It raises SetupError if the backup cannot be restored here."""

    def __init__(self, request: RestoreRequest, store: Store, machine: Machine, guard: RoomGuard) -> None:
        self._request = request
        self._store = store
        self._machine = machine
        self._earlier = read_journal(store.mounts[0])
        self.warnings = [CLIENTS_WARNING]
        journal = self._choose(guard)
        journal.queue = journal.queue or request.queue
        journal.overwrite = journal.overwrite or request.overwrite
        self.continues_work = self._earlier is not None
        self.is_resumed = journal is self._earlier
        if self.is_resumed and request.exact and not journal.exact and journal.unpacked:
            raise SetupError("the unfinished restore carries newer mail over", "Finish it first, without --exact")
        journal.exact = journal.exact or request.exact
        self.swap = StorageSwap(journal)
        self.dumps = [dump for dump in journal.manifest.dumps if dump.place != "node"]
        self.files = whole_backup.FILES / journal.stamp
        self.warnings += warnings_about(journal.backup, journal.manifest)
        self.has_room = self._check_room()
        self.newer_mails = None if journal.unpacked else self.saved.count_newer(self.swap.present_files())

    @cached_property
    def saved(self) -> SavedFiles:
        journal = self.swap.journal
        return SavedFiles(saved_files(self.repository, journal.backup, journal.manifest), journal.backup.at_ms)

    def _choose(self, guard: RoomGuard) -> Journal:
        """Continue an unfinished restore, unless the administrator has named another backup or repository."""
        request = self._request
        earlier = self._earlier
        if earlier and not request.names_a_backup and request.resource in ("", earlier.repository):
            self.repository = open_repository(earlier.repository, guard)
            return earlier
        resource, _ = choose_resource(self._store.group, request.resource)
        self.repository = open_repository(resource, guard)
        choice = choose_backup(self.repository, self._store.cluster, request)
        if self._store.configs("dovecot"):
            require_mailboxes(choice, request)
        if earlier and choice.backup.has_id(earlier.backup.id):
            earlier.backup = choice.backup
            return earlier
        self.warnings += choice.warnings
        return self._new_journal(resource, choice.backup, choice.manifest)

    def _new_journal(self, resource: str, backup: Backup, manifest: Manifest) -> Journal:
        mounts = [str(mount) for mount in self._store.mounts]
        if manifest.mounts != mounts:
            saved = ", ".join(manifest.mounts)
            raise SetupError(f"the backup is of {saved}, but the group's storage is now {', '.join(mounts)}")
        return Journal(
            backup=backup,
            manifest=manifest,
            repository=resource,
            stamp=entries.new_name(),
            earlier_stamps=[*self._earlier.earlier_stamps, self._earlier.stamp] if self._earlier else [],
            surplus=None,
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
        if journal.unpacked or journal.thinned or journal.discarded:
            return journal.unpacked
        size, files = self.repository.totals(journal.backup)
        left_over = sum(storage.used_bytes(mount / WORK / UNPACKED) for mount in self.swap.mounts)
        try:
            whole_backup.require_room(self.swap.mounts, size, files, left_over)
        except RepositoryError as error:
            self.require_room_by_overwriting(f"{error.reason} beside the present data")
            self._check_room_for_newer_mail(making_room.freed_bytes(self.swap, self.saved), may_refuse=False)
            return False
        self._check_room_for_newer_mail(left_over, may_refuse=not journal.overwrite and not self.continues_work)
        return True

    def _check_room_for_newer_mail(self, freed_bytes: int, *, may_refuse: bool) -> None:
        journal = self.swap.journal
        places = [] if journal.exact else [str(place) for place in mailbox_places(journal.manifest)]
        newer_bytes = self.saved.newer_bytes(file for place in places for file in files_below(place, place))
        size, files = self.repository.totals(journal.backup)
        try:
            whole_backup.require_room(self.swap.mounts, size + newer_bytes, files, freed_bytes)
        except RepositoryError:
            problem = f"the newer mail has {format_bytes(newer_bytes)}, and there is no room to carry it all over"
            if may_refuse:
                raise SetupError(problem, NEWER_MAIL_HINT) from None
            if newer_bytes:
                self.warnings.append(f"Some mail will stay set aside until you enlarge the disk: {problem}.")

    def require_room_by_overwriting(self, why_no_room: str) -> None:
        """Raise unless the administrator has given up the present data, and the backup fits in its place."""
        if not self.swap.journal.overwrite:
            raise SetupError(why_no_room, OVERWRITE_HINT) from None
        self._require_room_after_freeing(making_room.freed_bytes(self.swap))

    def _require_room_after_freeing(self, freed_bytes: int) -> None:
        size, files = self.repository.totals(self.swap.journal.backup)
        whole_backup.require_room(self.swap.mounts, size, files, freed_bytes)

    def _may_keep_newer_mail(self) -> bool:
        try:
            self._require_room_after_freeing(making_room.freed_bytes(self.swap, self.saved))
        except RepositoryError:
            return False
        return True

    def heading(self) -> str:
        journal = self.swap.journal
        what = "Continuing the unfinished restore of" if self.is_resumed else "Restoring"
        return f"{what} {describe_backup(journal.backup, journal.manifest)}:"

    def actions(self) -> list[str]:
        journal = self.swap.journal
        far_actions = far_copy.describe_for_plan(self._store.group, exact=journal.exact)
        if journal.loaded:
            return ["start the services again, because the backup is in place", self._newer_mail_action(), *far_actions]
        actions = []
        if self.has_room and not journal.unpacked:
            actions.append("unpack the backup beside the present mail")
        actions.append("keep the group on this node, and stop its services")
        if not journal.unpacked and journal.overwrite:
            actions += self._overwriting_actions()
        actions.append(f"replace the mail, and set the present mail aside for {entries.KEPT_DAYS} days")
        rows = "" if journal.exact else ", carry over its newer rows"
        for dump in self.dumps:
            actions.append(f"replace the database {dump.resource}{rows}, and set a dump of it aside")
        actions += service_data.actions(journal.manifest, exact=journal.exact)
        if journal.queue:
            actions.append("put the backup's queued mail on hold")
        actions.append("start the services again; the queue and /etc stay")
        return [*actions, self._newer_mail_action(), *far_actions]

    def _newer_mails(self) -> str:
        if self.newer_mails is None:
            return "the mails that the backup lacks"
        return f"about {self.newer_mails:,} {'mail' if self.newer_mails == 1 else 'mails'} that the backup lacks"

    def _newer_mail_action(self) -> str:
        if self.swap.journal.exact:
            return f"REMOVE from the mailboxes {self._newer_mails()}, and all that arrive until the services stop"
        return f"carry over {self._newer_mails()}, all that arrive meanwhile, and newer users and Sieve scripts"

    def _overwriting_actions(self) -> list[str]:
        if self.swap.journal.discarded:
            return ["unpack the backup; the former mail has been deleted already"]
        when = "if room runs out, " if self.has_room else ""
        is_enough = self.has_room or self._may_keep_newer_mail()
        likely = "if even that is not enough" if is_enough else "because that will hardly be enough"
        return [
            f"{when}delete the present files that the backup has too, and then unpack",
            f"{likely}, DELETE all other files on the storage, with {self._newer_mails()}",
        ]
