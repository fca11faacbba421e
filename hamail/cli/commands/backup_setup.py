"""`hamailctl backup setup` creates or adopts a repository, prepares every mail server, and starts the schedule."""

import os
import re
import secrets
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
from msgspec import Struct

from hamail.admin import local_node
from hamail.admin.backup import secret as secret_files
from hamail.admin.backup import setup as servers
from hamail.admin.backup.repository import Repository, RepositoryError, read_secret
from hamail.admin.backup.secret import ADDRESS, CA, PASSWORD, SSH_HOSTS, SSH_KEY, Secret
from hamail.admin.backup.setup import Handover
from hamail.admin.sync import peers
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.commands.config import INTERRUPTING_EFFECTS, activate_and_wait, confirm_interruption, groups_affected_by
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.views.text_formatting import format_local_time, join_with_and
from hamail.config.edits import with_resource
from hamail.config.toml_editor import TomlEditError
from hamail.core.model.api_requests import ConfigRequest
from hamail.core.model.base import NAME_PATTERN
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.services.backup import checks
from hamail.services.backup.settings import AGENT_NAME, FIRST, interval_problem, secret_file
from hamail.services.filesystem.settings import file_systems
from hamail.system.errors import SetupError

FILE_BYTES_MAX = 16 << 10
EXAMPLES = (
    "hamailctl backup setup sftp:backup@vault.example.org:/srv/backups/mail",
    "hamailctl backup setup rest:https://mail@vault.example.org/mail --name offsite --every 1d --append-only",
    "hamailctl backup setup --secret kept-secret",
)
FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


class Options(Struct, frozen=True, kw_only=True):
    repository: str
    name: str
    group: str
    every: str
    append_only: bool
    secret: Path | None
    ssh_key: Path | None
    cacert: Path | None
    adopt: bool
    replace: bool
    yes: bool


class BackupSetupDocument(Struct, frozen=True, kw_only=True):
    repository: str  # The address, without credentials.
    name: str
    created: bool  # False if the repository existed already.
    groups: list[str]
    servers: list[str]
    secret_file: str  # The file of which a copy must be kept elsewhere.


@click.command(short_help="Set up backups on all mail servers.", epilog=format_examples(*EXAMPLES))
@click.argument("repository", default="")
@click.option("--name", default=FIRST, show_default=True, help="The resource's name. Each repository has its own.")
@click.option("--group", default="", help="Back up only this group.  [default: all that have storage]")
@click.option("--every", metavar="DURATION", default="", help="The time between backups.  [default: 1h]")
@click.option("--append-only", is_flag=True, help="Never remove old backups, because another machine does that.")
@click.option("--secret", type=FILE, help="Use this copy of a secret, as after a rebuild.")
@click.option("--ssh-key", type=FILE, help="For SFTP, use this private key instead of a new one.")
@click.option("--cacert", type=FILE, help="For REST and S3, trust this certificate authority.")
@click.option("--adopt", is_flag=True, help="Continue the backups that the repository has under this cluster's name.")
@click.option("--replace", is_flag=True, help="Give up the present repository, password or host key of this name.")
@yes_option
@json_command
def setup(app: App, /, **given: Any) -> None:
    """Set up regular backups to REPOSITORY. Run it as root on any mail server. Mail is not interrupted.

    REPOSITORY is a folder that all mail servers mount, or an address that starts with sftp:, rest: or s3:. Without it,
    the command completes an earlier set-up, for example for a new server.

    Passwords and keys are asked for, or taken from RESTIC_PASSWORD (for an existing repository), RESTIC_REST_PASSWORD,
    AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    """
    options = Options(**given)
    if not re.fullmatch(NAME_PATTERN, options.name):
        app.abort(ExitCode.USAGE, "--name: use at most 32 small letters, digits and hyphens, such as offsite")
    if options.every and (problem := interval_problem(options.every)):
        app.abort(ExitCode.USAGE, f"--every: {problem}")
    with running_as_root(app, "backup setup"):
        BackupSetup(app, options).run()


def _ask(variable: str, what: str) -> str:
    if not (os.environ.get(variable) or sys.stdin.isatty()):
        raise SetupError(f"{what} is needed", f"Set {variable} in the environment, or run this on a terminal")
    return os.environ.get(variable) or str(click.prompt(f"Enter {what}", hide_input=True, err=True))


