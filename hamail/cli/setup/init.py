"""Run the steps of `hamailctl init`: plan, copy the mail, wait for the witness, switch to hamail, and test."""

import shlex
import socket
import time
from pathlib import PurePath

import click
import msgspec
from msgspec.structs import replace

from hamail.admin.setup import databases, fence_test, init, node_provisioning, probe_account
from hamail.admin.setup.answers import Answers, parse_choice
from hamail.admin.setup.ca_node import ISSUER_SOCKET
from hamail.admin.setup.migration import joining_server, service_control
from hamail.admin.setup.migration.plan import MigrationPlan, plan_migration
from hamail.admin.setup.migration.progress_record import MigrationRecord, Phase
from hamail.admin.setup.migration.steps import ISSUER_UNITS, Migration
from hamail.cli.app import App, ExitCode
from hamail.cli.commands.join_tokens import create_token, join_command, require_ca_node
from hamail.cli.commands.mailtest import run_test_after_setup
from hamail.cli.root_command_helpers import as_setup_error
from hamail.cli.setup import output_and_prompts, sites
from hamail.cli.setup.init_questions import InitQuestions
from hamail.cli.setup.shared_steps import InitDocument, SetupChoices, SetupFlow, describe_restored_state
from hamail.cli.views.text_formatting import join_with_and
from hamail.config.node_settings import ALLOWED_MOUNTS
from hamail.core.model.cluster_spec import ClusterSpec, NodeSpec
from hamail.core.model.mailtest import MailTest
from hamail.core.wording.render import format_elapsed, format_two_units
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE
from hamail.pki.enrolment.tokens import TokenStore
from hamail.services.filesystem import setup as filesystem_setup
from hamail.services.mail.setup import MailPlanner
from hamail.system.errors import SetupError
from hamail.system.safe_walk import FolderSurvey, survey

UNITS = (ISSUER_SOCKET, node_provisioning.RENEWAL_TIMER, *node_provisioning.hamail_units(witness=False))
POLL_S = 0.25
CONNECT_TIMEOUT_S = 2.0
CONNECT_TRIES = 3
NO_AUTHORITY = "so init cannot continue"


