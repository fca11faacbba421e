"""Answers machines that want to become nodes, and nodes that want new certificates. `server` handles the sockets.

There are exactly two ways to authenticate. The secret of a valid join token lets a machine become the node that the
token is for. A node's certificate lets it renew that certificate, or get one for its databases.
"""

import json
import logging
import os
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature

from hamail.config.cluster import load_cluster
from hamail.config.problem import ConfigError
from hamail.config.toml_reader import parse_ip
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec, secret_files
from hamail.core.model.group_parts import backup_secret_name, has_own_agent, is_backup, is_mirror
from hamail.pki.authority import PkiError, public_pem, sign_database_certificate, verified_key_from_request
from hamail.pki.ca_store import CaStore, CertificateStatus, NodeCertificateReport, RotationPhase, fingerprint
from hamail.pki.enrolment import tunnel_peers
from hamail.pki.enrolment.messages import (
    MAIL_FOLDERS,
    MAIL_FOLDERS_FILE,
    Acknowledged,
    Answer,
    Authorities,
    CertificateInstructions,
    CertifyDatabase,
    ChannelSecrets,
    CheckCertificates,
    Credential,
    EnterTunnel,
    GetAuthorities,
    GetChannelSecrets,
    GetMailFolders,
    GetTunnel,
    Join,
    JoinAccepted,
    Joined,
    JoinOffer,
    MailFolders,
    PreviewJoin,
    Refused,
    Renew,
    Renewed,
    Request,
    TunnelPeers,
    drbd_secret_file,
)
from hamail.pki.enrolment.offers import SecretOffers
from hamail.pki.enrolment.tokens import OpenToken, TokenRefused, TokenStore
from hamail.pki.enrolment.tunnel_peers import Peer, Tunnel
from hamail.system.errors import HamailError, SetupError
from hamail.system.stored_records import UnusableRecord
from hamail.system.text.names import did_you_mean
from hamail.system.text.shell import shell_words

AUDIT_FILE = "audit.jsonl"
AUDIT_BYTES_MAX = 16 << 20  # At this size the audit log is rotated to audit.jsonl.1.
AUDIT_TEXT_MAX = 300
NODE_DAYS = 730  # The lifetime of a certificate that is renewed automatically.
# A node's certificate is renewed when this many days are left, which leaves months to notice a failing renewal.
RENEW_DAYS = 240
ADDRESSES_MAX = 64  # At most this many of a joining machine's addresses are compared with those of the nodes.
REFUSALS_PER_MINUTE = 30  # The most refusals of each kind that are written to the audit log per minute.
MINUTE_NS = 60 * 1_000_000_000
SECRET_FILE_BYTES_MAX = 64 << 10  # The secret of a repository for backups may contain keys and certificates.
SECRETS_FOLDER = Path("/etc/hamail/secrets")


log = logging.getLogger("hamail.issuer")


class AuditLog:
    """The append-only log of what the issuer has done and refused, with one JSON object per line."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / AUDIT_FILE

    def append(self, what: str, **details: object) -> None:
        """Append an entry. Raises OSError, so that an action which cannot be recorded is not carried out."""
        shortened = {key: str(value)[:AUDIT_TEXT_MAX] for key, value in details.items() if value not in ("", None)}
        line = json.dumps({"at": datetime.now(UTC).isoformat(timespec="seconds"), "what": what, **shortened})
        if self.path.exists() and self.path.stat().st_size > AUDIT_BYTES_MAX:
            self.path.replace(self.path.with_name(f"{AUDIT_FILE}.1"))
        descriptor = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            os.write(descriptor, line.encode() + b"\n")
            os.fdatasync(descriptor)
        finally:
            os.close(descriptor)
        log.info("%s", line)

    def last(self, count: int) -> list[dict[str, str]]:
        try:
            lines = self.path.read_text(errors="replace").splitlines()[-count:]
        except FileNotFoundError:
            return []
        return [json.loads(line) for line in lines if line.startswith("{") and line.endswith("}")]


class EnrolmentRefused(HamailError):
    """The issuer refuses a request. `slow` delays the answer, because somebody may be guessing a token's secret."""

    def __init__(self, reason: str, hint: str = "", *, slow: bool = False, alarm: str = "") -> None:
        """Create a refusal. For an unusually serious one, `alarm` is its title in the audit log."""
        super().__init__(reason, hint)
        self.slow = slow
        self.alarm = alarm


