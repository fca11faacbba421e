"""`hamailctl restore --all` on a pair replaces all mail of a group, and `--cancel` gives an unfinished one up.

1. `preparation` chooses the backup (`choice`), and checks that there is room for it (`making_room`).
2. `storage` unpacks the backup beside the present mail, while the services still run.
3. The services are stopped. From now on, `journal` records each step, so that a repeated command continues.
4. If room has run out, --overwrite deletes the files that the backup has too (`duplicates`), and then unpacks it.
5. `storage` renames the backup into place, and sets the present mail aside.
6. `service_data` restores the other services' folders, `kept_files` brings back the newer mailboxes and files, and
   `mending` repairs what the backup has lost.
7. `restored_databases` replaces the databases, and the services start again.
8. `carry_over` adds the mail that is newer than the backup, and the journal is removed.
"""

import shutil
import time
from contextlib import suppress
from pathlib import Path

from hamail.admin import local_node
from hamail.admin.mail_store.store import Store, describe_store, join_store, open_store
from hamail.admin.node_provisioning import ETC, load_mail_folders
from hamail.admin.procedure.hold import GroupHold
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.procedure.runner import require_yes, show_plan
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.resource_kinds import service_resources
from hamail.core.model.unfinished_work import RESTORE, work_on_group
from hamail.core.wording import render_reason
from hamail.disaster_recovery.backup import turns, whole_backup
from hamail.disaster_recovery.backup.audit import audited
from hamail.disaster_recovery.backup.choices import open_repository
from hamail.disaster_recovery.backup.manifest import Dump
from hamail.disaster_recovery.backup.repositories.catalogue import ID_CHARACTERS
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.whole_backup import OutOfRoom, RoomGuard
from hamail.disaster_recovery.far_copy import restores as far_copy
from hamail.disaster_recovery.restore.all_mail import (
    duplicates,
    making_room,
    mending,
    new_disk,
    node_files,
    restored_databases,
    restored_logs,
    restored_stack,
    service_data,
    stack_queue,
    storage,
)
from hamail.disaster_recovery.restore.all_mail.carry_over import CarryOver, present_users
from hamail.disaster_recovery.restore.all_mail.choice import choose_backup
from hamail.disaster_recovery.restore.all_mail.journal import Carried, read_journal
from hamail.disaster_recovery.restore.all_mail.preparation import Preparation
from hamail.disaster_recovery.restore.all_mail.request import RestoreAllDocument, RestoreRequest
from hamail.disaster_recovery.set_aside import entries
from hamail.services.backup.settings import changing_record
from hamail.services.dovecot import uid_raise
from hamail.services.filesystem import mail_folders
from hamail.services.postfix import commands as postfix_commands
from hamail.services.storage_safety import restore_detection
from hamail.system.errors import HamailError, SetupError
from hamail.system.holds import RESTORE_JOURNAL
from hamail.system.text import lists
from hamail.system.text.shell import shell_words

TAKEN_OVER = "The far copy has taken over, and keeps serving. Bring its mail home afterwards: hamailctl far merge"


