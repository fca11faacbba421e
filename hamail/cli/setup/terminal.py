"""Connects the procedures of `init` and `join` to the code that prints their plans and asks their questions."""

import contextlib
from collections.abc import Callable

import click

from hamail.admin import local_databases
from hamail.admin.procedure.model import Context
from hamail.admin.setup.answers import Answers
from hamail.admin.setup.init import InitPlan
from hamail.admin.setup.migration.plan import MigrationPlan
from hamail.admin.setup.new_node.dialogue import Answer
from hamail.admin.setup.probe_account import ProbeAccount
from hamail.cli.app import App
from hamail.cli.commands.mailtest import run_test_after_setup
from hamail.cli.setup import output_and_prompts, sites
from hamail.cli.setup.init_questions import InitQuestions
from hamail.cli.setup.quiet_terminal import QuietTerminal
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.mailtest import MailTest
from hamail.services.filesystem.setup import CandidateDisk
from hamail.services.mail.setup import MailPlan


class SetupTerminal(QuietTerminal):
    """The console and the dialogue of a set-up. Most methods delegate to InitQuestions or `output_and_prompts`."""

    def __init__(self, app: App, context: Context, *, yes: bool) -> None:
        super().__init__(app)
        self._questions = InitQuestions(app, context.machine, yes, local_databases.all_running_databases)

    def ask_answers(self, given: dict[str, object], check: Callable[[Answers], object]) -> Answers:
        return self._questions.ask(given, check)

    def ask_test_account(self) -> ProbeAccount | None:
        return self._questions.only_probe_account

    def choose_answer_to_change(self) -> bool:
        return self._questions.choose_answer_to_change()

    def ask_until_valid(
        self, question: str, proposal: str, read: Callable[[str], Answer], *, empty: bool = False
    ) -> Answer:
        return output_and_prompts.ask_until_valid(self._app, question, proposal, read, empty=empty)

    def alert(self, text: str) -> None:
        with contextlib.suppress(OSError):  # The terminal is gone after a hang-up.
            click.echo(text, err=True)

    def show_details(self, setup: InitPlan, plan: MigrationPlan) -> None:
        output_and_prompts.show_details(self._app, setup, plan)

    def show_answers(self, answers: Answers, setup: InitPlan) -> None:
        output_and_prompts.show_answers(self._app, answers, setup.node)
        output_and_prompts.show_protection(self._app, answers, setup.spec)

    def show_distance(self, spec: ClusterSpec, me: str) -> None:
        sites.show_distance(self._app, spec, me)

    def show_mail_changes(self, mail: MailPlan, *, diffs: bool) -> None:
        output_and_prompts.show_mail_changes(self._app, mail, diffs=diffs)

    def show_storage(self, plan: MigrationPlan, *, briefly: bool) -> None:
        output_and_prompts.show_drbd_plan(self._app, plan.record)
        output_and_prompts.show_databases(self._app, plan.record)
        most = output_and_prompts.FOLDERS_IN_SUMMARY if briefly else output_and_prompts.FOLDERS_SHOWN
        output_and_prompts.show_folders(self._app, plan, most)

    def show_disks(self, disks: list[CandidateDisk]) -> None:
        output_and_prompts.show_disks(self._app, disks)

    def begin_copy(self, work: int) -> output_and_prompts.CopyProgress:
        return output_and_prompts.begin_copy(self._app, work)

    def send_test_mail(self, recipient: str, wait_s: float) -> MailTest:
        return run_test_after_setup(self._app, recipient, wait_s=wait_s)
