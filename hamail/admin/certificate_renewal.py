"""Renew this node's certificate, its list of trusted CAs, and the TLS key for database replication.

The requests go to the certificate issuer service on the node that holds the CA.

The trusted CAs are in ca.pem, and the code calls their PEM text `authorities`. There are two of them while the CA is
being replaced. hamail-renew.timer runs the renewal regularly, and so does `hamailctl pki renew`.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from msgspec import Struct

from hamail.admin.node_provisioning import CA_FOLDER, ETC, GROUP_READS, FileLayout
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.core.model.base import DATABASE_KEY_FILE, DATABASE_URI, NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.pki.authority import PkiError, new_database_pem, new_request
from hamail.pki.ca_store import CaStore, fingerprint
from hamail.pki.enrolment.client import CertificateAndKey, IssuerClient, IssuerError, client_for_token, find_issuer
from hamail.pki.enrolment.messages import (
    DEFAULT_PORT,
    Acknowledged,
    CertificateInstructions,
    CertifyDatabase,
    CheckCertificates,
    Credential,
    Join,
    JoinAccepted,
    Joined,
    Renew,
    Renewed,
    node_of,
    uri_of,
)
from hamail.pki.enrolment.tokens import Token
from hamail.system import locks
from hamail.system.disk import Owner, RealDisk, write_atomically
from hamail.system.errors import SetupError

# The systemd drop-in folder of the certificate renewal service. Each replicated database puts a file there, so the
# folder shows whether this node replicates a database.
DATABASE_HOOKS = Path("/etc/systemd/system/hamail-renew.service.d")


class RenewalResult(Struct, frozen=True, kw_only=True):
    """What a renewal has changed on this node."""

    trust_changed: bool
    renewed: bool
    phase: str  # The phase of the CA's replacement as the issuer reported it, or "" after a renewal with a token.
    expires: str  # The expiry time in ISO 8601 format.


class CertificateFolder(Struct, frozen=True):
    """The folder of a node's certificates, and the id of the Unix group through which hamaild reads them."""

    folder: Path
    group_id: int

    @property
    def ca_bundle(self) -> Path:
        return self.folder / "ca.pem"

    @property
    def certificate(self) -> Path:
        return self.folder / "node.pem"

    @property
    def database_key(self) -> Path:
        return self.folder / DATABASE_KEY_FILE

    @property
    def legacy_key(self) -> Path:
        """Return the path of node.key, the separate private key file that only a manually created certificate has."""
        return self.folder / "node.key"


def renew(
    own: CertificateFolder, spec: ClusterSpec, node: NodeName, *, force: bool, port: int = DEFAULT_PORT
) -> RenewalResult:
    """Update the trusted CAs, and renew this node's certificate if it is due. hamaild notices the new files.

    A lock allows only one renewal at a time, because two concurrent renewals would get two certificates, and the issuer
    accepts only the later certificate. Raises SetupError, in which case the old certificate stays valid.
    """
    with _renewal_lock(own):
        return _renew(own, spec, node, force=force, port=port)


def renew_with_token(own: CertificateFolder, spec: ClusterSpec, node: NodeName, token: Token) -> RenewalResult:
    """Get a new certificate by presenting a join token instead of the old certificate. Raises SetupError.

    This is for a node whose certificate is revoked, has expired, or was restored from a backup. The node keeps its
    state file and its configuration.
    """
    with _renewal_lock(own):
        key, request = new_request(spec.name, node)
        credential = Credential(id=token.id.hex(), secret=token.secret.hex())
        join = Join(credential=credential, node=node, request=request, witness=spec.nodes[node].witness)
        if token.cluster != spec.name:
            raise SetupError(f"this token is for cluster {token.cluster}, but this node belongs to {spec.name}")
        try:
            accepted = client_for_token(token)(join, JoinAccepted)
        except IssuerError as error:
            raise SetupError(error.reason, error.hint) from error
        certificate = _install_certificate(own, key, accepted.certificate, accepted.authorities, spec.name, node)
        new_identity = CertificateAndKey(pem=key + accepted.certificate)
        # Report to the certificate issuer that this node now uses the new certificate. An error can be ignored, because
        # the node's next request to the issuer has the same effect.
        with contextlib.suppress(IssuerError):
            IssuerClient((token.host, token.port), spec.name, accepted.authorities, new_identity)(
                Joined(), Acknowledged
            )
        # Ignore an error, because the next certificate renewal tries again to renew the database's TLS key.
        with contextlib.suppress(SetupError):
            _renew_database_key(own, spec, node, token.port)
        expires = certificate.not_valid_after_utc.isoformat()
        return RenewalResult(trust_changed=True, renewed=True, phase="", expires=expires)


