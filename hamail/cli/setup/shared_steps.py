"""Provide the steps that `init` and `join` share: consent, the switch to hamail, recovery, and closing messages.

The set-up stops mail on a working server, and it can fail or be interrupted at any point. So it saves a migration
record before it changes anything. On any exit, and on the next run, that record is used to restart the mail services,
with or without hamail. If that fails, the command reports that mail is stopped.
"""

import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

import click
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from hamail.admin.setup import node_provisioning
from hamail.admin.setup.migration.progress_record import MigrationRecord, Phase, RecordStore
from hamail.admin.setup.migration.service_control import machine_with_long_timeouts
from hamail.admin.setup.migration.steps import Migration
from hamail.api.client import ControlClient, ControlError
from hamail.cli.app import App, ExitCode
from hamail.cli.root_command_helpers import STEP_ERRORS, as_setup_error
from hamail.core.model.api_requests import ClearRequest, CopyRequest, NodeRequest
from hamail.core.model.base import NodeName
from hamail.core.model.mailtest import MailTest
from hamail.core.model.state import Phase as GroupPhase
from hamail.services.base.file_transaction import FileTransaction
from hamail.services.mail.setup import MailPlan
from hamail.system.errors import SetupError

POLL_S = 0.25
STALL_TIMEOUT_S = 45  # Stop waiting for the first start of mail after this long without progress.
# How many of the cluster's failure detection periods are added to STALL_TIMEOUT_S when waiting for mail to start.
EXTRA_DETECTION_PERIODS = 3
WAIT_S_MAX = 300
READY_TIMEOUT_S = 60
RETRY_S = 1.0


def wait_for_first_start(client: ControlClient, detection_ms: int) -> str:
    """Wait until hamail serves mail, and retry a failed start once. Return "" on success, or else the reason."""
    began_s = progress_s = time.monotonic()
    stall_limit_s = STALL_TIMEOUT_S + EXTRA_DETECTION_PERIODS * detection_ms / 1000
    why = "hamaild does not answer (journalctl -u hamaild)"
    retried_epoch = None
    while time.monotonic() < min(progress_s + stall_limit_s, began_s + WAIT_S_MAX):
        with contextlib.suppress(ControlError):
            status = client.status()
            why = "the witness is unreachable"
            for view in status.groups[:1] if status.quorum else ():
                if view.phase is GroupPhase.ACTIVE and view.held:
                    return ""
                group = client.state().group(view.name)
                why = status.why_not_ready or view.sentence
                if group.phase is GroupPhase.STARTING:
                    progress_s = time.monotonic()
                elif view.phase is group.phase is GroupPhase.IDLE and group.failed_on and group.epoch != retried_epoch:
                    if retried_epoch is not None:
                        return view.retry or view.sentence
                    client.send_order(ClearRequest(group=view.name, reason="hamailctl init tries again"))
                    retried_epoch = group.epoch
        time.sleep(POLL_S)
    return why


def send_when_ready(app: App, order: CopyRequest | NodeRequest) -> None:
    """Repeat a command, which fails until this node's new hamaild has caught up and the group is active."""
    end_s = time.monotonic() + READY_TIMEOUT_S
    while True:
        try:
            app.client.send_order(order)
            return
        except ControlError:
            if time.monotonic() > end_s:
                raise
            time.sleep(RETRY_S)


class InitDocument(Struct, frozen=True, kw_only=True):
    result: str
    node: NodeName
    changed: bool = True
    # The `hamailctl join` command line for each of the other machines. It is empty if --answers was used.
    join: dict[NodeName, str]
    waiting: tuple[NodeName, ...] | UnsetType = UNSET  # The nodes that have not joined yet.
    troubles: tuple[str, ...]
    configuration: str
    test_mail: MailTest | UnsetType | None = UNSET
    dns_records: tuple[str, ...] | UnsetType = UNSET  # What to publish for a pair without a floating address.


class JoinDocument(Struct, frozen=True, kw_only=True):
    result: str
    changed: bool = True
    node: NodeName
    troubles: tuple[str, ...]
    test_mail: MailTest | None = None
    dns_records: tuple[str, ...] | UnsetType = UNSET


