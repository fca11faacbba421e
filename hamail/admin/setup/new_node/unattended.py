"""`init` and `join` from an answer file. They ask nothing, print no secrets, and are safe to run again."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hamail.admin import node_provisioning
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Context, Plan
from hamail.admin.setup import probe_account
from hamail.admin.setup.answer_file import NO_WATCHDOG, AnswerFile
from hamail.admin.setup.answer_file_differences import cluster_differences, machine_differences
from hamail.admin.setup.new_node import invitations
from hamail.admin.setup.new_node.base import SetupProcedure
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.dialogue import Dialogue
from hamail.admin.setup.new_node.first_node import Init
from hamail.admin.setup.new_node.further_node import Join, JoinOptions
from hamail.admin.setup.new_node.results import InitDocument, JoinDocument, SetupResult
from hamail.admin.setup.single.growth import Growth
from hamail.admin.tunnel import wireguard
from hamail.api.client import ControlError
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError, ProblemCollector
from hamail.config.toml_reader import parse_ip
from hamail.core.model.cluster_spec import ClusterSpec, NodeSpec
from hamail.pki.authority import PkiError
from hamail.pki.enrolment.tokens import Token, decode_token
from hamail.pki.enrolment.tunnel_peers import Tunnel
from hamail.services.base.setup_host import Machine
from hamail.system import trusted_files
from hamail.system.errors import SetupError
from hamail.system.text.files import TextError, read_secret
from hamail.system.text.shell import shell_words


@dataclass(frozen=True, kw_only=True)
class LoadedFile:
    """A parsed answer file, and the problems that have been found in it."""

    path: Path
    answers: AnswerFile
    problems: ProblemCollector  # It knows the line of each key.

    def listed_problems(self) -> tuple[str, ...]:
        return tuple(map(str, self.problems.in_line_order()))


@dataclass(frozen=True, kw_only=True)
class ExistingNode:
    """A node that is already set up as the answer file describes."""

    spec: ClusterSpec
    configuration: str
    problems: tuple[str, ...]


class InitFromFile(Init):
    """`hamailctl init --answers FILE`. It changes nothing on a node that is already set up as the file describes."""

    def __init__(self, context: Context, dialogue: Dialogue, file: LoadedFile, *, json: bool) -> None:
        super().__init__(context, SetupChoices(json=json), dialogue, {})
        self._file = file
        self._unchanged: InitDocument | None = None  # The output for a node that is set up already, or else None.

    @property
    def continue_command(self) -> str:
        return shell_words("hamailctl", "init", "--answers", str(self._file.path.absolute()))

    def check(self) -> Plan:
        answers = self._file.answers
        self.node = _identify_this_node(self._file, self.machine, "")
        if self.node != answers.first:
            raise SetupError(
                f"this machine is {self.node}, and only {answers.first} may run init; nothing was changed",
                f"Run hamailctl join --answers {shell_words(self._file.path)} here",
            )
        consents = answers.nodes[self.node].consents
        self.chosen = SetupChoices(
            json=self.chosen.json,
            apply_mail=answers.apply_mail_settings,
            no_start=not answers.start,
            test_to=answers.test_mail_to,
            name_in_file=self.node,
            prepare="prepare_storage" in consents,
            shrink="shrink" in consents,
            wait=answers.wait_for_witness,
        )
        self.given = _as_options(answers, self.node)
        return super().check()

    def plan_new(self) -> Plan:
        grows = Growth.find(self.context, self.layout) is not None
        existing = None if grows else _compare_with_existing_node(self, self._file)
        if existing is None:
            _require_usable_for_new_cluster(self._file)
            _require_no_other_cluster(self._file.answers, self.node)
            return super().plan_new()
        self._unchanged = InitDocument(
            result="unchanged",
            changed=False,
            node=self.node,
            join={},
            waiting=self.ca.nodes_not_joined(existing.spec, self.node),
            problems=existing.problems,
            configuration=existing.configuration,
        )
        return Plan(steps=())

    def result(self) -> SetupResult:
        return SetupResult(document=self._unchanged) if self._unchanged else super().result()

    def preview(self) -> InitDocument:
        return self._unchanged or super().preview()


class JoinFromFile(Join):
    """`hamailctl join --answers FILE`. It changes nothing on a node that is already set up as the file describes."""

    def __init__(
        self,
        context: Context,
        dialogue: Dialogue,
        file: LoadedFile,
        *,
        node: str,
        read_piped_token: Callable[[], Token | None],
        json: bool,
    ) -> None:
        super().__init__(context, SetupChoices(json=json), dialogue, JoinOptions(read_token=self._read_token))
        self._file = file
        self._named_node = node
        self._read_piped_token = read_piped_token
        self._unchanged: JoinDocument | None = None  # The output for a node that is set up already, or else None.

    @property
    def continue_command(self) -> str:
        return shell_words("hamailctl", "join", "--answers", str(self._file.path.absolute()), "--node", self.node)

    def check(self) -> Plan:
        answers = self._file.answers
        self.node = _identify_this_node(self._file, self.machine, self._named_node)
        own = answers.nodes[self.node]
        self.chosen = SetupChoices(
            json=self.chosen.json,
            apply_mail=answers.apply_mail_settings,
            no_start=not answers.start,
            test_to=answers.test_mail_to,
            name_in_file=self.node,
            aside="set_mail_aside" in own.consents,
            databases_aside="set_databases_aside" in own.consents,
            overwrite="overwrite_device" in own.consents,
        )
        device, meta_device = answers.node_disks(self.node)
        has_own_disk = answers.drbd and not own.witness
        self.options = JoinOptions(
            read_token=self._read_token,
            node=self.node,
            witness=own.witness,
            device=device if has_own_disk else "",
            meta_device=meta_device if has_own_disk else "",
            details=True,
        )
        return super().check()

    def plan_new(self) -> Plan:
        if self.continues_without_migration():
            return super().plan_new()
        existing = _compare_with_existing_node(self, self._file)
        if existing is None:
            return super().plan_new()
        self._unchanged = JoinDocument(result="unchanged", changed=False, node=self.node, problems=existing.problems)
        return Plan(steps=())

    def check_cluster(self, spec: ClusterSpec, tunnel: Tunnel | None) -> None:
        _require_matching_cluster(self._file, spec, tunnel)

    def _read_token(self) -> Token:
        piped = self._read_piped_token()
        if piped is not None:
            return piped
        answers = self._file.answers
        why = "is missing; or give the token through a pipe, with - as the last argument"
        if answers.token_file:
            try:
                return decode_token(read_secret(answers.token_file))
            except (PkiError, TextError) as error:
                why = str(error)
        self._file.problems.add(("token_file",), why)
        raise CommandFailed(
            ExitCode.USAGE,
            f"{self.node} needs a token to join; nothing was changed",
            f"On {answers.first}: hamailctl token create --node {self.node}",
            self._file.listed_problems(),
        )

    def result(self) -> SetupResult:
        return SetupResult(document=self._unchanged) if self._unchanged else super().result()

    def preview(self) -> JoinDocument:
        return self._unchanged or super().preview()


def _identify_this_node(file: LoadedFile, machine: Machine, name: str) -> str:
    """Return this machine's name in the answer file: the given name, or that of the node with its address."""
    nodes = file.answers.nodes
    name = name or file.answers.node
    if name and name not in nodes:
        raise SetupError(f"{file.path} has no [nodes.{name}]; nothing was changed")
    if name:
        return name
    own_addresses = [parse_ip(address) for address in machine.addresses()]
    matching_nodes = [candidate for candidate, node in nodes.items() if parse_ip(node.address) in own_addresses]
    if len(matching_nodes) == 1:
        return matching_nodes[0]
    subject = f"several nodes in {file.path} have" if matching_nodes else f"no node in {file.path} has"
    raise SetupError(
        f"{subject} an address of this machine ({', '.join(machine.addresses()) or 'none'}); nothing was changed",
        'Correct the addresses. For a witness behind NAT, set node = "NAME" in its copy of the file',
    )


