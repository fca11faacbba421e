"""The procedure of `hamailctl init --cancel`, which removes what an unfinished `init` has written and copied."""

from hamail.admin.procedure.model import Context, Plan, Step
from hamail.admin.setup import init
from hamail.admin.setup.ca_node import token_clock_ns
from hamail.admin.setup.migration import service_control
from hamail.admin.setup.migration.progress_record import MigrationRecord, Phase
from hamail.admin.setup.migration.steps import ISSUER_UNITS
from hamail.admin.setup.new_node.base import CANCEL_COMMAND, SetupProcedure, describe_restored_state
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.dialogue import Dialogue
from hamail.admin.setup.new_node.results import CancelResult
from hamail.admin.setup.single.growth import DISCARDED, Growth
from hamail.admin.tunnel import wireguard
from hamail.pki.authority import PkiError
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE
from hamail.services.base.file_transaction import remove
from hamail.system.errors import SetupError


class CancelInit(SetupProcedure[CancelResult]):
    """Cancels an unfinished `init`: it removes the copies on the storage, the tokens and the configuration."""

    name = "init --cancel"
    work_name = "init"

    def __init__(self, context: Context, choices: SetupChoices, dialogue: Dialogue) -> None:
        super().__init__(context, choices, dialogue)
        self._server_state = "This server works as it did before."
        self._joined: tuple[str, ...] = ()
        self._is_agreed = False
        self._units_elsewhere: tuple[str, ...] = ("hamaild",)

    @property
    def continue_command(self) -> str:
        """The command that continues the work. It is still `init` until the administrator agrees to cancel."""
        return CANCEL_COMMAND if self._is_agreed else "hamailctl init"

    def check_unfinished(self, record: MigrationRecord) -> None:
        if record.phase is Phase.HANDED_OVER:
            raise SetupError(
                "the mail is on the disk for mail already, so init can no longer be cancelled",
                "To finish it: hamailctl init. From a pair back to one server: hamailctl dissolve",
            )

    def plan_new(self) -> Plan:
        if Growth.begun(self.machine, self.layout) and (self._has_incomplete_files() or self.ca.load_spec().is_single):
            return Plan(steps=self._steps_back_to_single())
        if self.has_removed_leftovers and not self.ca.cluster_file.exists():
            return Plan(steps=())
        if self.has_removed_leftovers and self.ca.load_spec().is_single:
            return Plan(steps=[Step("Deleting the copy of its files", lambda: remove(self.machine.path(DISCARDED)))])
        raise SetupError("there is no unfinished init here", "From a pair back to one server: hamailctl dissolve")

    def plan_rest(self) -> Plan:
        # An interrupted cancellation may have removed the CA and node.toml. cluster.toml is the last file to go.
        self._spec = self.ca.load_spec()
        if self.ca.node_file.exists():
            self.node = self.ca.own_name()
        self._joined = self._other_nodes_that_joined()
        if self.machine.path(wireguard.PEERS_FILE).exists():
            self._units_elsewhere += (wireguard.REFRESH_TIMER, wireguard.UNIT)
        self._server_state = describe_restored_state(self.migration.record)
        steps = [
            Step("Noting the cancellation", self._begin),
            Step("Removing the copies", self._remove_copies),
            Step("Closing the tokens", self._close_tokens),
            Step("Removing the configuration", self._remove_configuration),
            *self._steps_back_to_single(),
        ]
        return Plan(steps=steps, question="Remove hamail's configuration, and the unused copies on the disk for mail?")

    def _steps_back_to_single(self) -> list[Step]:
        growth = Growth.begun(self.machine, self.layout)
        if growth is None:
            return []
        return [
            Step("Noting the cancellation", self._begin),
            Step("Starting hamail as a single server again", growth.bring_back),
            Step("Deleting the record of the work", self.records.delete),
        ]

    def _other_nodes_that_joined(self) -> tuple[str, ...]:
        try:
            return tuple(name for name in self._spec.nodes if name != self.node and self.ca.has_joined(name))
        except PkiError:
            return ()

    def _begin(self) -> None:
        self._is_agreed = True
        self.record_work()

    def _remove_copies(self) -> None:
        try:
            self.migration.remove_copies()
        except (SetupError, OSError) as error:
            self.console.warn(f"the copies stay on the storage: {error}")
            self.migration.close_storage()

    def _close_tokens(self) -> None:
        self.machine.systemd.stop(*ISSUER_UNITS, check=False)
        for name in self._spec.nodes:
            self.ca.tokens.invalidate_for_node(name, token_clock_ns())

    def _remove_configuration(self) -> None:
        # Once hamail has served mail, the folders stay on the storage, and a second server needs their list.
        if not self.migration.record.served:
            (self.layout.etc / MAIL_FOLDERS_FILE).unlink(missing_ok=True)
        service_control.remove_mail_recovery_unit(self.machine)
        service_control.forget_epochs(self.machine, self.layout.state)
        wireguard.erase(self.machine)
        init.undo_init(self._spec, self.layout, keep=self.ca.folder)
        self.records.delete()

    def undo(self) -> bool:
        """Undo only if the cancellation has not begun, because removed files cannot be brought back."""
        return False if self._is_agreed else super().undo()

    def result(self) -> CancelResult:
        return CancelResult(
            node=self.node, server_state=self._server_state, joined=self._joined, units=self._units_elsewhere
        )