class BackupSetup:
    """One run of the command. Every step can be repeated, and the configuration is changed last."""

    def __init__(self, app: App, options: Options) -> None:
        self.app = app
        self.options = options
        self.me = local_node.own_name()
        self.state = app.client.state()
        self.file = secret_file(options.name)
        spec = self.state.spec
        # The draft keeps a new password and SSH key for the next attempt, until the secret is in place.
        self.draft = Path(f"{self.file}.draft")
        self.new_password = secrets.token_urlsafe(32)
        self.command = "hamailctl backup setup" + (f" --name {options.name}" if options.name != FIRST else "")
        peers.require_mail_server(spec, self.me)
        if options.group:
            app.require_known("group", options.group, list(spec.groups))
        wanted = [g for g in spec.groups.values() if options.group in ("", g.name) and file_systems((g,))]
        if not wanted:
            raise SetupError("there is no group with storage to back up")
        # Without an address, a group that was left out before stays out.
        self.groups = [g for g in wanted if self._is_configured(g) and not options.repository] or wanted
        using = [group for group in spec.groups.values() if group in self.groups or self._is_configured(group)]
        self.others = sorted({node for group in using for node in group.nodes} - {self.me})

    def _is_configured(self, group: GroupSpec) -> bool:
        return any(one.name == self.options.name and one.agent == AGENT_NAME for one in group.resources)

    def run(self) -> None:
        app = self.app
        spec = self.state.spec
        self._edited_configuration()
        facts = self._facts_of_others()
        secret, is_new = self._choose_secret([node for node in facts if self.file.name in facts[node]])
        address = secret_files.public_address(secret[ADDRESS])
        servers.require_usable_folder(spec, address, shared=bool(self.others))
        everywhere = sorted([self.me, *self.others])
        groups = [group.name for group in self.groups]
        app.print(f"  - install restic on {join_with_and(everywhere)}, where it is missing")
        app.print(f"  - {'create or open' if is_new else 'open'} the repository {address}")
        app.print(f"  - keep its secret in {self.file} on {join_with_and(everywhere)}")
        app.confirm(f"Set up backups of {join_with_and(groups)}?", self.options.yes)
        app.is_mutating = True
        cut_off = {node: why for node in self.others if (why := servers.send(spec, self.me, Handover(node=node)))}
        if cut_off and not servers.is_surely_shared(address):
            error = f"only SSH could prove that {address} is the same folder on {join_with_and(list(cut_off))}"
            raise SetupError(error, "Set that up first: hamailctl sync enable", tuple(cut_off.values()))
        servers.install_programs(address)
        self._add_access(secret, is_new=is_new)
        created = self._open(secret, is_new=is_new)
        self._refuse_second_use(secret)
        if secret_files.digest_of(secret) not in (found.get(self.file.name) for found in facts.values()):
            self._confirm_adoption(secret)
        app.print(f"{self.me} has {'created' if created else 'opened'} the repository.")
        self._hand_over(secret, [node for node in self.others if node not in cut_off])
        secret_files.install(self.file, secret)
        self.draft.unlink(missing_ok=True)
        self._require_copies_by_hand(secret, cut_off)
        self._configure()
        app.print_json(
            BackupSetupDocument(
                repository=address, name=self.options.name, created=created, groups=groups, servers=everywhere,
                secret_file=str(self.file),
            )
        )  # fmt: skip
        app.print(f"\nKeep a copy of {self.file} away from these servers, for example in a password manager.", "bold")
        app.print("If the servers are lost, nobody can read the backups without it.", "bold")

    def _facts_of_others(self) -> dict[str, dict[str, str]]:
        """Return what doctor knows about backups on the other servers. Each must run a release that has backups."""
        answer = self.app.client.reports()
        found = {}
        for node in self.others:
            report = answer.reports.get(node)
            if report is None or report.machine is None:
                why = report.machine_problem if report else answer.silent.get(node, "it does not answer")
                raise SetupError(f"{node} cannot be checked: {why}", "All mail servers must run. See: hamailctl status")
            if (facts := report.machine.program(checks.FACTS)) is None:
                raise SetupError(f"{node} runs a release of hamail that cannot make backups", "Upgrade it first")
            found[node] = facts.settings
        return found

    def _choose_secret(self, holders: list[str]) -> tuple[Secret, bool]:
        """Return the secret so far, and whether a missing repository may be created with it."""
        options = self.options
        address = secret_files.checked_address(options.repository) if options.repository else ""
        secret = secret_files.load(options.secret or self.file)
        if address and not secret_files.is_for(secret, address):
            secret = secret | {ADDRESS: address, SSH_HOSTS: ""} if options.secret else {}  # It may have moved.
        if not secret and holders and not options.replace and not self.file.exists():
            hint = f"Run this on {holders[0]}: {self.command}. Or give a copy of the secret with --secret FILE"
            raise SetupError(f"{holders[0]} already has a secret of this name, and {self.me} has none", hint)
        if not (secret or address):
            raise SetupError("name the repository, or give a copy of its secret with --secret FILE", secret_files.FORMS)
        if is_new := bool(address) and not options.secret and (options.replace or not secret):
            draft = secret_files.load(self.draft)
            kept = (SSH_KEY, SSH_HOSTS) if secret_files.is_for(draft, address) else ()
            self.new_password = draft.get(PASSWORD, self.new_password)
            secret = {name: draft[name] for name in kept if name in draft} | secret | {ADDRESS: address}
            secret[PASSWORD] = os.environ.get(PASSWORD) or secret.get(PASSWORD) or self.new_password
        if not options.replace:
            secret_files.require_replaceable(self.file, secret)
        return {name: value for name, value in secret.items() if value}, is_new

    def _add_access(self, secret: Secret, *, is_new: bool) -> None:
        for name, file in ((SSH_KEY, self.options.ssh_key), (CA, self.options.cacert)):
            if file:
                secret[name] = self.app.read_file(file, FILE_BYTES_MAX)
        secret_files.add_credentials(secret, _ask)
        # A secret that was written by hand may rely on root's own SSH settings instead.
        if secret[ADDRESS].startswith("sftp:") and (is_new or SSH_KEY in secret):
            secret[SSH_KEY] = secret.get(SSH_KEY) or secret_files.new_ssh_key()
            secret_files.authorized_line(secret[SSH_KEY])  # This refuses a key with a passphrase.
            if SSH_HOSTS not in secret or (is_new and self.options.replace):
                secret[SSH_HOSTS], fingerprints = secret_files.host_keys(secret[ADDRESS])
                if fingerprints:
                    self.app.print(f"The SFTP server has these host keys:\n{fingerprints}")
                    self.app.confirm("Trust them from now on?", self.options.yes)

    def _open(self, secret: Secret, *, is_new: bool) -> bool:
        """Open the repository, or create it and return True."""
        if is_new:
            secret_files.write(self.draft, secret | {PASSWORD: self.new_password})
        try:
            if is_new:
                return Repository(secret).create()
            servers.repository_id(secret)
        except RepositoryError as error:
            let_in = error.kind == "password" and servers.has_other_password(secret)
            if is_new and let_in and not os.environ.get(PASSWORD):
                secret[PASSWORD] = _ask(PASSWORD, "the password of the repository that exists there")
                return self._open(secret, is_new=False)
            if SSH_KEY in secret and error.kind == "password" and not let_in:
                line = secret_files.authorized_line(secret[SSH_KEY])
                hint = "Add that line to the SFTP user's ~/.ssh/authorized_keys, and repeat this command"
                raise SetupError("the SFTP server does not accept this key yet", hint, (line,)) from None
            if error.kind == "missing" and not is_new:
                error.hint += ". If its backups are lost, start again: hamailctl backup setup REPOSITORY --replace"
            raise
        return False

    def _refuse_second_use(self, secret: Secret) -> None:
        """A group's backups do not show which resource made them, so the tiers of one would remove the other's."""
        names = {one.name for group in self.groups for one in group.resources if one.agent == AGENT_NAME}
        for name in sorted(names - {self.options.name}):
            is_same = secret_file(name) == self.file
            with suppress(SetupError):  # The other repository may be the one that has failed.
                other = read_secret(secret_file(name))
                is_same = is_same or servers.repository_id(other) == servers.repository_id(secret)
            if is_same:
                hint = "Give each repository its own folder and its own --name"
                raise SetupError(f"the resource {name} already uses this repository, or the file {self.file}", hint)

    def _confirm_adoption(self, secret: Secret) -> None:
        """Two clusters of the same name would expire each other's backups, and restore each other's mail."""
        with suppress(SetupError):
            if secret_files.load(self.file).get(PASSWORD) == secret[PASSWORD]:
                return
        cluster = self.state.spec.name
        if found := Repository(secret).backups(cluster):
            fact = f"backups of a cluster called {cluster}, most recently from {format_local_time(found[-1].at_ms)}"
            question = f"The repository has {fact}. Is this that cluster, and has its mail been restored?"
            if not confirm_interruption(question, yes=self.options.yes, interrupt=self.options.adopt):
                hint = "If this is that cluster, restore its mail first, and add --adopt. If not, use another folder"
                raise SetupError(f"the repository already has {fact}", hint)

    def _hand_over(self, secret: Secret, nodes: list[str]) -> None:
        name = self.options.name
        identity = servers.repository_id(secret)
        with servers.marking(secret[ADDRESS]) as marker:
            for node in nodes:
                handover = Handover(
                    node=node, name=name, secret=secret, repository_id=identity, marker=marker,
                    replace=self.options.replace,
                )  # fmt: skip
                if why := servers.send(self.state.spec, self.me, handover):
                    error = f"{node} could not be set up, so the schedule of backups is unchanged"
                    self.app.abort(ExitCode.NOT_DONE, error, [why], hint="Fix that, and repeat this command")
                self.app.print(f"{node} has the secret, and reaches the same repository.")

    def _require_copies_by_hand(self, secret: Secret, cut_off: dict[str, str]) -> None:
        """A server that SSH does not reach is ready if it has got the same secret in another way."""
        facts = self._facts_of_others() if cut_off else {}
        for node, why in cut_off.items():
            if facts[node].get(self.file.name) != secret_files.digest_of(secret) or checks.RESTIC not in facts[node]:
                error = f"{self.me} is ready, but {node} is not, so the schedule of backups is unchanged"
                hint = f"Copy {self.file} to {node}, and repeat this command there with --secret COPY"
                self.app.abort(ExitCode.NOT_DONE, error, [f"{node} cannot be reached over SSH: {why}"], hint=hint)
            self.app.print(f"{node} has restic and the same secret. Without SSH, it was not tested from here.")

    def _edited_configuration(self) -> str:
        options = self.options
        source = self.state.config.source
        parameters: dict[str, str | bool] = {"every": options.every} if options.every else {}
        parameters |= {"expire": False} if options.append_only else {}
        for group in self.groups:
            if any(one.name == options.name for one in group.resources) and not self._is_configured(group):
                raise SetupError(f"{group.name} has another resource called {options.name}", "Add --name NAME")
            after = [key.partition("/")[2] for key in file_systems((group,))]
            keys = {} if self._is_configured(group) else {"agent": AGENT_NAME, "after": after, "critical": False}
            try:
                source = with_resource(source, group.name, options.name, keys, parameters)
            except TomlEditError:
                hint = "Give each resource a table of its own: hamailctl config edit"
                raise SetupError("the layout of the configuration cannot be changed automatically", hint) from None
        return source

    def _configure(self) -> None:
        app = self.app
        source = self._edited_configuration()
        found = app.client.check_config(source)
        if wrong := (*found.problems, *found.refusals):
            raise SetupError("the servers are ready, but the configuration cannot be changed", "Repeat this", wrong)
        if found.changes:
            order = ConfigRequest(source=source, expected_revision=self.state.config.revision, reason="backup setup")
            before = app.client.state()
            done = app.client.send_order(order)
            changed = groups_affected_by(found.effect_causes, "effect.started", "effect.retuned", *INTERRUPTING_EFFECTS)
            # A restart would also carry out changes that were postponed earlier, and those may interrupt mail.
            restart = groups_affected_by(found.effect_causes, *INTERRUPTING_EFFECTS)
            restart = [g for g in restart if not (before.group(g).changes or maintenance_reason(before, g))]
            app.warn(activate_and_wait(app, done, changed, restart, "backup setup") if changed else ())
        state = app.client.state()
        app.print("Backups are set up. To see them: hamailctl backup list", "bold green")
        for name in (group.name for group in self.groups if not self._is_configured(group)):
            runs = state.group(name).phase == "active" and not maintenance_reason(state, name)
            when = (
                f"within a minute, on {state.group(name).owner}"
                if runs
                else "when the group runs and is not in maintenance"
            )
            app.print(f"The first backup of {name} starts {when}.")
