"""`hamailctl token create` makes a token with which another machine can join the cluster."""

from msgspec import Struct

from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.building import access
from hamail.admin.setup.ca_node import CaNode, require_node, state_if_nodes_changed
from hamail.core.model.base import NodeName
from hamail.pki.enrolment.tokens import OPEN_MAX
from hamail.system.errors import SetupError


class NewToken(Struct, frozen=True, kw_only=True):
    """A join token, and the command line that uses it on the joining machine."""

    text: str
    command: str
    address: str  # The address of the node that may use the token, or "" if the token names no node.


class CreateToken(Procedure[NewToken]):
    name = "token create"

    def __init__(
        self, context: Context, ca: CaNode, *, node: NodeName, witness: bool, valid_ms: int, builds: bool = True
    ) -> None:
        super().__init__(context)
        self._ca = ca
        self._node = node
        self._witness = witness
        self._valid_ms = valid_ms
        # With the kind PRINTED, the token also has an SSH key, with which a new mail server copies this one's software
        # and settings ("builds" itself). With the kind "", the token has no such key.
        self._kind = access.PRINTED if builds and not witness else ""
        self._text = ""

    @property
    def command(self) -> str:
        words = ["hamailctl token create"]
        if self._node:
            words.append(f"--node {self._node}")
        elif self._witness:
            words.append("--witness")
        if not self._kind and not self._witness:
            words.append("--no-build")
        return " ".join(words)

    @property
    def lock_name(self) -> str:
        """Take no lock: `init` holds it while it waits for the witness, which may need a token from this command."""
        return ""

    def check(self) -> Plan:
        self._ca.require_ca("so no machine can join through it")
        self._state = state_if_nodes_changed(self.cluster)
        self._spec = self._state.spec if self._state else self._ca.load_spec()
        self._me = self._ca.own_name()
        if self._node:
            require_node(self._spec, self._node)
            self._witness = self._spec.nodes[self._node].witness
        if self._node == self._me:
            raise SetupError(f"{self._me} is this machine, which is already a node")
        if self._witness and not any(node.witness for node in self._spec.nodes.values()):
            raise SetupError("the configuration has no witness")
        self._ca.require_may_join(witness=self._witness)
        unused = [token for token in self._ca.open_tokens() if not token.used_by]
        if len(unused) >= OPEN_MAX:
            raise SetupError(f"{OPEN_MAX} tokens are already open; close them first: hamailctl token close --all")
        # The CA comes first, because revoking a replaced node also closes the tokens for its name.
        steps = [Step("Updating the list of nodes", self._update_ca), Step("Creating the token", self._create)]
        return Plan(steps=steps)

    def _update_ca(self) -> None:
        if self._state is None:
            return
        notice = self._ca.follow_node_list(self._state, self.cluster)
        if notice:
            self.console.say(notice, "dim")

    def _create(self) -> None:
        self._text = self._ca.create_token(
            self.machine,
            self._spec,
            self._me,
            node=self._node,
            witness=self._witness,
            valid_ms=self._valid_ms,
            kind=self._kind,
        )

    def result(self) -> NewToken:
        return NewToken(
            text=self._text,
            command=self._ca.join_command(self._text, witness=self._witness),
            address=self._ca.real_address(self._spec, self._node) if self._node else "",
        )
