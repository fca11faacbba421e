"""The procedure of `hamailctl init`, which makes a mail server the first node of a new cluster.

1. Ask for the answers (`dialogue`), check them (`init_checks`), and plan (`setup.init`, `migration.plan`).
2. Write the configuration, the CA and the node's files (`setup.init`).
3. Prepare the disk (`migration.steps`).
4. Invite the witness (`invitations`).
5. Copy the mail while it is still served, and catch up once the witness answers (`migration.copying`).
6. Note what the second server needs (`migration.joining_server`).
7. Stop mail, copy the last changes, and start hamail (`base`, `migration.steps`).
8. Wait for the first start (`migration.first_start`), and send a test mail (`base`).
9. Invite the other nodes (`invitations`).

`base` recovers from an interruption at any of these steps.
"""

import time
from dataclasses import dataclass
from functools import cached_property

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from hamail.admin import node_provisioning
from hamail.admin.procedure.exit_codes import CANCELLED, CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan, Step
from hamail.admin.setup import companion_choice, fence_agents, fence_test, init, new_tunnel, probe_account
from hamail.admin.setup.answers import Answers, parse_choice
from hamail.admin.setup.ca_node import ISSUER_SOCKET
from hamail.admin.setup.migration import copying, joining_server
from hamail.admin.setup.migration.plan import MigrationPlan, plan_migration
from hamail.admin.setup.migration.progress_record import MigrationRecord, Phase
from hamail.admin.setup.migration.service_folders import ServiceMove
from hamail.admin.setup.new_node import init_checks, invitations, sites
from hamail.admin.setup.new_node.base import CANCEL_COMMAND, SetupProcedure
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.dialogue import Dialogue
from hamail.admin.setup.new_node.results import InitDocument, SetupResult
from hamail.admin.setup.single.growth import Growth
from hamail.core.model.cluster_spec import ClusterSpec, NodeSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.mailtest import MailTest
from hamail.core.timing import stretch_factor
from hamail.core.wording.render import format_elapsed, format_two_units
from hamail.pki.enrolment.tunnel_peers import with_real_addresses
from hamail.services.filesystem import setup as filesystem_setup
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import settings as postfix_settings
from hamail.system import patience
from hamail.system.errors import SetupError
from hamail.system.safe_walk import FolderSurvey
from hamail.system.text.shell import shell_words

UNITS = (ISSUER_SOCKET, node_provisioning.RENEWAL_TIMER, *node_provisioning.hamail_units(witness=False))


@dataclass(frozen=True, kw_only=True)
class Proposal:
    """A set of answers that has passed all checks, and what follows from it."""

    answers: Answers
    setup: init.InitPlan
    plan: MigrationPlan


