"""`hamailctl far add`: make a distant server the far copy of a group."""

import socket

from hamail.admin.configuration import Configuration, Draft
from hamail.admin.mail_store.store import join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.building.rest_of_machine import listed
from hamail.admin.ssh import own_login
from hamail.admin.ssh.wire import harmless
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import accounts, bare_machine, building, key_renewal, link, names, protocol
from hamail.disaster_recovery.far_copy.document import FarDocument
from hamail.disaster_recovery.far_copy.plan import make_plan
from hamail.disaster_recovery.far_copy.remove import REMOVING
from hamail.registry import FAR_AGENT
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.shell import shell_words

RESOURCE = "far"  # The name of the resource that runs the copier.
REMARKS_MAX = 20  # The most remarks of the far server about its build that are shown.


def resolved_addresses(server: str) -> str:
    """Return the IP addresses of a host name, separated by spaces, or "" if it cannot be resolved."""
    try:
        address_infos = socket.getaddrinfo(server, None)
    except OSError:
        return ""
    return " ".join(sorted({str(socket_address[0]) for *_, socket_address in address_infos}))


class AddFarCopy(Procedure[FarDocument]):
    """The procedure `far add`. It runs at the terminal, because ssh may ask for a password."""

    name = "far add"

    def __init__(self, context: Context, group: str, server: str, public_addresses: str) -> None:
        super().__init__(context)
        self._group_name = group
        self._server = server
        self._given_addresses = public_addresses
        self._configuration = Configuration(self.cluster, self.console)
        self._warnings: list[str] = []

    @property
    def command(self) -> str:
        words = ["hamailctl", "far", "add", self._server, "--group", self._group_name]
        for address in self._given_addresses.split():
            words += ["--public-address", address]
        return shell_words(*words)

    def check(self) -> Plan:
        server = self._server
        group = self._group_name
        self._store = join_store(self.cluster, group)
        self._addresses = self._public_addresses()
        names.refuse_private_addresses(self.cluster.state(), self._store.group, self._addresses)
        self._configuration.check(self._draft())
        if not self.machine.has_program("ssh"):
            raise SetupError("a far copy needs SSH on each mail server", "Install it: apt install openssh-client")
        if not self.machine.has_program("nft"):
            self._warnings.append("This server cannot close its ports after a takeover. Run: apt install nftables")
        self._far_plan = make_plan(self._store, server, self._addresses)
        self._login = self.resources.enter_context(own_login.shared_connection(server))
        machine = bare_machine.describe(self._login)
        steps, actions = self._plan_build(machine)
        has_taken_over = not steps and self._session.ask(protocol.CHECK, self._far_plan)
        steps.append(Step(f"Setting up {server}", self._enrol))
        if has_taken_over:
            self._warnings.append(f"{server} has taken over. Bring its mail home: hamailctl far merge")
        else:
            actions += self._describe_changes()
            steps.append(Step("Copying accounts and settings", self._copy_accounts))
        where = " and ".join(self._far_plan.mail_disks) or "the same folders as here"
        actions.append(f"keep a copy of the mailboxes of {group} there, in {where}")
        actions.append("give it the notification channels and their secrets, so that it can report a silent main site")
        steps.append(Step("Starting the copier", self._add_resource))
        question = f"Make {server} ({self._addresses or 'no known address'}) the far copy of {group}?"
        warnings = bare_machine.signs_of_use(server, machine)
        return Plan(steps=steps, actions=actions, warnings=warnings, question=question)

    def _describe_changes(self) -> list[str]:
        if self._far_plan.is_stack:
            return [
                f"set up Docker on {self._server} for the mail server's containers, which start only in a takeover",
                "copy their images, volumes and projects, and the files that they mount from this machine",
            ]
        return [
            f"stop Postfix and all logins on {self._server}, until a takeover",
            "replace its mail settings, and its databases of the same names, with those from here",
        ]

    def _plan_build(self, machine: bare_machine.Description) -> tuple[list[Step], list[str]]:
        """Return the steps and the actions that a bare machine needs first. A prepared one needs none."""
        server = self._server
        steps = []
        actions = []
        if not machine.has_hamail:
            bare_machine.require_installable(server, machine)
            steps.append(Step(f"Installing hamail on {server}", self._install_hamail))
            actions.append(f"install hamail on {server}, from this server's own package")
        else:
            self._connect()
            if not self._session.ask(building.IS_BARE, self._far_plan):
                return [], []
        self._blueprint, self._settings = building.describe_main_site(self.machine, self.cluster, self._far_plan)
        if machine.has_hamail:
            self._session.ask(building.CHECK_BUILD, self._far_plan, self._blueprint)
        steps.append(Step(f"Building {server}, which can take some minutes", self._build))
        actions.append(f"install these packages there: {listed(sorted(self._blueprint.packages))}")
        if users := sorted(self._blueprint.accounts.uids):
            actions.append(f"create these system users there, with the same IDs: {listed(users)}")
            actions.append("give any account there that has one of those IDs another one, with its files")
        return steps, actions

    def _connect(self) -> None:
        self._session = self.resources.enter_context(link.connect_with_own_login(self._server, self._login.options))
        link.require_supported(self._session)

    def _install_hamail(self) -> None:
        bare_machine.install_hamail(self._login)
        self._connect()

    def _build(self) -> None:
        if self._session.ask(building.IS_BARE, self._far_plan):  # It may have lacked only hamail.
            remarks = self._session.ask(building.BUILD, self._far_plan, self._blueprint, self._settings)
            self._warnings += [f"{self._server} reports: {harmless(remark)}" for remark in remarks[:REMARKS_MAX]]

    def _public_addresses(self) -> str:
        present = GroupParts(self._store.group).far_copy
        configured = present.parameters.get("public_address") if present else ""
        return self._given_addresses or configured or resolved_addresses(self._server)

    def _draft(self) -> Draft:
        group = self._store.group
        parts = GroupParts(group)
        parameters = {"server": self._server}
        if self._addresses:
            parameters["public_address"] = self._addresses
        draft = self._configuration.draft()
        if parts.far_copy:
            present = parts.far_copy.parameters.get("server")
            if present != self._server:
                raise SetupError(f"{group.name} has the far copy {present}", "First: hamailctl far remove")
            draft.set_resource(group.name, parts.far_copy.name, {}, parameters)
        elif any(resource.name == RESOURCE for resource in group.resources):
            raise SetupError(f"{group.name} has another resource called far", "Rename it: hamailctl config edit")
        else:
            after = [file_system.resource.name for file_system in parts.file_systems]
            draft.set_resource(group.name, RESOURCE, {"agent": FAR_AGENT, "after": after}, parameters)
        return draft

    def _enrol(self) -> None:
        folder = link.own_folder(self._store)
        (folder / REMOVING).unlink(missing_ok=True)
        public_key = key_renewal.key_to_enrol(self._store, key_renewal.last_revocation(self.cluster))
        host_keys = self._session.ask(protocol.ENROL, self._far_plan, public_key)
        self._session.close()
        link.trust_host_keys(self._store, self._server, host_keys)

    def _copy_accounts(self) -> None:
        try:
            self._warnings += accounts.first_refresh(self.cluster, self._store, self._far_plan)
        except HamailError as error:
            hint = "Fix that first. To give up, run there: hamailctl far remove"
            raise SetupError(f"nothing is copied yet: {error}", hint) from None

    def _add_resource(self) -> None:
        self._configuration.apply(self._draft(), reason=self.name)

    def result(self) -> FarDocument:
        return FarDocument(group=self._group_name, server=self._server, warnings=self._warnings)
