"""The planning and writing of the first node's configuration, CA and files, for `hamailctl init`.

The whole sequence of that command is in `new_node.first_node`.
"""

import contextlib
import secrets as randomness
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.local_databases import ReplicatedDatabase
from hamail.admin.node_provisioning import (
    CA_FOLDER,
    SYNC_RULES,
    FileLayout,
    node_files,
    require_vips_fit_interfaces,
    setup_transaction,
)
from hamail.admin.setup import companion_choice, new_tunnel, probe_account, stack_planner
from hamail.admin.setup.answers import Answers
from hamail.admin.setup.config_template import cluster_toml
from hamail.admin.setup.fence_test import read_secrets
from hamail.config.cluster import parse_cluster
from hamail.config.lint import warnings
from hamail.config.machine_checks import local_node_name
from hamail.config.problem import ConfigError
from hamail.config.rules import copies
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import NO_CHANNEL_WARNING, ClusterSpec, GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.pki.authority import new_key, private_pem, public_pem
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.messages import drbd_secret_file
from hamail.pki.enrolment.tunnel_peers import PEERS, PEERS_FILE, Tunnel
from hamail.services.base.file_transaction import NewFile, remove
from hamail.services.base.setup_host import Machine
from hamail.services.drbd import setup
from hamail.services.drbd.setup import NewResource
from hamail.services.job import cron, own_backups
from hamail.services.mail.setup import MailPlan, MailPlanner
from hamail.services.postfix import commands as postfix_commands
from hamail.services.shared_settings.shared_files import RULES
from hamail.services.vip.provider.account import WRITTEN_BY_INIT
from hamail.system.errors import SetupError
from hamail.system.programs import read_head

CERTIFICATE_DAYS = 730
LOAD_SOFTDOG = "before init, run on both mail servers: modprobe softdog; echo softdog >/etc/modules-load.d/softdog.conf"


class InitPlan(Struct, frozen=True, kw_only=True):
    """Everything that `init` will write, computed before any change. `remarks` are warnings for the administrator."""

    node: NodeName
    spec: ClusterSpec
    configuration: str  # The text of cluster.toml.
    secrets: dict[str, str]  # The content of each secret file, by its path.
    mail: MailPlan
    remarks: tuple[str, ...]
    drbd: NewResource | None = None
    databases: tuple[ReplicatedDatabase, ...] = ()
    tunnel: Tunnel | None = None

    def __repr__(self) -> str:
        return f"FirstPlan({self.node})"


def plan_init(answers: Answers, machine: Machine, layout: FileLayout) -> InitPlan:
    """Inspect this machine and plan the set-up, without changing anything. Raises SetupError."""
    _ = layout.group_id  # This raises now if the Unix group of hamail is missing.
    _require_answers_fit_together(answers)
    answers = _with_stack(answers, machine)
    # This configuration is a draft for the checks. It is built again below, when the disk and Postfix are known.
    source, spec = _build_configuration(answers)
    node = local_node_name(spec, machine.interfaces)
    if node is None:
        raise SetupError(
            "none of these nodes has an address of this machine, which has "
            + (", ".join(machine.addresses()) or "none"),
            "Give this machine's own address to one of the mail servers: --node NAME=ADDRESS",
        )
    if spec.nodes[node].witness:
        raise SetupError(
            f"this machine would be {node}, the witness", "Run hamailctl init on one of the mail servers instead"
        )
    if not answers.vips and not (node in answers.sites and node in answers.public):
        raise SetupError(f"without --vip, {node} needs --site and --public-address; nothing was changed")
    require_vips_fit_interfaces(spec, machine, node)
    if tunnel := new_tunnel.plan(answers, machine):
        answers = new_tunnel.with_tunnel_addresses(answers, tunnel)
    secrets = _secrets(answers)
    drbd_resource = _plan_drbd(answers, machine)
    is_disk_blank = drbd_resource is not None and bool(drbd_resource.disk.new_uuid)
    remarks = [text for text in warnings(spec) if not text.startswith(NO_CHANNEL_WARNING)]  # `protect` adds a channel.
    remarks += check_storage(machine, answers.device, answers.mount, answers.fstype, is_disk_blank)
    mail = _plan_mail(answers, machine)
    for job in cron.unguarded_jobs(machine, [answers.mount], [folder.path for folder in mail.folders]):
        remarks.append(f"{job}, and will run even while the mail is on the other server: {cron.REMEDY}")
    moved = [folder.path for folder in mail.folders if folder.link and folder.path != folder.target]
    own_backups.require_no_risk(machine, answers.mount, moved)
    moving_paths = [answers.mount, *(folder.path for folder in mail.folders)]
    floating = GroupParts(spec.groups["mail"]).floating_addresses
    remarks += companion_choice.require_movable(machine, answers.companions, moving_paths, floating)
    replicated = [database.kind for database in answers.databases]
    remarks += companion_choice.what_stays_behind(machine, answers.mount, answers.companions, replicated)
    remarks += _protection_remarks(answers, spec.groups["mail"])
    if drbd_resource:
        answers = replace(answers, drbd_resource=drbd_resource.resource, drbd_device=drbd_resource.device)
        secrets[drbd_secret_file(drbd_resource.resource)] = f"{randomness.token_hex(24)}\n"
    # List this node first, because a new cluster treats its first node's replica as the up-to-date one.
    if drbd_resource or answers.databases:
        answers = replace(answers, nodes={node: answers.nodes[node]} | answers.nodes)
    source, spec = _build_configuration(replace(answers, instances=mail.instances))
    return InitPlan(
        node=node,
        spec=spec,
        configuration=source,
        secrets=secrets,
        mail=mail,
        remarks=tuple(remarks),
        drbd=drbd_resource,
        tunnel=tunnel,
        databases=tuple(
            ReplicatedDatabase(database=database, group="mail", node=node, nodes=answers.nodes)
            for database in answers.databases
        ),
    )


