"""`hamailctl restore --all` on a pair replaces all mail of a group, and `--cancel` gives an unfinished one up."""

import time
from pathlib import Path

from hamail.admin import local_node
from hamail.admin.backup import databases, whole_backup
from hamail.admin.backup.audit import audited
from hamail.admin.backup.choices import open_repository
from hamail.admin.backup.repository import ID_CHARACTERS, RepositoryError
from hamail.admin.backup.whole_backup import RoomGuard
from hamail.admin.mail_store.store import Store, describe_store, join_store, open_store
from hamail.admin.procedure.hold import GroupHold
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.procedure.runner import require_yes, show_plan
from hamail.admin.restore import storage
from hamail.admin.restore.journal import WORK
from hamail.admin.restore.preparation import Preparation
from hamail.admin.restore.request import RestoreAllDocument, RestoreRequest
from hamail.admin.setup.migration.joining_server import load_mail_folders
from hamail.admin.setup.node_provisioning import ETC
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.resource_kinds import service_resources
from hamail.core.model.unfinished_work import RESTORE, work_on_group
from hamail.core.wording import render_reason
from hamail.services.filesystem import restore_detection
from hamail.system.errors import HamailError, SetupError
from hamail.system.holds import RESTORE_JOURNAL


class RestoreOnPair(Procedure[RestoreAllDocument]):
    """What finishing and cancelling a restore share."""

    name = RESTORE
    detached = True
    reports_unseen_result = True
    _hold: GroupHold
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
        """Keep backups out, and have this process killed if the group stops, so that it never delays an unmount."""
        self._store = join_store(self.cluster, self.group)
        self.resources.enter_context(self._store.locked(self.console.progress))

    def _hold_services(self) -> None:
        self._hold.begin()
        self._store = self._open_store()
        self._hold.mark_storage()

    def _start_services(self) -> None:
        self._failures = self._hold.release()

    def _clean_up(self) -> None:
        """The journal goes last. For as long as `status` advises this command, it must not begin a new restore."""
        storage.remove_unpacked(self._store.mounts)
        self._hold.end()
        storage.remove_journal(self._store.mounts[0])


