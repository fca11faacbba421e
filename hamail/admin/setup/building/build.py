"""The part of `hamailctl join` that builds a mail server, and sets up sync once it has joined.

To build a server means to give it the first server's users, packages and settings. Every step can be repeated. A
`BuildRecord` is kept on disk from the first change until sync is set up.
"""

import stat
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.procedure.model import Context, Step
from hamail.admin.revoked_nodes import known_revocations
from hamail.admin.setup.building import access, settings, software
from hamail.admin.setup.building.gate import require_sync_login
from hamail.admin.setup.building.messages import DESCRIBE, ENABLE_SYNC, TAKE, Blueprint, BuildRequest, Contents
from hamail.admin.setup.building.rest_of_machine import RestOfMachine, listed
from hamail.admin.setup.building.steps import BuildSteps
from hamail.admin.setup.migration import owner_ids
from hamail.admin.ssh.single import Answer, SingleRequest
from hamail.admin.sync import peers, server
from hamail.admin.sync.messages import Versions
from hamail.admin.twin import host_names, installing
from hamail.admin.twin.twin import Twin
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import GroupParts
from hamail.pki.enrolment.messages import MailFolders
from hamail.pki.enrolment.tokens import Token, decode_token, encode_token
from hamail.services import dovecot_commands
from hamail.services.base.setup_host import Machine
from hamail.services.docker import engine
from hamail.services.postfix import commands as postfix_commands
from hamail.system.errors import HamailError, SetupError
from hamail.system.packages import dpkg
from hamail.system.packages.dpkg import installed_packages
from hamail.system.stored_records import EssentialRecord

RECORD = ".build"  # In /etc/hamail. It holds a token.
PROGRAMS = {"postfix": postfix_commands.POSTCONF, "dovecot": dovecot_commands.DOVECONF}


class BuildRecord(Struct, frozen=True, kw_only=True):
    """The saved progress of a build, with which an interrupted join continues."""

    printed_id: bytes  # The ID of the token that the administrator has given.
    token: str  # The token for which that one was exchanged.
    blueprint: Blueprint  # The first server's description of itself.
    versions: Versions  # The versions of the copied files, from which sync continues.
    introduction: str  # The first server's SSH keys for sync.
    is_built: bool = False


_BUILD = EssentialRecord(BuildRecord, "Remove it, and join with a new token and --build")


def load_record(etc: Path) -> BuildRecord | None:
    return _BUILD.read(etc / RECORD)


def token_to_use(etc: Path, given: Token | None) -> Token | None:
    """Return the token with which to join.

    An unfinished build continues with its own token, unless the administrator brings a new one.
    """
    record = load_record(etc)
    if record is not None and (given is None or given.id == record.printed_id):
        return decode_token(record.token)
    return given


def is_bare(machine: Machine, spec: ClusterSpec, node: str) -> bool:
    """True if this machine lacks a mail program that the node's groups need."""
    groups = [group for group in spec.groups.values() if node in group.nodes]
    needed = {mail_server.program for group in groups for mail_server in GroupParts(group).mail_servers}
    programs = [PROGRAMS[program] for program in needed]
    if any(GroupParts(group).stack for group in groups):
        programs.append(engine.PROGRAM)
    return not all(map(machine.has_program, programs))


