"""The messages between the issuer and its clients, and the names in their certificates.

Each connection carries one request and one answer, each a JSON object on a single line.

The issuer is the service on the node with the CA that hands out certificates to joining and renewing nodes.
"""

import re

from cryptography import x509
from msgspec import UNSET, Struct, UnsetType

from hamail.core.model.base import CERTIFICATE_URI, ISSUER_URI, NAME_PATTERN, NodeName
from hamail.pki.enrolment.tunnel_peers import PublicKey, Tunnel
from hamail.system.stored_records import EssentialRecord

# The size limit of a message. An answer may hold the whole configuration, or a symlink for each system user.
LINE_BYTES_MAX = 8 << 20
REQUEST_BYTES_MAX = 16 << 10
DEFAULT_PORT = 7462
UNKNOWN_REQUEST = "unknown request; do both nodes run the same version of hamail?"
# The file that describes the mail folders for joining mail servers. It is in the same folder as cluster.toml.
MAIL_FOLDERS_FILE = "mail-folders.json"


def drbd_secret_file(resource: str) -> str:
    """Return the file in which `init` stores the shared secret that authenticates the two ends of a DRBD resource."""
    return f"/etc/hamail/secrets/drbd.{resource}"


class _Message(Struct, frozen=True, kw_only=True, tag_field="ask", forbid_unknown_fields=True):
    pass


class GetAuthorities(_Message, frozen=True, tag="authority"):
    """Asks for the public CA certificates. The client trusts only the one that matches its join token's fingerprint."""


