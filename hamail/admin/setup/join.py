"""The part of `hamailctl join` that exchanges a token for the node's configuration, certificate and secrets.

The whole sequence of that command is in `new_node.further_node`.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from msgspec import Struct

from hamail.admin import local_databases
from hamail.admin.local_databases import ReplicatedDatabase
from hamail.admin.node_provisioning import (
    FileLayout,
    node_files,
    require_not_set_up,
    require_vips_fit_interfaces,
    setup_transaction,
)
from hamail.admin.setup.init import check_storage
from hamail.admin.setup.migration import owner_ids
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec, ResourceSpec
from hamail.core.model.group_parts import GroupParts, has_own_agent
from hamail.pki.authority import new_request
from hamail.pki.enrolment.client import CertificateAndKey, IssuerClient, IssuerError, client_for_token
from hamail.pki.enrolment.messages import (
    Acknowledged,
    Credential,
    EnterTunnel,
    GetMailFolders,
    Join,
    JoinAccepted,
    Joined,
    JoinOffer,
    MailFolders,
    PreviewJoin,
    TunnelPeers,
    node_of,
)
from hamail.pki.enrolment.tokens import Token
from hamail.pki.enrolment.tunnel_peers import Tunnel
from hamail.services.base.setup_host import Machine
from hamail.services.drbd import setup
from hamail.services.filesystem.setup import Storage, group_storages
from hamail.services.postfix import settings
from hamail.system.errors import SetupError

TRIES = 3  # How often a request is sent to the certificate issuer if no reply arrives. Repeating a request is safe.
T = TypeVar("T")
SECRETS_FOLDER = "/etc/hamail/secrets"


class JoinPlan(Struct, frozen=True, kw_only=True):
    """Describes the node that this machine will become. Planning changes nothing and leaves the join token unused."""

    node: NodeName
    witness: bool
    spec: ClusterSpec
    rejoining: bool  # True if a machine has joined under this name before.
    watchdog: str | None  # The path of the watchdog device.
    storage: Storage | None  # None for a node without a disk for mail, such as a witness.
    vips: tuple[str, ...]  # The floating addresses.
    mail_folders: MailFolders  # What the first server has published about its links and its disk.
    remarks: tuple[str, ...]
    mirror: ResourceSpec | None = None  # A DRBD resource that still needs a disk on this machine.
    databases: tuple[ReplicatedDatabase, ...] = ()
    other_instances: tuple[str, ...] = ()  # The Postfix configuration folders of groups other than the main mail group.
    # True if the cluster is new, so that no earlier machine with this node's name has cast Raft votes that still count.
    new_cluster: bool = False


def postfix_instances(group: GroupSpec) -> set[str]:
    """Return the configuration folders of the Postfix instances that the group runs."""
    return {postfix.config for postfix in GroupParts(group).postfix}


def _floating_addresses(group: GroupSpec) -> tuple[str, ...]:
    """Return the group's floating addresses, with their prefix lengths if hamail's own agent manages them."""
    all_addresses: list[str] = []
    for resource, addresses in GroupParts(group).address_resources:
        all_addresses += resource.parameters.get("address", "").split() if has_own_agent(resource) else addresses
    return tuple(all_addresses)


def mirrors_of(spec: ClusterSpec, node: NodeName) -> list[ResourceSpec]:
    own_groups = [group for group in spec.groups.values() if node in group.nodes]
    return [mirror for group in own_groups for mirror in GroupParts(group).mirrors]


def mail_group(spec: ClusterSpec, node: NodeName) -> GroupSpec | None:
    """Return the resource group that runs this node's main Postfix instance.

    The join writes that group's floating address and disk into the node's mail settings.
    """

    def rank(group: GroupSpec) -> tuple[bool, ...]:
        has_dovecot = bool(GroupParts(group).dovecot)
        has_main_postfix = settings.CONFIG in postfix_instances(group)
        has_storage = bool(group_storages(group))
        return node in group.nodes, has_main_postfix, has_dovecot, has_storage

    return max(spec.groups.values(), key=rank, default=None)


def _with_retries(ask: Callable[[], T]) -> T:
    """Send a request, and repeat it if its answer is lost. Raises SetupError."""
    for tries_left in reversed(range(TRIES)):
        try:
            return ask()
        except IssuerError as error:
            if error.refused or not tries_left:
                raise SetupError(error.reason, error.hint) from error
    raise AssertionError


class JoinSession:
    """Runs `hamailctl join`: sends the requests to the cluster's certificate issuer, and sets up this machine.

    Methods raise SetupError.
    """

    def __init__(
        self, token: Token, machine: Machine, layout: FileLayout, progress: Callable[[str], None] | None = None
    ) -> None:
        self._progress = progress
        self._token = token
        self._machine = machine
        self._layout = layout
        self._credential = Credential(id=token.id.hex(), secret=token.secret.hex())
        self._ask: IssuerClient | None = None
        self.has_used_token = False

    def preview(self, *, node: NodeName, addresses: tuple[str, ...], witness: bool) -> tuple[JoinOffer, ClusterSpec]:
        """Ask the certificate issuer which node the token is for."""
        require_not_set_up(self._layout, self._machine)
        _ = self._layout.group_id  # This raises now if the Unix group of hamail is missing.
        try:
            self._ask = client_for_token(self._token, self._progress)
            given = addresses or self._machine.addresses()
            request = PreviewJoin(credential=self._credential, addresses=given, node=node, witness=witness)
            offer = self._ask(request, JoinOffer)
        except IssuerError as error:
            raise SetupError(error.reason, error.hint) from error
        return offer, self._parse_configuration(offer.configuration)

    def enter_tunnel(self, node: NodeName, key: str) -> Tunnel:
        """Tell the cluster this machine's public key for WireGuard, and return the tunnel's machines."""
        assert self._ask is not None
        ask = self._ask
        request = EnterTunnel(credential=self._credential, node=node, key=key, addresses=self._machine.addresses())
        return _with_retries(lambda: ask(request, TunnelPeers)).tunnel

    def plan(self, *, node: NodeName, addresses: tuple[str, ...], witness: bool, is_built: bool = False) -> JoinPlan:
        """Check that this machine fits the token's node, and return the plan for the join.

        With `is_built`, the owners' ids are not compared here, because a build has its own, newer list of them.
        """
        offer, spec = self.preview(node=node, addresses=addresses, witness=witness)
        remarks: list[str] = []
        disk = None
        folders = MailFolders()
        mirror = None
        watchdog = spec.nodes[offer.node].watchdog_device
        if not offer.witness:
            remarks, disk = self.check_machine(spec, offer.node)
            mirror = self._missing_drbd_resource(spec, offer.node)
            if mirror is None and mirrors_of(spec, offer.node):
                remarks.append("DRBD is already set up on this machine, and is used as it is")
            folders = self._fetch_mail_folders()
            if not is_built:
                owner_ids.require_same_ids(self._machine, folders)
            if watchdog and not self._machine.path(watchdog).exists():
                remarks.append(
                    f"{watchdog} is missing: without it nothing resets this machine if a stop hangs. modprobe softdog; "
                    "echo softdog >/etc/modules-load.d/softdog.conf"
                )
        mail = mail_group(spec, offer.node)
        other_groups = [group for group in spec.groups.values() if group is not mail]
        other_instances = [folder for group in other_groups for folder in postfix_instances(group)]
        return JoinPlan(
            node=offer.node,
            witness=offer.witness,
            spec=spec,
            rejoining=offer.rejoining,
            watchdog=watchdog,
            storage=disk,
            vips=_floating_addresses(mail) if mail else (),
            other_instances=tuple(sorted(other_instances)),
            mail_folders=folders,
            remarks=tuple(remarks),
            mirror=mirror,
            databases=self._replicated_databases(spec, offer.node),
        )

    def apply(self, plan: JoinPlan) -> None:
        """Exchange the single-use join token for a certificate, and write the node's files, either all or none."""
        assert self._ask is not None
        key, request = new_request(self._token.cluster, plan.node)
        join = Join(credential=self._credential, node=plan.node, request=request, witness=plan.witness)
        ask = self._ask
        welcome = _with_retries(lambda: ask(join, JoinAccepted))
        self.has_used_token = True
        self._validate_join_reply(welcome, key, plan.node)
        files = node_files(
            self._layout,
            node=plan.node,
            spec=plan.spec,
            configuration=welcome.configuration,
            pair=key + welcome.certificate,
            authorities=welcome.authorities,
            secrets=welcome.secrets,
            command="join",
        )
        with setup_transaction(self._layout, files, [], "On the first node: hamailctl token create") as write:
            write(files, welcome.rejoining and not plan.new_cluster)
            # Confirm the join to the certificate issuer before hamaild first runs. After this confirmation, the cluster
            # assumes that the node may have voted. If the node later has an empty state file, it is treated as having
            # lost its state.
            token = self._token
            pair = CertificateAndKey(pem=key + welcome.certificate)
            as_node = IssuerClient((token.host, token.port), token.cluster, welcome.authorities, pair)
            _with_retries(lambda: as_node(Joined(), Acknowledged))

    def _parse_configuration(self, configuration: str) -> ClusterSpec:
        try:
            return parse_cluster(configuration, "the configuration of the first node")
        except ConfigError as error:
            problems = tuple(map(str, error.problems))
            raise SetupError("the first node's configuration cannot be used here", reasons=problems) from error

    def check_machine(self, spec: ClusterSpec, node: NodeName) -> tuple[list[str], Storage | None]:
        """Check the node's interfaces and disks. Return warnings, and the first disk, preferably the mail group's."""
        require_vips_fit_interfaces(spec, self._machine, node)
        disks = []
        remarks = []
        own = [group for group in spec.groups.values() if node in group.nodes]
        mail = mail_group(spec, node)
        for group in sorted(own, key=lambda group: group is not mail):
            for disk in group_storages(group):
                disks.append(disk)
                if not GroupParts(group).mirrors:
                    remarks += check_storage(self._machine, disk.device, disk.mount, disk.fstype)
                else:  # A DRBD secondary cannot be read, so only the mount point is checked.
                    self._machine.require_mount_point(disk.device, disk.mount)
        return remarks, next(iter(disks), None)

    def _missing_drbd_resource(self, spec: ClusterSpec, node: NodeName) -> ResourceSpec | None:
        """Return the DRBD resource that the node needs but that is not yet configured on this machine, or None.

        DRBD resources that are already configured here are only checked, not changed.
        """
        mirrors = mirrors_of(spec, node)
        if not mirrors:
            return None
        setup.require_ready(self._machine)
        configured = setup.configured_resources(self._machine)
        missing = [resource for resource in mirrors if resource.parameters["resource"] not in configured]
        for resource in (resource for resource in mirrors if resource not in missing):
            setup.require_matching_resource(
                self._machine, resource.parameters["resource"], resource.parameters["device"]
            )
        if len(missing) > 1:
            names = ", ".join(resource.parameters["resource"] for resource in missing)
            raise SetupError(
                f"join sets up one DRBD resource, and this machine lacks {names}",
                "Write their resource files and run drbdadm create-md, as described in "
                "/usr/share/doc/hamail/docs/reference/copies.md",
            )
        return next(iter(missing), None)

    def _replicated_databases(self, spec: ClusterSpec, node: NodeName) -> tuple[ReplicatedDatabase, ...]:
        databases = []
        for group in (group for group in spec.groups.values() if node in group.nodes):
            nodes = {name: spec.nodes[name].address for name in group.nodes}
            for database in filter(None, map(local_databases.database_from_resource, group.resources)):
                local_databases.require_installed(self._machine, database)
                databases.append(ReplicatedDatabase(database=database, group=group.name, node=node, nodes=nodes))
        return tuple(databases)

    def _fetch_mail_folders(self) -> MailFolders:
        assert self._ask is not None
        try:
            return self._ask(GetMailFolders(credential=self._credential), MailFolders)
        except IssuerError as error:
            raise SetupError(error.reason, error.hint) from error

    def _validate_join_reply(self, welcome: JoinAccepted, key: str, node: NodeName) -> None:
        """Validate the certificate issuer's reply to the join, so that a mistake shows now, not when hamaild starts."""
        try:
            certificate = x509.load_pem_x509_certificate(welcome.certificate.encode())
            public = serialization.load_pem_private_key(key.encode(), None).public_key()
        except ValueError as error:
            raise SetupError("the issuer sent no certificate") from error
        if node_of(certificate, self._token.cluster) != node or certificate.public_key() != public:
            raise SetupError(f"the issuer sent a certificate that is not for {node}")
        for path in welcome.secrets:
            if str(Path(path).parent) != SECRETS_FOLDER or Path(path).name in ("", ".", ".."):
                raise SetupError(f"the issuer sent a secret for {path}, which is outside of {SECRETS_FOLDER}")
