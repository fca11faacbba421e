"""Run the steps of `hamailctl join`, including choosing a disk for DRBD and starting to copy the databases.

The first server keeps serving mail during the join. So the joining server never touches the storage that is in use for
mail.
"""

from collections.abc import Callable

import click
from msgspec.structs import replace

from hamail.admin.setup import answers, fence_test, node_provisioning
from hamail.admin.setup.databases import NEED_A_SEED
from hamail.admin.setup.join import JoinPlan, JoinSession
from hamail.admin.setup.migration import joining_server
from hamail.admin.setup.migration.plan import MigrationPlan, plan_migration
from hamail.admin.setup.migration.progress_record import MigrationRecord, Phase
from hamail.admin.setup.migration.steps import Migration, signals_ignored
from hamail.api.client import ControlError
from hamail.cli.app import App, ExitCode
from hamail.cli.commands.mailtest import run_test_after_setup
from hamail.cli.setup import output_and_prompts, sites
from hamail.cli.setup.output_and_prompts import ask_until_valid, show_disks
from hamail.cli.setup.shared_steps import JoinDocument, SetupChoices, SetupFlow, send_when_ready
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.config.sites import layout_problems
from hamail.core.model.api_requests import CopyRequest
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.pki.enrolment.messages import MailFolders
from hamail.pki.enrolment.tokens import Token
from hamail.services.base.setup_host import Machine
from hamail.services.drbd import setup as drbd_setup
from hamail.services.drbd.setup import BackingDiskPlan, NewResource
from hamail.services.filesystem import setup as filesystem_setup
from hamail.services.filesystem.setup import candidate_disks
from hamail.services.mail.setup import MailPlanner
from hamail.system.errors import SetupError


def start_initial_replication(app: App, record: MigrationRecord, started: bool) -> list[str]:
    """Request the initial copy of each database to this server, and print that copying is in progress.

    Return the problems that occurred, if any.
    """
    troubles = []
    for one in (one for one in record.databases if one.database.kind in NEED_A_SEED):
        command = f"hamailctl copies seed {one.group} {one.node} {one.database.name}"
        if not started:
            app.print(f"Once hamail runs here, fetch the data of {one.database.title}: {command}", "bold")
            continue
        try:
            send_when_ready(app, CopyRequest(group=one.group, node=one.node, resource=one.database.name, what="seed"))
        except ControlError as error:
            why = "; ".join((error.reason, *error.reasons))
            troubles.append(f"{one.database.title} has no copy here yet ({why}). Run: {command}")
    if started and not troubles and (record.drbd or record.databases):
        app.print("The first copy is made while mail runs. Until it is complete, this server cannot take over.", "bold")
        app.print("To follow it: hamailctl copies")
    return troubles


OVERWRITE_WORD = "overwrite"
OVERWRITE_FLAG = "--overwrite-device"


class DrbdDiskChooser:
    """Chooses the disk for this node's DRBD replica without changing it. The methods raise SetupError or OSError."""

    def __init__(
        self,
        app: App,
        machine: Machine,
        device: str,
        meta: str,
        *,
        asking: bool,
        overwrite: bool,
        flag: str = OVERWRITE_FLAG,
    ) -> None:
        self._app = app
        self._machine = machine
        self._device = device
        self._meta_device = meta
        self._interactive = asking
        self._overwrite = overwrite
        self._flag = flag

    def choose(self, setup: JoinPlan) -> NewResource | None:
        if setup.mirror is None or setup.storage is None:
            if self._device or self._meta_device:
                raise SetupError(
                    "this machine needs no disk: the cluster has no DRBD for it, or its resource is already set up",
                    "Leave --device and --meta-device out",
                )
            return None
        if not setup.told.disk_bytes:
            raise SetupError(
                f"the DRBD resource {setup.mirror.parameters['resource']} was not made by init, so join cannot know "
                "its port and settings; nothing was changed",
                "Copy its resource file from the other server, run drbdadm create-md, and join without --device",
            )
        group = next(group for group in setup.spec.groups.values() if setup.mirror in group.resources)
        mirrored = NewResource(
            disk=self._select_disk(setup.told.disk_bytes),
            resource=setup.mirror.parameters["resource"],
            device=setup.mirror.parameters["device"],
            nodes={name: setup.spec.nodes[name].address for name in group.nodes},
        )
        drbd_setup.require_no_collision(self._machine, mirrored)
        return mirrored

    def _select_disk(self, needed: int) -> BackingDiskPlan:
        if self._device:
            return self._confirm_overwrite(
                drbd_setup.plan_joining_disk(self._machine, self._device, self._meta_device, needed)
            )
        if not self._interactive:
            why = "the cluster mirrors its mail with DRBD, so this server needs a disk; nothing was changed"
            self._app.abort(ExitCode.USAGE, why, hint="Add --device PATH, with a name from /dev/disk/by-id")
        listed = candidate_disks(self._machine, drbd_setup.HARDWARE_BASED_NAMES)
        show_disks(self._app, listed)

        def read(text: str) -> BackingDiskPlan:
            device = answers.parse_device(text, listed, self._machine, own=True)
            return self._confirm_overwrite(
                drbd_setup.plan_joining_disk(self._machine, device, self._meta_device, needed)
            )

        blank = [str(number) for number, disk in enumerate(listed, 1) if disk.blank]
        question = f"Disk for the copy of the mail ({'number or ' if listed else ''}path)"
        return ask_until_valid(self._app, question, blank[0] if len(blank) == 1 else "", read)

    def _confirm_overwrite(self, disk: BackingDiskPlan) -> BackingDiskPlan:
        if not disk.erase or self._overwrite:
            return disk
        found = " and ".join(f"{device} has a signature of {what}" for device, what in disk.erase.items())
        question = f"{found}. To erase everything on it, type {OVERWRITE_WORD}"
        if (
            self._interactive
            and click.prompt(question, default="", show_default=False, err=True).strip() == OVERWRITE_WORD
        ):
            return disk
        raise SetupError(
            f"{found}; nothing was changed", f"Is it the right disk? If nothing on it is needed, add {self._flag}"
        )


