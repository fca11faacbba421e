"""The procedure `backup setup`: it creates or adopts a repository, prepares each mail server, and adds the schedule.

To adopt a repository means to go on using one that already has backups. A repository's secret is a file with its
address, its password and any keys for its server. Each mail server needs a copy.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from hamail.admin import local_node
from hamail.admin.configuration import Configuration, Draft
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.procedure.runner import require_yes
from hamail.admin.ssh import keys, peers
from hamail.admin.sync import admission
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.state import Phase
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.disaster_recovery.backup.choices import choose_group, command_line
from hamail.disaster_recovery.backup.repositories.repository import Repository, read_secret
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.backup.setting_up import access, handover
from hamail.disaster_recovery.backup.setting_up import secret as secret_files
from hamail.disaster_recovery.backup.setting_up.access import AskSecret
from hamail.disaster_recovery.backup.setting_up.handover import Handover
from hamail.disaster_recovery.backup.setting_up.secret_choice import (
    SetupOptions,
    choose_secret,
    draft_file,
    has_begun_here,
    secret_is_elsewhere,
)
from hamail.services.backup import checks
from hamail.services.backup.checks import installed_secrets
from hamail.services.backup.secret_format import ADDRESS, CA, PASSWORD, SSH_HOSTS, SSH_KEY, digest_of
from hamail.services.backup.settings import AGENT_NAME, FIRST, secret_file
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.packages import apt
from hamail.system.text.files import TextError, read_text
from hamail.system.text.times import format_time

FILE_BYTES_MAX = 16 << 10
OWN_REPOSITORY = "Give each repository its own folder and its own --name"


class BackupSetupDocument(Struct, frozen=True, kw_only=True):
    """The result of `backup setup`."""

    repository: str  # The address, without credentials. It is empty for a mail server in containers.
    name: str
    created: bool  # False if the repository existed already, and with --dry-run.
    groups: list[str]
    servers: list[str]
    secret_file: str  # The file of which a copy must be kept elsewhere. It is empty if `repository` is.


class BackupSetup(Procedure[BackupSetupDocument]):
    """Sets up backups to one repository on all mail servers.

    The configuration is changed last, so no backup is scheduled before every server can make one. Only a person at a
    terminal, `is_interactive`, can adopt existing backups without --adopt.
    """

    name = "backup setup"

    def __init__(
        self, context: Context, options: SetupOptions, ask_secret: AskSecret, *, is_interactive: bool = False
    ) -> None:
        super().__init__(context)
        self._options = options
        self._ask_secret = ask_secret
        self._is_interactive = is_interactive
        self._configuration = Configuration(self.cluster, self.console)
        self._file = secret_file(options.name)
        self._checked_address = ""  # What was typed may contain a password until it has been checked.
        self._yes = False  # True if --yes was given.
        self._unreachable: dict[str, str] = {}  # The servers that SSH does not reach, and why.
        self._is_missing = False  # True if the repository does not exist yet, and may be created.
        self._has_offered_login = False  # True once the administrator was asked to add the SSH key on the SFTP server.
        self._has_created = False
        self._has_changed = False

    @property
    def command(self) -> str:
        options = self._options
        return command_line(
            *filter(None, ["backup", "setup", self._checked_address]),
            name="" if options.name == FIRST else options.name,
            group=options.group,
            every=options.every,
            append_only=options.append_only,
            secret=options.secret,
            ssh_key=options.ssh_key,
            cacert=options.cacert,
            adopt=options.adopt,
            replace=options.replace,
        )

    def check(self) -> Plan:
        self._me = local_node.own_name()
        self._spec = self.cluster.state().spec
        peers.require_mail_server(self._spec, self._me)
        self._choose_groups_and_servers()
        draft = self._edited_configuration()
        self._facts = self._facts_of_others()
        self._choose_secret()
        handover.require_usable_folder(self._spec, self._address, shared=bool(self._others))
        self._refuse_same_file_or_address()
        self._refuse_to_redirect_other_groups()
        self._configuration.check(draft)
        servers = _listed(self._servers)
        verb = "create or open" if self._choice.is_new else "open"
        return Plan(
            actions=[
                f"install restic on {servers}, where it is missing",
                f"{verb} the repository {self._address}",
                f"keep its secret in {self._file} on {servers}",
            ],
            question=f"Set up backups of {_listed([group.name for group in self._groups])}?",
            steps=[
                Step("Contacting the other servers", self._contact_others, changes=False),
                Step("Installing restic", self._install_packages),
                Step("Getting access to the repository", self._add_access, changes=False),
                Step("Opening the repository", self._open, changes=False),
                Step("Preparing the repository", self._create_if_missing),
                Step("Checking who else uses the repository", self._check_other_uses, changes=False),
                Step("Handing over the secret", self._hand_over),
                Step("Storing the secret", self._install_secret),
                Step("Checking the other servers", self._require_copies_by_hand, changes=False),
                Step("Scheduling the backups", self._configure),
            ],
        )

    def confirm(self, *, yes: bool) -> None:
        self._yes = yes  # The steps have further questions.

    def undo(self) -> bool:
        """Take nothing back, and return True if nothing has been changed yet.

        Most steps find their work done, and then an error still counts as a refusal.
        """
        return not self._has_changed

    def result(self) -> BackupSetupDocument:
        return BackupSetupDocument(
            repository=self._address,
            name=self._options.name,
            created=self._has_created,
            groups=[group.name for group in self._groups],
            servers=self._servers,
            secret_file=str(self._file),
        )

    def _is_configured(self, group: GroupSpec) -> bool:
        return any(backup.name == self._options.name for backup in GroupParts(group).backups)

    def _choose_groups_and_servers(self) -> None:
        all_groups = list(self._spec.groups.values())
        wanted = all_groups
        if self._options.group:
            wanted = [self._spec.groups[choose_group(self.cluster.state(), self._options.group)]]
        self._groups = [group for group in wanted if GroupParts(group).file_systems]
        if not self._groups:
            raise SetupError("there is no group with storage to back up")
        configured = [group for group in self._groups if self._is_configured(group)]
        if configured and not self._options.repository:
            self._groups = configured  # Without an address, a group that was left out before stays out.
        servers = {self._me}
        for group in all_groups:
            if group in self._groups or self._is_configured(group):
                servers.update(group.nodes)
        self._servers = sorted(servers)
        self._others = sorted(servers - {self._me})

    def _edited_configuration(self) -> Draft:
        name = self._options.name
        parameters: dict[str, object] = {}
        if self._options.every:
            parameters["every"] = self._options.every
        if self._options.append_only:
            parameters["expire"] = False
        draft = self._configuration.draft()
        for group in self._groups:
            if self._is_configured(group):
                draft.set_resource(group.name, name, {}, parameters)
            elif any(resource.name == name for resource in group.resources):
                raise SetupError(f"{group.name} has another resource called {name}", "Add --name NAME")
            else:
                after = [file_system.resource.name for file_system in GroupParts(group).file_systems]
                draft.set_resource(
                    group.name, name, {"agent": AGENT_NAME, "after": after, "critical": False}, parameters
                )
        return draft

    def _facts_of_others(self) -> dict[str, dict[str, str]]:
        """Return what doctor knows about backups on the other servers. Each must run a release that has backups."""
        answer = self.cluster.reports()
        by_node = {}
        for node in self._others:
            report = answer.reports.get(node)
            if report is None:
                why = answer.silent.get(node, "it does not answer")
                raise SetupError(f"{node} cannot be checked: {why}", "See whether it is online: hamailctl status")
            if report.machine is None:
                hint = f"On {node}, check the load and `journalctl -u hamail-executor`. Then repeat this command"
                raise SetupError(f"{node} is online, but cannot be checked: {report.machine_problem}", hint)
            facts = report.machine.program(checks.FACTS)
            if facts is None:
                raise SetupError(f"{node} runs a release of hamail that cannot make backups", "Upgrade it first")
            by_node[node] = facts.settings
        return by_node

    def _choose_secret(self) -> None:
        options = self._options
        if options.repository:
            self._checked_address = secret_files.checked_address(options.repository)
        # A second password must not be made up. But an interrupted run may have handed this server's secret over.
        self._node_with_secret = self._holder_of_missing_secret()
        if self._node_with_secret and not has_begun_here(options):
            raise secret_is_elsewhere(options.name, self._node_with_secret, self._me)
        self._choice = choose_secret(options)
        self._secret = self._choice.secret
        self._address = secret_files.public_address(self._secret[ADDRESS])
        if options.ssh_key:
            self._secret[SSH_KEY] = _read(options.ssh_key)
        if options.cacert:
            self._secret[CA] = _read(options.cacert)
        if SSH_KEY in self._secret and self._address.startswith("sftp:"):
            keys.public_key_of(self._secret[SSH_KEY])  # This refuses a key with a passphrase.

    def _holder_of_missing_secret(self) -> str:
        """Return another server that has the secret which this one neither has nor was given, or ""."""
        if self._file.exists() or self._options.secret or self._options.replace:
            return ""
        holders = [node for node, facts in self._facts.items() if self._file.name in facts]
        return holders[0] if holders else ""

    def _other_resources(self) -> list[str]:
        """Return the names of the groups' other backup resources, none of which may use the same repository.

        A group's backups do not show which resource made them, so the tiers of one would remove another's.
        """
        names = {backup.name for group in self._groups for backup in GroupParts(group).backups}
        return sorted(names - {self._options.name})

    def _refuse_same_file_or_address(self) -> None:
        for name in self._other_resources():
            if secret_file(name) == self._file:
                raise SetupError(f"the resource {name} already uses the file {self._file}", OWN_REPOSITORY)
            try:
                other_secret = read_secret(secret_file(name))
            except RepositoryError:
                continue
            if secret_files.is_for(other_secret, self._address):
                raise SetupError(f"the resource {name} already uses this repository", OWN_REPOSITORY)

    def _refuse_to_redirect_other_groups(self) -> None:
        """Raise SetupError if the new secret would change the repository of a group that was left out.

        Resources of the same name share their secret, whichever group they are in.
        """
        left_out = [group for group in self._spec.groups.values() if group not in self._groups]
        sharing = [group.name for group in left_out if self._is_configured(group)]
        installed = secret_files.load(self._file) if sharing else {}
        if installed and not secret_files.is_for(installed, self._secret[ADDRESS]):
            reason = f"that would change the repository of {_listed(sharing)} too"
            raise SetupError(reason, "Leave out --group, or give this group's repository its own --name")

    def _contact_others(self) -> None:
        for node in self._others:
            try:
                admission.require_admitted(Machine(), self.cluster, node)
                error = handover.send(self._spec, self._me, Handover(node=node))
            except SetupError as refusal:
                error = refusal.reason
            if error:
                self._unreachable[node] = error
        if self._unreachable and not handover.is_surely_shared(self._address):
            reason = (
                f"only SSH could prove that {self._address} is the same folder on {_listed(list(self._unreachable))}"
            )
            raise SetupError(reason, "Set that up first: hamailctl sync enable", tuple(self._unreachable.values()))

    def _install_packages(self) -> None:
        packages = handover.missing_packages(self._address)
        if packages:
            self._has_changed = True
            apt.install_packages(packages)

    def _add_access(self) -> None:
        secret = self._secret
        is_new = self._choice.is_new
        self.console.progress("")
        access.add_credentials(secret, self._ask_secret)
        if not self._address.startswith("sftp:"):
            return
        if SSH_KEY not in secret:
            if not is_new:
                return  # A secret that was written by hand may rely on root's own SSH settings.
            secret[SSH_KEY] = keys.new_private_key()
        if SSH_HOSTS not in secret or (is_new and self._options.replace):
            host_keys = access.host_keys(secret[ADDRESS])
            if host_keys.new_fingerprints:
                self.console.say(f"The SFTP server has these host keys:\n{host_keys.new_fingerprints}")
                if not self._yes:
                    require_yes(self.console, "Trust them from now on?")
            secret[SSH_HOSTS] = host_keys.lines

    def _open(self) -> None:
        """Make sure that the secret opens the repository, or that the repository is missing and may be created."""
        if self._choice.is_new:
            # A password from the environment may be wrong, so the draft does not keep it.
            draft = self._secret | {PASSWORD: self._choice.new_password}
            secret_files.write(draft_file(self._options.name), draft)
        try:
            self._repository().identity()
        except RepositoryError as error:
            if error.kind == "missing":
                self._allow_creation(error)
            elif error.kind == "password":
                self._correct_password(error)
            else:
                raise

    def _allow_creation(self, error: RepositoryError) -> None:
        if self._node_with_secret:
            raise secret_is_elsewhere(self._options.name, self._node_with_secret, self._me) from None
        if not self._choice.is_new:  # A share that is not mounted must not get an empty repository in its place.
            error.hint += ". If its backups are lost, start again: hamailctl backup setup REPOSITORY --replace"
            raise error
        self._is_missing = True

    def _correct_password(self, error: RepositoryError) -> None:
        """Ask for the password of a repository that exists already, or else explain the error."""
        # OpenSSH 9.8 and later shut a client out after a few failed logins, so a rejected key is not tried again.
        if error.is_ssh_rejection or not self._repository().has_other_password():
            if SSH_KEY not in self._secret:
                raise error
            if self._authorize_key():
                self._open()
                return
            hint = "Add that line to the SFTP user's ~/.ssh/authorized_keys, and repeat this command"
            line = access.authorized_line(self._secret[SSH_KEY])
            raise SetupError("the SFTP server does not accept this key yet", hint, (line,)) from None
        if not self._choice.is_new or os.environ.get(PASSWORD):
            raise error
        self.console.progress("")
        self._secret[PASSWORD] = self._ask_secret(PASSWORD, "the password of the repository that exists there")
        self._repository().identity()

    def _authorize_key(self) -> bool:
        """Offer once to add the key on the SFTP server, and return whether that was done."""
        if not self._is_interactive or self._yes or self._has_offered_login:
            return False
        self._has_offered_login = True
        if not self.console.confirm("The SFTP server does not accept hamail's key yet. Log in there and add it?"):
            return False
        try:
            access.authorize_key(self._secret)
        except SetupError as error:
            self.console.warn(": ".join((error.reason, *error.reasons)))
            return False
        return True

    def _repository(self) -> Repository:
        return Repository(self._secret, self.console.progress)

    def _create_if_missing(self) -> None:
        others = [secret for name, secret in installed_secrets().items() if name != self._file.name]
        if any(other.get(PASSWORD) == self._secret[PASSWORD] for other in others):
            if self._is_missing:
                self._secret[PASSWORD] = self._choice.new_password
                self.console.say("Another repository has that password, so this one gets a new one.")
            else:
                self.console.warn("Another repository has the same password, so each one's secret opens both.")
        if self._is_missing:
            self._has_changed = True
            self._has_created = self._repository().create()

    def _check_other_uses(self) -> None:
        self._identity = self._repository().identity()
        for name in self._other_resources():
            try:
                other_identity = Repository(read_secret(secret_file(name))).identity()
            except RepositoryError:
                continue  # The other repository may be the one that has failed.
            if other_identity == self._identity:
                raise SetupError(f"the resource {name} already uses this repository", OWN_REPOSITORY)
        if not self._is_in_use_by_this_cluster():
            self._confirm_adoption()
        self.console.say(f"{self._me} has {'created' if self._has_created else 'opened'} the repository.")

    def _is_in_use_by_this_cluster(self) -> bool:
        with suppress(SetupError):
            if secret_files.load(self._file).get(PASSWORD) == self._secret[PASSWORD]:
                return True
        return any(self._has_the_secret(facts) for facts in self._facts.values())

    def _has_the_secret(self, facts: dict[str, str]) -> bool:
        return facts.get(self._file.name) == digest_of(self._secret)

    def _confirm_adoption(self) -> None:
        """Require a confirmation if the repository already has backups of a cluster with this name.

        Two clusters of the same name would expire each other's backups, and restore each other's mail.
        """
        backups = self._repository().backups(self._spec.name)
        if not backups or self._options.adopt:
            return
        fact = f"backups of a cluster called {self._spec.name}, most recently from {format_time(backups[-1].at_ms)}"
        question = f"The repository has {fact}. Is this that cluster, and has its mail been restored?"
        if self._is_interactive and not self._yes and self.console.confirm(question):
            return
        hint = "If this is that cluster, restore its mail first, and add --adopt. If not, use another folder"
        raise SetupError(f"the repository already has {fact}", hint)

    def _hand_over(self) -> None:
        self._has_changed = True
        with handover.marking(self._secret[ADDRESS]) as marker:
            for node in self._others:
                if node not in self._unreachable:
                    self._hand_over_to(node, marker)

    def _hand_over_to(self, node: str, marker: str) -> None:
        request = Handover(
            node=node,
            name=self._options.name,
            secret=self._secret,
            repository_id=self._identity,
            marker=marker,
            replace=self._options.replace,
        )
        error = handover.send(self._spec, self._me, request)
        if error:
            raise SetupError(f"{node} could not be set up, so the schedule of backups is unchanged", reasons=(error,))
        self.console.say(f"{node} has the secret, and reaches the same repository.")

    def _install_secret(self) -> None:
        secret_files.install(self._file, self._secret)
        draft_file(self._options.name).unlink(missing_ok=True)

    def _require_copies_by_hand(self) -> None:
        """Raise SetupError unless each server that SSH does not reach has restic and the same secret."""
        if not self._unreachable:
            return
        by_node = self._facts_of_others()
        for node, why in self._unreachable.items():
            if not self._has_the_secret(by_node[node]) or checks.RESTIC not in by_node[node]:
                raise SetupError(
                    f"{self._me} is ready, but {node} is not, so the schedule of backups is unchanged",
                    f"Copy {self._file} to {node}, and repeat this command there with --secret COPY",
                    (f"{node} cannot be reached over SSH: {why}",),
                )
            self.console.say(f"{node} has restic and the same secret. Without SSH, it was not tested from here.")

    def _configure(self) -> None:
        self._configuration.apply(self._edited_configuration(), reason=self.name)
        self.console.say("Backups are set up. To see them: hamailctl backup list", "bold green")
        state = self.cluster.state()
        for group in self._groups:
            if self._is_configured(group):
                continue
            when = "when the group runs and is not in maintenance"
            if state.group(group.name).phase is Phase.ACTIVE and not maintenance_reason(state, group.name):
                when = f"within a minute, on {state.group(group.name).owner}"
            self.console.say(f"The first backup of {group.name} starts {when}.")


def _read(file: Path) -> str:
    try:
        return read_text(file, FILE_BYTES_MAX, secret=True)
    except TextError as error:
        raise CommandFailed(ExitCode.USAGE, str(error)) from None


def _listed(names: Sequence[str]) -> str:
    *first, last = names
    return f"{', '.join(first)} and {last}" if first else last
