"""The procedure `notify add`: it tries a channel, releases its secrets for the other nodes, and configures it."""

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from hamail.admin.configuration import Configuration
from hamail.admin.node_provisioning import CA_FOLDER
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.protect import independence, listing
from hamail.config.in_child import parse_in_child
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import SECRET_PREFIX, Channel, MailChannel, WebhookChannel, secret_files
from hamail.core.model.notifications import (
    TEST_PATH,
    NotifyTest,
    NotifyTestRequest,
    SendOrder,
)
from hamail.core.model.state import ClusterState
from hamail.monitoring.notify.compose import build_test_notification
from hamail.monitoring.notify.direct import NOTIFY_SOCKET, send_directly
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.messages import DEFAULT_PORT
from hamail.pki.enrolment.offers import SecretOffers
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

TEAMS_HINT = "The history of the workflow's runs in Teams shows why it has failed"
BY_HAND = "Without a CA, put the secret on every node, and add the channel with: hamailctl config edit"


@dataclass(frozen=True, kw_only=True)
class NewChannel:
    """The notification channel that `hamailctl notify add` is asked to add."""

    name: str
    kind: str  # mail | webhook | command
    settings: Mapping[str, object]  # By their keys in cluster.toml.
    secrets: tuple[str, ...] = ()  # Any of url, token, password and secret.
    replace: bool = False