class Credential(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The id and secret of a token. They are sent only to a server that has proved to be the issuer."""

    id: str
    secret: str

    def __repr__(self) -> str:
        return f"Credential({self.id})"


class PreviewJoin(_Message, frozen=True, tag="look"):
    """Asks which node the client would become if it joined. This request does not use up the join token.

    If `node` is empty, the issuer finds the node by the client's IP addresses in `addresses`.
    """

    credential: Credential
    addresses: tuple[str, ...]
    node: NodeName = ""
    witness: bool = False


class GetMailFolders(_Message, frozen=True, tag="folders"):
    """Asks which mail folders and accounts a joining mail server must have in common with the cluster's first node.

    This request does not use up the join token.
    """

    credential: Credential


class Join(_Message, frozen=True, tag="join"):
    """Asks for a certificate for a joining node. This uses up the token."""

    credential: Credential
    node: NodeName
    request: str  # The certificate signing request, as PEM.
    witness: bool = False


class Joined(_Message, frozen=True, tag="joined"):
    """Reports that a node has completed its set-up. The node authenticates with its new certificate."""


class CheckCertificates(_Message, frozen=True, tag="check"):
    """Asks which CAs the node should trust, and whether the node should renew its certificate.

    `trusts` has the fingerprints of the CAs that the node trusts now.
    """

    trusts: tuple[str, ...]


class Renew(_Message, frozen=True, tag="renew"):
    """Asks for a new certificate for the authenticated node."""

    request: str  # The certificate signing request, as PEM.


class CertifyDatabase(_Message, frozen=True, tag="database"):
    """Asks for a certificate for the databases of the authenticated node."""

    request: str  # The certificate signing request, as PEM.


class GetChannelSecrets(_Message, frozen=True, tag="channels"):
    """Asks for the secrets that are on offer to the authenticated node. The offers of those in `stored` end."""

    stored: tuple[str, ...] = ()


class EnterTunnel(_Message, frozen=True, tag="enter"):
    """Adds a joining machine's public key to the WireGuard tunnel. This request does not use up the join token."""

    credential: Credential
    node: NodeName
    key: PublicKey
    addresses: tuple[str, ...]


class GetTunnel(_Message, frozen=True, tag="tunnel"):
    """Asks for the tunnel's machines and their keys. The node authenticates with its certificate."""


Request = (
    GetChannelSecrets
    | EnterTunnel
    | GetTunnel
    | GetAuthorities
    | PreviewJoin
    | GetMailFolders
    | Join
    | Joined
    | CheckCertificates
    | Renew
    | CertifyDatabase
)


class _Answer(Struct, frozen=True, kw_only=True, tag_field="answer", forbid_unknown_fields=True):
    pass


class Authorities(_Answer, frozen=True, tag="authority"):
    """The certificates of the trusted CAs, as PEM."""

    certificates: str


class JoinOffer(_Answer, frozen=True, tag="offer"):
    """Names the node that the client would become by joining. `rejoining` means that this node has lost its disk."""

    node: NodeName
    witness: bool
    configuration: str  # The text of cluster.toml.
    rejoining: bool
    tunnel: Tunnel | UnsetType = UNSET  # The WireGuard tunnel that the node must enter first.


class TunnelPeers(_Answer, frozen=True, tag="tunnel"):
    tunnel: Tunnel


class MailLink(Struct, frozen=True, array_like=True):
    """A symbolic link into the mail storage, which a joining mail server must create too."""

    target: str
    # The owner, group and mode of the folder that holds the symbolic link. They are used if the joining node must
    # create that folder.
    parent_uid: int
    parent_gid: int
    parent_mode: int


class MailFolders(_Answer, frozen=True, tag="folders", omit_defaults=True):
    """The mail folders and accounts that a joining mail server must copy from the cluster's first node.

    `links` has the symlinks into the mail storage, keyed by path. `users` and `groups` have the ids that own mail.
    """

    links: dict[str, MailLink] = {}
    users: dict[str, int] = {}
    groups: dict[str, int] = {}
    disk_bytes: int = 0  # The minimum size of a disk that DRBD mirrors.


MAIL_FOLDERS = EssentialRecord(MailFolders, "Copy it from another mail server")


class JoinAccepted(_Answer, frozen=True, tag="welcome"):
    """The answer to a successful `Join` request.

    `secrets` maps the path of each secret file that the node needs, such as a fencing password, to the file's content.
    """

    certificate: str
    authorities: str
    configuration: str
    rejoining: bool
    secrets: dict[str, str] = {}

    def __repr__(self) -> str:
        return f"Welcome(secrets of {sorted(self.secrets)})"


class CertificateInstructions(_Answer, frozen=True, tag="orders"):
    """Lists the CAs that a node must trust, and whether it must request a new certificate now."""

    authorities: str
    renew: bool
    phase: str


class Renewed(_Answer, frozen=True, tag="renewed"):
    """A new certificate, and the certificates of the trusted CAs, as PEM."""

    certificate: str
    authorities: str


class ChannelSecrets(_Answer, frozen=True, tag="channels"):
    """The secrets of notification channels that are on offer to the node."""

    secrets: dict[str, str]  # By the names of their files.

    def __repr__(self) -> str:
        return f"ChannelSecrets({sorted(self.secrets)})"


class Acknowledged(_Answer, frozen=True, tag="noted"):
    pass


class Refused(_Answer, frozen=True, tag="refused"):
    reason: str
    hint: str = ""


Answer = (
    Authorities
    | JoinOffer
    | TunnelPeers
    | MailFolders
    | JoinAccepted
    | CertificateInstructions
    | Renewed
    | Acknowledged
    | ChannelSecrets
    | Refused
)


def uri_of(certificate: x509.Certificate) -> str:
    """Return the certificate's only alternative name, or "" if it has none, several, or one that is not a URI."""
    try:
        names = list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except (x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType, ValueError):
        return ""
    return names[0].value if len(names) == 1 and isinstance(names[0], x509.UniformResourceIdentifier) else ""


def node_of(certificate: x509.Certificate, cluster: str) -> NodeName:
    """Return the name of the node that the certificate is for, or "" if it is not for a node of this cluster.

    The certificate's signature is not verified here. The TLS handshake does that.
    """
    pattern = CERTIFICATE_URI.format(cluster=re.escape(cluster), node=f"({NAME_PATTERN})")
    match = re.fullmatch(pattern, uri_of(certificate))
    return match[1] if match else ""


def is_issuer(certificate: x509.Certificate, cluster: str) -> bool:
    return uri_of(certificate) == ISSUER_URI.format(cluster=cluster)