SERVED_TIMEOUT_S = 60


class JoinFlow(SetupFlow):
    command = "join"

    def __init__(
        self, app: App, choices: SetupChoices, device: str = "", meta: str = "", site: str = "", public: str = ""
    ) -> None:
        super().__init__(app, choices)
        self._location = sites.OwnLocation(app, site, public)
        self._disk_chooser = DrbdDiskChooser(
            app,
            self.machine,
            device,
            meta,
            asking=self.interactive,
            overwrite=choices.overwrite,
            flag=choices.flag_spelling(OVERWRITE_FLAG),
        )

    def resume_if_unfinished(self) -> bool:
        """Finish an interrupted join, which needs no token, and return True. Return False if there is none."""
        with self.unfinished_migration() as migration:
            if migration is not None:
                self._resume(migration)
                spec = load_cluster(self.layout.etc / "cluster.toml")[0]
                name = load_node(self.layout.etc / "node.toml").node
                self._conclude(name, self._location.add_to(spec, name, asking=self.interactive), witness=False)
            return migration is not None

    def run(
        self,
        token: Token,
        name: str,
        addresses: tuple[str, ...],
        witness: bool,
        check: Callable[[ClusterSpec], None] = lambda _: None,
    ) -> None:
        """Join the cluster.

        `check` receives the cluster's configuration, and can reject it before the single-use join token is used up.
        """
        if self.resume_if_unfinished():
            return
        joining = JoinSession(token, self.machine, self.layout)
        setup = joining.plan(node=name, addresses=addresses, witness=witness)
        setup = replace(setup, new_cluster=self.choices.new_cluster)
        check(setup.spec)
        role = "the witness" if setup.witness else "a mail server"
        self.app.print(f"This machine becomes {setup.node}, {role} of cluster {setup.spec.name}.", "bold")
        if setup.rejoining and not setup.new_cluster:
            self.app.warn([f"{setup.node} was set up before: this machine takes its place, as after a lost disk"])
        located = self._location.add_to(setup.spec, setup.node, asking=self.interactive)
        sites.show_distance(self.app, located, setup.node)
        self.app.warn((*setup.remarks, *(f"{what}; {remedy}" for what, remedy in layout_problems(located))))
        mirrored = self._disk_chooser.choose(setup)
        self._confirm_replacing_local_databases(setup)
        if setup.storage is not None:
            self._join_as_mail_server(joining, setup, setup.storage, mirrored)
        elif setup.databases:
            raise SetupError(
                "join prepares a database only in a group with a file system",
                "Take the database out of the configuration until this server has joined",
            )
        else:
            self.app.confirm(f"Join as {setup.node}?", self.choices.yes)
            # Ignore signals such as Ctrl-C here, because this step uses up the single-use join token.
            with signals_ignored():
                joining.apply(setup)
                if not self.choices.no_start:
                    try:
                        node_provisioning.start_units(self.machine, _units_to_start(setup.witness))
                    except SetupError as error:
                        self.problems.append(error.reason)
        if not setup.witness and not self.app.json:
            self.app.warn(fence_test.warnings_after_join(setup.spec, setup.node))
        self._conclude(setup.node, located, setup.witness)

    def _confirm_replacing_local_databases(self, setup: JoinPlan) -> None:
        """Require the user's consent if a database server on this machine already has data.

        The first mail server's data will replace all of that data, including the databases of other programs.
        """
        for database in (replicated.database for replicated in setup.databases):
            if self.choices.databases_aside or not (names := database.user_databases()):
                continue
            found = f"{database.title} on this server has databases of its own: {', '.join(names)}"
            question = f"{found}. The first server's data will take their place. Set them aside?"
            if not (self.interactive and click.confirm(question, err=True)):
                raise SetupError(
                    f"{found}; nothing was changed",
                    "Move those in use to the first server. "
                    f"Then add {self.choices.flag_spelling('--set-databases-aside')}; nothing is deleted",
                )

    def _join_as_mail_server(
        self, joining: JoinSession, setup: JoinPlan, disk: filesystem_setup.Storage, mirrored: NewResource | None
    ) -> None:
        mounted = filesystem_setup.is_mounted(self.machine, disk)
        record = MigrationRecord(
            storage=disk,
            vips=setup.vips,
            other_instances=setup.other_instances,
            first=False,
            applying=self.applies_mail_settings,
            was_mounted=mounted,
            drbd=mirrored,
            databases=setup.databases,
        )
        plan = self._plan_and_confirm(record, setup.told, f"Join as {setup.node}, as shown?")

        def write_node_files() -> None:
            if self.applies_mail_settings:
                joining_server.save_mail_folders(self.layout.etc, setup.told)
            # Ignore signals such as Ctrl-C here, because this step uses up the single-use join token.
            with signals_ignored():
                joining.apply(setup)

        with self.begin_migration(plan.record, write_node_files) as migration:
            self._switch_to_hamail_and_replicate(migration, plan, setup.told)

    def _resume(self, migration: Migration) -> None:
        self.app.print("Continuing the unfinished join.", "bold")
        if migration.record.phase is Phase.COPYING:
            mail_folders = joining_server.load_mail_folders(self.layout.etc)
            self._switch_to_hamail_and_replicate(
                migration, self._plan_and_confirm(migration.record, mail_folders, "Continue?"), mail_folders
            )
        else:
            self._start_replication(migration.record)

    def _plan_and_confirm(self, record: MigrationRecord, folders: MailFolders, question: str) -> MigrationPlan:
        own = MailPlanner(
            self.machine, record.storage.mount, record.vips, record.awaits_user_database, record.other_instances
        ).plan()
        mail = joining_server.with_first_server_links(self.machine, own, folders)
        outside = [folder.path for folder in mail.folders if folder.path != folder.target]
        if (
            outside
            and replace(folders, disk_bytes=0) != MailFolders()
            and not (self.applies_mail_settings or self.choices.no_start)
        ):
            raise SetupError(
                f"after a failover this server would look for mail in {outside[0]}, and find none; nothing was changed",
                f"Add {self.choices.flag_spelling('--apply-mail-settings')}, as on the first server",
            )
        plan = plan_migration(self.machine, replace(record, aside=True), self.permitted_mail_plan(mail))
        personal = tuple(f"in {path}, for example {s.personal}" for path, s in plan.surveys.items() if s.personal)
        if personal and not (self.interactive or self.choices.aside):
            raise SetupError(
                "this server holds mail of its own, which would be hidden; nothing was changed",
                f"To join anyway, add {self.choices.flag_spelling('--set-mail-aside')}. "
                "Nothing is deleted: see /usr/share/doc/hamail/docs/migration.md",
                personal,
            )
        plan = replace(plan, record=replace(plan.record, aside=self.choices.aside or bool(personal)))
        output_and_prompts.show_mail_changes(self.app, mail)
        output_and_prompts.show_drbd_plan(self.app, record)
        output_and_prompts.show_databases(self.app, record)
        output_and_prompts.show_folders(self.app, plan)
        self.warn_if_settings_unchanged(mail)
        if plan.record.running and (plan.record.moved_folders or not self.choices.no_start):
            self.app.print("Postfix and Dovecot stop on this machine; from now on hamail starts them.", "bold")
        self.app.confirm(question, self.choices.yes)
        return plan

    def _switch_to_hamail_and_replicate(
        self, migration: Migration, plan: MigrationPlan, mail_folders: MailFolders
    ) -> None:
        with self.ensuring_mail_restarts(migration):
            if self.applies_mail_settings:
                joining_server.make_link_parent_folders(self.machine, mail_folders)
            self.switch_to_hamail(migration, plan.record, _units_to_start(witness=False))
        self.print_changed_files(migration)
        self._start_replication(migration.record)

    def _start_replication(self, record: MigrationRecord) -> None:
        self.problems += start_initial_replication(self.app, record, started=bool(record.start) and not self.problems)

    def _conclude(self, name: str, spec: ClusterSpec, witness: bool) -> None:
        self.app.print(f"{name} has joined cluster {spec.name}.", "bold green")
        self.problems += self._location.record(name, can_send=not (witness or self.choices.no_start or self.problems))
        test = None
        if witness and not (self.choices.test_to or self.app.json):
            self.app.print("A witness only votes. Mail is tested on the mail servers.")
        elif not self.choices.no_start and not self.problems:
            test = self.record_test_result(
                run_test_after_setup(self.app, self.choices.test_to, wait_s=0 if witness else SERVED_TIMEOUT_S)
            )
        records = sites.show_dns_records(self.app, self.machine, spec, name)
        self.print_conclusion(
            JoinDocument(result="done", node=name, troubles=tuple(self.problems), test_mail=test, dns_records=records),
            _units_to_start(witness),
        )


def _units_to_start(witness: bool) -> tuple[str, ...]:
    return (node_provisioning.RENEWAL_TIMER, *node_provisioning.hamail_units(witness))
