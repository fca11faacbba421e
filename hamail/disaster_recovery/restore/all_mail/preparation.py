"""Decides what a restore on a pair will do, once the storage is mounted: which backup, and whether there is room.

This is the planning part of `hamailctl restore --all`. The journal is the file in which that command records its
choices and its progress, so that an interrupted restore can be continued.
"""

from contextlib import suppress
from functools import cached_property
from pathlib import Path

from hamail.admin.mail_store import databases, sql_scripts
from hamail.admin.mail_store.store import Progress, Store
from hamail.core.model.unfinished_work import RESTORE, work_on_group
from hamail.core.wording.render import format_bytes
from hamail.disaster_recovery.backup import whole_backup
from hamail.disaster_recovery.backup.choices import choose_resource, open_repository
from hamail.disaster_recovery.backup.manifest import FOLDER, Manifest
from hamail.disaster_recovery.backup.relocation import as_of_today
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.readers import FileState
from hamail.disaster_recovery.backup.whole_backup import RoomGuard, describe_backup
from hamail.disaster_recovery.far_copy import restores as far_copy
from hamail.disaster_recovery.restore.all_mail import making_room, restored_stack, service_data, storage
from hamail.disaster_recovery.restore.all_mail.choice import choose_backup, require_mailboxes, warnings_about
from hamail.disaster_recovery.restore.all_mail.duplicates import Duplicates
from hamail.disaster_recovery.restore.all_mail.journal import Journal, read_journal
from hamail.disaster_recovery.restore.all_mail.kept_files import mailbox_places
from hamail.disaster_recovery.restore.all_mail.making_room import RoomSurvey, Verdict
from hamail.disaster_recovery.restore.all_mail.newer_mail import SavedFiles, files_below
from hamail.disaster_recovery.restore.all_mail.owners import Owners
from hamail.disaster_recovery.restore.all_mail.request import RestoreRequest
from hamail.disaster_recovery.restore.all_mail.saved_contents import SavedContents
from hamail.disaster_recovery.restore.all_mail.space import needed_space
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.disaster_recovery.set_aside import entries
from hamail.services.base.places import Places
from hamail.services.base.setup_host import Machine
from hamail.services.docker.inside import NotRunning
from hamail.services.dovecot.mailboxes.users import printable
from hamail.services.postfix.settings import read_main
from hamail.system.errors import SetupError
from hamail.system.text import lists

OVERWRITE_HINT = "Or add --overwrite, which deletes the present files that the backup has too before it unpacks"
OTHER_FILES_HINT = (
    "--overwrite deletes only the files of which the backup has the same bytes. Move others to another disk yourself, "
    "or add only the missing mail, which needs less room: hamailctl restore @DOMAIN --in-place"
)
NEWER_MAIL_HINT = (
    "Enlarge the disk, or add only what is missing, which needs less room: hamailctl restore @DOMAIN --in-place\n"
    "With --overwrite, the restore goes on, and what does not fit stays set aside"
)
CLIENTS_WARNING = "Mail programs drop mail that the server no longer has. If theirs is the last copy, save it first."
# What users have changed since the backup, and a restore undoes. The codes are those of `as_in_backup`.
UNDONE = {
    "moves": "moved mail and renamed folders",
    "flags": "flags, keywords and read marks",
    "deletions": "deleted mail, subscriptions, scripts and other files, and deleted folders with their ACLs",
    "settings": "new folders and all settings, such as Sieve scripts, subscriptions, ACLs and metadata",
}


