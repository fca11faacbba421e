"""The procedure that gives a running cluster a test account, for the step `test-account` of `hamailctl protect`."""

import secrets
from pathlib import Path

from hamail.admin.configuration import Configuration
from hamail.admin.node_provisioning import CA_FOLDER
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.protect import listing
from hamail.admin.setup import probe_account
from hamail.admin.setup.probe_account import ProbeAccount
from hamail.core.model.protection import TEST_PASSWORD_PREFIX
from hamail.monitoring import open_steps
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.offers import SecretOffers
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError

BY_HAND = "Without a CA, put the password on every mail server, and add the account with: hamailctl config edit"
RESTART = "Dovecot restarts, which disconnects its clients for a moment."


class AddTestAccount(Procedure[None]):
    """Tries the account, and configures it. The other servers fetch its password as they do a channel's secret."""

    name = "protect"

    def __init__(self, context: Context, group: str, account: ProbeAccount) -> None:
        super().__init__(context)
        self._group = group
        self._account = account
        self._configuration = Configuration(self.cluster, self.console)
        self._ca_folder = self.machine.path(str(CA_FOLDER))
        self._file = f"{TEST_PASSWORD_PREFIX}{secrets.token_hex(4)}"
        self._may_be_configured = False

    def check(self) -> Plan:
        probe_account.validate_password(self._account.password)
        state = self.cluster.state()
        listing.require_list(state)
        if not CaStore(self._ca_folder).exists:
            raise listing.ca_is_elsewhere(state, BY_HAND)
        me = self.cluster.status().node
        if state.group(self._group).owner != me or not probe_account.try_login(self._account, self.machine):
            hint = f"First run: hamailctl switchover {self._group} --to {me}"
            hint = "See: hamailctl status" if state.spec.is_single else hint
            raise SetupError(f"the login cannot be tried, because Dovecot does not run on {me}", hint)
        group = state.spec.groups[self._group]
        self._others = sorted(set(group.nodes) - {me})
        self._draft = self._configuration.draft()
        parameters = self._account.parameters | {"probe_password_file": self._file}
        self._draft.set_resource(self._group, open_steps.dovecots_of(group)[0].name, {}, parameters)
        self._configuration.check(self._draft)
        return Plan(
            actions=[f"use {self._account.user} as the test account of {self._group}"],
            question="Go ahead?" if state.spec.is_single else f"Go ahead? {RESTART}",
            steps=[
                Step("Storing the password", self._store_password),
                Step("Changing the configuration", self._configure),
            ],
        )

    def _store_password(self) -> None:
        content = f"{self._account.password}\n".encode()
        write_atomically(RealDisk(), self.machine.path(self._file), content, mode=0o600)
        SecretOffers(self._ca_folder).open(Path(self._file).name, self._others)

    def _configure(self) -> None:
        self._may_be_configured = True
        self._configuration.apply(self._draft, reason="add a test account")

    def undo(self) -> bool:
        if self._may_be_configured:
            return False
        SecretOffers(self._ca_folder).withdraw(Path(self._file).name)
        path = self.machine.path(self._file)
        for written in path.parent.glob(f"*{path.name}*"):  # A write that has failed leaves its draft.
            written.unlink()
        return True

    def result(self) -> None:
        return None