class SetupChoices(Struct, frozen=True, kw_only=True):
    apply_mail: bool
    no_start: bool
    yes: bool
    test_to: str
    prepare: bool = False
    aside: bool = False
    databases_aside: bool = False
    wait: bool | None = None
    shrink: bool = False
    overwrite: bool = False
    new_cluster: bool = False
    # This node's name in the answer file, or "" if no answer file is used. With an answer file, no join token is
    # printed, because the output may be logged.
    filed: str = ""

    def flag_spelling(self, option: str) -> str:
        """Return how a hint should name an option: by its key if an answer file is used, and otherwise by its flag."""
        if not self.filed:
            return option
        key = f"{option.removeprefix('--').replace('-', '_')} = true"
        return key if option == "--apply-mail-settings" else f"{key} under [nodes.{self.filed}]"


def describe_restored_state(record: MigrationRecord) -> str:
    if record.served:
        return f"Mail runs with its old settings. The mailboxes stay on the disk for mail, at {record.storage.mount}."
    return "This server works as it did before."


class SetupFlow:
    """This is the base class for the steps of `init` and `join`.

    A failure that occurs before the machine has been changed raises SetupError or OSError.
    """

    command = ""

    def __init__(self, app: App, choices: SetupChoices) -> None:
        self.app = app
        self.choices = choices
        self.machine = machine_with_long_timeouts()
        self.layout = node_provisioning.FileLayout()
        self.records = RecordStore(self.layout.etc)
        self.interactive = not choices.yes and not app.json and sys.stdin.isatty()
        # True if the set-up may change the mail settings. An interactive run needs no --apply-mail-settings, because
        # the user consents by confirming the plan.
        self.applies_mail_settings = choices.apply_mail or self.interactive
        self.wait_for_start = partial(wait_for_first_start, app.client)
        self.problems: list[str] = []

    @contextlib.contextmanager
    def unfinished_migration(self) -> Iterator[Migration | None]:
        """Recover from an interrupted set-up, and yield that set-up's Migration. Yield None if no set-up is unfinished.

        The file that records the migration's progress stays locked during the block.
        """
        with self.records.locked() if self.records.path.exists() else contextlib.nullcontext():
            runs = self.machine.has_systemd() and self.machine.is_unit_active("hamaild")
            for path in () if runs else FileTransaction(self.layout.etc).recover():
                self.app.print(f"Removed {path}, left by an interrupted set-up.", "yellow")
            record = self.records.load()
            if record is not None and not (self.layout.etc / "cluster.toml").exists():
                self.records.delete()
                record = None
            yield None if record is None else self._recover_migration(record, runs)

    def _recover_migration(self, record: MigrationRecord, runs: bool) -> Migration:
        began = "init" if record.first else "join"
        if began != self.command:
            raise SetupError(f"an unfinished {began} is waiting on this machine", f"Repeat hamailctl {began}")
        if record.phase in (Phase.COPYING, Phase.SWITCHING) and (
            runs or self.machine.is_unit_active("hamail-executor")
        ):
            raise SetupError(
                f"hamail was started before {began} had finished",
                "First: systemctl disable --now hamaild hamail-executor",
            )
        self.applies_mail_settings = record.applying
        migration = Migration(self.machine, self.records, record)
        self.problems += filter(None, [migration.recover(self.wait_for_start)])
        if migration.failure:
            self.app.print(f"hamail could not start mail: {migration.failure}", "yellow")
            migration.failure = ""
        return migration

    @contextlib.contextmanager
    def begin_migration(self, record: MigrationRecord, settle: Callable[[], None]) -> Iterator[Migration]:
        """Save the record of the migration's progress, and only then write the node's configuration files.

        In the opposite order, a crash could leave the files without the record, which would look like a finished
        set-up.
        """
        with self.records.locked():
            node_provisioning.require_not_set_up(self.layout, self.machine)
            self.records.save(record)
            try:
                settle()
            except SetupError:
                self.records.delete()
                raise
            yield Migration(self.machine, self.records, record)

    def permitted_mail_plan(self, mail: MailPlan) -> MailPlan:
        """Return the part of the planned changes to the mail settings that the user has allowed.

        Without the user's consent, the only change is to create missing folders on the storage.
        """
        return (
            mail
            if self.applies_mail_settings
            else MailPlan(folders=tuple(f for f in mail.folders if f.path == f.target))
        )

    @contextlib.contextmanager
    def ensuring_mail_restarts(self, migration: Migration) -> Iterator[None]:
        """After the block, even if it fails, make sure that mail is served again, or else report that mail is down."""
        try:
            try:
                yield
            finally:
                self.problems += filter(None, [migration.recover(self.wait_for_start)])
                if migration.record.phase is Phase.COPYING:
                    with contextlib.suppress(SetupError):
                        migration.close_storage()
        except KeyboardInterrupt:
            with contextlib.suppress(OSError):
                click.echo(f"\nInterrupted. {self._describe_server_state(migration)}", err=True)
            raise
        except STEP_ERRORS as error:
            setup_error = as_setup_error(error)
            self.app.abort(
                ExitCode.FAILED,
                setup_error.reason,
                setup_error.reasons,
                hint=f"{setup_error.hint}\n{self._describe_server_state(migration)}".strip(),
            )
        if migration.failure:
            what = "hamail could not start mail, and is switched off again"
            self.app.abort(ExitCode.FAILED, what, [migration.failure], hint=self._describe_server_state(migration))

    def _describe_server_state(self, migration: Migration) -> str:
        again = "hamailctl init" if migration.record.first else "the same join command"
        stopped = f"MAIL IS STOPPED on this server. Correct this, then run {again} again."
        other = " To use other answers, first run: hamailctl init --cancel" if migration.record.first else ""
        return {
            Phase.COPYING: f"{describe_restored_state(migration.record)}\nTo continue, run {again} again.{other}",
            Phase.SWITCHING: stopped,
            Phase.RETURNING: stopped,
            Phase.HANDED_OVER: "hamail is in charge of mail now. See: hamailctl status",
        }[migration.record.phase]

    def switch_to_hamail(
        self,
        migration: Migration,
        record: MigrationRecord,
        units: tuple[str, ...],
        last_check: Callable[[], None] = lambda: None,
    ) -> None:
        migration.save_record(replace(record, start=() if self.choices.no_start else units))
        migration.switch(last_check)

    def print_changed_files(self, migration: Migration) -> None:
        for path, copy in migration.settings.backups:
            self.app.print(f"Changed {path}; the original is {copy}")

    def warn_if_settings_unchanged(self, mail: MailPlan) -> None:
        if not self.applies_mail_settings and not mail.is_empty:
            click.echo(
                "hamailctl: the mail settings are NOT changed (--apply-mail-settings does that). Until you have changed"
                " them, a failover leaves mail behind. hamailctl doctor lists what is missing",
                err=True,
            )

    def print_conclusion(self, document: InitDocument | JoinDocument, units: tuple[str, ...]) -> None:
        app = self.app
        later = f"systemctl enable --now {' '.join(units)}"
        if app.json:
            app.print_json(document)
            raise SystemExit(int(ExitCode.FAILED) if self.problems else 0)
        if self.problems:
            hint = "See: hamailctl status. Then: " + (
                "hamailctl test mail" if self.machine.is_unit_active("hamaild") else later
            )
            app.abort(ExitCode.FAILED, "it is set up, but does not work yet", self.problems, hint=hint)
        if isinstance(document, InitDocument):
            app.print("\nTo be notified of failures by mail or chat, set up notifications: hamailctl notify --help")
        if "hamail-executor.service" in units:
            app.print("\nSo that mail from cron leaves this server while it is the spare: hamailctl system-mail enable")
            if any(self.layout.etc.glob("secrets/backup*")):
                app.print(
                    "\nTo install restic and test the repository of the backups from here: hamailctl backup setup"
                )
            else:
                app.print("\nWhen both mail servers run, set up backups: hamailctl backup setup REPOSITORY")
        app.print(f"\nTo start it: {later}" if self.choices.no_start else "\nSee: hamailctl status", "bold")

    def record_test_result(self, test: MailTest) -> MailTest:
        """Count a failed test mail as a set-up problem, if the run is interactive or the user named a recipient."""
        if test.result == "failed" and (self.interactive or self.choices.test_to):
            self.problems.append(f"the test mail failed: {test.why}")
        return test