def _as_options(answers: AnswerFile, me: str) -> dict[str, object]:
    """Return the file's answers in the form that the options of `init` have."""
    device, meta_device = answers.node_disks(me)
    witnesses = _as_assignments(answers.addresses(witness=True))
    watchdog = answers.watchdog or None  # None stands for this machine's watchdog.
    return {
        "cluster": answers.cluster,
        "nodes": _as_assignments(answers.addresses(witness=False)),
        "witness": witnesses[0] if witnesses else "",
        "vips": answers.vip,
        "sites": _as_assignments(answers.values("site")),
        "public": _as_assignments(answers.values("public_address")),
        "device": device,
        "meta_device": meta_device,
        "databases": answers.database,
        "services": answers.service,
        "fences": answers.fencing,
        "provider": answers.provider,
        "watchdog": "" if watchdog == NO_WATCHDOG else watchdog,
        "detection": answers.detection,
        "interface": answers.interface,
        "drbd": answers.drbd,
        "tunnel": answers.tunnel,
        "tunnel_network": answers.tunnel_network,
        "mount": answers.mount,
        "fstype": answers.fstype,
        "no_fencing": answers.no_fencing,
        "probe_user": answers.probe_user,
        "probe_address": answers.probe_address,
        "probe_password_file": answers.probe_password_file,
    }