class RestoreOnPair(Procedure[RestoreAllDocument]):
    """The base class of the procedures that carry out and that cancel a full restore."""

    name = RESTORE
    detached = True
    reports_unseen_result = True
    _hold: GroupHold  # It keeps the group on this node, with its storage mounted and its services stopped.
    _store: Store

    def __init__(self, context: Context, request: RestoreRequest) -> None:
        super().__init__(context)
        self.group = request.group
        self._request = request
        self._failures: tuple[str, ...] = ()

    @property
    def command(self) -> str:
        return work_on_group(RESTORE, self.group).command

    def _open_store(self) -> Store:
        return open_store(self.cluster.state(), self.group, local_node.own_name())

    def _lock_store(self) -> None:
        """Lock the store against backups, and have this process killed if the group stops.

        So the restore never delays an unmount.
        """
        self._store = join_store(self.cluster, self.group)
        self.resources.enter_context(turns.replacing_mail(self._store, self.console.progress))

    def _hold_services(self) -> None:
        self._hold.begin()
        self._store = self._open_store()
        self._hold.mark_storage()

    def _start_services(self) -> None:
        self._failures = self._hold.release()

    def _clean_up(self) -> None:
        """Remove the restore's temporary files, end the hold on the group, and remove the journal.

        The journal goes last. For as long as `status` advises this command, it must not begin a new restore.
        """
        storage.remove_unpacked(self._store.mounts)
        storage.remove_snapshots(self._store.mounts)
        node_files.remove_leftovers()
        with suppress(SetupError):  # A damaged journal can be cancelled.
            if journal := read_journal(self._store.mounts[0]):
                node_files.remove_private_files(whole_backup.FILES / journal.stamp)  # hamail 0.3.0 has left them.
        self._report_stranded_mail()
        self._hold.end()
        storage.remove_journal(self._store.mounts[0])

    def _report_stranded_mail(self) -> None:
        """Raise the alert for mail that is only set aside. Each later backup keeps it up for as long as that lasts."""
        sentences = entries.stranded_mail(self._store.mounts)
        if not sentences:
            return
        for resource in GroupParts(self._store.group).backups:
            with changing_record(self._store.mounts[0], resource.name) as record:
                record.lacking = list(dict.fromkeys([*sentences, *record.lacking]))