def _renew(folder: CertificateFolder, spec: ClusterSpec, node: NodeName, *, force: bool, port: int) -> RenewalResult:
    """Ask the issuer which CAs to trust and whether a new certificate is due, and install what has changed."""
    authorities = _read(folder.ca_bundle)
    # Renew the TLS key for database replication before the CheckCertificates request. That request may let the issuer
    # withdraw the old CA, which would invalidate the database's current certificate.
    _renew_database_key(folder, spec, node, port)
    try:
        issuer = _issuer_client(folder, spec, port)
        reply = issuer(CheckCertificates(trusts=_fingerprints(authorities)), CertificateInstructions)
        certificate = load_certificate(folder)
        trust_changed = reply.authorities != authorities
        if trust_changed:
            _require_trusted(certificate, reply.authorities)
            _write(folder, folder.ca_bundle, reply.authorities)
        is_due = reply.renew or force
        if is_due:
            certificate = _request_certificate(folder, issuer, spec.name, node)
            _renew_database_key(folder, spec, node, port)
    except IssuerError as error:
        raise SetupError(error.reason, error.hint) from error
    expires = certificate.not_valid_after_utc.isoformat()
    return RenewalResult(trust_changed=trust_changed, renewed=is_due, phase=reply.phase, expires=expires)


def _issuer_client(folder: CertificateFolder, spec: ClusterSpec, port: int) -> IssuerClient:
    """Return a client for the certificate issuer service, on whichever node it runs. Raises IssuerError."""
    pem = _read(folder.certificate)
    pair = CertificateAndKey(pem=pem if "PRIVATE KEY-----" in pem else _read(folder.legacy_key) + pem)
    addresses = [(spec.nodes[name].address, port) for name in sorted(spec.nodes)]
    return find_issuer(addresses, spec.name, _read(folder.ca_bundle), pair)


def _renew_database_key(folder: CertificateFolder, spec: ClusterSpec, node: NodeName, port: int) -> None:
    """Renew the TLS key for database replication, if this node replicates a database.

    Local files are used to find that out, because `spec` may be the cluster's initial configuration and lack databases
    that were added later.
    """
    if folder.database_key.exists() or any(DATABASE_HOOKS.glob("*.conf")):
        fetch_database_key(folder, spec, node, port)


def fetch_database_key(own: CertificateFolder, spec: ClusterSpec, node: NodeName, port: int = DEFAULT_PORT) -> None:
    """Fetch a new TLS key and certificate for database replication from the issuer. Raises SetupError.

    Do nothing if the existing database certificate was issued for this node's current certificate.
    """
    expected_uri = DATABASE_URI.format(cluster=spec.name, node=node, serial=load_certificate(own).serial_number)
    with contextlib.suppress(SetupError):
        if uri_of(_parse_certificate(_read(own.database_key))) == expected_uri:
            return
    key, request = new_request(spec.name, node)
    try:
        answer = _issuer_client(own, spec, port)(CertifyDatabase(request=request), Renewed)
    except IssuerError as error:
        raise SetupError(error.reason, error.hint) from error
    _write(own, own.database_key, key + answer.certificate)