class InitFlow(SetupFlow):
    command = "init"

    def __init__(self, app: App, choices: SetupChoices) -> None:
        super().__init__(app, choices)
        self._join_commands: dict[str, str] = {}
        self._invited: set[str] = set()
        self._cached_plan: tuple[Answers, init.InitPlan, MigrationPlan] | None = None
        self._options: dict[str, str] = {}

    def run(self, given: dict[str, object]) -> None:
        self._options = {name: str(value) for name, value in given.items() if value}
        if self.choices.filed and given["fences"]:
            self._options["fences"] = msgspec.json.encode(given["fences"]).decode()
        with self.unfinished_migration() as migration:
            if migration is not None:
                self._resume(migration)
                return
        node_provisioning.require_not_set_up(self.layout, self.machine)
        answers, setup, plan = self._ask_and_confirm_plan(given)
        with self.begin_migration(plan.record, lambda: init.apply_plan(setup, self.layout)) as migration:
            with self.ensuring_mail_restarts(migration):
                migration.format_disk()
                if self.choices.prepare and not self.applies_mail_settings:
                    made = filesystem_setup.create_mail_folders(
                        self.machine, answers.device, answers.mount, answers.fstype
                    )
                    self.app.print(f"Created on the disk for mail: {join_with_and(made)}")
                self._copy_mail_and_switch_to_hamail(migration, plan)
            self._conclude(migration)

    def _ask_and_confirm_plan(self, given: dict[str, object]) -> tuple[Answers, init.InitPlan, MigrationPlan]:
        questions = InitQuestions(self.app, self.machine, self.choices.yes, databases.all_running_databases)
        while True:
            self._cached_plan = None
            answers = questions.ask(given, check=self._make_plan)
            setup, plan = self._make_plan(answers)
            if self._ask_consent(answers, setup, plan):
                return answers, setup, plan
            if not questions.choose_answer_to_change():
                self.app.abort(ExitCode.NOT_DONE, "cancelled; nothing was done")

    def _ask_consent(self, answers: Answers, setup: init.InitPlan, plan: MigrationPlan) -> bool:
        """Print a summary and ask. In an unattended run nobody can ask for the details, so they are printed first."""
        warnings = () if self.app.json else fence_test.fence_warnings_for_init(answers, setup.node)
        question = f"Set up {setup.node} as shown?"
        choice = "" if self.interactive else "details"
        while choice not in ("yes", "no"):
            if choice == "details":
                output_and_prompts.show_details(self.app, setup, plan)
            output_and_prompts.show_answers(self.app, answers, setup.node)
            output_and_prompts.show_protection(self.app, answers, setup.spec)
            sites.show_distance(self.app, setup.spec, setup.node)
            self.app.warn((*setup.remarks, *warnings))
            output_and_prompts.show_mail_changes(self.app, setup.mail, diffs=False)
            self.warn_if_settings_unchanged(setup.mail)
            self._print_plan(plan)
            if not self.interactive:
                self.app.confirm(question, self.choices.yes)
                return True
            asked = f"{question} (d: details, no: change an answer) [y/N]"
            choice = output_and_prompts.ask_until_valid(
                self.app, asked, "", lambda text: parse_choice(text or "no", ("yes", "no", "details")), empty=True
            )
        return choice == "yes"

    def _resume(self, migration: Migration) -> None:
        if not self._options.items() <= migration.record.options.items():
            raise SetupError(
                "an init with other answers is unfinished here",
                "To continue it: hamailctl init. To start over: hamailctl init --cancel",
            )
        self.app.print("Continuing the unfinished init with its answers. To cancel it: hamailctl init --cancel", "bold")
        if migration.record.phase is Phase.COPYING:
            with self.ensuring_mail_restarts(migration):
                plan = self._refresh_plan(migration, {})
                output_and_prompts.show_mail_changes(self.app, plan.record.mail)
                self._print_plan(plan)
                self.app.confirm("Continue?", self.choices.yes)
                self._copy_mail_and_switch_to_hamail(migration, plan)
        self._conclude(migration)

    def cancel(self) -> None:
        with self.unfinished_migration() as migration:
            if migration is None or migration.record.phase is not Phase.COPYING:
                raise SetupError(
                    "there is no unfinished init here", "From a pair back to one server: hamailctl dissolve"
                )
            spec, me = require_ca_node(self.app, NO_AUTHORITY)
            self.app.confirm(
                "Remove hamail's configuration, and the unused copies on the disk for mail?", self.choices.yes
            )
            try:
                migration.remove_copies()
            except (SetupError, OSError) as error:
                self.app.warn([f"the copies stay on the storage: {as_setup_error(error).reason}"])
                migration.close_storage()
            joined = [other.name for other in spec.nodes.values() if other.name != me and _has_joined(other)]
            self.machine.run(["systemctl", "stop", *ISSUER_UNITS])
            for name in spec.nodes:
                TokenStore().invalidate_for_node(name, time.clock_gettime_ns(time.CLOCK_BOOTTIME))
            # Delete the file that lists the mail folders moved to the storage, but only if hamail has never served
            # mail. Once it has, the folders stay on the storage behind symlinks, and a second server needs the list.
            if not migration.record.served:
                (self.layout.etc / MAIL_FOLDERS_FILE).unlink(missing_ok=True)
            service_control.forget_epochs(self.machine, self.layout.state)
            init.undo_init(spec, self.layout)
            self.records.delete()
        self.app.print_json(InitDocument(result="cancelled", node=me, join={}, troubles=(), configuration=""))
        self.app.print(f"Cancelled. {describe_restored_state(migration.record)}", "bold green")
        for name in joined:
            self.app.print(f"On {name}: systemctl disable --now hamaild; rm -r /etc/hamail/* /var/lib/hamail/*")

    def _make_plan(self, answers: Answers) -> tuple[init.InitPlan, MigrationPlan]:
        """Return the set-up plan for the user's answers. All checks that can refuse it run here, before any change."""
        if self._cached_plan is None or self._cached_plan[0] != answers:
            try:
                setup = init.plan_init(answers, self.machine, self.layout)
                self._require_allowed_mount(answers.mount)
                disk = filesystem_setup.Storage(device=answers.device, mount=answers.mount, fstype=answers.fstype)
                mounted = filesystem_setup.is_mounted(self.machine, disk)
                record = MigrationRecord(
                    storage=disk,
                    vips=answers.vips,
                    first=True,
                    options=self._options,
                    applying=self.applies_mail_settings,
                    was_mounted=mounted,
                    drbd=setup.drbd,
                    databases=setup.databases,
                )
                self._require_replication_possible(record)
                self._require_mail_and_disk_consent(setup, record)
                self.app.print("Counting the mail ...", "dim")
                self._cached_plan = (
                    answers,
                    setup,
                    plan_migration(self.machine, record, self.permitted_mail_plan(setup.mail)),
                )
            except OSError as error:
                raise as_setup_error(error) from error
        return self._cached_plan[1:]

    def _require_allowed_mount(self, mount: str) -> None:
        """Refuse a mount point now that the executor would reject only after the set-up has stopped mail."""
        if not self.choices.no_start and not any(PurePath(mount).is_relative_to(folder) for folder in ALLOWED_MOUNTS):
            raise SetupError(
                f"hamail is not allowed to mount anything at {mount}",
                "Choose a folder in /srv, or use --no-start and add it to allow.mounts in node.toml before the start",
            )

    def _require_replication_possible(self, record: MigrationRecord) -> None:
        if self.choices.no_start and record.databases:
            raise SetupError(
                "a replicated database needs hamail to run, so --no-start cannot be combined with --database"
            )
        if record.drbd is None:
            return
        if self.choices.no_start and record.was_mounted:
            raise SetupError(
                "DRBD cannot take a disk that stays mounted, as it would with --no-start", "Leave --no-start out"
            )
        if record.drbd.disk.shrink and not (self.choices.shrink or self.interactive):
            raise SetupError(
                f"the file system on {record.storage.device} leaves no room for DRBD's meta-data; nothing was changed",
                f"Add {self.choices.flag_spelling('--shrink')}, or name a small, empty device for it: "
                "--meta-device PATH",
            )

    def _require_mail_and_disk_consent(self, setup: init.InitPlan, record: MigrationRecord) -> None:
        outside = [folder for folder in setup.mail.folders if folder.path != folder.target]
        for folder in () if self.applies_mail_settings or self.choices.no_start else outside:
            if folder.link and survey(self.machine.path(folder.path), queue=False).personal:
                raise SetupError(
                    f"{folder.path} holds mail that the second server could never see; nothing was changed",
                    f"Add {self.choices.flag_spelling('--apply-mail-settings')}, "
                    "which brings it onto the disk for mail",
                )
        device = record.storage.device
        empty = record.is_disk_blank or (
            not record.was_mounted and filesystem_setup.is_empty(self.machine, device, record.storage.fstype)
        )
        if self.choices.prepare and not empty:
            raise SetupError(
                f"--prepare-storage is for an empty disk; {device} is not empty, or cannot be read",
                f"Its contents are not touched. Leave {self.choices.flag_spelling('--prepare-storage')} out",
            )
        # True if the mail settings already point to a folder on the storage. The disk should then contain mail, so an
        # empty disk suggests that the user chose the wrong disk.
        expected = len(outside) < len(setup.mail.folders)
        implied = (
            self.applies_mail_settings
            and outside
            and not expected
            and not (self.choices.filed and record.is_disk_blank)
        )
        if empty and not (self.choices.prepare or self.interactive or implied):
            raise SetupError(
                f"{device} is empty: Postfix and Dovecot would not find their folders",
                f"If no machine has it mounted, add {self.choices.flag_spelling('--prepare-storage')}",
            )

    def _refresh_plan(self, migration: Migration, known: dict[str, FolderSurvey]) -> MigrationPlan:
        """Plan the migration again, because users and mail settings may have changed since the first plan was made."""
        record = migration.record
        migration.mail = MailPlanner(self.machine, record.storage.mount, record.vips)
        mail = self.permitted_mail_plan(migration.mail.plan())
        if mail.instances != record.mail.instances:
            raise SetupError("Postfix's instances have changed since init began", "Start over: hamailctl init --cancel")
        plan = plan_migration(self.machine, record, mail, known)
        migration.save_record(plan.record)
        return plan

    def _should_wait_for_witness(self, plan: MigrationPlan) -> bool:
        usually = self.interactive and bool(plan.record.running)
        return not self.choices.no_start and (usually if self.choices.wait is None else self.choices.wait)

    def _print_plan(self, plan: MigrationPlan) -> None:
        output_and_prompts.show_drbd_plan(self.app, plan.record)
        output_and_prompts.show_databases(self.app, plan.record)
        output_and_prompts.show_folders(self.app, plan, output_and_prompts.FOLDERS_IN_SUMMARY)
        record = plan.record
        outage = format_two_units(plan.outage_s * 1000)
        if not (record.drbd or record.databases):
            self.app.print("Nothing is erased.")
        stops = f"Postfix and Dovecot stop {'after the copy' if record.copies else 'now'}"
        if not record.running or (self.choices.no_start and not record.moved_folders):
            return
        if self._should_wait_for_witness(plan):
            self.app.print(f"\nWhen the witness has joined, Postfix and Dovecot stop for about {outage}.", "bold")
        elif not self.choices.no_start:
            self.app.print(f"\n{stops}, until hamail runs on two nodes. --wait-for-witness keeps that short.", "bold")
        elif record.was_mounted:
            self.app.print(f"\n{stops}, for about {outage}.", "bold")
        else:
            click.echo(f"hamailctl: {stops}, and MAIL STAYS DOWN until you start hamail on two nodes", err=True)

    def _copy_mail_and_switch_to_hamail(self, migration: Migration, plan: MigrationPlan) -> None:
        spec, me = require_ca_node(self.app, NO_AUTHORITY)
        migration.format_disk()
        plan = replace(plan, record=migration.record)
        witnesses = [other for other in spec.nodes.values() if other.witness and self._should_wait_for_witness(plan)]
        for witness in witnesses:
            self.machine.run_checked("systemctl", "start", ISSUER_SOCKET)
            self._print_join_command(spec, me, witness, at_once=True)
        output_and_prompts.copy_with_progress(self.app, plan, migration.open_storage())
        # Close the storage now, while mail is still running. Closing makes the kernel drop its cache of the copied
        # files, and the time for that would otherwise be downtime.
        migration.close_storage()
        while True:
            for witness in witnesses:
                self._wait_for_witness(spec, me, witness)
            if plan.record.moved_folders or witnesses:
                plan = self._refresh_plan(migration, plan.surveys)
            output_and_prompts.copy_recent_changes(migration.open_storage())
            if all(map(is_listening, witnesses)):
                break
        if self.applies_mail_settings:
            joining_server.save_links_and_owners_for_joiners(self.machine, self.layout.etc, plan)
        if mirrored := plan.record.drbd:
            joining_server.save_mail_folders(
                self.layout.etc,
                replace(joining_server.load_mail_folders(self.layout.etc), disk_bytes=mirrored.disk.size),
            )
        voters = [n for n in spec.nodes.values() if n.witness and _has_joined(n) and not self.choices.no_start]
        if plan.record.running and not self.choices.no_start:
            self.app.print("Stopping mail, copying the last changes, and starting hamail ...", "bold")
        watched = bool(voters and plan.record.running)
        if watched:
            self.app.print("If hamail cannot start mail, init brings it back without hamail. Please wait.", "dim")
        record = replace(plan.record, detection_ms=spec.detection_ms if watched else 0)
        self.switch_to_hamail(migration, record, UNITS, lambda: _require_reachable_witnesses(voters))

    def _print_join_command(self, spec: ClusterSpec, me: str, other: NodeSpec, at_once: bool = False) -> None:
        if _has_joined(other):
            return
        if self.choices.filed:
            if other.name not in self._invited:
                self.app.print(f"For the token of {other.name}: hamailctl token create --node {other.name}", "bold")
            self._invited.add(other.name)
            return
        command = join_command(create_token(self.app, spec, me, node=other.name, witness=other.witness), other.witness)
        if self.choices.test_to and not other.witness:
            command += f" --test-mail-to {shlex.quote(self.choices.test_to)}"
        self._join_commands[other.name] = command
        self.app.print(f"\nOn {other.name} ({other.address}), as root, within 30 minutes:", "bold")
        self.app.print(f"  {command}")
        if at_once and self.app.json:
            click.echo(command, err=True)

    def _wait_for_witness(self, spec: ClusterSpec, me: str, witness: NodeSpec) -> None:
        """Wait until the witness has joined and answers, because hamail needs the witness's vote to start mail."""
        last_printed = ""
        while not ((joined := _has_joined(witness)) and is_listening(witness)):
            what = f"answer on {witness.address} port {witness.port}" if joined else "join"
            if what != last_printed:
                self.app.print(f"Waiting for {witness.name} to {what}. Mail is not affected.")
                last_printed = what
            if not any(one.witness for one in TokenStore().all(time.clock_gettime_ns(time.CLOCK_BOOTTIME))):
                self._print_join_command(spec, me, witness, at_once=True)
            time.sleep(POLL_S)

    def _conclude(self, migration: Migration) -> None:
        spec, me = require_ca_node(self.app, NO_AUTHORITY)
        source = (self.layout.etc / "cluster.toml").read_text()
        waiting = tuple(nodes_not_joined(spec, me))
        self.print_changed_files(migration)
        others = [other for other in spec.nodes.values() if other.name != me]
        served = any(map(_has_joined, others)) and migration.record.start and not self.problems
        test = self._test_mail_service(spec, migration.stopped_s) if served else None
        for instance in ("/etc/postfix", *migration.record.mail.instances) if test else ():
            # Flush Postfix's queue, to retry the deliveries that were interrupted when the set-up stopped mail.
            self.machine.run(["postqueue", "-c", instance, "-f"])
        self.app.print(f"{me} is set up.", "bold green")
        for other in others:
            self._print_join_command(spec, me, other)
        if migration.record.drbd and not self.choices.filed:
            self.app.print("The second server asks which of its disks gets the copy. In a script, add --device PATH.")
        self.app.print(
            "\nA token is valid for one machine, once. Another one: hamailctl token create --node NAME", "dim"
        )
        document = InitDocument(
            result="done",
            node=me,
            join=self._join_commands,
            waiting=waiting,
            troubles=tuple(self.problems),
            configuration=source,
            test_mail=test,
            dns_records=sites.show_dns_records(self.app, self.machine, spec, me),
        )
        self.print_conclusion(document, UNITS)

    def _test_mail_service(self, spec: ClusterSpec, stopped_s: float | None) -> MailTest | None:
        if why := self.wait_for_start(spec.detection_ms):
            self.problems.append(f"MAIL IS DOWN: {why}")
            return None
        if stopped_s is not None:
            self.app.print(f"Mail is back after {format_elapsed(round((time.monotonic() - stopped_s) * 1000))}.")
        to = self.choices.test_to or probe_account.parameter_in(spec, "probe_address")
        return self.record_test_result(run_test_after_setup(self.app, to))


def _require_reachable_witnesses(witnesses: list[NodeSpec]) -> None:
    for witness in witnesses:
        if not any(is_listening(witness) for _ in range(CONNECT_TRIES)):
            raise SetupError(
                f"the witness {witness.name} has stopped answering, and hamail cannot start mail without it",
                f"On {witness.name}: systemctl enable --now hamaild",
            )


def nodes_not_joined(spec: ClusterSpec, me: str) -> list[str]:
    """Return the nodes that have not joined yet, or [] if this node does not have the certificate authority.

    The witness is listed first, because the cluster has a majority as soon as the witness has joined.
    """
    others = sorted((n for n in spec.nodes.values() if n.name != me), key=lambda n: not n.witness)
    return [other.name for other in others if CaStore(node_provisioning.CA_FOLDER).exists and not _has_joined(other)]


def _has_joined(other: NodeSpec) -> bool:
    return other.name in CaStore(node_provisioning.CA_FOLDER).state.joined


def is_listening(other: NodeSpec) -> bool:
    try:
        socket.create_connection((other.address, other.port), CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True