class AddChannel(Procedure[NotifyTest]):
    """The procedure of `hamailctl notify add`.

    Each secret gets a file with a new name, so that no node has to overwrite a working one.
    """

    name = "notify add"

    def __init__(self, context: Context, new: NewChannel, ask_secret: Callable[[str], str]) -> None:
        super().__init__(context)
        self._new = new
        self._ask_secret = ask_secret
        self._configuration = Configuration(self.cluster, self.console)
        self._ca_folder = self.machine.path(str(CA_FOLDER))
        self._offers = SecretOffers(self._ca_folder)
        self._values: dict[str, str] = {}
        self._may_be_configured = False
        self._test = NotifyTest(attempts=())

    @property
    def command(self) -> str:
        words = ["hamailctl", "notify", "add", self._new.name, "--replace"]
        for key, value in self._new.settings.items():
            option = "--webhook" if key == "format" else f"--{key.replace('_', '-')}"
            words += [option, ",".join(value) if isinstance(value, list) else str(value)]
        if {"token", "secret"}.intersection(self._new.secrets):
            words.append("--with-token")
        return shell_words(*words)

    def check(self) -> Plan:
        new = self._new
        state = self.cluster.state()
        listing.require_list(state)
        if new.secrets and not CaStore(self._ca_folder).exists:
            raise listing.ca_is_elsewhere(state, BY_HAND)
        if new.name in _channels(state) and not new.replace:
            raise SetupError(f"there is already a channel called {new.name}", "Choose another name, or add --replace")
        self._draft = self._configuration.draft()
        self._files = {kind: f"{SECRET_PREFIX}{new.name}.{kind}-{secrets.token_hex(4)}" for kind in new.secrets}
        file_keys = {f"{kind}_file": file for kind, file in self._files.items()}
        self._draft.set_channel(new.kind, new.name, {**new.settings, **file_keys})
        self._channel = self._parsed_channel()
        if isinstance(self._channel, MailChannel):
            independence.require_independent(self.machine, state.spec, self._channel)
        self._configuration.check(self._draft)
        self._others = sorted(set(state.spec.nodes) - {self.cluster.status().node})
        trial = [Step("Storing the secret", self._store_secrets), Step("Trying the channel", self._try_from_here)]
        configuring = Step("Changing the configuration", self._configure)
        if not self._others:
            return Plan(
                actions=[f"add the channel {new.name}, and send a test message"],
                steps=[*trial, configuring, Step("Sending a test message", self._test_everywhere)],
            )
        return Plan(
            actions=[f"add the channel {new.name}, and send a test message from every node"],
            steps=[
                *trial,
                Step("Releasing the secret for the other nodes", self._offer_secrets),
                configuring,
                Step("Waiting for the other nodes", self._wait_for_others),
                Step("Sending a test message from every node", self._test_everywhere),
            ],
        )

    def _parsed_channel(self) -> Channel:
        try:
            spec = parse_in_child(self._draft.source, "the new configuration")
        except ConfigError as error:
            causes = tuple(map(str, error.problems))
            raise SetupError("the channel cannot be used", "See: hamailctl notify add --help", causes) from None
        assert spec.notify
        return spec.notify.channels[self._new.name]

    def confirm(self, *, yes: bool) -> None:
        """Ask for the secrets. That happens only after the checks, so that they are not typed in vain."""
        self._values = {file: self._ask_secret(kind) for kind, file in self._files.items()}

    def _store_secrets(self) -> None:
        for file, value in self._values.items():
            write_atomically(RealDisk(), self.machine.path(file), f"{value}\n".encode(), mode=0o600)

    def _try_from_here(self) -> None:
        status = self.cluster.status()
        message = build_test_notification(f"test-{secrets.token_hex(4)}", status, self._new.name, status.node)
        result = send_directly(self.machine.path(NOTIFY_SOCKET), SendOrder(channel=self._channel, notification=message))
        if result.error:
            cause = result.error
            for file in self._files.values():
                cause = cause.replace(file, "what you entered")
            raise SetupError("the test message has failed, so the channel was not added", reasons=(cause,))
        if isinstance(self._channel, WebhookChannel) and self._channel.format == "teams":
            self._ask_whether_it_has_arrived()

    def _ask_whether_it_has_arrived(self) -> None:
        """Ask the administrator whether the test message has arrived in Teams.

        Teams accepts a message before its workflow runs, and does not report whether that has failed.
        """
        has_arrived = self.console.confirm("Has the test message arrived in Teams?")
        if has_arrived is None:
            self.console.warn("Teams has accepted the test message, but may not have posted it. Look for it there.")
        elif not has_arrived:
            raise SetupError("the test message has not arrived, so the channel was not added", TEAMS_HINT)

    def _offer_secrets(self) -> None:
        for file in self._files.values():
            self._offers.open(Path(file).name, self._others)

    def _configure(self) -> None:
        self._may_be_configured = True
        self._configuration.apply(self._draft, reason=self.name)
        channels = _channels(self.cluster.state()).values()
        in_use = {Path(file).name for channel in channels for file in secret_files(channel).values()}
        in_use.update(Path(file).name for file in self._files.values())
        for secret in set(self._offers.all()) - in_use:
            self._offers.withdraw(secret)

    def _nodes_without_secrets(self) -> list[str]:
        state = self.cluster.state()
        lacking = []
        for node in self._others:
            machine = state.node(node).machine
            if set(self._files.values()).difference(machine.secrets.notify if machine else ()):
                lacking.append(node)
        return lacking

    def _wait_for_others(self) -> None:
        def have_arrived() -> bool:
            return not any(map(self.cluster.status().is_alive, self._nodes_without_secrets()))

        wait_until(have_arrived, listing.REPORT_S, listing.POLL_S)
        for node in self._nodes_without_secrets():
            self.console.warn(
                f"{node} does not have the secret yet. It fetches it as soon as it runs and reaches this server's "
                f"port {DEFAULT_PORT}. Then run: hamailctl notify test"
            )

    def _test_everywhere(self) -> None:
        self._test = self.cluster.post(TEST_PATH, NotifyTestRequest(channel=self._new.name), NotifyTest)

    def undo(self) -> bool:
        if self._may_be_configured:
            return False
        for file in self._files.values():
            self._offers.withdraw(Path(file).name)
            path = self.machine.path(file)
            for written in path.parent.glob(f"*{path.name}*"):  # A write that has failed leaves its draft.
                written.unlink()
        return True

    def result(self) -> NotifyTest:
        return self._test


def _channels(state: ClusterState) -> dict[str, Channel]:
    return state.spec.notify.channels if state.spec.notify else {}
