"""The node that has the cluster's certificate authority (CA): its list of nodes, and the tokens that it issues."""

import time
from dataclasses import dataclass
from pathlib import Path

from hamail.admin.setup.building import access
from hamail.admin.setup.migration.joining_server import update_disk_size
from hamail.admin.setup.migration.progress_record import RecordStore
from hamail.api.client import ControlClient, ControlError
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.state import ClusterState
from hamail.pki.ca_store import CaStore, fingerprint
from hamail.pki.enrolment import tunnel_peers
from hamail.pki.enrolment.issuer import AuditLog
from hamail.pki.enrolment.messages import DEFAULT_PORT, MAIL_FOLDERS_FILE
from hamail.pki.enrolment.tokens import OpenToken, Token, TokenStore, encode_token
from hamail.services.base.setup_host import Machine
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.text.names import did_you_mean

ISSUER_SOCKET = "hamail-issuer.socket"
DEFAULT_VALIDITY_MS = 30 * 60_000


def token_clock_ns() -> int:
    """Return the time by which tokens expire. It keeps running while the machine is suspended."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def state_if_nodes_changed(cluster: ControlClient) -> ClusterState | None:
    """Return the cluster's state if its list of nodes has ever changed. Return None otherwise, or if hamaild is down.

    After such a change, hamailctl (as root) must update cluster.toml, because the service that issues certificates
    reads the list of nodes from that file and cannot query hamaild.
    """
    try:
        state = cluster.state()
    except ControlError:
        return None
    return state if state.roster.changed else None


def require_node(spec: ClusterSpec, node: str) -> None:
    if node not in spec.nodes:
        known = f"nodes: {', '.join(sorted(spec.nodes))}"
        raise SetupError(f"no node is called {node!r}{did_you_mean(node, spec.nodes)}", reasons=(known,))


@dataclass(frozen=True, kw_only=True)
class CaNode:
    """This machine's CA, configuration and tokens. Methods need root, and raise HamailError or OSError."""

    folder: Path  # Where the CA keeps its key and its records.
    cluster_file: Path  # cluster.toml
    node_file: Path  # node.toml
    tokens: TokenStore

    @property
    def exists(self) -> bool:
        return CaStore(self.folder).exists

    def require_ca(self, consequence: str) -> None:
        if not self.exists:
            raise SetupError(
                f"this node does not have the cluster's certificate authority, {consequence}",
                "Run it on the node where hamailctl init was run",
            )

    def load_spec(self) -> ClusterSpec:
        try:
            spec, _ = load_cluster(self.cluster_file)
        except ConfigError as error:
            raise _unusable(error) from error
        return spec

    def own_name(self) -> NodeName:
        try:
            return load_node(self.node_file).node
        except ConfigError as error:
            raise _unusable(error) from error

    def real_address(self, spec: ClusterSpec, node: NodeName) -> str:
        """Return the address at which a machine outside hamail's tunnel reaches the node, as far as it is known."""
        tunnel = tunnel_peers.load(self.cluster_file.parent / tunnel_peers.PEERS_FILE)
        return tunnel_peers.with_real_addresses(spec, tunnel).nodes[node].address

    def has_joined(self, node: NodeName) -> bool:
        return node in CaStore(self.folder).state.joined

    def nodes_not_joined(self, spec: ClusterSpec, me: NodeName) -> tuple[NodeName, ...]:
        """Return the nodes that have not joined yet, or none if this node does not have the CA.

        The witness is listed first, because the cluster has a majority as soon as the witness has joined.
        """
        if not self.exists:
            return ()
        witness_first = sorted(spec.nodes.values(), key=lambda node: not node.witness)
        return tuple(node.name for node in witness_first if node.name != me and not self.has_joined(node.name))

    def follow_node_list(self, state: ClusterState, cluster: ControlClient) -> str:
        """Revoke the certificates of removed and replaced nodes, and update cluster.toml.

        Return a notice for the administrator if the file has changed, and otherwise "".
        """
        self._revoke_retired_nodes(state)
        try:
            is_outdated = self.load_spec().nodes != state.spec.nodes or bool(state.spec.joining)
        except SetupError:
            is_outdated = True
        if not is_outdated:
            return ""
        source = cluster.config().config.source.encode()
        before = self.cluster_file.read_bytes()
        if before == source:
            return ""
        backup = self.cluster_file.with_name(f"{self.cluster_file.name}.before-{state.config.revision}")
        write_atomically(RealDisk(), backup, before, mode=0o644)
        write_atomically(RealDisk(), self.cluster_file, source, mode=0o644)
        return f"{self.cluster_file} now has revision {state.config.revision}; the old file is {backup.name}."

    def _revoke_retired_nodes(self, state: ClusterState) -> None:
        ca_store = CaStore(self.folder)
        for name, lowest_valid_number in sorted(state.roster.retired.items()):
            # A retired name that votes again belongs to a replacement machine, whose certificate must stay valid.
            if name in state.spec.voters():
                continue
            revoked = ca_store.state.revoked.get(name)
            if revoked is not None and revoked.below >= lowest_valid_number:
                continue
            why = "it was replaced" if name in state.spec.nodes else "it was removed"
            self.tokens.invalidate_for_node(name, token_clock_ns())
            ca_store.revoke(name, why, at_least=lowest_valid_number)
            AuditLog(self.folder).append("revoked", node=name, reason=why)

    def open_tokens(self) -> list[OpenToken]:
        return self.tokens.all(token_clock_ns())

    def require_may_join(self, *, witness: bool) -> None:
        """Refuse a second mail server while the first one's mail has not finished moving to the storage.

        It could mount the disk while `init` is still copying to it, or undoing its changes.
        """
        if not witness and RecordStore(self.cluster_file.parent).path.exists():
            raise SetupError(
                "the mail is not on the disk for mail yet, so no second mail server may join",
                "Finish the set-up first: hamailctl init",
            )

    def create_token(
        self,
        machine: Machine,
        spec: ClusterSpec,
        me: NodeName,
        *,
        node: NodeName,
        witness: bool,
        valid_ms: int = DEFAULT_VALIDITY_MS,
        kind: str = access.PRINTED,
        replaces: str = "",
    ) -> str:
        """Create a token with which a new machine contacts this node to join the cluster. Return the token's text.

        A mail server's token can also build that server, unless `kind` is "". A token for a node closes that node's
        other tokens, except the one that it `replaces`.
        """
        self.require_may_join(witness=witness)
        authority = CaStore(self.folder).authority()
        update_disk_size(machine, self.cluster_file.parent, spec)
        now_ns = token_clock_ns()
        expires_ns = now_ns + valid_ms * 1_000_000
        token_id, secret = self.tokens.open(
            node=node, witness=witness, expires_ns=expires_ns, now_ns=now_ns, replaces=replaces
        )
        AuditLog(self.folder).append(
            "token opened", token=token_id.hex(), node=node, witness=witness, minutes=valid_ms // 60_000
        )
        token = Token(
            cluster=spec.name,
            host=self.real_address(spec, me),
            port=DEFAULT_PORT,
            fingerprint=bytes.fromhex(fingerprint(authority.certificate)),
            id=token_id,
            secret=secret,
        )
        if not witness:
            access.withdraw_keys(machine, except_for=self.open_tokens())
        if kind and not witness:
            names = [node] if node else self.nodes_not_joined(spec, me)
            servers = [other for other in spec.nodes.values() if other.name in names and not other.witness]
            token = access.admit(machine, token, kind, servers, valid_ms)
        return encode_token(token)

    def join_command(self, token: str, *, witness: bool) -> str:
        """Return the command line for a token. A mail server changes its mail settings if the first one has."""
        if witness:
            return f"hamailctl join {token} --witness"
        if self.cluster_file.with_name(MAIL_FOLDERS_FILE).exists():
            return f"hamailctl join {token} --apply-mail-settings"
        return f"hamailctl join {token}"


def _unusable(error: ConfigError) -> SetupError:
    return SetupError("the configuration cannot be used", reasons=tuple(map(str, error.problems)))
