"""What `init`, `init --cancel` and `join` share: their records, recovery, and the switch to hamail.

The set-up stops mail on a working server, and it can fail or be interrupted at any point. So it saves the migration's
record before it changes anything. `undo`, the guard unit and the next run all use that record to start mail again, with
or without hamail. That is why these procedures need no irreversible step, and can prompt the administrator throughout.

The "migration" is the move of this server's mail folders onto the storage, and its record is a file with the plan and
the progress. The guard unit is a temporary systemd unit that starts mail again if the command is killed.
"""

import contextlib
import time
from abc import abstractmethod
from collections.abc import Callable
from typing import ClassVar

from msgspec.structs import replace

from hamail.admin import node_provisioning, system_mail
from hamail.admin.procedure.model import Context, Plan, Procedure, Result, Step
from hamail.admin.procedure.runner import require_yes
from hamail.admin.setup.ca_node import CaNode
from hamail.admin.setup.migration import first_start
from hamail.admin.setup.migration.progress_record import SETUP_COMMANDS, MigrationRecord, Phase, RecordStore
from hamail.admin.setup.migration.steps import Migration, signals_ignored
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.dialogue import Dialogue
from hamail.admin.setup.new_node.results import InitDocument, JoinDocument, SetupResult
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.mailtest import MailTest
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.pki.enrolment import tokens
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE
from hamail.services.base.file_transaction import UNFINISHED_RECORD, FileTransaction, remove
from hamail.services.mail.setup import MailPlan
from hamail.system import work_records
from hamail.system.errors import HamailError, SetupError

CANCEL_COMMAND = "hamailctl init --cancel"