def _require_answers_fit_together(answers: Answers) -> None:
    if answers.drbd and len(answers.nodes) != 2:
        raise SetupError("DRBD mirrors a disk between exactly two mail servers")
    if answers.spans_sites and not answers.drbd:
        raise SetupError(
            "servers in two sites cannot share a disk, because it would be lost with its site; nothing was changed",
            "Give each server a disk of its own, and add --drbd",
        )
    if answers.interface and not answers.vips:
        raise SetupError("--interface is for the floating address", "Add --vip, or leave it out")


def _with_stack(answers: Answers, machine: Machine) -> Answers:
    """Add the mail ports if this server's mail runs in containers, and refuse the answers that do not suit that."""
    ports = stack_planner.mail_ports_here(machine)
    if not ports:
        if not machine.has_program(postfix_commands.POSTCONF):
            stack_planner.require_no_unrecognised_stack(machine)
        return answers
    if answers.fstype != "ext4":
        hint = "Only ext4 can keep a new image whole in a power cut"
        raise SetupError(f"containers need a storage with ext4, not {answers.fstype}", hint)
    stack_planner.require_greetings(machine, ports)
    return replace(answers, stack_ports=tuple(ports))


def _plan_mail(answers: Answers, machine: Machine) -> MailPlan:
    if answers.stack_ports:
        return stack_planner.StackPlanner(machine, answers.mount, answers.vips, is_first=True).plan()
    return MailPlanner(machine, answers.mount, answers.vips).plan()


def _protection_remarks(answers: Answers, group: GroupSpec) -> Iterator[str]:
    """Yield advice for a pair without a fence device."""
    if answers.fences:
        return
    causes = [cause for _, cause in copies.obstacles(group)]
    if causes:
        yield f"only a pair on DRBD (--drbd) can fail over without a fence device: {'; '.join(causes)}"
    elif not answers.relies_on_copies:
        yield "without --no-fencing, this pair would fail over automatically, because its disk is mirrored"
    elif not answers.watchdog:
        yield f"a watchdog is recommended, because it resets a server that hangs; {LOAD_SOFTDOG}"


def _plan_drbd(answers: Answers, machine: Machine) -> NewResource | None:
    if not answers.drbd:
        if answers.meta_device:
            raise SetupError("--meta-device is for DRBD", "Add --drbd, or leave it out")
        if answers.device.startswith("/dev/drbd"):
            # This call raises SetupError, because a /dev/drbd* device is not allowed without --drbd.
            setup.require_stable_name(machine, answers.device)
        return None
    setup.require_ready(machine)
    disk = setup.plan_first_disk(machine, answers.device, answers.meta_device, answers.fstype, answers.mount)
    resource, device = setup.unused_name_and_device(machine)
    mirrored = NewResource(disk=disk, resource=resource, device=device, nodes=answers.nodes)
    setup.require_no_collision(machine, mirrored)
    return mirrored


def _build_configuration(answers: Answers) -> tuple[str, ClusterSpec]:
    source = cluster_toml(answers)
    try:
        return source, parse_cluster(source, "the configuration")
    except ConfigError as error:
        raise SetupError(
            "these answers do not give a valid configuration", reasons=tuple(map(str, error.problems))
        ) from error


