"""The procedure of `hamailctl join`, for a mail server or a witness.

1. Ask the certificate issuer which node the token is for (`setup.join`), and enter any tunnel (`join_tunnel`).
2. If a mail server lacks Postfix or Dovecot, build it like the first one (`building.build`).
3. Check the machine (`setup.join`), choose its DRBD disk (`join_disk`), and plan its folders (`migration.plan`).
4. Exchange the token for the certificate and the configuration, and write the node's files (`setup.join`).
5. Stop mail here, link its folders to the storage, and start hamail (`base`, `migration.steps`). A node without
   storage, such as a witness, only starts hamail (`node_provisioning`).
6. Request the first copy of each database that needs one (`requests`).
7. On a server that was built, set up sync (`building.build`).
8. Test the fence devices (`setup.fence_test`), record the node's site (`sites`), and send a test mail (`base`).

The first server keeps serving mail during the join. So the joining server never touches the storage that is in use.
"""

from collections.abc import Callable
from dataclasses import dataclass

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from hamail.admin import node_provisioning
from hamail.admin.local_databases import NEED_A_SEED, ReplicatedDatabase
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan, Step
from hamail.admin.procedure.runner import require_yes
from hamail.admin.setup import fence_agents, fence_test, probe_account
from hamail.admin.setup.building import build
from hamail.admin.setup.building.build import Build
from hamail.admin.setup.join import JoinPlan, JoinSession, mirrors_of
from hamail.admin.setup.migration import joining_server
from hamail.admin.setup.migration.plan import MigrationPlan, plan_migration
from hamail.admin.setup.migration.progress_record import MigrationRecord, Phase
from hamail.admin.setup.migration.service_folders import ServiceMove
from hamail.admin.setup.migration.steps import signals_ignored
from hamail.admin.setup.new_node import requests, sites
from hamail.admin.setup.new_node.base import SetupProcedure
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.dialogue import Dialogue
from hamail.admin.setup.new_node.join_disk import DrbdDiskChooser
from hamail.admin.setup.new_node.join_tunnel import TunnelEntry
from hamail.admin.setup.new_node.results import JoinDocument, SetupResult
from hamail.admin.tunnel import wireguard
from hamail.config.sites import layout_problems
from hamail.core.model.api_requests import CopyRequest
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.mailtest import MailTest
from hamail.core.timing import stretch_factor
from hamail.pki.enrolment.messages import MailFolders
from hamail.pki.enrolment.tokens import Token
from hamail.pki.enrolment.tunnel_peers import Tunnel, with_real_addresses
from hamail.services.companions.model import companions_on
from hamail.services.filesystem import setup as filesystem_setup
from hamail.services.mail.setup import MailPlan
from hamail.system import patience, work_records
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.shell import shell_words

SERVED_TIMEOUT_S = 60
INVITATION_HINT = "On the first node: hamailctl token create"
BUILD_HINT = "On the first node, which needs this version of hamail: apt install openssh-server; hamailctl token create"


@dataclass(frozen=True, kw_only=True)
class JoinOptions:
    """The options of `hamailctl join` that describe the new node. "" means that an option was not given."""

    read_token: Callable[[], Token | None]  # It is called only for a new join. Continuing one needs no token.
    node: str = ""
    addresses: tuple[str, ...] = ()
    witness: bool = False
    device: str = ""  # This server's own disk, which DRBD mirrors.
    meta_device: str = ""  # A separate disk for DRBD's meta-data.
    site: str = ""
    public_address: str = ""
    build: bool | None = None  # With None, a server is built if it lacks Postfix or Dovecot.
    details: bool = False  # True to show each changed line and every folder.


