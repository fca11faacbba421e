"""How `init` invites the other machines: it prints their join commands, and waits for the witness."""

import math
import socket
from collections.abc import Sequence

from hamail.admin.procedure.model import Context
from hamail.admin.setup.ca_node import CaNode
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.dialogue import Dialogue
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import NodeSpec
from hamail.system.errors import SetupError
from hamail.system.patience import stretched_s
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

POLL_S = 0.25
CONNECT_TIMEOUT_S = 2.0
CONNECT_TRIES = 3


class Invitations:
    """Creates the join tokens of the other nodes, and prints the commands with which they join."""

    def __init__(self, context: Context, ca: CaNode, choices: SetupChoices, dialogue: Dialogue) -> None:
        self._machine = context.machine
        self._console = context.console
        self._ca = ca
        self._choices = choices
        self._dialogue = dialogue
        self._invited: set[NodeName] = set()
        self._last_notice = ""
        self.join_commands: dict[NodeName, str] = {}

    def invite(self, other: NodeSpec, *, is_awaited: bool = False) -> None:
        """Print how a node joins, unless it has joined already.

        With --json, the command of a node that `is_awaited` is printed at once, because the document comes too late.
        """
        if self._ca.has_joined(other.name):
            return
        if self._choices.name_in_file:
            if other.name not in self._invited:
                self._console.say(f"For the token of {other.name}: hamailctl token create --node {other.name}", "bold")
            self._invited.add(other.name)
            return
        spec = self._ca.load_spec()
        token = self._ca.create_token(self._machine, spec, self._ca.own_name(), node=other.name, witness=other.witness)
        command = self._ca.join_command(token, witness=other.witness)
        if self._choices.test_to and not other.witness:
            command += f" --test-mail-to {shell_words(self._choices.test_to)}"
        self.join_commands[other.name] = command
        address = self._ca.real_address(spec, other.name)
        self._console.say(f"\nOn {other.name} ({address}), as root, within 30 minutes:", "bold")
        self._console.say(f"  {command}")
        if is_awaited and self._choices.json:
            self._dialogue.alert(command)

    def wait_for(self, witness: NodeSpec) -> None:
        """Wait until the witness has joined and answers, because hamail needs its vote to start mail.

        There is no limit, because mail keeps running, and the administrator chooses the time of the outage this way.
        """
        self._last_notice = ""
        wait_until(lambda: self._is_ready(witness), math.inf, POLL_S)

    def _is_ready(self, witness: NodeSpec) -> bool:
        """True if the witness has joined and answers. Otherwise show why not, and replace an expired token."""
        has_joined = self._ca.has_joined(witness.name)
        if has_joined and is_listening(witness):
            return True
        awaited = f"answer on {witness.address} port {witness.port}" if has_joined else "join"
        notice = f"Waiting for {witness.name} to {awaited}. Mail is not affected."
        if notice != self._last_notice:
            self._console.say(notice)
            self._last_notice = notice
        if not any(token.witness for token in self._ca.open_tokens()):
            self.invite(witness, is_awaited=True)
        return False


def require_reachable(witnesses: Sequence[NodeSpec]) -> None:
    for witness in witnesses:
        if not any(is_listening(witness) for _ in range(CONNECT_TRIES)):
            raise SetupError(
                f"the witness {witness.name} has stopped answering, and hamail cannot start mail without it",
                f"On {witness.name}: systemctl enable --now hamaild",
            )


def is_listening(other: NodeSpec) -> bool:
    try:
        socket.create_connection((other.address, other.port), stretched_s(CONNECT_TIMEOUT_S)).close()
    except OSError:
        return False
    return True