def check_storage(machine: Machine, device: str, mount: str, fstype: str, blank: bool = False) -> list[str]:
    """Check the storage, and return warnings for the administrator. Raises SetupError if mail could be destroyed.

    `blank` is True if the disk gets its file system later.
    """
    machine.require_device(device)
    machine.require_mount_point(device, mount)
    actual_fstype = fstype if blank else machine.fstype(device)
    if not actual_fstype:
        raise SetupError(
            f"{device} has no file system that can be recognised",
            f"If nothing on it is needed, once and on one node only: mkfs.{fstype} {device}",
        )
    if actual_fstype != fstype:
        raise SetupError(
            f"{device} has a file system of type {actual_fstype}, not {fstype}", f"Use --fstype {actual_fstype}"
        )
    remarks = []
    if line := machine.fstab_line(device, mount):
        remarks.append(f"/etc/fstab line {line} mounts the disk for mail at boot; it will be commented out")
    if mount_point := machine.mount_point_of(device):
        remarks.append(f"{device} is mounted at {mount_point} now; hamail stops mail here, unmounts it and takes over")
    return remarks


def require_no_ca(keep: Path) -> None:
    if CaStore(keep).exists:
        raise SetupError(
            "this machine already has a certificate authority; nothing was changed",
            f"For a new cluster, remove {keep} first. The old cluster's nodes can then never renew their certificates",
        )


def apply_plan(plan: InitPlan, layout: FileLayout, *, keep: Path = CA_FOLDER) -> None:
    """Create the CA and write the node's files, either all or none. This does not start the node. Raises SetupError."""
    require_no_ca(keep)
    ca_store = CaStore(keep)
    with contextlib.suppress(OSError):
        keep.rmdir()  # Remove the empty CA folder that systemd may have created for the issuer's service.
    files = partial(node_files, layout, node=plan.node, spec=plan.spec, secrets=plan.secrets, command="init")
    tunnel_files = []
    if plan.tunnel:
        tunnel_files.append(NewFile(path=layout.etc / PEERS_FILE, content=PEERS.encode(plan.tunnel), mode=0o644))
    planned = files(configuration=plan.configuration, pair="", authorities="")
    with setup_transaction(layout, [*tunnel_files, *planned], [keep]) as write:
        ca_store.create(plan.spec.name)
        ca_store.record_joined(plan.node)
        key = new_key()
        certificate = ca_store.certify(plan.node, key.public_key(), days=CERTIFICATE_DAYS)
        pair = (private_pem(key) + public_pem(certificate)).decode()
        write(
            [*tunnel_files, *files(configuration=plan.configuration, pair=pair, authorities=ca_store.bundle())], False
        )


def undo_init(spec: ClusterSpec, layout: FileLayout, *, keep: Path = CA_FOLDER) -> None:
    """Remove what `apply_plan` has written. This is only allowed while no second mail server has joined."""
    secrets = [Path(file) for device in spec.fencing.values() for file in device.secret_files.values()]
    for group in spec.groups.values():
        for mirror in GroupParts(group).mirrors:
            secrets.append(Path(drbd_secret_file(mirror.parameters["resource"])))
        for resource in group.resources:
            if resource.parameters.get("probe_password_file"):
                secrets.append(Path(resource.parameters["probe_password_file"]))
            credentials = resource.parameters.get("credentials_file")
            if credentials and read_head(Path(credentials)).startswith(WRITTEN_BY_INIT):
                secrets.append(Path(credentials))
    own_files = [path for path in secrets if path.parent == layout.etc / "secrets"]
    rules = layout.etc / RULES.name
    if rules.exists() and rules.read_bytes() == SYNC_RULES:
        own_files.append(rules)
    # cluster.toml comes last, because a run after an interruption needs it to find the other files.
    files = [layout.etc / name for name in ("pki/ca.pem", "pki/node.pem", "node.toml", "cluster.toml")]
    for path in (keep, layout.state / "log", *own_files, *files):
        remove(path)
        if path.exists():
            raise SetupError(f"{path} could not be removed")


def _secrets(answers: Answers) -> dict[str, str]:
    """Return the secrets among the answers, keyed by the path of the file in which each will be stored.

    Raises SetupError. The message never includes a secret.
    """
    secrets = {
        fence.secret_file(parameter): f"{secret}\n"
        for fence in answers.fences
        for parameter, secret in read_secrets(fence).items()
    }
    if answers.probe:
        secrets[probe_account.PASSWORD_FILE] = f"{answers.probe.password}\n"
    if answers.provider and answers.provider.secret:
        secrets[answers.provider.parameters["credentials_file"]] = answers.provider.secret
    return secrets