class PairRestore(RestoreOnPair):
    _prepared: Preparation

    def __init__(self, context: Context, request: RestoreRequest) -> None:
        super().__init__(context, request)
        self._guard = RoomGuard(self.console.progress)
        self._is_prepared = False
        self._asks = True
        self._is_held = False
        self._is_unpacked = False
        self._is_announced = False
        # The reason why an administrator had stopped the group, for as long as `undo` can stop it again.
        self._stop_reason: str | None = None
        self._stopped_s: float | None = None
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
        if actions:
            return self._plan_mounting_first(actions)
        self._store = self._open_store()
        self._prepare()
        steps = [Step("Waiting for backups", self._lock_store, changes=False)]
        if self._hold.was_begun() and not self._prepared.swap.journal.loaded:
            steps.append(Step("Keeping the services stopped", self._stop_services, no_return=True))
        return self._plan_of_restore([*steps, *self._restoring_steps()])

    def _keep_choice(self) -> None:
        """Until its journal is saved, only the hold knows which backup the administrator has chosen."""
        earlier = self._hold.earlier_work()
        if earlier and earlier.arguments and not self.choices:
            self._request = self._request.continuing(earlier.arguments)
        self._hold.remember(self._request.as_arguments())

    def confirm(self, *, yes: bool) -> None:
        self._asks = not yes

    def _prepare(self) -> None:
        self._prepared = Preparation(self._request, self._store, self.machine, self._guard)
        self._is_prepared = True

    def _plan_of_restore(self, steps: list[Step]) -> Plan:
        return Plan(
            steps=steps,
            heading=self._prepared.heading(),
            actions=self._prepared.actions(),
            warnings=self._prepared.warnings,
            question=f"Replace all mail of the group {self.group}?",
        )

    def _plan_mounting_first(self, actions: list[str]) -> Plan:
        """What an earlier run has done is on the storage. So the rest of the plan follows once that is mounted."""
        if self._request.names_a_backup or not self._hold.was_begun():
            store = describe_store(self.cluster.state(), self.group)
            repository = open_repository(self._request.resource, self._guard, store.group)
            repository.choose(store.cluster, self.group, self._request.at_ms, self._request.name)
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
        if not prepared.is_resumed:
            if not self._is_held:
                self._keep_databases()
            whole_backup.unpack_files(prepared.repository, self._guard, journal.backup, ["/etc"], prepared.files)
        self._is_unpacked = journal.unpacked or (prepared.has_room and self._try_to_unpack())
        if not self._is_unpacked and not journal.discarded:
            prepared.require_room_by_overwriting("the backup does not fit beside the present data")
            prepared.repository.check(None)  # The present data is deleted next, so the backup must be readable.
        prepared.swap.flush()  # Otherwise, saving the journal would do this while mail is down.

    def _try_to_unpack(self) -> bool:
        try:
            self._prepared.swap.unpack(self._prepared.repository, self._guard)
        except RepositoryError as error:
            if error.kind != "full":
                raise
            self._prepared.require_room_by_overwriting(error.reason)
            return False
        return True

    def _keep_databases(self) -> None:
        """Dump the present databases. A restore must not replace one of which it has no dump, without --overwrite."""
        swap = self._prepared.swap
        for dump in self._prepared.dumps:
            try:
                swap.keep_present_database(dump, self.console.progress)
            except (HamailError, OSError) as error:
                why = f"the present state of the database {dump.resource} cannot be kept: {error}"
                if not swap.journal.overwrite and not swap.kept_dump(dump).exists():
                    raise SetupError(why, "Fix that, or add --overwrite to give it up") from None
                self._prepared.warnings.append(why)

    def _begin_exchange(self) -> None:
        if self._prepared.swap.journal.loaded:
            return
        self._is_announced = True
        self._hold.announce()
        self._prepared.swap.save(unpacked=self._is_unpacked)
        self._hold.remember("")
        self._stop_services()

    def _replace_mail(self) -> None:
        swap = self._prepared.swap
        if swap.journal.loaded:
            return
        if not swap.journal.unpacked:
            if not swap.journal.discarded:
                self.console.progress("Deleting the present mail")
                swap.discard()
            swap.unpack(self._prepared.repository, self._guard)
            swap.save(unpacked=True)
        swap.swap(link.target for link in load_mail_folders(ETC).links.values())
        if swap.journal.queue:
            swap.hold_queued_mail(self.machine, self._store.configs("postfix"))

    def _replace_databases(self) -> None:
        swap = self._prepared.swap
        dumps = self._prepared.dumps
        if swap.journal.loaded:
            return
        if any(dump.place == "storage" for dump in dumps):
            self._hold.begin(keeps_running=self._services_other_than_mail())
        if dumps and not swap.journal.loading:
            self._keep_databases()  # Once more, to have the changes that were made while unpacking.
            swap.save(loading=True)
        for dump in dumps:
            databases.load(dump, swap.dumps, self.console.progress)
        swap.save(loaded=True)

    def _services_other_than_mail(self) -> tuple[str, ...]:
        """One of these runs the database that is on the storage."""
        group = self._store.group
        mail_servers = {server.resource.name for server in GroupParts(group).mail_servers}
        return tuple(sorted(service_resources(group.resources) - mail_servers))

    def _start_services(self) -> None:
        super()._start_services()
        stopped_s = self._stopped_s or time.monotonic()
        self._outage_ms = round((time.monotonic() - stopped_s) * 1000)

    def undo(self) -> bool:
        """Until the services are stopped, only the restore's own folders have changed."""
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
        whole_backup.remove(self._prepared.swap.aside(self._store.mounts[0]))
        return True

    def planned(self) -> RestoreAllDocument:
        if not self._is_prepared:
            return RestoreAllDocument(result="planned", backup=None, warnings=[])
        backup = self._prepared.swap.journal.backup
        return RestoreAllDocument(result="planned", backup=backup, warnings=self._prepared.warnings)

    def result(self) -> RestoreAllDocument:
        prepared = self._prepared
        swap = prepared.swap
        warnings = list(prepared.warnings)
        for dump in swap.journal.manifest.dumps:
            if dump.place == "node":
                where = whole_backup.dumps_in(prepared.files, swap.journal.manifest) / dump.file
                warnings.append(f"Each server has its own {dump.resource}, so it was not changed. Its dump: {where}")
        if any(restore_detection.needs_uid_raise(str(mount)) for mount in swap.mounts):
            warnings.append("Not all IMAP UIDs were raised. Run: hamailctl storage reclaim")
        return RestoreAllDocument(
            backup=swap.journal.backup,
            databases=[dump.resource for dump in prepared.dumps],
            set_aside=[str(folder) for folder in map(swap.aside, swap.mounts) if folder.exists()],
            discarded=swap.journal.discarded,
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
            Step("Starting the services", self._start_services, no_return=True),
            Step("Cleaning up", self._clean_up),
        ]
        if actions:
            steps.insert(0, Step("Mounting the storage", self._hold_services, no_return=True))
        warning = (
            "If the restore had begun to replace mail, users will find mailboxes that are old, incomplete or empty. "
            f"The mail that it has set aside stays in {Path(first_mount, WORK)}."
        )
        return Plan(
            steps=steps,
            heading=f"Giving up the unfinished restore of {self.group}:",
            actions=[*actions, "start the services on the storage as it is now"],
            warnings=[warning],
            question=f"Serve the mail of {self.group} as it is?",
        )

    def planned(self) -> RestoreAllDocument:
        return RestoreAllDocument(result="planned", backup=None, warnings=[])

    def result(self) -> RestoreAllDocument:
        return RestoreAllDocument(result="cancelled", backup=None, warnings=[], failures=list(self._failures))