class SetupProcedure(Procedure[Result]):
    """The base class of `init`, `init --cancel` and `join`. It first recovers from any interrupted set-up."""

    work_name: ClassVar[str]  # "init" or "join": the set-up that this procedure may continue.

    def __init__(self, context: Context, choices: SetupChoices, dialogue: Dialogue) -> None:
        super().__init__(context)
        self.chosen = choices
        self.dialogue = dialogue
        self.layout = node_provisioning.FileLayout()
        self.records = RecordStore(self.layout.etc)
        self.ca = CaNode(
            folder=self.machine.path(str(node_provisioning.CA_FOLDER)),
            cluster_file=self.layout.etc / "cluster.toml",
            node_file=self.layout.etc / "node.toml",
            tokens=tokens.TokenStore(self.machine.path(str(tokens.FOLDER))),
        )
        self.node = ""  # This node's name, once it is known.
        self.problems: list[str] = []
        self.has_removed_leftovers = False  # True once recovery has cleaned up after a set-up without a migration.
        self._migration: Migration | None = None
        self._has_lock = False
        self._has_recorded_work = False  # True once this run is listed as unfinished work on this machine.
        self._yes = False  # True if --yes was given.

    @property
    @abstractmethod
    def continue_command(self) -> str:
        """The command line that continues this set-up while its record exists."""

    @abstractmethod
    def plan_new(self) -> Plan:
        """Check and plan on a machine without an unfinished migration."""

    @abstractmethod
    def plan_rest(self) -> Plan:
        """Check and plan the rest of a migration that is still copying, or that recovery has just handed over."""

    def check_unfinished(self, record: MigrationRecord) -> None:
        """Refuse if this run must not touch the unfinished migration."""

    def ask_consent(self) -> None:
        """Ask the administrator for any consent that the plan's yes-or-no question does not cover."""

    def continues_without_migration(self) -> bool:
        """True if an unfinished set-up can be continued although it has no migration record."""
        return False

    # Checking

    def check(self) -> Plan:
        if self.records.path.exists():
            self._lock_record()
        # A migration can be continued only if the node's configuration files were written completely.
        record = None if self._has_incomplete_files() else self.records.load()
        if record is not None:
            self._require_own_migration(record)
            self.check_unfinished(record)
            self._migration = Migration(self.machine, self.records, record)
        if not self._needs_recovery():
            return self._plan()
        # The rest can be planned only on a recovered machine, and mail must not wait for an answer.
        return Plan(
            steps=[Step("Recovering from the interruption", self._recover), Step("Continuing", self._plan_and_run)],
            heading="An interrupted set-up comes first: what it has left half done is finished or undone.",
        )

    def confirm(self, *, yes: bool) -> None:
        self._yes = yes
        self.ask_consent()

    def _plan(self) -> Plan:
        return self.plan_new() if self._migration is None else self.plan_rest()

    def _plan_and_run(self) -> None:
        self.ask_and_run(self._plan())

    def ask_and_run(self, plan: Plan) -> None:
        """Get the consent to a plan that could be made only after other steps, and run it."""
        self.ask_consent()
        if plan.steps and plan.question and not self._yes:
            require_yes(self.console, plan.question)
        self.run_steps(plan)

    def run_steps(self, plan: Plan) -> None:
        """Run a plan that could be made only after other steps."""
        for step in plan.steps:
            self.console.progress(step.name)
            step.run()

    def _lock_record(self) -> None:
        """Lock the migration's record until the procedure ends.

        The guard unit and released versions of hamailctl use this lock, but not that of the procedure runner.
        """
        if not self._has_lock:
            self.resources.enter_context(self.records.locked())
            self._has_lock = True

    def _daemon_runs(self) -> bool:
        return self.machine.has_systemd() and self.machine.is_unit_active("hamaild")

    def _has_open_transaction(self) -> bool:
        """True if a set-up has written only some of the node's files. The files of a running node never count."""
        return (self.layout.etc / UNFINISHED_RECORD).exists() and not self._daemon_runs()

    def _has_incomplete_files(self) -> bool:
        return self._has_open_transaction() or not self.ca.cluster_file.exists()

    def _require_own_migration(self, record: MigrationRecord) -> None:
        """Refuse if the other command has begun the migration, or if hamail was started in the middle of it."""
        begun_by = "init" if record.first else "join"
        if begun_by != self.work_name:
            raise SetupError(f"an unfinished {begun_by} is waiting on this machine", f"Repeat hamailctl {begun_by}")
        if record.phase not in (Phase.COPYING, Phase.SWITCHING):
            return
        if self._daemon_runs() or self.machine.is_unit_active("hamail-executor"):
            raise SetupError(
                f"hamail was started before {begun_by} had finished",
                "First: systemctl disable --now hamaild hamail-executor",
            )

    def _needs_recovery(self) -> bool:
        if self._migration is not None:
            return self._migration.record.phase is not Phase.COPYING
        if self._has_open_transaction() or self.records.path.exists():
            return True
        return bool(self.interrupted_work()) and not self.continues_without_migration()

    def interrupted_work(self) -> list[UnfinishedWork]:
        return [work for work in work_records.read_all() if work.procedure in SETUP_COMMANDS and not work.running]

    # Recovering and undoing

    def _recover(self) -> None:
        if self._migration is None:
            for path in self._remove_leftovers():
                self.console.say(f"Removed {path}, left by an interrupted set-up.", "yellow")
            self.has_removed_leftovers = True
            return
        self.record_work()
        self._start_mail()
        if self.migration.failure:
            self.console.say(f"hamail could not start mail: {self.migration.failure}", "yellow")
            self.migration.failure = ""

    def _remove_leftovers(self) -> tuple[str, ...]:
        """Remove the files and records of a set-up that has not made this machine a node. Return the node's files."""
        removed: tuple[str, ...] = ()
        if self._has_open_transaction():
            removed = FileTransaction(self.layout.etc).recover()
        record = self.records.load()
        if record is not None and record.applying and not record.first:
            remove(self.layout.etc / MAIL_FOLDERS_FILE)
        self.records.delete()
        return removed

    def undo(self) -> bool:
        """Make sure that mail is served, and return True if all changes were undone.

        That is possible only if the machine has not become a node.
        """
        with signals_ignored():
            if self._migration is None and not self._has_recorded_work:
                return self.has_removed_leftovers
            if self._has_incomplete_files():
                self._remove_leftovers()
                return True
            if self._migration is None:
                return False
            try:
                self._restore_service()
            finally:
                self.dialogue.alert(self._describe_server_state())
            return False

    def _restore_service(self) -> None:
        if self.records.path.exists():
            self._start_mail()
        if self.migration.record.phase is Phase.COPYING:
            with contextlib.suppress(SetupError):
                self.migration.close_storage()

    def _start_mail(self) -> None:
        """Start mail with hamail if the migration has handed it over, and otherwise with the old settings."""
        problem = self.migration.recover(self.wait_for_start)
        self.context.report_work()  # The new hamaild has read the record of this work, which is gone now.
        if problem:
            self.problems.append(problem)

    def wait_for_start(self, detection_ms: int) -> str:
        return first_start.wait_for_first_start(self.cluster, detection_ms)

    def _describe_server_state(self) -> str:
        record = self.migration.record
        if record.phase is Phase.HANDED_OVER:
            return "\n".join([*self.problems, "hamail is in charge of mail now. See: hamailctl status"])
        if record.phase is not Phase.COPYING:
            return f"MAIL IS STOPPED on this server. Correct the cause, then run: {self.continue_command}"
        if record.first:
            return f"{describe_restored_state(record)} To use other answers, first run: {CANCEL_COMMAND}"
        return describe_restored_state(record)

    # The shared steps

    @property
    def migration(self) -> Migration:
        assert self._migration is not None
        return self._migration

    @property
    def is_handed_over(self) -> bool:
        """True once the migration has ended, after which repeating the command would be refused."""
        return self._migration is not None and not self.records.path.exists()

    @property
    def applies_mail_settings(self) -> bool:
        """True if the administrator has allowed changes to the mail settings.

        At a terminal, agreeing to the plan replaces --apply-mail-settings. A migration keeps its first consent.
        """
        if self._migration is not None:
            return self._migration.record.applying
        return self.chosen.apply_mail or self.chosen.interactive

    def record_work(self) -> None:
        """Make `hamailctl status` list this set-up, until the migration's record is deleted or the procedure ends."""
        now_ms = int(time.time() * 1000)
        work = UnfinishedWork(procedure=self.work_name, command=self.continue_command, since_ms=now_ms)
        self._has_recorded_work = True
        self.resources.callback(self.context.report_work)
        self.resources.enter_context(work_records.running(work))

    def last_check_step(self) -> Step:
        """Return the step that checks again that this machine is not set up.

        Another set-up may have run while the administrator was answering questions.
        """

        def check() -> None:
            self._lock_record()
            node_provisioning.require_not_set_up(self.layout, self.machine)

        return Step("Checking that this machine is still not set up", check, changes=False)

    def begin_migration(self, record: MigrationRecord) -> None:
        """Save the records of the migration and of the unfinished work.

        Call this before writing the node's files, which would otherwise look like a finished set-up.
        """
        self.record_work()
        self.records.save(record)
        self._migration = Migration(self.machine, self.records, record)

    def switch_to_hamail(
        self, record: MigrationRecord, units: tuple[str, ...], last_check: Callable[[], None] = lambda: None
    ) -> None:
        """Stop mail, move it to the storage, and start hamail. After a failure, `undo` starts mail again."""
        self.migration.save_record(replace(record, start=() if self.chosen.no_start else units))
        self.migration.switch(last_check)
        self._start_mail()
        if self.migration.failure:
            raise SetupError("hamail could not start mail, and is switched off again", "", (self.migration.failure,))
        for path, original in self.migration.settings.backups:
            self.console.say(f"Changed {path}; the original is {original}")

    def permitted_mail_plan(self, mail: MailPlan) -> MailPlan:
        """Return the part of the mail plan that the administrator has allowed.

        Without consent to the mail settings, the only change is to create missing folders on the storage.
        """
        if self.applies_mail_settings:
            return mail
        return MailPlan(folders=tuple(folder for folder in mail.folders if folder.path == folder.target))

    def warn_if_settings_unchanged(self, mail: MailPlan) -> None:
        if not self.applies_mail_settings and not mail.is_empty:
            self.dialogue.alert(
                "hamailctl: the mail settings are NOT changed (--apply-mail-settings does that). Until you have changed"
                " them, a failover leaves mail behind. hamailctl doctor lists what is missing"
            )

    def enable_system_mail(self, spec: ClusterSpec) -> None:
        """Let cron and smartd send mail while this server is the spare. The pair works without, so a failure warns."""
        if not system_mail.is_needed(self.machine, spec, self.node):
            return
        advice = "mail from cron or smartd is lost while this server is the spare. Later: hamailctl system-mail enable"
        if self.chosen.no_start or not self.applies_mail_settings:
            self.console.warn(advice)
            return
        try:
            for step in system_mail.steps_to_enable(system_mail.default_relayhost(spec, self.node)):
                step.run()
        except (HamailError, OSError) as error:
            self.console.warn(f"{error}. Until then, {advice}")

    def send_test_mail(self, recipient: str, wait_s: float = 0) -> MailTest:
        """Send a test mail, and return the result.

        A failed test counts as a problem if the run is interactive, or if the administrator named a recipient.
        """
        test = self.dialogue.send_test_mail(recipient, wait_s)
        if test.result == "failed" and (self.chosen.interactive or self.chosen.test_to):
            self.problems.append(f"the test mail failed: {test.why}")
        return test

    def result_with(self, document: InitDocument | JoinDocument, units: tuple[str, ...]) -> SetupResult:
        return SetupResult(
            document=document,
            units=units,
            starts_later=self.chosen.no_start,
            daemon_runs=bool(self.problems) and self.machine.is_unit_active("hamaild"),
        )


def describe_restored_state(record: MigrationRecord) -> str:
    if record.served:
        return f"Mail runs with its old settings. The mailboxes stay on the disk for mail, at {record.storage.mount}."
    return "This server works as it did before."