class PairRestore(RestoreOnPair):
    """The procedure `restore --all` on a node of a cluster."""

    _prepared: Preparation

    def __init__(self, context: Context, request: RestoreRequest) -> None:
        super().__init__(context, request)
        self._guard = RoomGuard(self.console.progress)
        self._is_prepared = False
        self._asks = True  # False with --yes.
        self._is_held = False  # True once this run has stopped the services.
        self._is_unpacked = False
        self._is_announced = False  # True once the restore has begun to stop the services.
        # The reason why an administrator had stopped the group, for as long as `undo` can stop it again.
        self._stop_reason: str | None = None
        self._stopped_s: float | None = None  # When the services were stopped, on the monotonic clock.
        self._outage_ms: int | None = None

    @property
    def choices(self) -> str:
        request = self._request
        if not (request.names_a_backup or request.resource):
            return ""
        return f"{request.resource} {request.name} {request.at_ms}"

    def check(self) -> Plan:
        if not describe_store(self.cluster.state(), self.group).mounts:
            raise SetupError(f"{self.group} has no storage")
        self._hold = GroupHold(self, self.group)
        actions = self._hold.check()
        self._keep_choice()
        self.resources.enter_context(turns.reading_backups())
        if actions:
            new_disk.require_file_systems(self.cluster.state().spec.groups[self.group])
            return self._plan_mounting_first(actions)
        self._store = self._open_store()
        self._prepare()
        steps = [Step("Waiting for backups", self._lock_store, changes=False)]
        if self._hold.was_begun() and not self._prepared.swap.journal.loaded:
            steps.append(Step("Keeping the services stopped", self._stop_services, no_return=True))
        return self._plan_of_restore([*steps, *self._restoring_steps()])

    def _keep_choice(self) -> None:
        """Take over the options of an interrupted run, and store the present ones in the hold.

        Until its journal is saved, only the hold knows which backup the administrator has chosen.
        """
        earlier = self._hold.earlier_work()
        if earlier and earlier.arguments and not self.choices:
            self._request = self._request.continuing(earlier.arguments)
        self._hold.remember(self._request.as_arguments())

    def confirm(self, *, yes: bool) -> None:
        self._asks = not yes

    def _prepare(self) -> None:
        self._prepared = Preparation(self._request, self._store, self.machine, self._guard)
        self._is_prepared = True
        if any(
            job.group == self.group and job.far and job.far.mode.has_taken_over for job in self.cluster.status().jobs
        ):
            self._prepared.warnings.append(TAKEN_OVER)

    def _plan_of_restore(self, steps: list[Step]) -> Plan:
        return Plan(
            steps=steps,
            heading=self._prepared.heading(),
            actions=self._prepared.actions(),
            warnings=self._prepared.warnings,
            question=f"Replace all mail of the group {self.group}?",
        )

    def _plan_mounting_first(self, actions: list[str]) -> Plan:
        """Return the plan for a group whose storage has to be mounted on this node first.

        What an earlier run has done is on the storage. So the rest of the plan follows once that is mounted.
        """
        if self._request.names_a_backup or not self._hold.was_begun():
            store = describe_store(self.cluster.state(), self.group)
            repository = open_repository(self._request.resource, self._guard, store.group)
            choose_backup(repository, store.cluster, self._request)
        steps = [
            Step("Mounting the storage", self._mount_storage, no_return=True),
            Step("Reading the storage", self._plan_on_mounted_storage),
            Step("Waiting for backups", self._lock_mounted_store),
            *self._restoring_steps(),
        ]
        return Plan(
            steps=steps,
            heading=f"The restore needs the storage of {self.group} on this node first:",
            actions=[*actions, "then show what the restore will do"],
            question=f"Mount the storage of {self.group} here, with its mail services down?",
        )

    def _mount_storage(self) -> None:
        stopped = self.cluster.state().group(self.group).stopped
        is_new_work = not self._hold.was_begun()
        self._stop_services()
        # With a journal, the storage may be half replaced, so its mark must stay.
        if stopped and is_new_work and not (self._store.mounts[0] / RESTORE_JOURNAL).exists():
            self._stop_reason = render_reason(stopped.reason)

    def _lock_mounted_store(self) -> None:
        self._stop_reason = None  # From now on, a stop of the group would kill this process.
        self._lock_store()

    def _plan_on_mounted_storage(self) -> None:
        self._prepare()
        plan = self._plan_of_restore([])
        show_plan(plan, self.console)
        if self._asks:
            require_yes(self.console, plan.question)

    def _restoring_steps(self) -> list[Step]:
        return [
            Step("Unpacking the backup", self._unpack_beside_present_mail),
            Step("Stopping the services", self._begin_exchange, no_return=True),
            Step("Putting the mail in place", self._replace_mail),
            Step("Replacing the databases", self._replace_databases),
            Step("Starting the services", self._start_services),
            Step("Carrying over newer mail", self._carry_over),
            Step("Cleaning up", self._clean_up),
        ]

    def _stop_services(self) -> None:
        self._is_announced = True
        if self._stopped_s is None:
            self._stopped_s = time.monotonic()
        self._hold_services()
        self._is_held = True

    def _unpack_beside_present_mail(self) -> None:
        prepared = self._prepared
        journal = prepared.swap.journal
        details = {"backup": journal.backup.id[:ID_CHARACTERS], "group": self.group}
        self.resources.enter_context(audited(self.cluster, self.console, **details))
        prepared.swap.make_folders()
        self._store.record_places()
        if not journal.unpacked and not self._is_held:
            self._note_present_users()
        prepared.swap.adopt_folders_of_0_3_0()
        if not prepared.is_resumed:
            if not self._is_held:
                self._keep_databases(prepared.dumps)
            self._unpack_node_files()
        self._is_unpacked = journal.unpacked or (prepared.has_room and self._try_to_unpack())
        if not self._is_unpacked:
            self._find_lost_files()
            prepared.require_room_as_planned(self.console.progress)
        if not journal.unpacked and not self._is_held:
            self._note_present_users()  # Unpacking may have taken hours.
        prepared.swap.flush()  # Otherwise, saving the journal would do this while mail is down.

    def _note_present_users(self) -> None:
        swap = self._prepared.swap
        swap.present_users = present_users(self._store, swap.journal.manifest.users)
        swap.journal.accounts = sorted(name for name, user in swap.present_users.items() if not user.is_suspended)

    def _unpack_node_files(self) -> None:
        prepared = self._prepared
        journal = prepared.swap.journal
        paths = [Path("/etc"), node_files.configuration_in_backup(journal.manifest)]
        try:
            with node_files.unpacked_for_now(
                prepared.repository, self._guard, journal.backup, paths, node_files.IN_MEMORY
            ) as unpacked:
                node_files.keep_public_files(unpacked.root, journal.manifest, prepared.files)
        except RepositoryError as error:
            if error.kind not in ("full", "damaged"):
                raise
            prepared.warnings.append(f"The backup's /etc is not unpacked: {error.reason}")

    def _find_lost_files(self) -> None:
        """Read the whole backup to find its damaged files, so that their present copies are not deleted next."""
        swap = self._prepared.swap
        lost = self._prepared.repository.find_damage(None).lost_in(swap.journal.backup)
        self._prepared.duplicates.lost = set(swap.real_paths(lost))
        if any(Path(path) in swap.mounts for path in self._prepared.duplicates.lost):
            raise SetupError("the backup has lost its list of files", "Choose another with --backup")

    def _try_to_unpack(self) -> bool:
        try:
            self._prepared.swap.unpack(self._prepared.repository, self._guard)
        except RepositoryError as error:
            if error.kind != "full":
                raise
            self._prepared.require_overwriting()
            return False
        return True

    def _keep_databases(self, dumps: list[Dump]) -> None:
        for dump in dumps:
            if warning := restored_databases.keep_present(self._prepared.swap, dump, self.console.progress):
                self._prepared.warnings.append(warning)

    def _begin_exchange(self) -> None:
        swap = self._prepared.swap
        if not swap.journal.loaded:
            self._is_announced = True
            for mount in swap.mounts:
                uid_raise.note_present_uids(str(mount))
            self._hold.announce()
            swap.save(unpacked=self._is_unpacked)
            self._hold.remember("")
        far_copy.note_restore(self._store, exact=swap.journal.exact)
        if not swap.journal.loaded:
            self._stop_services()

    def _replace_mail(self) -> None:
        swap = self._prepared.swap
        if swap.journal.loaded:
            swap.keep_newer_files()  # hamail 0.3.0 has not done this.
            return
        if swap.journal.twins_of:
            duplicates.give_up(swap, swap.journal.twins_of, self._prepared.files_shared_with(swap.journal.twins_of))
            swap.save(twins_of="")
        if not swap.journal.unpacked:
            self._unpack_in_place_of_present_mail()
        if swap.journal.is_before_swap:
            duplicates.link_again(swap)
        whole_disks = [] if self._store.has_places else swap.mounts
        for mount in whole_disks:  # A bind mount would follow its folder into the set-aside mail.
            mail_folders.cover_all(str(mount))
        swap.swap()
        service_data.restore(swap)
        swap.keep_newer_files()
        link_targets = [link.target for link in load_mail_folders(ETC).links.values()]
        swap.recreate(link_targets)
        restored_stack.make_linked_folders(swap.journal.manifest, link_targets)
        for mount in whole_disks:
            mail_folders.mount_all(str(mount))
        mending.mend(swap, self.console.progress)
        if self._store.is_plain:  # After a reboot, systemd may start Dovecot before its agent has done this.
            for mount in swap.mounts:
                uid_raise.raise_uids(str(mount), self.console.progress)
        restored_logs.mark(swap.mounts)
        self._complete_queues()
        stack_queue.hold(swap)
        if swap.journal.queue:
            swap.hold_queued_mail(self.machine, self._store.machine_configs("postfix"))

    def _complete_queues(self) -> None:
        """Have Postfix create any missing folders of its queues.

        A new disk lacks the queue's folders. Dovecot starts before Postfix, and has its sockets in one of them.
        """
        queues = map(Path, self._prepared.swap.journal.manifest.queues)
        if all((queue / name).is_dir() for queue in queues for name in ("private", "hold")):
            return
        for folder in self._store.machine_configs("postfix"):
            try:
                self.machine.run_checked(*postfix_commands.check(folder))
            except HamailError as error:
                self._prepared.warnings.append(f"The folders of the queue could not be created: {error}")

    def _unpack_in_place_of_present_mail(self) -> None:
        prepared = self._prepared
        swap = prepared.swap
        duplicates.delete(swap, prepared.duplicates, prepared.contents, self.console.progress)
        try:
            with self._guard.taking_reserve():
                swap.unpack(prepared.repository, self._guard)
        except OutOfRoom:
            raise prepared.refusal_on_full_disk() from None
        swap.save(unpacked=True)

    def _replace_databases(self) -> None:
        swap = self._prepared.swap
        if swap.journal.loaded:
            return
        damage = {dump.resource: restored_databases.damage_of(dump, swap.dumps) for dump in swap.journal.manifest.dumps}
        dumps = [dump for dump in self._prepared.dumps if not damage[dump.resource]]
        if any(dump.place == "storage" for dump in dumps):
            self._hold.begin(keeps_running=self._services_other_than_mail())
        if dumps and not swap.journal.loading:
            self._keep_databases(dumps)  # Once more, to have the changes that were made while unpacking.
            swap.save(loading=True)
        for dump in dumps:
            restored_databases.replace_database(swap, dump, self.console.progress)
        for dump in swap.journal.manifest.dumps:
            if dump.place == "node" and not damage[dump.resource]:
                shutil.copy(swap.dumps / dump.file, swap.kept_dumps() / dump.file)
        problems = [*swap.journal.problems, *filter(None, damage.values())]
        swap.save(loaded=True, problems=problems, unloaded=[resource for resource, why in damage.items() if why])

    def _carry_over(self) -> None:
        swap = self._prepared.swap
        if swap.journal.carried is not None:
            return
        carried = CarryOver(self._store, swap, self.console.progress).run()
        if carried.problems and self._failures:
            raise SetupError("the newer mail cannot be carried over until the services run", reasons=self._failures)
        swap.save(carried=carried)

    def _services_other_than_mail(self) -> tuple[str, ...]:
        """Return the group's services except the mail servers. One of them runs the database on the storage."""
        group = self._store.group
        mail_servers = {server.resource.name for server in GroupParts(group).mail_servers}
        return tuple(sorted(service_resources(group.resources) - mail_servers))

    def _start_services(self) -> None:
        super()._start_services()
        manifest = self._prepared.swap.journal.manifest
        if not self._prepared.swap.journal.keeps_stack_data:
            self._prepared.warnings += restored_stack.renew_containers(manifest, self.console.progress)
            self._prepared.warnings += restored_stack.start_containers(manifest, self.console.progress)
        restored_stack.wait_for_accounts(self._store, manifest, self.console.progress)
        stack_queue.release(self._store, self._prepared.swap)
        stopped_s = self._stopped_s or time.monotonic()
        self._outage_ms = round((time.monotonic() - stopped_s) * 1000)

    def undo(self) -> bool:
        """Take back a failed restore if that is still possible, and return whether it was.

        Until the services are stopped, only the restore's own folders have changed.
        """
        if self._hold.has_given_way and not (self._is_prepared or self._is_held):
            return True
        if self._stop_reason is not None:
            self._hold.stop_again(self._stop_reason)
            return True
        if self._is_announced or not self._is_prepared or self._prepared.continues_work:
            self.console.say(f"If you would rather give this restore up: {self.command} --cancel")
            return False
        storage.remove_unpacked(self._store.mounts)
        whole_backup.remove(self._prepared.files)
        for entry in self._prepared.swap.entries():  # It holds only dumps so far.
            entries.remove_entry(self._store.mounts, entry)
        return True

    def planned(self) -> RestoreAllDocument:
        if not self._is_prepared:
            return RestoreAllDocument(result="planned", backup=None, warnings=[])
        prepared = self._prepared
        return RestoreAllDocument(
            result="planned",
            backup=prepared.swap.journal.backup,
            exact=prepared.swap.journal.exact,
            newer_mails=prepared.newer_mails,
            as_in_backup=prepared.as_in_backup,
            warnings=prepared.warnings,
        )

    def result(self) -> RestoreAllDocument:
        prepared = self._prepared
        swap = prepared.swap
        journal = swap.journal
        carried = journal.carried or Carried()
        set_aside = swap.entries()
        warnings = [*prepared.warnings, *journal.advice, *far_copy.advice_after_restore(self._store)]
        for user in carried.ownerless:
            command = f"hamailctl restore {shell_words(user)} --to USER --backup {journal.backup.short_id}"
            state = f"The mail of {user} is restored, but that account is suspended or gone"
            warnings.append(f"{state}. If it was renamed, run: {command}")
        if journal.thinned:
            warnings += making_room.warnings_about_reserve(swap.mounts)
        if journal.left_files:
            what = "These newer files stay set aside, because they are damaged or would not fit the restored ones"
            warnings.append(f"{what}: {lists.some_of(journal.left_files, 1)}")
        for user in carried.over_quota:
            warnings.append(f"The quota of {user} is used up. Raise it, or new mail will be refused.")
        if prepared.repository.has_met_damage or journal.damaged:
            warnings.append("The repository is damaged. Repair it now: hamailctl backup repair")
        for dump in journal.manifest.dumps:
            if dump.place == "node" and dump.resource not in journal.unloaded:
                where = swap.kept_dumps() / dump.file
                why = f"The database {dump.resource} is not part of the storage"
                warnings.append(f"{why}, so it was not changed. Its dump: {where}")
        if any(restore_detection.needs_uid_raise(str(mount)) for mount in swap.mounts):
            warnings.append("Not all IMAP UIDs were raised. Run: hamailctl storage reclaim")
        return RestoreAllDocument(
            backup=swap.journal.backup,
            databases=[dump.resource for dump in prepared.dumps if dump.resource not in journal.unloaded],
            set_aside=[str(entry.folder(mount)) for entry in set_aside for mount in swap.mounts],
            set_aside_names=[entry.name for entry in set_aside],
            exact=journal.exact,
            newer_mails=prepared.newer_mails,
            as_in_backup=prepared.as_in_backup,
            carried_over=carried.added,
            removed=carried.left_aside,
            over_quota=carried.over_quota,
            given_up=journal.given_up,
            lost=carried.lost,
            problems=[*journal.problems, *carried.problems],
            discarded=journal.discarded or bool(journal.deleted_files),
            queue_on_hold=swap.journal.queue,
            unpacked=str(prepared.files),
            outage_ms=self._outage_ms,
            warnings=warnings,
            failures=list(self._failures),
        )