def provide_database_key(spec: ClusterSpec | None = None) -> None:
    """Create a separate TLS key for database replication, so that a new database does not get the node's private key.

    Errors are ignored, because replication also works without a separate key. The next certificate renewal and
    `hamailctl doctor` deal with a missing key.
    """
    with contextlib.suppress(ConfigError, PkiError, SetupError):
        node = load_node(ETC / "node.toml")
        own = CertificateFolder(node.certificates, FileLayout().group_id)
        ca_store = CaStore(CA_FOLDER)
        # The CA is on this node, so sign the key directly. The certificate issuer service may not be running yet during
        # `hamailctl init`.
        if ca_store.exists:
            _write(own, own.database_key, new_database_pem(ca_store.authority(), node.node, load_certificate(own)))
        else:
            fetch_database_key(own, spec or load_cluster(node.cluster_file)[0], node.node)


def load_certificate(own: CertificateFolder) -> x509.Certificate:
    return _parse_certificate(_read(own.certificate))


@contextlib.contextmanager
def _renewal_lock(folder: CertificateFolder) -> Iterator[None]:
    if not folder.folder.is_dir():
        raise SetupError(f"{folder.folder}: cannot be read: it is not a folder")
    try:
        with locks.locked(folder.folder, wait_s=0):
            yield
    except locks.LockBusy as error:
        raise SetupError("another renewal is under way on this node", error.hint, (error.reason,)) from error


def _request_certificate(
    folder: CertificateFolder, issuer: IssuerClient, cluster: str, node: NodeName
) -> x509.Certificate:
    key, request = new_request(cluster, node)
    answer = issuer(Renew(request=request), Renewed)
    return _install_certificate(folder, key, answer.certificate, answer.authorities, cluster, node)


def _install_certificate(
    folder: CertificateFolder, key: str, pem: str, authorities: str, cluster: str, node: NodeName
) -> x509.Certificate:
    """Check that the issuer's certificate `pem` is for this node and this key, and then store it."""
    certificate = _parse_certificate(pem)
    public_key = serialization.load_pem_private_key(key.encode(), None).public_key()
    if node_of(certificate, cluster) != node or certificate.public_key() != public_key:
        raise SetupError(f"the issuer sent a certificate that is not for {node}; the old one stays")
    _require_trusted(certificate, authorities)
    # Update the trusted CAs first, because this node must also accept peers with certificates from a new CA.
    _write(folder, folder.ca_bundle, authorities)
    _write(folder, folder.certificate, key + pem)
    # Delete the separate file of the old private key, so that nobody mistakes it for the current key.
    folder.legacy_key.unlink(missing_ok=True)
    return certificate


def _require_trusted(certificate: x509.Certificate, authorities: str) -> None:
    """Raise SetupError unless a trusted CA issued the certificate. hamaild would not start with an untrusted one."""
    for authority in _parse_ca_bundle(authorities):
        try:
            certificate.verify_directly_issued_by(authority)
        except (ValueError, TypeError, InvalidSignature):
            continue
        return
    raise SetupError("the issuer no longer trusts the CA that certified this node; nothing was changed")


def _parse_ca_bundle(pem: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem.encode())
    except ValueError as error:
        raise SetupError("the CA's certificates cannot be read") from error


def _fingerprints(pem: str) -> tuple[str, ...]:
    return tuple(fingerprint(certificate) for certificate in _parse_ca_bundle(pem))


def _parse_certificate(pem: str) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(pem.encode())
    except ValueError as error:
        raise SetupError("this node's certificate cannot be read") from error


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError as error:
        raise SetupError(f"{path}: cannot be read: {error.strerror}") from error


def _write(folder: CertificateFolder, path: Path, text: str) -> None:
    """Write a file atomically and already with hamaild's Unix group, so that hamaild can read it at any moment."""
    try:
        write_atomically(RealDisk(), path, text.encode(), mode=GROUP_READS, owner=Owner(gid=folder.group_id))
    except OSError as error:
        raise SetupError(f"{path}: cannot be written: {error.strerror}") from error
