"""The procedure of `hamailctl init --single`. It writes only hamail's own files, and interrupts nothing."""

from hamail.admin import node_provisioning
from hamail.admin.procedure.model import Context, Plan, Step
from hamail.admin.setup import init
from hamail.admin.setup.new_node.base import CANCEL_COMMAND, SetupProcedure
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.dialogue import Dialogue
from hamail.admin.setup.new_node.results import InitDocument, SetupResult
from hamail.admin.setup.probe_account import PASSWORD_FILE
from hamail.admin.setup.single import parts
from hamail.admin.setup.single.growth import Growth
from hamail.admin.setup.single.plan import SingleAnswers, SinglePlan, plan_single
from hamail.core.model.mailtest import MailTest
from hamail.services.mail.setup import MailPlan
from hamail.system.errors import SetupError
from hamail.system.text.lists import some_of

PLACES_SHOWN = 6
GROWTH_IS_UNFINISHED = ("the set-up of a pair is unfinished here", f"To give it up: {CANCEL_COMMAND}")


class InitSingle(SetupProcedure[SetupResult]):
    """Makes this mail server a cluster of one node, or finishes that."""

    name = "init"
    work_name = "init"

    def __init__(self, context: Context, choices: SetupChoices, dialogue: Dialogue, answers: SingleAnswers) -> None:
        super().__init__(context, choices, dialogue)
        self._answers = answers
        self._configuration = ""
        self._test: MailTest | None = None

    @property
    def continue_command(self) -> str:
        return "hamailctl init --single"

    @property
    def command(self) -> str:
        return self.continue_command

    def continues_without_migration(self) -> bool:
        """True if this is a single server already. The command then only makes sure that hamail runs."""
        return not self._has_incomplete_files() and self.ca.load_spec().is_single

    def check_unfinished(self, record: object) -> None:
        raise SetupError(*GROWTH_IS_UNFINISHED)

    def plan_rest(self) -> Plan:
        self.node = self.ca.own_name()
        self._configuration = self.ca.cluster_file.read_text()
        return Plan(steps=[Step("Noting the work", self.record_work), *self._closing_steps()])

    def plan_new(self) -> Plan:
        if Growth.begun(self.machine, self.layout) and (self._has_incomplete_files() or self.ca.load_spec().is_single):
            raise SetupError(*GROWTH_IS_UNFINISHED)
        if self.continues_without_migration():
            return self.plan_rest()
        node_provisioning.require_not_set_up(self.layout, self.machine)
        init.require_no_ca(self.ca.folder)
        _ = self.layout.group_id  # This raises now if the Unix group of hamail is missing.
        plan = plan_single(self._answers, self.machine, self.dialogue.ask_test_account)
        self.node = plan.node
        self._configuration = plan.configuration
        return Plan(
            steps=[
                self.last_check_step(),
                Step("Writing the configuration", lambda: self._write_node_files(plan)),
                *self._closing_steps(),
            ],
            heading=f"hamail will protect {plan.node} as it is. No mail is moved, and nothing is restarted.",
            actions=[
                plan.watching,
                f"Treat as its mail storage: {some_of(list(map(str, plan.places)), PLACES_SHOWN)}",
                "Start hamail, and send a test mail.",
            ],
            warnings=list(plan.warnings),
            question=f"Set up {plan.node} as a single server?",
        )

    def _closing_steps(self) -> list[Step]:
        return [Step("Starting hamail", self._start), Step("Testing mail", self._test_mail)]

    def _write_node_files(self, plan: SinglePlan) -> None:
        self.record_work()
        secrets = {PASSWORD_FILE: f"{plan.probe.password}\n"} if plan.probe else {}
        files = init.InitPlan(
            node=plan.node,
            spec=plan.spec,
            configuration=plan.configuration,
            secrets=secrets,
            mail=MailPlan(),
            remarks=(),
        )
        init.apply_plan(files, self.layout, keep=self.ca.folder)

    def _start(self) -> None:
        parts.start_hamail(self.machine)
        if why := self.wait_for_start(self.ca.load_spec().detection_ms):
            raise SetupError(f"hamail does not watch the mail yet, which keeps running: {why}")

    def _test_mail(self) -> None:
        self._test = self.send_test_mail(self.chosen.test_to)

    def result(self) -> SetupResult:
        document = InitDocument(
            result="done",
            node=self.node,
            join={},
            problems=tuple(self.problems),
            configuration=self._configuration,
            test_mail=self._test,
        )
        return self.result_with(document, parts.UNITS)

    def preview(self) -> InitDocument:
        """Return the document for a dry run."""
        return InitDocument(
            result="planned", changed=False, node=self.node, join={}, problems=(), configuration=self._configuration
        )