def _as_assignments(values: dict[str, str]) -> tuple[str, ...]:
    return tuple(f"{name}={value}" for name, value in values.items())


def _require_usable_for_new_cluster(file: LoadedFile) -> None:
    """Check the number of witnesses and the secret files, which matter only for a new cluster."""
    answers = file.answers
    if len(answers.addresses(witness=True)) != 1:
        file.problems.add(("nodes",), "init sets up exactly one witness; add other nodes later")
    for fence in answers.fencing:
        for secret_file in fence.secrets.values():
            problem = _secret_file_problem(secret_file)
            if problem:
                file.problems.add(("fencing", fence.name, "secret_files"), problem)
    if "credentials_file" in answers.provider:
        try:
            trusted_files.read_secret(Path(answers.provider["credentials_file"]))
        except trusted_files.Untrusted as error:
            file.problems.add(("provider", "credentials_file"), str(error))
    if answers.probe_password_file:
        try:
            probe_account.read_password(answers.probe_password_file)
        except SetupError as error:
            file.problems.add(("probe_password_file",), error.reason)
    if file.problems:
        reason = f"{file.path} cannot be used; nothing was changed"
        raise CommandFailed(ExitCode.USAGE, reason, reasons=file.listed_problems())


def _secret_file_problem(path: str) -> str:
    try:
        return "" if read_secret(path).strip() else f"{path}: is empty"
    except TextError as error:
        return str(error)


def _require_no_other_cluster(answers: AnswerFile, me: str) -> None:
    """Refuse if hamail already listens on another node of the answer file.

    A playbook may run `init` again on a reinstalled first server, while the second server is serving the mail.
    """
    for name, node in answers.nodes.items():
        if name != me and invitations.is_listening(NodeSpec(name=name, address=node.address)):
            raise SetupError(
                f"hamail already runs on {name}, and init would create a second cluster; nothing was changed",
                "To replace a lost first server, see /usr/share/doc/hamail/docs/11-emergencies.md",
            )


def _compare_with_existing_node(procedure: SetupProcedure[Any], file: LoadedFile) -> ExistingNode | None:
    """Return the node that this machine is, or None if it is not set up.

    Raises SetupError if its set-up differs from the file.
    """
    ca = procedure.ca
    me = procedure.node
    if not ca.cluster_file.exists() or not ca.node_file.exists():
        return None
    try:
        known_name = load_node(ca.node_file).node
        spec, source = load_cluster(ca.cluster_file)
    except ConfigError as error:
        reasons = tuple(map(str, error.problems))
        raise SetupError("this machine's configuration cannot be read", reasons=reasons) from error
    # Prefer the running hamaild's configuration, because cluster.toml in /etc holds only the initial configuration.
    with contextlib.suppress(ControlError):
        state = procedure.cluster.state()
        if state.config.revision:
            spec = state.spec
            source = state.config.source
    is_witness = file.answers.nodes[me].witness
    if known_name != me:
        file.problems.add(("nodes", me), f"this machine is set up as {known_name}")
    if not is_witness:
        for key, why in machine_differences(file.answers, spec, me, procedure.machine, procedure.layout):
            file.problems.add(key, why)
    _require_matching_cluster(file, spec, wireguard.saved_tunnel(procedure.machine))
    # Stopped services are only reported, because they may have been stopped on purpose.
    stopped = [
        unit for unit in node_provisioning.hamail_units(is_witness) if not procedure.machine.is_unit_active(unit)
    ]
    problems: tuple[str, ...] = ()
    if stopped and file.answers.start:
        problems = (f"hamail does not run here. To start it: systemctl enable --now {shell_words(*stopped)}",)
    return ExistingNode(spec=spec, configuration=source, problems=problems)


def _require_matching_cluster(file: LoadedFile, spec: ClusterSpec, tunnel: Tunnel | None) -> None:
    for key, why in cluster_differences(file.answers, spec, tunnel):
        file.problems.add(key, why)
    if file.problems:
        raise SetupError(
            f"{file.path} does not match the existing cluster; nothing was changed",
            "Correct the file, or change the cluster with hamailctl config edit",
            file.listed_problems(),
        )