class Build:
    """Gives a bare machine the first server's users, packages and settings.

    The methods raise HamailError or OSError.
    """

    _blueprint: Blueprint
    _contents: Contents

    def __init__(self, context: Context, etc: Path, spec: ClusterSpec, node: str, token: Token) -> None:
        self._machine = context.machine
        self._cluster = context.cluster
        self._console = context.console
        self._etc = etc
        self._spec = spec
        self._node = node
        self.token = token
        self._rest: RestOfMachine | None = None

    @property
    def _record(self) -> BuildRecord:
        record = load_record(self._etc)
        assert record is not None
        return record

    def _save(self, record: BuildRecord) -> None:
        self._etc.mkdir(0o755, parents=True, exist_ok=True)
        _BUILD.write(self._etc / RECORD, record)

    def _send(self, request: bytes) -> bytes:
        return access.send(self._machine, self.token, self._spec.nodes[self._node].address, request)

    def _ask(self, kind: SingleRequest[BuildRequest, Answer], introduction: str = "") -> Answer:
        request = kind.encode(BuildRequest(node=self._node, introduction=introduction))
        answer = kind.decode_answer(self._send(request))
        if answer.error:
            raise SetupError(f"{self.token.host}: {answer.error}")
        return answer

    @property
    def is_finished(self) -> bool:
        """True if this token has already built the server.

        With a new token the server is built again, because the first server may have changed since.
        """
        record = load_record(self._etc)
        return record is not None and record.is_built and record.token == encode_token(self.token)

    # The plan

    def check_and_show(self, *, is_demanded: bool) -> None:
        """Ask the first server for its description, refuse what cannot be built, and show the plan.

        `is_demanded` is True if the administrator has given --build, or if an earlier run has begun the build.
        """
        self._blueprint = blueprint = self._ask(DESCRIBE)
        if blueprint.release != dpkg.release() or not blueprint.packages:
            raise SetupError(
                f"{blueprint.node} runs {blueprint.release} and this machine {dpkg.release()}, "
                "but join can copy packages and settings only within one release of Debian; nothing was changed",
                "Install the same release, or prepare this server by hand: "
                "/usr/share/doc/hamail/docs/reference/migration.md",
            )
        if blueprint.missing_accounts and not is_demanded:
            raise SetupError(
                "this server would have no accounts after a failover; nothing was changed",
                f"Correct that on {blueprint.node} first. Or add --build, and correct it right after the join",
                tuple(blueprint.missing_accounts),
            )
        self._steps.require_directory_users()
        lines = [*self._describe_packages(), *self._describe_accounts(), *self._describe_settings()]
        if blueprint.offers_twin:
            nodes = self._spec.nodes
            counterparts = host_names.counterparts(nodes[blueprint.node], nodes[self._node])
            self._rest = RestOfMachine(Twin(self._machine, self._node, self._send, counterparts), self._console)
            lines += self._rest.describe(blueprint)
        self._console.say(f"\nThis server is built like {blueprint.node}:", "bold")
        for line in lines:
            self._console.say(f"  {line}")
        for remark in (*blueprint.missing_accounts, *blueprint.remarks):
            self._console.warn(remark)
        if not self._rest and (certificates := settings.unrenewed_certificates(blueprint.files)):
            self._console.warn(
                f"certbot will not renew {listed(certificates)} here, and a renewal over HTTP fails on a spare. "
                "See Certificates in /usr/share/doc/hamail/docs/08-the-spare.md"
            )
        if self._spec.nodes[self._node].public_address:
            self._console.warn(f"smtp_helo_name is copied too. hamailctl doctor shows the right one for {self._node}")

    def _describe_packages(self) -> list[str]:
        installed = installed_packages()
        missing = sorted(self._blueprint.packages.keys() - installed)
        lines = [f"Packages to install: {', '.join(missing) or 'none'}"]
        replaced = sorted(filter(installing.OTHER_MAIL_SERVERS.fullmatch, installed))
        if replaced and "postfix" in missing:
            lines.append(f"Postfix replaces: {', '.join(replaced)}")
        return lines

    def _describe_accounts(self) -> list[str]:
        wanted = self._blueprint.accounts
        lines = [f"System users, with the same IDs: {listed([f'{name} ({uid})' for name, uid in wanted.uids.items()])}"]
        if wanted.people:
            lines.append(f"Users who can then log in here with their passwords: {listed(wanted.people)}")
        return [*lines, *self._steps.describe_id_changes()]

    def _describe_settings(self) -> list[str]:
        blueprint = self._blueprint
        places = defaultdict[Path, list[str]](list)
        for path in blueprint.files:
            depth = 3 if path.startswith("/etc/") else 4
            places[Path(*Path(path).parts[:depth])].append(path)
        summaries = [f"{place} ({len(paths)} files)" if len(paths) > 1 else paths[0] for place, paths in places.items()]
        when = "automatically" if blueprint.syncs_automatically else "when you ask"
        return [
            f"Settings and keys: {listed(summaries)}",
            f"The files that they replace are kept in {server.BACKUPS}.",
            f"{blueprint.node} and {self._node} then sync their settings {when}, over SSH as root.",
        ]

    # The steps

    @property
    def _steps(self) -> BuildSteps:
        return BuildSteps(self._machine, self._blueprint, self._console.warn, self._rest)

    def check_sources(self) -> None:
        self._steps.check_sources()

    def steps(self) -> list[Step]:
        return [
            Step("Creating the system users", lambda: self._steps.create_owners(self._contents.passwords)),
            Step("Installing the packages", self._install_packages),
            Step("Installing the settings", self._install_settings),
        ]

    def fetch(self) -> None:
        """Fetch the first server's files and secrets, and save the record.

        A printed token is exchanged for a new one.
        """
        self._contents = contents = self._ask(TAKE)
        files = sorted(path for path, entry in contents.entries.items() if not stat.S_ISDIR(entry.mode))
        self._blueprint = replace(self._blueprint, files=files)
        record = BuildRecord(
            printed_id=self.token.id if contents.token else self._record.printed_id,
            token=contents.token or encode_token(self.token),
            blueprint=self._blueprint,
            versions=contents.versions,
            introduction=contents.introduction,
        )
        self._save(record)
        self.token = decode_token(record.token)

    def _install_packages(self) -> None:
        self._console.say("Installing the packages, which can take some minutes ...", "dim")
        self._steps.install_packages()

    def _install_settings(self) -> None:
        nodes = self._spec.nodes
        counterparts = host_names.counterparts(nodes[self._blueprint.node], nodes[self._node])
        self._steps.install_settings(self._contents.entries, counterparts)
        software.start_sshd(self._machine)
        self._copy_firewall()
        self._steps.start_units()
        self._save(replace(self._record, is_built=True))

    def _copy_firewall(self) -> None:
        """Load the first server's firewall. If that fails, not even a boot starts the services that it would cover."""
        if not self._rest:
            return
        try:
            self._rest.copy_firewall(self._spec.nodes[self._node].port)
        except BaseException:
            software.disable_services(self._machine, self._blueprint.units)
            raise

    def require_fit(self) -> None:
        """Refuse if the owners of mail have other ids here, or if a setting names an address that this server lacks."""
        blueprint = self._record.blueprint
        owners = MailFolders(users=blueprint.accounts.uids, groups=blueprint.accounts.gids)
        owner_ids.require_same_ids(self._machine, owners)
        settings.require_own_addresses(blueprint, self._spec)

    # After the join

    def set_up_sync(self) -> str:
        """Set up sync with the first server, and delete the record. Return an error message, or ""."""
        first = self._record.blueprint.node
        problem = ""
        try:
            self._exchange_keys()
            self._console.say(f"Sync with {first} is set up.")
        except HamailError as error:
            problem = f"sync is not set up ({error.reason}). Run: hamailctl sync enable"
        partners = {name for group in self._spec.groups.values() if self._node in group.nodes for name in group.nodes}
        for name in sorted(partners - {first, self._node}):
            self._console.warn(f"To sync with {name} too: hamailctl sync enable {self._spec.nodes[name].address}")
        (self._etc / RECORD).unlink()
        return problem

    def _exchange_keys(self) -> None:
        record = self._record
        first = peers.find_introduction(record.introduction)
        assert first is not None
        revocations = known_revocations(self._machine, self._spec.name, self._cluster.state().roster.retired)
        own = peers.own_introduction(self._machine, self._node, revocations)
        peers.trust(self._machine, first, revocations)
        server.adopt_versions(record.versions)
        with suppress(access.NotAdmitted):  # An interrupted run may have come further, which closes the token.
            self._ask(ENABLE_SYNC, str(own))
        require_sync_login(first.node, access.host_of(self._machine, self.token))
        # This is last, because `protect` counts sync as done once the timer is enabled.
        peers.set_triggers(self._machine, automatic=record.blueprint.syncs_automatically)