class Init(SetupProcedure[SetupResult]):
    """Makes this mail server the first node of a new cluster, or continues an unfinished `init`."""

    name = "init"
    work_name = "init"

    _spec: ClusterSpec
    _migration_plan: MigrationPlan

    def __init__(self, context: Context, choices: SetupChoices, dialogue: Dialogue, given: dict[str, object]) -> None:
        """`given` maps the names of the command's parameters to the answers that were given as options."""
        super().__init__(context, choices, dialogue)
        self.given = given
        self._proposal: Proposal | None = None
        self._growth: Growth | None = None  # Set if this machine has been a single server until now.
        self._fence_warnings: tuple[str, ...] = ()
        self._configuration = ""
        self._awaited_witnesses: list[NodeSpec] = []  # The witnesses that must answer before mail is stopped.
        self._waiting: tuple[str, ...] = ()  # The nodes that have not joined yet.
        self._test: MailTest | None = None
        self._dns_records: tuple[str, ...] | UnsetType = UNSET

    @property
    def continue_command(self) -> str:
        return shell_words("hamailctl", "init", *self.chosen.options_to_continue())

    @property
    def command(self) -> str:
        # This is the command to run after an interruption. Once hamail has taken the mail over, `init` would be
        # refused, and only the other nodes remain to be invited.
        return "hamailctl token create" if self.is_handed_over else self.continue_command

    @cached_property
    def _invitations(self) -> invitations.Invitations:
        return invitations.Invitations(self.context, self.ca, self.chosen, self.dialogue)

    def _recorded_options(self) -> dict[str, str]:
        """Return the given options as text, so that a later run can detect different answers."""
        options = {name: str(value) for name, value in self.given.items() if value}
        if self.chosen.name_in_file and self.given["fences"]:
            options["fences"] = msgspec.json.encode(self.given["fences"]).decode()
        return options

    # A new set-up

    def plan_new(self) -> Plan:
        self._growth = Growth.find(self.context, self.layout)
        if self._growth is None:
            node_provisioning.require_not_set_up(self.layout, self.machine)
            init.require_no_ca(self.ca.folder)
        self._ask_answers()
        self._show_summary(with_details=not self.chosen.interactive)
        steps = [
            *([Step("Setting the single server's files aside", self._begin_growth)] if self._growth else []),
            self.last_check_step(),
            Step("Writing the configuration", self._write_node_files),
            *self._migration_steps(),
            *self._closing_steps(),
        ]
        # At a terminal, `ask_consent` asks the question instead, because it offers more answers than yes and no.
        return Plan(steps=steps, question="" if self.chosen.interactive else self._question)

    @property
    def _question(self) -> str:
        return f"Set up {self.node} as shown?"

    def ask_consent(self) -> None:
        """At a terminal, ask until the administrator agrees. They may first see the details, or change an answer."""
        if self._proposal is None or not self.chosen.interactive:
            return
        while True:
            question = f"{self._question} (d: details, no: change an answer) [y/N]"
            choice = self.dialogue.ask_until_valid(question, "", _parse_consent, empty=True)
            if choice == "yes":
                return
            if choice == "no":
                if not self.dialogue.choose_answer_to_change():
                    raise CommandFailed(ExitCode.NOT_DONE, CANCELLED)
                self._ask_answers()
            self._show_summary(with_details=choice == "details")

    def _ask_answers(self) -> None:
        self._proposal = None
        given = self._growth.with_known_answers(self.given) if self._growth else self.given
        if not given.get("services") and (self.chosen.no_start or not self.applies_mail_settings):
            given = given | {"services": (companion_choice.NONE,)}  # They can move only together with the mail.
        answers = self.dialogue.ask_answers(given, self._propose)
        proposal = self._propose(answers)
        self.node = proposal.setup.node
        self._spec = proposal.setup.spec
        self._configuration = proposal.setup.configuration
        self._migration_plan = proposal.plan
        if not self.chosen.json:
            self._fence_warnings = fence_test.fence_warnings_for_init(answers, self.node)

    def _propose(self, answers: Answers) -> Proposal:
        """Check the answers and plan the set-up. The last result is reused, because counting the mail takes long."""
        if self._proposal is None or self._proposal.answers != answers:
            try:
                self._proposal = self._check_answers(answers)
            except OSError as error:  # As a SetupError, it lets the administrator change an answer.
                reason = f"{error.filename}: {error.strerror}" if error.filename else str(error)
                raise SetupError(reason) from error
        return self._proposal

    def _check_answers(self, answers: Answers) -> Proposal:
        patience.assume_factor(stretch_factor(answers.detection_ms))
        setup = init.plan_init(answers, self.machine, self.layout)
        if self._growth:
            setup = self._growth.carry_over(setup)
        init_checks.require_allowed_mount(answers.mount, self.chosen)
        storage = filesystem_setup.Storage(device=answers.device, mount=answers.mount, fstype=answers.fstype)
        record = MigrationRecord(
            storage=storage,
            vips=answers.vips,
            first=True,
            options=self._recorded_options(),
            applying=self.applies_mail_settings,
            was_mounted=filesystem_setup.is_mounted(self.machine, storage),
            drbd=setup.drbd,
            databases=setup.databases,
            services=ServiceMove(companions=answers.companions),
            is_stack=GroupParts(setup.spec.groups["mail"]).stack is not None,
        )
        init_checks.require_replication_can_start(record, self.chosen)
        init_checks.require_trusted_settings(self.machine, setup.mail)
        init_checks.require_consent_to_shrink(record, self.chosen)
        init_checks.require_no_mail_left_behind(self.machine, setup.mail, record, self.chosen)
        init_checks.require_consent_to_disk(self.machine, setup.mail, record, self.chosen)
        self.console.say("Counting the mail ...", "dim")
        plan = plan_migration(self.machine, record, self.permitted_mail_plan(setup.mail))
        init_checks.require_services_can_move(plan.record, self.chosen)
        return Proposal(answers=answers, setup=setup, plan=plan)

    def _show_summary(self, *, with_details: bool) -> None:
        assert self._proposal is not None
        setup = self._proposal.setup
        if with_details:
            self.dialogue.show_details(setup, self._migration_plan)
        self.dialogue.show_answers(self._proposal.answers, setup)
        if setup.tunnel:
            self.console.say(new_tunnel.describe(setup.tunnel))
        self.dialogue.show_distance(with_real_addresses(setup.spec, setup.tunnel), setup.node)
        for warning in (*setup.remarks, *self._fence_warnings):
            self.console.warn(warning)
        self.dialogue.show_mail_changes(setup.mail, diffs=False)
        self.warn_if_settings_unchanged(setup.mail)
        self._show_migration()

    def _show_migration(self) -> None:
        plan = self._migration_plan
        record = plan.record
        self.dialogue.show_storage(plan, briefly=True)
        if record.services.companions:
            self.console.say("\nThese services and their data will move with the mail:", "bold")
            for line in companion_choice.describe(self.machine, record.services.companions):
                self.console.say(f"  {line}")
        if not (record.drbd or record.databases):
            self.console.say("Nothing is erased.")
        if not record.running or (self.chosen.no_start and not record.moved_folders):
            return
        outage = format_two_units(plan.outage_s * 1000)
        stops = f"{record.mail_programs} stop {'after the copy' if record.copies else 'now'}"
        if self._waits_for_witness():
            self.console.say(f"\nWhen the witness has joined, {record.mail_programs} stop for about {outage}.", "bold")
        elif not self.chosen.no_start:
            self.console.say(f"\n{stops}, until hamail runs on two nodes. --wait-for-witness keeps that short.", "bold")
        elif record.was_mounted:
            self.console.say(f"\n{stops}, for about {outage}.", "bold")
        else:
            self.dialogue.alert(f"hamailctl: {stops}, and MAIL STAYS DOWN until you start hamail on two nodes")

    def _waits_for_witness(self) -> bool:
        if self.chosen.no_start:
            return False
        if self.chosen.wait is not None:
            return self.chosen.wait
        return bool(self._migration_plan.record.running)

    # An unfinished set-up

    def check_unfinished(self, record: MigrationRecord) -> None:
        if any(work.command == CANCEL_COMMAND for work in self.interrupted_work()):
            raise SetupError("the unfinished init is half cancelled", f"To finish that: {CANCEL_COMMAND}")
        if not self._recorded_options().items() <= record.options.items():
            raise SetupError(
                "an init with other answers is unfinished here",
                f"To continue it: hamailctl init. To start over: {CANCEL_COMMAND}",
            )
        self.ca.require_ca("so init cannot continue")

    def plan_rest(self) -> Plan:
        self._spec = self.ca.load_spec()
        self._growth = Growth.begun(self.machine, self.layout)
        patience.assume_factor(stretch_factor(self._spec.detection_ms))
        self.node = self.ca.own_name()
        self._configuration = self.ca.cluster_file.read_text()
        self.console.say(f"Continuing the unfinished init with its answers. To cancel it: {CANCEL_COMMAND}", "bold")
        if self.migration.record.phase is not Phase.COPYING:
            return Plan(steps=self._closing_steps())
        init_checks.require_replication_can_start(self.migration.record, self.chosen)
        init_checks.require_services_can_move(self.migration.record, self.chosen)
        try:
            self._plan_migration_again({})
        finally:
            self.migration.close_storage()  # Planning has mounted it, and the answer may be no.
        self.dialogue.show_mail_changes(self._migration_plan.record.mail, diffs=True)
        self._show_migration()
        steps = [Step("Saving the new plan", self._save_new_plan), *self._migration_steps(), *self._closing_steps()]
        return Plan(steps=steps, question="Continue?")

    def _plan_migration_again(self, known: dict[str, FolderSurvey]) -> None:
        """Plan the migration again, because users and mail settings may have changed since the first plan."""
        record = self.migration.record
        self.migration.mail = record.planner(self.machine)
        mail = self.permitted_mail_plan(self.migration.mail.plan())
        if mail.instances != record.mail.instances:
            raise SetupError("Postfix's instances have changed since init began", f"Start over: {CANCEL_COMMAND}")
        self._migration_plan = plan_migration(self.machine, record, mail, known)

    def _save_new_plan(self) -> None:
        self.record_work()
        self.migration.save_record(self._migration_plan.record)

    # The steps

    def _migration_steps(self) -> list[Step]:
        return [
            new_tunnel.step_for_init(self.machine, self.node),
            *fence_agents.steps_for_init(self.console, self._spec, self.node),
            Step("Preparing the disk", self._prepare_disk),
            Step("Inviting the witness", self._invite_witnesses),
            Step("Copying the mail", self._copy_mail),
            Step("Copying recent changes", self._catch_up_until_witnesses_answer),
            Step("Noting what the second server needs", self._publish_for_second_server),
            Step("Switching to hamail", self._switch),
        ]

    def _closing_steps(self) -> list[Step]:
        return [
            Step("Testing mail", self._test_mail),
            Step("Enabling system mail", lambda: self.enable_system_mail(self._spec)),
            Step("Inviting the other nodes", self._invite_other_nodes),
        ]

    def _begin_growth(self) -> None:
        assert self._growth is not None
        self._lock_record()
        if not self._growth.is_same_as(Growth.find(self.context, self.layout)):
            raise SetupError("the configuration has changed since the plan was shown")
        self.record_work()
        self._growth.set_aside()

    def undo(self) -> bool:
        is_undone = super().undo()
        if self._growth and (is_undone or self._migration is None):
            self._growth.bring_back()
            return True
        return is_undone

    def _write_node_files(self) -> None:
        assert self._proposal is not None
        self.begin_migration(self._migration_plan.record)
        init.apply_plan(self._proposal.setup, self.layout, keep=self.ca.folder)

    def _prepare_disk(self) -> None:
        self.migration.format_disk()
        self._migration_plan = replace(self._migration_plan, record=self.migration.record)
        is_new = self._proposal is not None
        if is_new and self.chosen.prepare and not self.applies_mail_settings:
            storage = self.migration.record.storage
            created = filesystem_setup.create_mail_folders(self.machine, storage.device, storage.mount, storage.fstype)
            self.console.say(f"Created on the disk for mail: {' and '.join(created)}")

    def _witnesses(self) -> list[NodeSpec]:
        return [node for node in self._spec.nodes.values() if node.witness]

    def _invite_witnesses(self) -> None:
        self._awaited_witnesses = self._witnesses() if self._waits_for_witness() else []
        for witness in self._awaited_witnesses:
            self.machine.systemd.start(ISSUER_SOCKET)
            self._invitations.invite(witness, is_awaited=True)

    def _copy_mail(self) -> None:
        copying.copy_and_verify(self._migration_plan, self.migration.open_storage(), self.dialogue.begin_copy)
        self.migration.services.copy()
        if self._growth:
            filesystem_setup.mount(self.machine, self.migration.record.storage)
            self._growth.copy_records(self.migration.record.storage.mount)
        # Close the storage now, while mail is still running. Closing makes the kernel drop its cache of the copied
        # files, and the time for that would otherwise be downtime.
        self.migration.close_storage()

    def _catch_up_until_witnesses_answer(self) -> None:
        while True:
            for witness in self._awaited_witnesses:
                self._invitations.wait_for(witness)
            if self._migration_plan.record.moved_folders or self._awaited_witnesses:
                self._plan_migration_again(self._migration_plan.surveys)
                self.migration.save_record(self._migration_plan.record)
            copying.copy_recent_changes(self.migration.open_storage())
            if all(invitations.is_listening(witness) for witness in self._awaited_witnesses):
                return

    def _publish_for_second_server(self) -> None:
        etc = self.layout.etc
        if self.applies_mail_settings:
            joining_server.save_links_and_owners_for_joiners(self.machine, etc, self._migration_plan)
        drbd = self._migration_plan.record.drbd
        if drbd:
            published = replace(node_provisioning.load_mail_folders(etc), disk_bytes=drbd.disk.size)
            node_provisioning.save_mail_folders(etc, published)

    def _switch(self) -> None:
        record = self._migration_plan.record
        starts = not self.chosen.no_start
        voters = [witness for witness in self._witnesses() if starts and self.ca.has_joined(witness.name)]
        if record.running and starts:
            self.console.say("Stopping mail, copying the last changes, and starting hamail ...", "bold")
        # Without a second voter, hamail cannot start mail yet, so a start that does not come is no failure.
        is_watched = bool(voters and record.running)
        if is_watched:
            self.console.say("If hamail cannot start mail, init brings it back without hamail. Please wait.", "dim")
        record = replace(record, detection_ms=self._spec.detection_ms if is_watched else 0)
        self.switch_to_hamail(record, UNITS, lambda: invitations.require_reachable(voters))

    def _other_nodes(self) -> list[NodeSpec]:
        return [node for node in self._spec.nodes.values() if node.name != self.node]

    def _test_mail(self) -> None:
        self._waiting = self.ca.nodes_not_joined(self._spec, self.node)
        has_majority = len(self._waiting) < len(self._other_nodes())
        if not has_majority or not self.migration.record.start or self.problems:
            return
        why_down = self.wait_for_start(self._spec.detection_ms)
        if why_down:
            self.problems.append(f"MAIL IS DOWN: {why_down}")
            return
        if self.migration.stopped_s is not None:
            outage_ms = round((time.monotonic() - self.migration.stopped_s) * 1000)
            self.console.say(f"Mail is back after {format_elapsed(outage_ms)}.")
        self._test = self.send_test_mail(self.chosen.test_to or probe_account.parameter_in(self._spec, "probe_address"))
        if self.migration.record.is_stack:
            return
        for instance in (postfix_settings.CONFIG, *self.migration.record.mail.instances):
            # Flush Postfix's queue, to retry the deliveries that were interrupted when the set-up stopped mail.
            self.machine.run(postfix_commands.flush_queue(instance))

    def _invite_other_nodes(self) -> None:
        self.console.say(f"{self.node} is set up.", "bold green")
        for other in self._other_nodes():
            self._invitations.invite(other)
        if self.migration.record.drbd and not self.chosen.name_in_file:
            self.console.say("The second server asks which of its disks gets the copy. In a script, add --device PATH.")
        self.console.say(
            "\nA token is valid for one machine, once. Another one: hamailctl token create --node NAME", "dim"
        )
        self._dns_records = sites.announce_dns_records(self.console, self.machine, self._spec, self.node)

    def result(self) -> SetupResult:
        document = InitDocument(
            result="done",
            node=self.node,
            join=self._invitations.join_commands,
            waiting=self._waiting,
            problems=tuple(self.problems),
            configuration=self._configuration,
            test_mail=self._test,
            dns_records=self._dns_records,
        )
        return self.result_with(document, UNITS)

    def preview(self) -> InitDocument:
        """Return the document for a dry run."""
        return InitDocument(
            result="planned", changed=False, node=self.node, join={}, problems=(), configuration=self._configuration
        )


def _parse_consent(text: str) -> str:
    return parse_choice(text or "no", ("yes", "no", "details"))
