"""The interface through which `init` and `join` ask their questions and show their summaries."""

from collections.abc import Callable
from typing import Protocol, TypeVar

from hamail.admin.setup.answers import Answers
from hamail.admin.setup.init import InitPlan
from hamail.admin.setup.migration.copying import CopyDisplay
from hamail.admin.setup.migration.plan import MigrationPlan
from hamail.admin.setup.probe_account import ProbeAccount
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.mailtest import MailTest
from hamail.services.filesystem.setup import CandidateDisk
from hamail.services.mail.setup import MailPlan

Answer = TypeVar("Answer")


class Dialogue(Protocol):
    """The prompts and screens of a set-up. The command-line tool implements them."""

    def ask_answers(self, given: dict[str, object], check: Callable[[Answers], object]) -> Answers:
        """Ask for the answers that the `given` options of `init` lack, until `check` accepts them."""

    def ask_test_account(self) -> ProbeAccount | None:
        """Ask for a test account and try it, unless nobody can be asked. A repeated call gives the same answer."""

    def choose_answer_to_change(self) -> bool:
        """Choose the question that the next `ask_answers` repeats. Return False if the administrator gives up."""

    def ask_until_valid(
        self, question: str, proposal: str, read: Callable[[str], Answer], *, empty: bool = False
    ) -> Answer:
        """Repeat a question until `read` accepts the answer without SetupError."""

    def alert(self, text: str) -> None:
        """Print a text that must be seen even with --json."""

    def show_details(self, setup: InitPlan, plan: MigrationPlan) -> None: ...

    def show_answers(self, answers: Answers, setup: InitPlan) -> None: ...

    def show_distance(self, spec: ClusterSpec, me: str) -> None: ...

    def show_mail_changes(self, mail: MailPlan, *, diffs: bool) -> None: ...

    def show_storage(self, plan: MigrationPlan, *, briefly: bool) -> None:
        """Show what will happen to the disk, the databases and the mail folders."""

    def show_disks(self, disks: list[CandidateDisk]) -> None: ...

    def begin_copy(self, work: int) -> CopyDisplay: ...

    def send_test_mail(self, recipient: str, wait_s: float) -> MailTest:
        """Do what `hamailctl test mail` does, once mail is served."""
