"""Looks at a running mail server, and writes the configuration that protects it as a cluster of one node."""

import socket
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.mail_store import places
from hamail.admin.setup import stack_planner
from hamail.admin.setup.config_template import INSTANCE, name_instances, stack_resource, toml_string
from hamail.admin.setup.probe_account import ProbeAccount
from hamail.admin.setup.single import stack
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import DOVECOT_FILE, POSTFIX_FOLDER
from hamail.core.wording.render import format_exact_duration
from hamail.services import dovecot_commands
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot import units as dovecot_units
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import facts as postfix_facts
from hamail.system import mounts
from hamail.system.errors import SetupError
from hamail.system.programs import ProgramError
from hamail.system.text.names import name_problem
from hamail.system.text.shell import shell_words
from hamail.system.trusted_files import Untrusted, trusted_path

DETECTION_MS = 5000  # No other node waits for this one, so a longer time only saves processor time.
IN_MEMORY = ("tmpfs", "ramfs")  # What lies on these file systems, such as Dovecot's locks, need not be protected.
HEAD = """\
# {title}: a single mail server. Written by `hamailctl init --single`.
#
# To change it: hamailctl config edit. To make a pair of it: hamailctl init
# Durations are strings with a unit: "300ms", "1s", "10m". Every key: man 5 cluster.toml

[cluster]
name = {cluster}
{detection:<27} # above 5s, hamail's time limits grow with this, which suits a slow machine

[nodes.{node}]
address = "127.0.0.1"       # no other node talks to it

# systemd starts the mail server at boot. hamail checks it, and restarts what fails.

[groups.mail]
nodes = ["{node}"]
"""
DISK = """
[groups.mail.resources.{name}]
agent = "hamail:filesystem" # without a device, it is never mounted or unmounted, and only the mail on it is saved
parameters = {{ directory = {directory} }}
"""
MAIL_SERVERS = """
[groups.mail.resources.dovecot]
agent = "hamail:dovecot"
after = [{disks}]

[groups.mail.resources.postfix]
agent = "hamail:postfix"
after = [{disks}]
"""


class SingleAnswers(Struct, frozen=True, kw_only=True):
    """What the administrator may choose. An empty value stands for the default."""

    cluster: str = ""
    node: str = ""
    detection_ms: int = 0


class SinglePlan(Struct, frozen=True, kw_only=True):
    node: str
    spec: ClusterSpec
    configuration: str  # The text of cluster.toml.
    places: tuple[Path, ...]  # The folders and files with mail that exist now.
    watching: str = "Check Postfix and Dovecot, and restart one that fails. systemd still starts them at boot."
    probe: ProbeAccount | None = None
    warnings: tuple[str, ...] = ()


def plan_single(answers: SingleAnswers, machine: Machine, ask_account: Callable[[], ProbeAccount | None]) -> SinglePlan:
    """Inspect this server without changing anything. Raises SetupError.

    Only a stack needs a test account from the start, because no other test mail can be read there.
    """
    if not machine.has_systemd():
        raise SetupError("a single server needs systemd")
    if ports := stack_planner.mail_ports_here(machine):
        containers = stack.require_protectable(machine, ports)
        probe = ask_account()
        plan = _plan(answers, *places.of_stack(()), lambda disks: stack_resource(ports, probe, disks))
        watching = stack.describe_watching(containers)
        return replace(plan, watching=watching, probe=probe, warnings=tuple(stack.left_out(machine, containers)))
    _require_native_mail_server(machine)
    instances = _postfix_folders(machine)
    _require_trusted([DOVECOT_FILE, *(f"{folder}/main.cf" for folder in instances)])
    return _plan(answers, *places.configured([DOVECOT_FILE], instances), partial(_native_resources, instances[1:]))


def _plan(answers: SingleAnswers, found: set[Path], doubts: list[str], services: Callable[[str], str]) -> SinglePlan:
    """`services` returns the mail server's part of cluster.toml, given the list of the disks' names."""
    if doubts:
        raise SetupError("hamail cannot tell where the mail is; nothing was changed", "", tuple(doubts))
    found = {path for path in found if places.may_be_place(path) and _is_on_a_disk(path)}
    disks = mounts.Disks()
    node = answers.node or _host_name()
    configuration = _cluster_toml(answers, node, sorted({disks.top_of(path) for path in found}), services)
    try:
        spec = parse_cluster(configuration, "the configuration")
    except ConfigError as error:
        reasons = tuple(map(str, error.problems))
        raise SetupError("this server does not give a valid configuration", reasons=reasons) from error
    existing = tuple(sorted(path for path in found if path.exists() and found.isdisjoint(path.parents)))
    return SinglePlan(node=node, spec=spec, configuration=configuration, places=existing)


def _require_native_mail_server(machine: Machine) -> None:
    """Refuse unless Postfix and Dovecot run now, and would run after a reboot without hamail."""
    if not machine.has_program(postfix_commands.POSTCONF):
        stack_planner.require_no_unrecognised_stack(machine)
    for title, program, unit in (
        ("Postfix", postfix_commands.POSTCONF, postfix_commands.UNIT),
        ("Dovecot", dovecot_commands.DOVECONF, dovecot_units.SERVICE),
    ):
        if not machine.has_program(program):
            raise SetupError(f"{title} is not installed; nothing was changed", "Set up your mail server first")
        if not (machine.is_unit_enabled(unit) and machine.is_unit_active(unit)):
            problem = f"{title} must run, and must start at boot without hamail; nothing was changed"
            raise SetupError(problem, f"First: systemctl enable --now {shell_words(unit)}")


def _postfix_folders(machine: Machine) -> list[str]:
    try:
        return [instance.folder for instance in postfix_facts.read_instances(machine, POSTFIX_FOLDER)]
    except ProgramError as error:
        raise SetupError(f"Postfix cannot read its configuration: {error}", "postfix check") from error


def _require_trusted(files: Sequence[str]) -> None:
    try:
        for file in files:
            trusted_path(Path(file))
    except Untrusted as error:
        hint = "Give it to root, and let nobody else write to it: chown root PATH; chmod go-w PATH"
        raise SetupError(f"hamail does not use these mail settings, because {error}", hint) from None


def _is_on_a_disk(path: Path) -> bool:
    """False for a path in memory. Raises SetupError for one on a network share."""
    mount = mounts.mount_of(str(path))
    if mount and mount.fstype.startswith(mounts.NETWORK_FILE_SYSTEMS):
        raise SetupError(f"{path} is on a network share ({mount.fstype}), which hamail cannot protect")
    return mount is not None and mount.fstype not in IN_MEMORY


def _host_name() -> str:
    name = socket.gethostname().partition(".")[0].lower()
    return "n1" if name_problem(name) else name


def _cluster_toml(answers: SingleAnswers, node: str, disks: Sequence[Path], services: Callable[[str], str]) -> str:
    cluster = answers.cluster or "mail"
    duration = format_exact_duration(answers.detection_ms or DETECTION_MS).replace(" ", "")
    text = HEAD.format(title=cluster, cluster=toml_string(cluster), node=node, detection=f'detection = "{duration}"')
    names = ["storage", *(f"storage-{number}" for number in range(2, len(disks) + 1))]
    for name, disk in zip(names, disks, strict=True):
        text += DISK.format(name=name, directory=toml_string(str(disk)))
    return text + services(", ".join(map(toml_string, names)))


def _native_resources(instances: Sequence[str], needs: str) -> str:
    text = MAIL_SERVERS.format(disks=needs)
    for name, folder in name_instances(tuple(instances)).items():
        text += INSTANCE.format(name=name, folder=toml_string(folder), needs=needs)
    return text