class CancelledRestore(RestoreOnPair):
    """Lets the services run on the storage as it is. This is the way out if a restore cannot be finished."""

    @property
    def choices(self) -> str:
        return "cancel"

    def check(self) -> Plan:
        self._hold = GroupHold(self, self.group)
        actions = self._hold.check()
        first_mount = describe_store(self.cluster.state(), self.group).mounts[0]
        has_journal = self._hold.is_mounted_here() and (first_mount / RESTORE_JOURNAL).exists()
        if not has_journal and not self._hold.was_begun():
            raise SetupError(f"no restore of {self.group} is unfinished")
        steps = [
            Step("Waiting for backups", self._lock_store, changes=False),
            Step("Keeping the newer mail", self._note_stranded_mail),
            Step("Starting the services", self._start_services, no_return=True),
            Step("Cleaning up", self._clean_up),
        ]
        if actions:
            steps.insert(0, Step("Mounting the storage", self._hold_services, no_return=True))
        warning = (
            "If the restore had begun to replace mail, users will find mailboxes that are old, incomplete or empty. "
            "Newer mail that it has not yet carried over stays set aside, and raises an alert. "
            "So does mail that --overwrite has deleted because the backup has it. The alert shows how to restore both."
        )
        return Plan(
            steps=steps,
            heading=f"Giving up the unfinished restore of {self.group}:",
            actions=[*actions, "start the services on the storage as it is now"],
            warnings=[warning],
            question=f"Serve the mail of {self.group} as it is?",
        )

    def _note_stranded_mail(self) -> None:
        mount = self._store.mounts[0]
        try:
            journal = read_journal(mount)
        except SetupError:
            return
        if journal is None or journal.carried is not None:
            return
        swap = storage.StorageSwap(journal)
        if journal.thinned and journal.is_before_swap:
            if journal.unpacked:
                duplicates.link_again(swap)
            else:
                duplicates.give_up(swap, journal.twins_of or journal.backup.short_id)
        if not journal.exact:
            CarryOver(self._store, swap, self.console.progress).give_up()

    def planned(self) -> RestoreAllDocument:
        return RestoreAllDocument(result="planned", backup=None, warnings=[])

    def result(self) -> RestoreAllDocument:
        return RestoreAllDocument(result="cancelled", backup=None, warnings=[], failures=list(self._failures))