class Requester:
    """The sender of a request: its address and, if it presented one, its certificate, which TLS has verified."""

    def __init__(self, host: str, node: NodeName = "", certificate: x509.Certificate | None = None) -> None:
        self.host = host
        self.node = node
        self.certificate = certificate


class Issuer:
    """Authenticates and answers the requests to the certificate issuer, and records them in the audit log."""

    def __init__(
        self,
        store: CaStore,
        tokens: TokenStore,
        audit: AuditLog,
        cluster_file: Path,
        now_ns: Callable[[], int],
        wall: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        """Create an issuer. Tokens expire by `now_ns` (CLOCK_BOOTTIME), and `wall` gives the dates in certificates."""
        self._store = store
        self._offers = SecretOffers(store.folder)
        self._tokens = tokens
        self._audit = audit
        self._cluster_file = cluster_file
        self._now_ns = now_ns
        self._wall = wall
        self._refusals_minute = -1  # The number of the minute for which `_refusals` counts.
        self._refusals: Counter[str] = Counter()  # The keys are titles in the audit log, such as "token refused".

    def answer(self, request: Request, peer: Requester) -> tuple[Answer, bool]:
        """Return the answer to a request, and whether the answer should be delayed. Raises OSError or PkiError.

        An answer is delayed if the client may be guessing a token's secret.
        """
        try:
            return self._answer(request, peer), False
        except TokenRefused as error:
            self._audit_refusal("token refused", host=peer.host, token=_token_id(request), reason=error)
            hint = error.hint or "On the first node: hamailctl token create"
            return Refused(reason=str(error), hint=hint), True
        except EnrolmentRefused as error:
            next_step = error.hint if error.alarm else ""
            what = error.alarm or "refused"
            self._audit_refusal(what, host=peer.host, node=peer.node, reason=error.reason, next_step=next_step)
            return Refused(reason=error.reason, hint=error.hint), error.slow

    def _audit_refusal(self, what: str, **details: object) -> None:
        """Log a refusal, with a rate limit, so that a flood of them cannot push other entries out of the audit log."""
        minute = self._now_ns() // MINUTE_NS
        if minute != self._refusals_minute:
            self._refusals_minute = minute
            self._refusals = Counter()
        # Count each kind of refusal separately, so that a flood of ordinary refusals cannot keep a serious refusal out
        # of the audit log.
        self._refusals[what] += 1
        if self._refusals[what] <= REFUSALS_PER_MINUTE:
            self._audit.append(what, **details)
        elif self._refusals[what] == REFUSALS_PER_MINUTE + 1:
            self._audit.append(what, reason="too many; the rest of this minute is not recorded")

    def _answer(self, request: Request, peer: Requester) -> Answer:
        match request:
            case GetAuthorities():
                return Authorities(certificates=self._store.bundle())
            case PreviewJoin():
                return self._preview_join(request, peer)
            case GetMailFolders():
                return self._mail_folders(self._authenticate_token(request.credential))
            case Join():
                return self._join(request, peer)
            case Joined():
                node = self._authenticate_node(peer)
                self._store.record_joined(node)
                self._audit.append("joined", node=node, host=peer.host)
                return Acknowledged()
            case EnterTunnel():
                return self._enter_tunnel(request, peer)
            case GetTunnel():
                self._authenticate_node(peer)
                return TunnelPeers(tunnel=self._required_tunnel())
            case GetChannelSecrets():
                return self._channel_secrets(request, peer)
            case CheckCertificates():
                return self._check(request, peer)
            case Renew() | CertifyDatabase():
                return self._renew(request, peer)

    def _preview_join(self, request: PreviewJoin, peer: Requester) -> JoinOffer:
        token = self._authenticate_token(request.credential)
        spec, source = self._spec()
        tunnel = self._tunnel()
        real_spec = tunnel_peers.with_real_addresses(spec, tunnel)
        node = request.node or token.node or self._node_by_address(real_spec, request, token)
        self._require_token_fits_node(spec, token, node, request.witness)
        return JoinOffer(
            node=node,
            witness=spec.nodes[node].witness,
            configuration=source,
            rejoining=self._was_set_up_before(node),
            tunnel=tunnel if tunnel and tunnel.contains(spec.nodes[node].address) else msgspec.UNSET,
        )

    def _tunnel(self) -> Tunnel | None:
        """Return this node's list of the tunnel's machines with the latest arrivals, or None if there is no tunnel."""
        try:
            own = tunnel_peers.load(self._cluster_file.parent / tunnel_peers.PEERS_FILE)
            arrivals = tunnel_peers.load(self._store.folder / tunnel_peers.ARRIVALS_FILE)
        except SetupError as error:
            raise EnrolmentRefused(f"the first node's {error.reason}", error.hint) from error
        return own.merged_with(arrivals) if own and arrivals else own

    def _required_tunnel(self) -> Tunnel:
        tunnel = self._tunnel()
        if tunnel is None:
            raise EnrolmentRefused("hamail has set up no tunnel in this cluster")
        return tunnel

    def _enter_tunnel(self, request: EnterTunnel, peer: Requester) -> TunnelPeers:
        token = self._authenticate_token(request.credential)
        if token.used_by:
            raise token.refusal_as_used()
        spec, _ = self._spec()
        node = request.node
        self._require_token_fits_node(spec, token, node, token.witness)
        tunnel = self._required_tunnel()
        known = tunnel.peers.get(node, Peer(address="", endpoint=""))
        is_same_place = known.endpoint in (peer.host, *request.addresses)
        revocation = self._store.state.revoked.get(node)
        revoked_below = revocation.below if revocation else 0
        # A new key shuts the old machine out, which may be serving mail.
        if node in self._store.state.joined and known.key and known.since >= revoked_below and not is_same_place:
            raise EnrolmentRefused(
                f"{node} is the machine at {known.endpoint}, which this one would shut out of the tunnel",
                f"If that machine is gone, run on the first node: hamailctl pki revoke {node}. Then make a new token",
            )
        entry = Peer(
            address=spec.nodes[node].address,
            endpoint=known.endpoint if is_same_place else peer.host.partition("%")[0],
            key=request.key,
            since=max(int(self._wall().timestamp()), revoked_below, known.since + 1),
        )
        tunnel = tunnel.with_peer(node, entry)
        self._audit.append("entered the tunnel", node=node, host=peer.host, token=token.id, key=request.key)
        tunnel_peers.save(self._store.folder / tunnel_peers.ARRIVALS_FILE, tunnel)
        members = {name: member for name, member in tunnel.peers.items() if name in spec.nodes}
        return TunnelPeers(tunnel=Tunnel(network=tunnel.network, peers=members))

    def _was_set_up_before(self, node: NodeName) -> bool:
        """True if the node is recorded as having joined, or has a revoked certificate.

        The second test is needed because a CA restored from an old backup may have no record of the join.
        """
        return node in self._store.state.joined or node in self._store.state.revoked

    def _mail_folders(self, token: OpenToken) -> MailFolders:
        if token.witness:
            return MailFolders()
        try:
            return MAIL_FOLDERS.read(self._cluster_file.with_name(MAIL_FOLDERS_FILE)) or MailFolders()
        except (OSError, UnusableRecord) as error:
            raise EnrolmentRefused(f"the first node's list of mail folders cannot be used: {error}") from error

    def _join(self, request: Join, peer: Requester) -> JoinAccepted:
        token = self._authenticate_token(request.credential)
        spec, source = self._spec()
        self._require_token_fits_node(spec, token, request.node, request.witness)
        try:
            key = verified_key_from_request(request.request, spec.name, request.node)
        except PkiError as error:
            raise EnrolmentRefused(
                str(error), "Nothing was issued. Try again: the token is still valid.", slow=True
            ) from error
        secrets = self._secrets(spec, request.node)
        secrets |= {str(SECRETS_FOLDER / name): text for name, text in _read_offered(self._offers.all()).items()}
        self._tokens.use(token, request.node, request.request)
        self._tokens.invalidate_for_node(request.node, self._now_ns(), except_for=[token.id, token.replaces])
        certificate = self._store.certify(request.node, key, days=NODE_DAYS)
        self._audit.append(
            "issued",
            node=request.node,
            host=peer.host,
            token=token.id,
            serial=f"{certificate.serial_number:x}",
            secrets=", ".join(sorted(secrets)),
        )
        self._offers.close(request.node, self._offers.all())
        return JoinAccepted(
            certificate=public_pem(certificate).decode(),
            authorities=self._store.bundle(),
            configuration=source,
            rejoining=self._was_set_up_before(request.node),
            secrets=secrets,
        )

    def _authenticate_token(self, credential: Credential) -> OpenToken:
        return self._tokens.authenticate(credential.id, credential.secret, self._now_ns())

    @staticmethod
    def _node_by_address(spec: ClusterSpec, request: PreviewJoin, token: OpenToken) -> NodeName:
        addresses = {parse_ip(address) for address in request.addresses[:ADDRESSES_MAX]} - {None}
        matching_nodes = [name for name, node in sorted(spec.nodes.items()) if parse_ip(node.address) in addresses]
        if len(matching_nodes) == 1:
            return matching_nodes[0]
        nodes_with_role = [
            f"{node.name} {node.address}" for node in spec.nodes.values() if node.witness == token.witness
        ]
        addresses_text = ", ".join(sorted(str(address) for address in addresses)) or "none"
        raise EnrolmentRefused(
            f"none of the addresses of this machine ({addresses_text}) belongs to a node in the configuration"
            if not matching_nodes
            else f"the addresses of this machine belong to several nodes: {', '.join(matching_nodes)}",
            f"The configuration has {', '.join(nodes_with_role)}. Choose one: hamailctl join TOKEN --node NAME",
        )

    def _require_token_fits_node(self, spec: ClusterSpec, token: OpenToken, node: NodeName, witness: bool) -> None:
        if node not in spec.nodes:
            raise EnrolmentRefused(
                f"no node is called {node[:40]!r}{did_you_mean(node[:255], spec.nodes)}",
                f"Nodes: {', '.join(sorted(spec.nodes))}",
            )
        if token.node and node != token.node:
            raise EnrolmentRefused(
                f"this token is for {token.node}, not for {node}", "On the first node: hamailctl token create"
            )
        if not token.node and node in self._store.state.joined:
            raise EnrolmentRefused(
                f"{node} is already a node: to set it up again, you need a token for it",
                f"On the first node: hamailctl token create --node {node}",
            )
        if spec.nodes[node].witness != token.witness:
            kind = "the witness" if token.witness else "a mail server"
            flag = " --witness" if spec.nodes[node].witness else ""
            raise EnrolmentRefused(
                f"this token is for {kind}, and {node} is not", f"On the first node: hamailctl token create{flag}"
            )
        if witness != token.witness:
            word = "is" if token.witness else "is not"
            hint = f"hamailctl join TOKEN{' --witness' if token.witness else ''}"
            raise EnrolmentRefused(f"{node} {word} a witness", f"Choose this machine's role: {hint}")

    @staticmethod
    def _secrets(spec: ClusterSpec, node: NodeName) -> dict[str, str]:
        """Return the secret files that the node needs for fencing, for its groups' resources and for notifications."""
        files = {
            file
            for device in spec.fencing.values()
            for target in device.targets
            if node in spec.fence_executors(device, target)
            for file in device.secret_files.values()
        }
        resources = [resource for group in spec.groups.values() if node in group.nodes for resource in group.resources]
        for resource in filter(has_own_agent, resources):
            resource_files = [resource.parameters.get(key) for key in ("credentials_file", "probe_password_file")]
            if is_mirror(resource):
                resource_files = [drbd_secret_file(resource.parameters.get("resource", ""))]
            elif is_backup(resource):
                resource_files = [str(SECRETS_FOLDER / backup_secret_name(resource.name))]
            files |= {file for file in resource_files if file and Path(file).exists()}
        channels = spec.notify.channels.values() if spec.notify else ()
        files |= {file for channel in channels for file in secret_files(channel).values() if Path(file).exists()}
        contents = {}
        for file in sorted(files):
            path = Path(file)
            if path.parent != SECRETS_FOLDER:
                continue  # Files outside SECRETS_FOLDER are not sent. The administrator must copy them to the node.
            try:
                with path.open("rb") as stream:
                    contents[file] = stream.read(SECRET_FILE_BYTES_MAX).decode()
            except (OSError, UnicodeDecodeError) as error:
                why = error.strerror if isinstance(error, OSError) else "is not text"
                raise EnrolmentRefused(
                    f"{file}, which {node} needs, cannot be read on the first node: {why}"
                ) from error
        return contents

    def _channel_secrets(self, request: GetChannelSecrets, peer: Requester) -> ChannelSecrets:
        node = self._authenticate_node(peer)
        self._offers.close(node, request.stored)
        secrets = _read_offered(self._offers.open_for(node))
        if secrets:
            self._audit.append("secrets sent", node=node, host=peer.host, secrets=", ".join(secrets))
        return ChannelSecrets(secrets=secrets)

    def _check(self, request: CheckCertificates, peer: Requester) -> CertificateInstructions:
        """Record a node's report, advance any replacement of the CA, and answer whether the node must renew."""
        node = self._authenticate_node(peer)
        certificate = peer.certificate
        assert certificate is not None
        signer_fingerprint = next(
            (fingerprint(ca) for ca in self._store.trusted_certificates() if _is_signed_by(certificate, ca)), ""
        )
        self._store.record_report(
            node,
            NodeCertificateReport(
                trusts=tuple(request.trusts[:8]),
                certified_by=signer_fingerprint,
                expires=certificate.not_valid_after_utc.isoformat(),
                at=self._wall().isoformat(timespec="seconds"),
            ),
        )
        spec, _ = self._spec()
        if step := self._store.advance_rotation(tuple(sorted(spec.nodes))):
            self._audit.append("authority", step=step)
        state = self._store.state
        outdated = False  # True if the CA is being replaced, and the old one has signed this certificate.
        if state.phase is RotationPhase.CHANGING:
            outdated = signer_fingerprint != fingerprint(self._store.authority().certificate)
        expires_soon = certificate.not_valid_after_utc - self._wall() < timedelta(days=RENEW_DAYS)
        return CertificateInstructions(
            authorities=self._store.bundle(), renew=outdated or expires_soon, phase=state.phase
        )

    def _renew(self, request: Renew | CertifyDatabase, peer: Requester) -> Renewed:
        node = self._authenticate_node(peer)
        state = self._store.state
        try:
            key = verified_key_from_request(request.request, state.cluster, node)
        except PkiError as error:
            raise EnrolmentRefused(str(error), slow=True) from error
        if isinstance(request, Renew):
            what = "renewed"
            certificate = self._store.certify(node, key, days=NODE_DAYS)
        else:
            assert peer.certificate is not None
            what = "issued for databases"
            certificate = sign_database_certificate(self._store.authority(), node, key, peer.certificate)
        self._audit.append(what, node=node, host=peer.host, serial=f"{certificate.serial_number:x}")
        return Renewed(certificate=public_pem(certificate).decode(), authorities=self._store.bundle())

    def _authenticate_node(self, peer: Requester) -> NodeName:
        if not peer.node:
            raise EnrolmentRefused("this request needs a node certificate", slow=True)
        # Check that a currently trusted CA has signed the client's certificate. The TLS handshake is not enough,
        # because it used the CAs that were trusted when the connection began.
        if not any(_is_signed_by(peer.certificate, ca) for ca in self._store.trusted_certificates()):
            raise EnrolmentRefused(f"the CA that issued the certificate of {peer.node} is no longer trusted", slow=True)
        spec, _ = self._spec()
        if peer.node not in spec.nodes:
            hint = "If it is one, update the CA's list of nodes. On the node with the CA: hamailctl pki renew"
            raise EnrolmentRefused(f"{peer.node} is not a node of cluster {spec.name} any more", hint)
        self._require_current_certificate(peer)
        return peer.node

    def _require_current_certificate(self, peer: Requester) -> None:
        """Refuse a client certificate that was revoked, or that a newer certificate has replaced.

        So a stolen key works only until the real node renews its certificate. If the thief renews first, the real node
        is refused, which exposes the theft.
        """
        assert peer.certificate is not None
        node = peer.node
        serial = peer.certificate.serial_number
        status = self._store.record_presented(node, serial, peer.host)
        if status is CertificateStatus.REVOKED:
            raise EnrolmentRefused(
                f"this certificate of {node} ({serial:x}) was revoked",
                f"For a new one, run on the node with the CA: hamailctl token create --node {node}",
                slow=True,
                alarm=f"someone uses a revoked certificate of {node}",
            )
        if status is CertificateStatus.OLD:
            raise EnrolmentRefused(
                f"this is an old certificate of {node} ({serial:x}): it has been replaced",
                f"Was {node} restored from a backup? Then it needs a new one. On the node with the CA:"
                f" hamailctl token create --node {node}. If not, its key was copied: hamailctl pki revoke {node}",
                slow=True,
                alarm=f"someone uses an old certificate of {node}",
            )

    def _spec(self) -> tuple[ClusterSpec, str]:
        try:
            return load_cluster(self._cluster_file)
        except ConfigError as error:
            raise EnrolmentRefused(
                f"the first node's {self._cluster_file} cannot be used: {error.problems[0]}",
                f"There: hamailctl config check {shell_words(self._cluster_file)}",
            ) from error


def _read_offered(names: list[str]) -> dict[str, str]:
    files = [SECRETS_FOLDER / name for name in names]
    return {file.name: file.read_bytes().decode(errors="replace") for file in files if file.exists()}


def _is_signed_by(certificate: x509.Certificate | None, authority: x509.Certificate) -> bool:
    if certificate is None:
        return False
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _token_id(request: Request) -> str:
    return request.credential.id if isinstance(request, PreviewJoin | GetMailFolders | EnterTunnel | Join) else ""