class Join(SetupProcedure[SetupResult]):
    """Joins this machine to a cluster, or continues an unfinished `join`.

    To "build" a server is to give it the packages, users and settings of the first server.
    """

    name = "join"
    work_name = "join"

    _spec: ClusterSpec  # The cluster's configuration, with this node's site and public address.
    _session: JoinSession
    _setup: JoinPlan
    _mail_folders: MailFolders
    _migration_plan: MigrationPlan

    def __init__(self, context: Context, choices: SetupChoices, dialogue: Dialogue, options: JoinOptions) -> None:
        super().__init__(context, choices, dialogue)
        self.options = options
        self._location = sites.OwnLocation(options.site, options.public_address)
        self._is_witness = False
        self._is_building = False
        self._has_entered_tunnel = False  # True if this run has begun to set up the tunnel.
        self._seeded: list[ReplicatedDatabase] = []  # The databases whose first copy has been requested.
        self._test: MailTest | None = None
        self._dns_records: tuple[str, ...] | UnsetType = UNSET

    @property
    def continue_command(self) -> str:
        words = ["hamailctl", "join", *self.chosen.options_to_continue(), *self._location.options()]
        # Until the migration's record exists, nothing on disk remembers these options, so they must be repeated.
        if self._has_begun_build and self._migration is None:
            values = {"--device": self.options.device, "--meta-device": self.options.meta_device}
            words += [f"{option}={value}" for option, value in values.items() if value]
            if self.chosen.new_cluster:
                words.append("--new-cluster")
        return shell_words(*words)

    @property
    def command(self) -> str:
        """The command line that the administrator should run if this one is interrupted."""
        if not self.is_handed_over:
            return self.continue_command
        # hamail has taken over, so only the closing steps are left. Each database without a copy needs its command.
        # A repeated `join` does the rest on a server that was built. Elsewhere, each step has a command of its own.
        commands = [_seed_command(replicated) for replicated in self._databases_without_copy()]
        if self._has_begun_build:
            return "; ".join([*commands, self.continue_command])
        commands += [self._location.renumber_command(self.node), "hamailctl test mail"]
        return "; ".join(filter(None, commands))

    @property
    def _units(self) -> tuple[str, ...]:
        return (node_provisioning.RENEWAL_TIMER, *node_provisioning.hamail_units(self._is_witness))

    # A new join

    def check_cluster(self, spec: ClusterSpec, tunnel: Tunnel | None) -> None:
        """Check the cluster before the token is used up. A subclass may refuse to join here."""

    def plan_new(self) -> Plan:
        if self.continues_without_migration():
            self._load_own_configuration()
            return Plan(steps=[Step("Starting hamail", self._start_units), *self._closing_steps()])
        token = build.token_to_use(self.layout.etc, self._read_token_if_any())
        if token is None:
            reason = "no join is unfinished here, so this one needs a TOKEN"
            raise CommandFailed(ExitCode.USAGE, reason, INVITATION_HINT)
        tunnel = self._ask_issuer(token)
        if tunnel is None:
            return self._plan_build_or_join(token)
        entry = TunnelEntry(
            machine=self.machine, console=self.console, session=self._session, token=token, offered=tunnel, me=self.node
        )
        return self._plan_build_or_join(token) if entry.is_done else self._plan_tunnel(entry)

    def _plan_tunnel(self, entry: TunnelEntry) -> Plan:
        """Plan the entry into the tunnel. The rest is planned later, because it needs the first server's answers."""

        def enter() -> None:
            self._has_entered_tunnel = True
            entry.enter()

        entry.check_and_show()
        steps = [
            self.last_check_step(),
            Step("Entering the tunnel", enter),
            Step("Joining", lambda: self.ask_and_run(self._plan_build_or_join(entry.token))),
        ]
        return Plan(steps=steps, question="Enter the tunnel?")

    def _plan_build_or_join(self, token: Token) -> Plan:
        if not self._builds(token):
            return self._plan_join()
        server = Build(self.context, self.layout.etc, self._spec, self.node, token)
        return self._plan_join_of_built(server) if server.is_finished else self._plan_build(server)

    def _read_token_if_any(self) -> Token | None:
        try:
            return self.options.read_token()
        except CommandFailed:  # An answer file asks for a token, but an unfinished build has its own.
            if self._has_begun_build:
                return None
            raise

    @property
    def _has_begun_build(self) -> bool:
        return (self.layout.etc / build.RECORD).exists()

    @property
    def applies_mail_settings(self) -> bool:
        return super().applies_mail_settings or self._is_build_demanded

    @property
    def _is_build_demanded(self) -> bool:
        """True if --build was given, or an earlier run has begun to build this server."""
        return bool(self.options.build) or self._has_begun_build

    def _builds(self, token: Token) -> bool:
        """True if this server is to be built. One that has Postfix and Dovecot counts as prepared by hand."""
        if self._is_witness or self.options.build is False:
            return False
        if not self._is_build_demanded and not build.is_bare(self.machine, self._spec, self.node):
            return False
        if not token.ssh_seed:
            if self._is_build_demanded:
                raise SetupError("this token cannot build a server; nothing was changed", BUILD_HINT)
            self.console.warn(f"This machine lacks the mail programs, and this token cannot build it. {BUILD_HINT}")
            return False
        if not self.applies_mail_settings:
            consent = self.chosen.flag_spelling("--apply-mail-settings")
            self.console.warn(f"This machine lacks the mail programs. To build it like the first one, add {consent}")
        return self.applies_mail_settings

    def _plan_build(self, server: Build) -> Plan:
        """Plan the build of this server. The join is planned later, once the mail programs are installed."""
        self._session.check_machine(self._spec, self.node)
        if mirrors_of(self._spec, self.node) and not self.machine.has_program("drbdadm"):
            self._disk_chooser().require_answer()
        server.check_and_show(is_demanded=self._is_build_demanded)
        self._is_building = True
        steps = [
            Step("Checking the package sources", server.check_sources, changes=False),
            self.last_check_step(),
            Step("Fetching the settings", server.fetch),
            Step("Noting the work", self.record_work),
            *server.steps(),
            Step("Joining", lambda: self._join_after_build(server)),
        ]
        return Plan(steps=steps, question=f"Build this server and join as {self.node}?")

    def _plan_join_of_built(self, server: Build) -> Plan:
        server.require_fit()
        self._session = JoinSession(server.token, self.machine, self.layout, self.console.progress)
        return self._plan_join(is_built=True)

    def _join_after_build(self, server: Build) -> None:
        """Plan and run the join of a server that has just been built.

        The administrator is asked again only if mail of this server is set aside or a disk is overwritten.
        """
        plan = self._plan_join_of_built(server)
        if self._setup.storage and self.chosen.interactive:
            record = self._migration_plan.record
            if record.aside or record.drbd:
                require_yes(self.console, plan.question)
        self._is_building = False
        self.run_steps(plan)

    def undo(self) -> bool:
        """Undo the join, and return True if nothing is left. Packages and users stay, so that a build can continue."""
        is_undone = self._is_building or super().undo()
        if self._has_begun_build:
            return False
        if self._has_entered_tunnel and not self.ca.cluster_file.exists():
            wireguard.stop(self.machine)
            return True
        return is_undone

    def _disk_chooser(self) -> DrbdDiskChooser:
        return DrbdDiskChooser(
            machine=self.machine,
            console=self.console,
            dialogue=self.dialogue,
            choices=self.chosen,
            device=self.options.device,
            meta_device=self.options.meta_device,
        )

    def _plan_join(self, *, is_built: bool = False) -> Plan:
        setup = self._session.plan(node=self.node, addresses=(), witness=self._is_witness, is_built=is_built)
        self._setup = replace(setup, new_cluster=self.chosen.new_cluster)
        for remark in setup.remarks:
            self.console.warn(remark)
        drbd = self._disk_chooser().choose(setup)
        self._require_consent_to_databases()
        if setup.storage is None:
            return self._plan_without_storage()
        record = MigrationRecord(
            storage=setup.storage,
            vips=setup.vips,
            other_instances=setup.other_instances,
            first=False,
            applying=self.applies_mail_settings,
            was_mounted=filesystem_setup.is_mounted(self.machine, setup.storage),
            drbd=drbd,
            databases=setup.databases,
            services=ServiceMove(companions=companions_on(setup.spec, setup.node)),
            is_stack=any(GroupParts(group).stack for group in setup.spec.groups.values() if setup.node in group.nodes),
        )
        self._mail_folders = setup.mail_folders
        self._plan_migration(record)
        steps = [
            self.last_check_step(),
            *fence_agents.steps_for_join(self.console, self._spec, self.node),
            Step("Fetching the certificate and the configuration", self._enrol_mail_server),
            Step("Switching to hamail", self._switch),
            Step("Requesting the first copies", self._request_first_copies),
            *self._closing_steps(),
        ]
        return Plan(steps=steps, question=f"Join as {self.node}, as shown?")

    def _ask_issuer(self, token: Token) -> Tunnel | None:
        """Learn and show which node this machine becomes. Return the tunnel that it must be in, if any."""
        self._session = JoinSession(token, self.machine, self.layout, self.console.progress)
        offer, spec = self._session.preview(
            node=self.options.node, addresses=self.options.addresses, witness=self.options.witness
        )
        tunnel = offer.tunnel or None
        self.check_cluster(spec, tunnel)
        self.node = offer.node
        self._is_witness = offer.witness
        role = "the witness" if offer.witness else "a mail server"
        self.console.say(f"This machine becomes {offer.node}, {role} of cluster {spec.name}.", "bold")
        if offer.rejoining and not self.chosen.new_cluster:
            self.console.warn(f"{offer.node} was set up before: this machine takes its place, as after a lost disk")
        self._locate(spec)
        self.dialogue.show_distance(with_real_addresses(self._spec, tunnel), self.node)
        for problem, remedy in layout_problems(self._spec):
            self.console.warn(f"{problem}; {remedy}")
        return tunnel

    def _locate(self, spec: ClusterSpec) -> None:
        """Adopt the cluster's configuration, with this node's site and public address added to it."""
        patience.assume_factor(stretch_factor(spec.detection_ms))
        self._spec = self._location.add_to(spec, self.node, self.dialogue if self.chosen.interactive else None)

    def _require_consent_to_databases(self) -> None:
        """Refuse if a local database server has databases of its own, unless they may be set aside.

        The first server's data will replace all data of a local database server, even that of other programs.
        """
        if self.chosen.databases_aside:
            return
        for replicated in self._setup.databases:
            names = replicated.database.user_databases()
            if not names:
                continue
            problem = f"{replicated.database.title} on this server has databases of its own: {', '.join(names)}"
            question = f"{problem}. The first server's data will take their place. Set them aside?"
            if not (self.chosen.interactive and self.console.confirm(question)):
                raise SetupError(
                    f"{problem}; nothing was changed",
                    "Move those in use to the first server. "
                    f"Then add {self.chosen.flag_spelling('--set-databases-aside')}; nothing is deleted",
                )

    def _plan_without_storage(self) -> Plan:
        if self._setup.databases:
            raise SetupError(
                "join prepares a database only in a group with a file system",
                "Take the database out of the configuration until this server has joined",
            )
        steps = [
            *fence_agents.steps_for_join(self.console, self._spec, self.node),
            Step("Fetching the certificate and the configuration", self._enrol_without_storage),
            Step("Starting hamail", self._start_units),
            *self._closing_steps(),
        ]
        return Plan(steps=steps, question=f"Join as {self.node}?")

    def _plan_migration(self, record: MigrationRecord) -> None:
        planner = record.planner(self.machine, self._mail_folders.links)
        mail = joining_server.with_first_server_links(self.machine, planner.plan(), self._mail_folders)
        self._require_same_links(mail)
        plan = plan_migration(self.machine, replace(record, aside=True), self.permitted_mail_plan(mail))
        own_mail = [
            f"in {path}, for example {survey.personal}" for path, survey in plan.surveys.items() if survey.personal
        ]
        if own_mail and not (self.chosen.interactive or self.chosen.aside):
            raise SetupError(
                "this server holds mail of its own, which would be hidden; nothing was changed",
                f"To join anyway, add {self.chosen.flag_spelling('--set-mail-aside')}. Nothing is deleted",
                tuple(own_mail),
            )
        record = replace(plan.record, aside=self.chosen.aside or bool(own_mail))
        self._migration_plan = replace(plan, record=record)
        # A built server has what the administrator has done by hand on the first one.
        shown_plan = replace(mail, by_hand=()) if self._has_begun_build else mail
        self.dialogue.show_mail_changes(shown_plan, diffs=self.options.details)
        self.dialogue.show_storage(self._migration_plan, briefly=not self.options.details)
        self.warn_if_settings_unchanged(mail)
        if record.running and (record.moved_folders or not self.chosen.no_start):
            self.console.say(f"{record.mail_programs} stop on this machine; from now on hamail starts them.", "bold")

    def _require_same_links(self, mail: MailPlan) -> None:
        """Refuse if the first server has moved its mail folders to the storage, and this server may not do so."""
        if self.applies_mail_settings or self.chosen.no_start:
            return
        first_server_applied = replace(self._mail_folders, disk_bytes=0) != MailFolders()
        outside = [folder.path for folder in mail.folders if folder.path != folder.target]
        if outside and first_server_applied:
            raise SetupError(
                f"after a failover this server would look for mail in {outside[0]}, and find none; nothing was changed",
                f"Add {self.chosen.flag_spelling('--apply-mail-settings')}, as on the first server",
            )

    # An unfinished join

    def continues_without_migration(self) -> bool:
        """True if the join of a node without storage was interrupted after it had written its files.

        It is also True for a built server that lacks only the last steps.
        """
        if self._has_begun_build and not self._has_incomplete_files():
            return True
        is_interrupted = any(work.procedure == self.work_name for work in self.interrupted_work())
        if not is_interrupted or not self.ca.cluster_file.exists() or not self.ca.node_file.exists():
            return False
        name = self.ca.own_name()
        groups = [group for group in self.ca.load_spec().groups.values() if name in group.nodes]
        return not any(filesystem_setup.group_storages(group) for group in groups)

    def _load_own_configuration(self) -> None:
        self.console.say("Continuing the unfinished join.", "bold")
        self.node = self.ca.own_name()
        self._locate(self.ca.load_spec())
        self._is_witness = self._spec.nodes[self.node].witness

    def plan_rest(self) -> Plan:
        self._load_own_configuration()
        last_steps = [Step("Requesting the first copies", self._request_first_copies), *self._closing_steps()]
        if self.migration.record.phase is not Phase.COPYING:
            return Plan(steps=last_steps)
        self._mail_folders = node_provisioning.load_mail_folders(self.layout.etc)
        self._plan_migration(self.migration.record)
        steps = [Step("Noting the work", self.record_work), Step("Switching to hamail", self._switch), *last_steps]
        return Plan(steps=steps, question="Continue?")

    # The steps

    def _enrol_mail_server(self) -> None:
        self.begin_migration(self._migration_plan.record)
        if self.applies_mail_settings:
            node_provisioning.save_mail_folders(self.layout.etc, self._mail_folders)
        self._use_token()

    def _enrol_without_storage(self) -> None:
        self.record_work()
        self._use_token()

    def _use_token(self) -> None:
        """Exchange the token for the certificate and the configuration, and write the node's files.

        A token works only once. So Ctrl-C is ignored, and an error after its use counts as a failure, not a refusal.
        """
        try:
            with signals_ignored():
                self._session.apply(self._setup)
        except (HamailError, OSError) as error:
            if not self._session.has_used_token:
                raise
            hint = getattr(error, "hint", "") or INVITATION_HINT
            reasons = (*getattr(error, "reasons", ()), "the token is used up")
            raise CommandFailed(ExitCode.FAILED, str(error), hint, reasons) from error

    def _start_units(self) -> None:
        if self.chosen.no_start:
            return
        try:
            node_provisioning.start_units(self.machine, self._units)
        except SetupError as error:
            self.problems.append(error.reason)
        node_provisioning.flush(self.machine.path("/etc"))

    def _switch(self) -> None:
        if self.applies_mail_settings:
            joining_server.make_link_parent_folders(self.machine, self._mail_folders)
        self.switch_to_hamail(self._migration_plan.record, self._units)

    def _databases_without_copy(self) -> list[ReplicatedDatabase]:
        needed = [
            replicated for replicated in self.migration.record.databases if replicated.database.kind in NEED_A_SEED
        ]
        return [replicated for replicated in needed if replicated not in self._seeded]

    def _request_first_copies(self) -> None:
        record = self.migration.record
        is_running = bool(record.start) and not self.problems
        for replicated in self._databases_without_copy():
            database = replicated.database
            command = _seed_command(replicated)
            if not is_running:
                self.console.say(f"Once hamail runs here, fetch the data of {database.title}: {command}", "bold")
                continue
            request = CopyRequest(group=replicated.group, node=replicated.node, resource=database.name, what="seed")
            error = requests.send_when_ready(self.cluster, request)
            if error:
                self.problems.append(f"{database.title} has no copy here yet ({error}). Run: {command}")
            else:
                self._seeded.append(replicated)
        if is_running and not self.problems and (record.drbd or record.databases):
            self.console.say(
                "The first copy is made while mail runs. Until it is complete, this server cannot take over.", "bold"
            )
            self.console.say("To follow it: hamailctl copies")

    def _closing_steps(self) -> list[Step]:
        return [
            *([Step("Setting up sync", self._set_up_sync)] if self._has_begun_build else []),
            Step("Testing the fence devices", self._test_fence_devices),
            Step("Enabling system mail", lambda: self.enable_system_mail(self._spec)),
            Step("Completing the node's entry", self._complete_entry),
            Step("Testing mail", self._test_mail),
        ]

    def _set_up_sync(self) -> None:
        token = build.token_to_use(self.layout.etc, None)
        assert token is not None
        problem = Build(self.context, self.layout.etc, self._spec, self.node, token).set_up_sync()
        if problem:
            self.problems.append(problem)

    def _test_fence_devices(self) -> None:
        if self._is_witness or self.chosen.json:
            return
        for warning in fence_test.warnings_after_join(self._spec, self.node):
            self.console.warn(warning)

    def _complete_entry(self) -> None:
        """Report the join, and add this node's site and public address to the cluster's configuration."""
        self.console.say(f"{self.node} has joined cluster {self._spec.name}.", "bold green")
        command = self._location.renumber_command(self.node)
        if not command:
            return
        advice = f"To complete the entry of {self.node}, run on a mail server: {command}"
        if self._is_witness or self.chosen.no_start or self.problems:  # A witness may not change the configuration.
            self.console.warn(advice)
            return
        error = self._location.send(self.cluster, self.node)
        if error:
            self.problems.append(f"{error}. {advice}")

    def _test_mail(self) -> None:
        if self._is_witness and not (self.chosen.test_to or self.chosen.json):
            self.console.say("A witness only votes. Mail is tested on the mail servers.")
        elif not self.chosen.no_start and not self.problems:
            recipient = self.chosen.test_to or probe_account.parameter_in(self._spec, "probe_address")
            self._test = self.send_test_mail(recipient, 0 if self._is_witness else SERVED_TIMEOUT_S)
        self._dns_records = sites.announce_dns_records(self.console, self.machine, self._spec, self.node)
        work_records.forget(self.work_name)  # A node without storage has no migration that would have done this.

    def result(self) -> SetupResult:
        document = JoinDocument(
            result="done",
            node=self.node,
            problems=tuple(self.problems),
            test_mail=self._test,
            dns_records=self._dns_records,
        )
        return self.result_with(document, self._units)

    def preview(self) -> JoinDocument:
        """Return the document for a dry run."""
        return JoinDocument(result="planned", changed=False, node=self.node, problems=())


def _seed_command(replicated: ReplicatedDatabase) -> str:
    return f"hamailctl copies seed {replicated.group} {replicated.node} {replicated.database.name}"
