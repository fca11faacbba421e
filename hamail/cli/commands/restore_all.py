"""`hamailctl restore --all` replaces all mail of a running group by a backup. `restore_bare` does the rest."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
from msgspec import Struct

from hamail.admin.backup import databases
from hamail.admin.backup import restore_all as steps
from hamail.admin.backup.audit import audited
from hamail.admin.backup.choices import choose_group, choose_resource, open_repository
from hamail.admin.backup.group_services import GroupServices
from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.repository import ID_CHARACTERS, Backup, RepositoryError
from hamail.admin.backup.restore_all import Journal, Restore, RoomGuard
from hamail.admin.backup.run import warnings_of
from hamail.admin.local_node import own_name
from hamail.admin.mail_store import sql_scripts
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.setup.migration.joining_server import load_mail_folders
from hamail.admin.setup.node_provisioning import ETC
from hamail.cli.app import App, ExitCode, stack_decorators
from hamail.cli.backup_options import working_on_store
from hamail.cli.procedures import Terminal
from hamail.cli.root_command_helpers import STEP_ERRORS, as_setup_error, running_as_root
from hamail.cli.views.text_formatting import format_local_time
from hamail.core.wording.render import format_elapsed
from hamail.services.postfix.settings import read_main
from hamail.system import programs
from hamail.system.errors import HamailError, SetupError

restore_all_options = stack_decorators(
    click.option("--queue", is_flag=True, help="With --all: put the backup's deferred and held mail on hold."),
    click.option("--overwrite", is_flag=True, help="With --all: delete the present data if it cannot be set aside."),
    click.option(
        "--secret",
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        help="With --all, on a machine that is not set up: the repository's secret.",
    ),
    click.option(
        "--without-mail", is_flag=True, help="With --secret: only accounts and settings, for a second server."
    ),
)
CLIENTS_WARNING = "Mail programs drop mail that is newer than the backup. Users should first save it from there."
OVERWRITE_HINT = "Make room, or add --overwrite to give up the present data"


class Options(Struct, frozen=True, kw_only=True):
    group: str = ""
    resource: str = ""
    at_ms: int | None = None
    name: str = ""  # The name or ID of a backup.
    dry_run: bool = False
    yes: bool = False
    queue: bool = False
    overwrite: bool = False
    secret: Path | None = None
    without_mail: bool = False


class RestoreAllDocument(Struct, frozen=True, kw_only=True):
    result: str = "done"  # With --dry-run, this is "planned".
    backup: Backup
    databases: list[str] = []  # Those that were loaded.
    set_aside: list[str] = []  # The folders with the data that was replaced.
    unpacked: str = ""  # The folder with the backup's /etc.
    outage_ms: int | None = None
    warnings: list[str]
    commands: list[str] = []  # On a bare machine, what to run next.


def restore_all(app: App, options: Options) -> None:
    if options.without_mail:
        app.abort(ExitCode.USAGE, "--without-mail is for a bare machine, and needs --secret")
    if not (ETC / "node.toml").exists():
        app.abort(ExitCode.USAGE, "this machine is not set up", hint="Name the repository's secret: --secret FILE")
    with running_as_root(app, "restore --all"):
        if not options.dry_run:
            _mount_after_power_cut(app, choose_group(app.client.state(), options.group), options.yes)
    with working_on_store(app, "restore --all", options.group) as (store, progress), store.locked(progress):
        PairRestore(app, options, store, progress).run()


def _mount_after_power_cut(app: App, group: str, yes: bool) -> None:
    """In maintenance, hamail does not start a group again whose node has lost power, so its storage is out of reach."""
    services = GroupServices(app.client, group)
    if services.are_held_by_restore() and app.client.state().group(group).phase != "active":
        app.confirm(f"A restore of {group} is unfinished. Start {group} to reach its storage, and continue?", yes)
        services.mount_storage(own_name())


def confirm_plan(app: App, options: Options, backup: Backup, plan: list[str], warnings: list[str], ask: str) -> None:
    for step in plan:
        app.print(f"  - {step}")
    app.warn(warnings)
    if options.dry_run:
        app.print_json(RestoreAllDocument(result="planned", backup=backup, warnings=warnings), "restore-all")
        app.print("Nothing was done (--dry-run).", "green")
        raise SystemExit(int(ExitCode.DONE))
    app.confirm(ask, options.yes)
    app.is_mutating = True


def describe_backup(backup: Backup, manifest: Manifest) -> str:
    when = format_local_time(backup.at_ms)
    return f"backup {backup.id[:ID_CHARACTERS]} of {backup.group} from {when}, with {len(manifest.users)} users"


def warnings_about(backup: Backup, manifest: Manifest) -> list[str]:
    found = [CLIENTS_WARNING, *warnings_of(manifest)]
    found += [] if backup.good else [f"This backup is incomplete: {'; '.join(manifest.problems) or 'it lacks files'}"]
    if any(space["mail_driver"] == "mbox" for user in manifest.users.values() for space in user.namespaces):
        found.append("The UIDs of mbox folders cannot be raised. Their users should clear their mail programs' caches.")
    return found


class PairRestore:
    def __init__(self, app: App, options: Options, store: Store, progress: Progress) -> None:
        self.app = app
        self.options = options
        self.store = store
        self.progress = progress
        self.services = GroupServices(app.client, store.group.name)
        self.guard = RoomGuard(progress)
        self.earlier = earlier = steps.read_journal(store.mounts[0])
        if earlier and not options.name and options.at_ms is None and options.resource in ("", earlier.repository):
            self.repository = open_repository(earlier.repository, self.guard)
            journal = earlier
        else:
            resource = choose_resource(store.group, options.resource)[0]
            self.repository = open_repository(resource, self.guard)
            backup = self.repository.choose(store.cluster, store.group.name, options.at_ms, options.name)
            journal = earlier if earlier and earlier.backup.id == backup.id else self._new_journal(resource, backup)
        journal.queue |= options.queue
        self.restore = Restore(journal)
        self.resumed = journal is earlier
        self.dumps = [dump for dump in journal.manifest.dumps if dump.place != "node"]
        self.files = steps.FILES / journal.stamp
        self.warnings = warnings_about(journal.backup, journal.manifest)

    def _new_journal(self, resource: str, backup: Backup) -> Journal:
        store = self.store
        manifest = self.repository.manifest(backup)
        if store.configs("dovecot") and not manifest.users and not self.options.name:
            hint = "If it was made after the loss, choose an older one with --at TIME. Otherwise, name it with --backup"
            raise SetupError(f"backup {backup.id[:ID_CHARACTERS]} has no mailboxes", hint)
        if manifest.mounts != list(map(str, store.mounts)):
            now = ", ".join(map(str, store.mounts))
            raise SetupError(f"the backup is of {', '.join(manifest.mounts)}, but the group's storage is now {now}")
        settings = (read_main(programs.output, folder, "queue_directory") for folder in store.configs("postfix"))
        queues = [Path(one["queue_directory"]).resolve() for one in settings]
        untouched = [*steps.queue_folders([*queues, *map(Path, manifest.queues)]), *databases.live_folders(store)]
        # A stopped database has no process that shows its folder, and an unfinished restore may have stopped it.
        if self.earlier:
            untouched += map(Path, self.earlier.untouched)
        else:
            untouched += (sql_scripts.server(d.kind, d.parameters).folder for d in manifest.dumps if d.place != "node")
        return Journal(
            backup=backup,
            manifest=manifest,
            repository=resource,
            stamp=time.strftime("%Y%m%d-%H%M%S"),
            untouched=list(map(str, untouched)),
        )

    def run(self) -> None:
        has_room = self._check_room()
        backup = self.restore.journal.backup
        self._confirm(has_room)
        with audited(self.app.client, Terminal(self.app), backup=backup.id[:ID_CHARACTERS], group=backup.group):
            outage_ms = self._restore(has_room)
        self._report(outage_ms)

    def _restore(self, has_room: bool) -> int:
        """Return for how many milliseconds the services were stopped."""
        restore = self.restore
        restore.make_folders()
        if not self.resumed:
            self._keep_databases(strictly=not (self.options.overwrite or self.earlier))
            steps.unpack_files(self.repository, self.guard, restore.journal, everything=False)
        unpacked = restore.journal.unpacked or (has_room and self._unpack_while_mail_runs())
        if not unpacked and not restore.journal.discarded:
            self.repository.check(None)  # The present data is deleted next, so the backup must be readable.
        restore.save(unpacked=unpacked)
        with self._explaining_interruption():
            stopped_s = time.monotonic()
            if not restore.journal.loaded:
                self._replace_data()
            self.progress("Starting the services")
            self.services.start()
            outage_ms = round((time.monotonic() - stopped_s) * 1000)
        self.progress("Cleaning up")
        restore.clean_up()
        return outage_ms

    def _check_room(self) -> bool:
        """Return whether the backup fits beside the present data. Raise if it cannot be restored at all."""
        restore = self.restore
        if restore.journal.unpacked or restore.journal.discarded:
            return restore.journal.unpacked
        size, files = self.repository.totals(restore.journal.backup)
        left = [mount / steps.WORK / steps.UNPACKED for mount in restore.mounts]
        try:
            steps.require_room(restore.mounts, size, files, sum(steps.used_bytes(one) for one in left))
        except RepositoryError as error:
            if not self.options.overwrite:
                raise SetupError(f"{error.reason} beside the present data", OVERWRITE_HINT) from None
            steps.require_room(restore.mounts, size, files, restore.present_bytes())
            return False
        return True

    def _confirm(self, has_room: bool) -> None:
        restore = self.restore
        journal = self.restore.journal
        aside = restore.aside(restore.mounts[0])
        plan = ["unpack the backup while mail still runs"] if has_room and not journal.unpacked else []
        plan += ["put the group into maintenance, and stop its services"]
        if has_room:
            plan += [f"replace the mail, and keep the present mail in {aside}"]
        if self.options.overwrite and not (journal.unpacked or journal.discarded):
            plan += [f"{'if room runs out, ' * has_room}DELETE all present files on the storage, and then unpack"]
        plan += [f"replace the database {dump.resource}, and keep a dump of it in {aside}" for dump in self.dumps]
        plan += ["put the backup's queued mail on hold"] if journal.queue else []
        plan += [f"start the services again; the queue and /etc stay, and the backup's /etc goes to {self.files}"]
        self.progress("")
        what = "Continuing the unfinished restore of" if self.resumed else "Restoring"
        self.app.print(f"{what} {describe_backup(journal.backup, journal.manifest)}:", "bold")
        question = f"Replace all mail of {self.store.group.name}?"
        confirm_plan(self.app, self.options, journal.backup, plan, self.warnings, question)

    def _keep_databases(self, *, strictly: bool) -> None:
        for dump in self.dumps:
            try:
                self.restore.keep_present_database(dump, self.progress)
            except (HamailError, OSError) as error:
                why = f"the present state of the database {dump.resource} cannot be kept: {error}"
                if strictly:
                    raise SetupError(why, "Fix that, or add --overwrite to give it up") from None
                self.warnings.append(why)

    def _unpack_while_mail_runs(self) -> bool:
        try:
            self.restore.unpack(self.repository, self.guard)
        except RepositoryError as error:
            if error.kind != "full":
                raise
            if not self.options.overwrite:
                raise SetupError(error.reason, OVERWRITE_HINT) from None
            size, files = self.repository.totals(self.restore.journal.backup)
            steps.require_room(self.restore.mounts, size, files, self.restore.present_bytes())
            return False
        return True

    def _replace_data(self) -> None:
        restore = self.restore
        self.progress("Stopping the services")
        self.services.stop()
        if not restore.journal.unpacked:
            if not restore.journal.discarded:
                self.progress("Deleting the present mail")
                restore.discard()
            restore.unpack(self.repository, self.guard)
            restore.save(unpacked=True)
            self.services.stop()  # Someone may have ended the maintenance during the long outage.
        self.progress("Putting the mail in place")
        restore.swap(link.target for link in load_mail_folders(ETC).links.values())
        if restore.journal.queue:
            restore.hold_queued_mail(self.store.configs("postfix"))
        if any(dump.place == "storage" for dump in self.dumps):
            self.services.start_databases()
        if self.dumps and not restore.journal.loading:
            self._keep_databases(strictly=False)  # Once more, to have the changes that were made while unpacking.
            restore.save(loading=True)
        for dump in self.dumps:
            databases.load(dump, restore.dumps, self.progress)
        restore.save(loaded=True)

    @contextmanager
    def _explaining_interruption(self) -> Iterator[None]:
        error = "the restore is unfinished, and MAIL MAY BE DOWN"
        hint = "To complete it: hamailctl restore --all. To restore another backup instead, add --backup ID"
        try:
            yield
        except KeyboardInterrupt:
            self.progress("")
            self.app.abort(ExitCode.FAILED, error, ["it was interrupted"], hint=hint)
        except (*STEP_ERRORS, HamailError) as cause:
            self.progress("")
            why = as_setup_error(cause)
            self.app.abort(ExitCode.FAILED, error, [". ".join(filter(None, (why.reason, why.hint)))], hint=hint)

    def _report(self, outage_ms: int) -> None:
        restore = self.restore
        journal = self.restore.journal
        for dump in (dump for dump in journal.manifest.dumps if dump.place == "node"):
            where = steps.dumps_in(self.files, journal.manifest) / dump.file
            self.warnings.append(f"Each server has its own {dump.resource}, so it was not changed. Its dump: {where}")
        if steps.needs_uid_raise(restore.mounts):
            self.warnings.append("Not all IMAP UIDs were raised. Run: hamailctl storage reclaim")
        aside = [str(folder) for folder in map(restore.aside, restore.mounts) if folder.exists()]
        document = RestoreAllDocument(
            backup=journal.backup,
            databases=[dump.resource for dump in self.dumps],
            set_aside=aside,
            unpacked=str(self.files),
            outage_ms=outage_ms,
            warnings=self.warnings,
        )
        self.progress("")
        self.app.print_json(document, "restore-all")
        self.app.warn(self.warnings[1:])
        self.app.print(f"The mail is restored. It was down for {format_elapsed(outage_ms)}.", "bold green")
        what = "The former mail was deleted. What else was replaced" if journal.discarded else "What was replaced"
        for folder in aside:
            self.app.print(f"{what} is in {folder}. It is not backed up; remove it when you are sure.")
        if journal.queue:
            self.app.print("The restored queue is on hold. See it with mailq, and release a mail with postsuper -H ID.")