class Preparation:
    """The plan of a restore on a pair: its backup, its journal, and the room that it needs.

    Creating it changes nothing. It raises SetupError if the backup cannot be restored here.
    """

    def __init__(self, request: RestoreRequest, store: Store, machine: Machine, guard: RoomGuard) -> None:
        self._request = request
        self._store = store
        self._machine = machine
        self._earlier = read_journal(store.mounts[0])
        self.warnings = [CLIENTS_WARNING]
        journal = self._choose(guard)
        journal.queue = journal.queue or request.queue
        journal.overwrite = journal.overwrite or request.overwrite
        self.continues_work = self._earlier is not None  # True if an earlier restore is unfinished.
        self.is_resumed = journal is self._earlier  # True if this one goes on with the same backup and journal.
        turns_exact = request.exact and not journal.exact
        if self.is_resumed and turns_exact and journal.unpacked:
            raise SetupError("the unfinished restore carries newer mail over", "Finish it first, without --exact")
        journal.exact = journal.exact or request.exact
        self.swap = StorageSwap(journal)
        self.dumps = [dump for dump in journal.manifest.dumps if dump.place != "node"]
        self.files = whole_backup.FILES / journal.stamp
        self.warnings += warnings_about(journal.backup, journal.manifest)
        self.warnings += far_copy.warn_of_replaced_settings(self._store.group)
        self._planned = Verdict()  # How the plan makes room.
        self.has_room = self._check_room()  # True if the backup fits beside the present mail.
        self.newer_mails = None if journal.unpacked else self.saved.count_newer(self.swap.present_files())

    @cached_property
    def _listing(self) -> dict[str, FileState]:
        journal = self.swap.journal
        return self.repository.file_states(journal.backup, [Path(mount, FOLDER) for mount in journal.manifest.mounts])

    @cached_property
    def saved_files(self) -> dict[str, FileState]:
        """The files that the backup has of the storage, by their real paths."""
        return {real: state for path, state in self._listing.items() if (real := self.swap.real_path(path))}

    @cached_property
    def saved(self) -> SavedFiles:
        sizes = {path: state.size for path, state in self.saved_files.items()}
        return SavedFiles(sizes, self.swap.journal.backup.at_ms)

    @cached_property
    def duplicates(self) -> Duplicates:
        duplicates = Duplicates(self.saved_files, Owners(self.swap.journal.manifest))
        duplicates.lost = set(self.swap.real_paths(map(Path, self.swap.journal.backup.lost)))
        return duplicates

    @cached_property
    def contents(self) -> SavedContents:
        return SavedContents(self.repository, self.swap.journal.backup, self.swap)

    def files_shared_with(self, backup_id: str) -> set[str]:
        """Return the real paths at which another backup has the same bytes, if this repository has that backup."""
        other = next((backup for backup in self.repository.backups() if backup.has_id(backup_id)), None)
        if other is None:
            return set()
        self.repository.totals(other)  # This fills restic's cache, without which each folder takes a call of restic.
        return self.contents.shared_with(SavedContents(self.repository, other, self.swap))

    @cached_property
    def _survey(self) -> RoomSurvey:
        journal = self.swap.journal
        needed = needed_space(self.swap.saved_folders, self._listing, self.repository.totals(journal.backup))
        return RoomSurvey(self.swap, needed, self.duplicates)

    def _choose(self, guard: RoomGuard) -> Journal:
        """Open the repository, and return the journal to use.

        That is the journal of an unfinished restore, unless the administrator has named another backup or repository.
        """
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
        # The named backup is that of the unfinished restore, although a repair may have given it a new ID.
        if earlier and choice.backup.has_id(earlier.backup.id):
            earlier.backup = choice.backup
            return earlier
        self.warnings += choice.warnings
        journal = self._new_journal(resource, choice.backup, choice.manifest)
        journal.problems += choice.problems
        return journal

    def _new_journal(self, resource: str, backup: Backup, manifest: Manifest) -> Journal:
        mounts = [str(mount) for mount in self._store.mounts]
        if self._store.is_stack != (manifest.stack is not None):
            hint = "Restore the mailboxes instead: hamailctl restore @DOMAIN --in-place"
            raise SetupError("only one of the backup and this server has its mail server in containers", hint)
        if manifest.mounts != mounts and not manifest.is_plain:
            saved = ", ".join(manifest.mounts)
            raise SetupError(f"the backup is of {saved}, but the group's storage is now {', '.join(mounts)}")
        manifest = as_of_today(manifest, self._store, self._queues())
        if self._store.is_plain:
            manifest.services = {}  # Their data is no mail.
        earlier = self._earlier
        # `thinned` means that --overwrite has deleted present files, because the earlier backup has them too.
        has_deleted_duplicates = earlier is not None and earlier.thinned and earlier.is_before_swap
        backup_with_duplicates = ""  # The backup that has the files which the earlier restore has deleted.
        if earlier and has_deleted_duplicates:
            backup_with_duplicates = earlier.twins_of or earlier.backup.short_id
        journal = Journal(
            backup=backup,
            manifest=manifest,
            repository=resource,
            stamp=entries.new_name(),
            earlier_stamps=[*earlier.earlier_stamps, earlier.stamp] if earlier else [],
            thinned=has_deleted_duplicates,
            held_mail=earlier.held_mail if earlier else [],
            twins_of=backup_with_duplicates,
            given_up=earlier.given_up if earlier else 0,
            surplus=None,
            untouched=[str(folder) for folder in self._untouched_folders(manifest)],
            uses_mark=True,
        )
        if manifest.places is not None or self._store.has_places:
            self._limit_to_places(journal)
        self._choose_stack_data(journal)
        return journal

    def _choose_stack_data(self, journal: Journal) -> None:
        """Decide whether the data of a stack that is no mail goes back too. An unfinished restore may have moved it."""
        manifest = journal.manifest
        if manifest.stack is None:
            return
        accounts = restored_stack.compare_accounts(self._store, manifest)
        is_usable = restored_stack.may_keep_data(accounts, manifest, journal.backup.at_ms)
        is_kept = self._earlier.keeps_stack_data if self._earlier else is_usable and not self._request.exact
        if is_kept:
            journal.keeps_stack_data = True
            mail = Places([*manifest.stack.mail_folders, *manifest.queues]).common_with(Places(journal.places or ()))
            journal.places = [str(place) for place in mail.outermost()]
            journal.untouched += manifest.stack.data_folders()
        self.warnings += restored_stack.warnings(journal, accounts)

    def _limit_to_places(self, journal: Journal) -> None:
        """Restore only what is mail by this server's own settings and records, whatever the repository names."""
        store = self._store
        saved = journal.manifest.storage
        common = saved.common_with(store.places if store.is_plain else Places(store.mounts))
        newer = [place for place in store.places if not saved.holds(place) and not saved.are_below(place)]
        journal.mounts = [str(mount) for mount in store.mounts]
        journal.places = [str(place) for place in (*common, *newer)]
        journal.is_plain = store.is_plain
        with_mail = Places(mailbox_places(journal.manifest))
        foreign = (place for place in saved if not common.holds(place) and not common.are_below(place))
        for place in foreign:
            if with_mail.holds(place) or with_mail.are_below(place):
                problem = f"{place} is not restored, because it is no mail folder of this server"
                journal.problems.append(f"{problem}. Create its accounts, and restore them: hamailctl restore USER")
                self.warnings.append(f"{problem}.")

    def _queues(self) -> list[Path]:
        configs = self._store.configs("postfix")
        with suppress(NotRunning):  # Then only the backup says where the queue is.
            settings = (read_main(self._machine.ask, config, "queue_directory") for config in configs)
            return [Path(main["queue_directory"]).resolve() for main in settings]
        return []

    def _untouched_folders(self, manifest: Manifest) -> list[Path]:
        """Return the folders of the queues, which hold acknowledged mail, and those of the databases."""
        queues = [*map(Path, manifest.queues), *self._queues()]
        folders = [*storage.queue_folders(queues), *databases.live_folders(self._store)]
        # A stopped database has no process that shows its folder, and an unfinished restore may have stopped it.
        if self._earlier:
            return [*folders, *map(Path, self._earlier.untouched)]
        dumps = (dump for dump in manifest.dumps if dump.place != "node")
        return [*folders, *(sql_scripts.server(dump.kind, dump.parameters).folder for dump in dumps)]

    def _check_room(self) -> bool:
        """Return whether the backup fits beside the present data. Raise if it cannot be restored at all."""
        journal = self.swap.journal
        if journal.unpacked:
            return True
        beside = self._survey.beside_present_mail()
        if beside.fits:
            self._check_room_for_newer_mail(beside, may_refuse=not journal.overwrite and not self.continues_work)
            return True
        if not journal.overwrite:
            raise self._refusal_without_overwriting(beside)
        verdict = self._survey.by_overwriting()
        if verdict.fits:
            self._check_room_for_newer_mail(verdict, may_refuse=False)
        elif not journal.thinned:  # Otherwise mail is down already, and an attempt to unpack does no harm.
            raise self._refusal_with_overwriting(verdict)
        self._planned = verdict
        return False

    def _check_room_for_newer_mail(self, verdict: Verdict, *, may_refuse: bool) -> None:
        journal = self.swap.journal
        places = [] if journal.exact else [str(place) for place in mailbox_places(journal.manifest)]
        newer_bytes = self.saved.newer_bytes(file for place in places for file in files_below(place, place))
        if newer_bytes > max(0, verdict.spare_bytes):
            problem = f"the newer mail has {format_bytes(newer_bytes)}, and there is no room to carry it all over"
            if may_refuse:
                raise SetupError(problem, NEWER_MAIL_HINT)
            self.warnings.append(f"Some mail will stay set aside until you enlarge the disk: {problem}.")

    def require_overwriting(self) -> None:
        """Raise SetupError unless --overwrite was given. Call this if unpacking beside the data has run out of room."""
        if not self.swap.journal.overwrite:
            raise self._refusal_without_overwriting(self._survey.beside_present_mail())

    def require_room_as_planned(self, progress: Progress) -> None:
        """Raise SetupError if the backup does not fit after all. Call this just before the services stop.

        Mail has arrived since the plan, the backup may have lost files, and the plan has not read the duplicates.
        """
        if self.swap.journal.thinned:
            return
        self.duplicates.compare(self.swap, self.contents, progress)
        verdict = self._survey.by_overwriting()
        if not verdict.fits:
            raise self._refusal_with_overwriting(verdict)

    def refusal_on_full_disk(self) -> SetupError:
        """Return the error for a disk that unpacking has filled although the duplicates are gone."""
        self.swap.flush()  # Only then does the disk show all that is free.
        return self._refusal_with_overwriting(self._survey.by_overwriting())

    def _refusal_with_overwriting(self, verdict: Verdict) -> SetupError:
        refusal = self._refusal(verdict, "there is no room for the backup, even with --overwrite")
        if not verdict.offered:
            refusal.hint += f"\n{OTHER_FILES_HINT}"
        if self.duplicates.changed:
            paths = lists.some_of(sorted(map(printable, self.duplicates.changed.values())), 1)
            refusal.hint += f"\nThese files differ from their saved copies, or cannot be read: {paths}"
        if self.duplicates.lost:
            refusal.hint += "\nThe backup is damaged, so the present copies of the files that it has lost stay too"
        return refusal

    def _refusal_without_overwriting(self, beside: Verdict) -> SetupError:
        overwriting = self._survey.by_overwriting()
        if not beside.offered and not overwriting.fits:
            return self._refusal_with_overwriting(overwriting)
        refusal = self._refusal(beside, "there is no room for the backup beside the present data")
        if overwriting.fits:
            refusal.hint += f"\n{OVERWRITE_HINT}"
        return refusal

    def _refusal(self, verdict: Verdict, what: str) -> SetupError:
        hints = ["Enlarge the disk, free some space, or choose a smaller backup with --backup ID"]
        if verdict.offered:
            hints.append("Deleting the folders of this old set-aside mail makes room. Its mail may be nowhere else")
        if self.continues_work and not self.swap.journal.thinned:
            command = work_on_group(RESTORE, self._store.group.name).command
            hints.append(f"To give the unfinished restore up, run: {command} --cancel")
        reason = ": ".join(filter(None, (what, ", and ".join(verdict.problems))))
        return SetupError(reason, "\n".join(hints), making_room.describe_entries(self.swap.mounts, verdict))

    @property
    def as_in_backup(self) -> list[str]:
        return [kind for kind in UNDONE if kind != "settings" or self.swap.journal.exact]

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
        actions.append(
            "stop the mail services" if journal.is_plain else "keep the group on this node, and stop its services"
        )
        if not journal.unpacked and journal.overwrite:
            actions += self._overwriting_actions()
        actions.append(f"replace the mail, and set the present mail aside for {entries.KEPT_DAYS} days")
        undone = "; ".join(UNDONE[kind] for kind in self.as_in_backup)
        actions.append(f"undo these changes since the backup: {undone}")
        rows = "" if journal.exact else ", carry over its new rows, undo its changed ones"
        anyway = "; if it cannot be dumped, DELETE its present rows" if journal.overwrite else ""
        for dump in self.dumps:
            actions.append(f"replace the database {dump.resource}{rows}, and set a dump of it aside{anyway}")
        actions += service_data.actions(journal.manifest, exact=journal.exact)
        actions += restored_stack.actions(journal)
        if journal.queue:
            actions.append("put the backup's queued mail on hold")
        has_others = journal.is_plain and not journal.manifest.stack
        staying = "the queue and all files outside the mail folders" if has_others else "the queue and /etc"
        actions.append(f"start the services again; {staying} stay")
        return [*actions, self._newer_mail_action(), *far_actions]

    def _newer_mails(self) -> str:
        if self.newer_mails is None:
            return "the mails that the backup lacks"
        return _about(self.newer_mails)

    def _newer_mail_action(self) -> str:
        if self.swap.journal.exact:
            return f"REMOVE from the mailboxes {self._newer_mails()}, and all that arrive until the services stop"
        others = "newer users, folders and settings, such as Sieve scripts, subscriptions and ACLs"
        return f"carry over {self._newer_mails()}, all that arrive meanwhile, and {others}"

    def _overwriting_actions(self) -> list[str]:
        when = "if room runs out, " if self.has_room else ""
        actions = [f"{when}delete the present files that the backup has too, and then unpack"]
        for mount in self._planned.without_reserve:
            actions.append(f"take the space for new mail on {mount}, so that senders may have to try again later")
        return actions


def _about(mails: int) -> str:
    return f"about {mails:,} {'mail' if mails == 1 else 'mails'} that the backup lacks"
