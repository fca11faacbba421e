"""The procedures of `hamailctl sync enable` and `hamailctl sync disable`."""

import re
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from hamail.admin import local_node
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.ssh import commands
from hamail.admin.ssh.peers import require_mail_server
from hamail.admin.ssh.wire import harmless
from hamail.admin.sync import admission, comparison, peers
from hamail.admin.sync.peers import Introduction
from hamail.admin.sync.server import Server
from hamail.admin.sync.transfer import Transfer
from hamail.system import programs
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

LOCK_NAME = "sync-setup"
NO_SUCH_COMMAND = 127  # The shell's exit code for a missing command.
SSH_FAILED = 255  # The exit code of ssh for an error of its own.
# Matches the errors of ssh which prove that the remote command was never started.
_NO_LOGIN = re.compile(r"Permission denied|Host key verification failed|connect to host|resolve hostname")


@dataclass(frozen=True, kw_only=True)
class Enabled:
    """The result of `hamailctl sync enable`."""

    command_to_paste: str  # This is "" if the other server was set up over SSH.
    transfers: list[Transfer]  # The first comparison, which is made only if both servers are set up.


class EnableSync(Procedure[Enabled]):
    """The procedure of `hamailctl sync enable`.

    `server` is the other server's address, or the introduction that it has printed, or "".
    """

    name = "sync enable"

    def __init__(self, context: Context, server: str, *, manual: bool) -> None:
        super().__init__(context)
        self._server = server
        self._manual = manual
        self._is_pasted = server.startswith(peers.INTRODUCTION_PREFIX)
        self._logs_in = bool(server) and not self._is_pasted
        self._name = ""
        self._own: Introduction | None = None
        self._other: Introduction | None = None
        self._transfers: list[Transfer] = []
        self._had_key = True
        self._may_have_given_trust = False  # True once either server may trust the other's key.

    @property
    def lock_name(self) -> str:
        return LOCK_NAME

    @property
    def command(self) -> str:
        return shell_words(*self._command_with(self._server))

    def _command_with(self, argument: str) -> list[str]:
        words = ["hamailctl", "sync", "enable"]
        if self._manual:
            words.append("--manual")
        if argument:
            words.append(argument)
        return words

    def check(self) -> Plan:
        self._name = local_node.own_name()
        require_mail_server(self.cluster.state().spec, self._name)
        peers.host_key(self.machine)
        self._revocations = admission.revocations_of(self.machine, self.cluster)
        self._had_key = (peers.state_folder(self.machine) / "key").exists()
        if self._is_pasted:
            self._other = self._checked_introduction(self._server)
        steps = [Step("Preparing this node's key", self._make_key)]
        actions = [] if self._had_key else [f"{self._name} gets an SSH key that can only run sync."]
        if self._logs_in:
            steps.append(Step(f"Setting up {self._server}", self._set_up_other_server))
            actions.append(f"{self._server} is set up over your own SSH login.")
        if self._server:
            steps.append(Step("Accepting the other server's key", self._trust))
            steps.append(Step("Setting up the timer", self._set_triggers))
            actions.append(f"The other server may then change the mail configuration of {self._name}.")
        if self._logs_in:
            steps.append(Step("Comparing the files", self._compare, changes=False))
        return Plan(steps=steps, actions=actions)

    def _checked_introduction(self, text: str) -> Introduction:
        other = peers.find_introduction(text)
        if other is None or other.node == self._name:
            raise SetupError("that is not another server's key. Copy the whole command that it has printed")
        require_mail_server(self.cluster.state().spec, other.node)
        if other.node in self._revocations:
            admission.require_new_certificate(self.cluster, other.node)
        return other

    def _make_key(self) -> None:
        self._own = peers.own_introduction(self.machine, self._name, self._revocations)

    def _set_up_other_server(self) -> None:
        self.console.progress("")  # ssh may ask for a password.
        self._may_have_given_trust = True
        command = commands.with_own_login(self._server, self._command_with(str(self._own)))
        try:
            done = programs.run(command, None)
        except programs.NotInstalled:
            self._may_have_given_trust = False
            raise
        if done.code or peers.find_introduction(done.stdout) is None:
            self._may_have_given_trust = not _has_changed_nothing(done)
            cause = harmless(done.stderr.strip().rpartition("\n")[2] or done.last_line)
            hint = "It needs this version of hamail. If root cannot log in there, run: hamailctl sync enable"
            raise SetupError(f"{self._server} was not set up: {cause}", hint)
        self._other = self._checked_introduction(done.stdout)

    def _trust(self) -> None:
        assert self._other is not None
        self._may_have_given_trust = True
        peers.trust(self.machine, self._other, self._revocations)

    def _set_triggers(self) -> None:
        assert self._other is not None
        peers.set_triggers(self.machine, automatic=not self._manual)
        self.console.progress("")
        when = "when you ask" if self._manual else "automatically"
        self.console.say(f"{self._name} and {self._other.node} sync {when}.")

    def _compare(self) -> None:
        pairs = comparison.node_pairs(Server(self._name, self.cluster), from_here=False)
        comparison.compare_all(pairs, self.console, only=[], trust_times=True, diff=False)
        self._transfers = [pair.transfer for pair in pairs]
        self.console.progress("")
        for transfer in self._transfers:
            comparison.show_changes(transfer, self.console)
            comparison.show_what_is_not_copied(transfer, self.console)

    def undo(self) -> bool:
        """Remove a new key that no other server can know yet. Return False if trust may already have been given."""
        if self._may_have_given_trust:
            return False
        if not self._had_key:
            folder = peers.state_folder(self.machine)
            for file in folder.glob("key*"):
                file.unlink()
            with suppress(OSError):  # The far copy may keep files there too.
                folder.rmdir()
        return True

    def result(self) -> Enabled:
        to_paste = "" if self._logs_in else shell_words(*self._command_with(str(self._own)))
        return Enabled(command_to_paste=to_paste, transfers=self._transfers)


def _has_changed_nothing(done: programs.Result) -> bool:
    """True if the command on the other server has refused, or was not started at all."""
    if done.code == SSH_FAILED:
        return bool(_NO_LOGIN.search(done.stderr))
    return done.code in (ExitCode.USAGE, ExitCode.REFUSED, NO_SUCH_COMMAND)


class DisableSync(Procedure[None]):
    """The procedure of `hamailctl sync disable`, which removes this node's keys and its timer."""

    name = "sync disable"

    @property
    def lock_name(self) -> str:
        return LOCK_NAME

    def check(self) -> Plan:
        if not peers.state_folder(self.machine).exists():
            return Plan(steps=())
        return Plan(
            steps=[Step("Removing the keys and the timer", partial(peers.disable, self.machine))],
            actions=["This node deletes its key for sync, and no longer accepts the keys of the other servers."],
        )

    def result(self) -> None:
        return None
