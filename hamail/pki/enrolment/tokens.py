"""Join tokens, with which a new machine proves that it may become a node, and the store of those that are valid.

A token's text contains the issuer's address, the fingerprint of the CA, and a secret that can be used once.
A mail server's token can also contain an SSH key, with which `join` copies the first server. The issuer never gets it.
"""

import base64
import hashlib
import hmac
import re
import secrets
from collections.abc import Container
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.core.model.base import NAME_PATTERN, NodeName
from hamail.pki.authority import PkiError
from hamail.system.errors import HamailError
from hamail.system.stored_records import RebuildableRecord

PREFIX = "hamail1."
TOKEN_CHARACTERS_MAX = 800
SECRET_BYTES = 20
ID_BYTES = 6
# The length of a token's checksum, which detects a truncated or mistyped token. It reveals nothing to an attacker.
CHECK_BYTES = 4
FINGERPRINT_BYTES = 32
SSH_SEED_BYTES = 32


class Token(Struct, frozen=True, kw_only=True, array_like=True, forbid_unknown_fields=True):
    """A decoded join token. `fingerprint`, the SHA-256 of the CA's certificate, identifies the real issuer."""

    cluster: str
    host: str
    port: int
    fingerprint: bytes
    id: bytes
    secret: bytes
    ssh_seed: bytes = b""  # A private Ed25519 key.
    host_key: bytes = b""  # The public key of the first server's sshd.

    def __repr__(self) -> str:
        """Leave out the secret, so that it is never printed by accident."""
        return f"Token({self.cluster!r}, {self.host!r}, {self.port}, id={self.id.hex()})"


def encode_token(token: Token) -> str:
    """Return the token as text. Without an SSH key, the text has the form that all versions can read."""
    fields = msgspec.structs.astuple(token)
    if not token.ssh_seed:
        fields = fields[:-2]  # This leaves out `ssh_seed` and `host_key`.
    body = msgspec.msgpack.encode(fields)
    return PREFIX + base64.urlsafe_b64encode(body + _checksum(body)).decode().rstrip("=")


def decode_token(text: str) -> Token:
    """Decode a token. Raises PkiError, whose message never repeats the text because it may hold a secret."""
    text = "".join(text.split())  # Remove all whitespace, because terminals and mail programs break long lines.
    if not text.startswith(PREFIX):
        raise PkiError(f"this is not a join token: it does not begin with {PREFIX}")
    if len(text) > TOKEN_CHARACTERS_MAX:
        raise PkiError("this is not a join token: it is too long")
    raw = text[len(PREFIX) :]
    if not re.fullmatch(r"[A-Za-z0-9_-]*", raw):
        raise PkiError("the join token contains an invalid character: copy the whole token again")
    try:
        data = base64.urlsafe_b64decode(raw + "=" * (-len(raw) % 4))
    except ValueError as error:
        raise PkiError("the join token is incomplete: copy the whole token again") from error
    body = data[:-CHECK_BYTES]
    checksum = data[-CHECK_BYTES:]
    if _checksum(body) != checksum:
        raise PkiError("the join token is incomplete: copy the whole token again")
    try:
        token = msgspec.msgpack.decode(body, type=Token)
    except msgspec.MsgspecError as error:
        raise PkiError("the join token is from another version of hamail") from error
    sizes = (len(token.fingerprint), len(token.id), len(token.secret))
    has_valid_address = re.fullmatch(NAME_PATTERN, token.cluster) and 0 < token.port < 65_536 and token.host
    has_whole_key = len(token.ssh_seed) == (SSH_SEED_BYTES if token.host_key else 0)
    if sizes != (FINGERPRINT_BYTES, ID_BYTES, SECRET_BYTES) or not has_valid_address or not has_whole_key:
        raise PkiError("the join token is from another version of hamail")
    return token


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(b"hamail join token" + body).digest()[:CHECK_BYTES]


# The folder that stores the valid join tokens. It belongs to root, and is in /run so that no token survives a reboot.
# Tokens expire by CLOCK_BOOTTIME, so setting the clock does not affect them. Only a hash of each token's secret is
# stored.

FOLDER = Path("/run/hamail-issuer")
OPEN_MAX = 16  # The most unused tokens that may exist at a time.
WRONG_SECRETS_MAX = 5  # A token becomes invalid after this many attempts with a wrong secret.
_ID = re.compile(rf"[0-9a-f]{{{2 * ID_BYTES}}}")


class TokenRefused(HamailError):
    """A join token was refused.

    The message is sent to the client, so it must not reveal anything that the token's holder does not already know.
    """


class OpenToken(Struct, frozen=True, kw_only=True):
    """The stored record of a join token. If `node` is empty, any node with the token's role may use the token."""

    id: str
    secret_hash: str
    witness: bool
    node: NodeName = ""
    expires_ns: int  # The expiry time on CLOCK_BOOTTIME.
    wrong: int = 0  # The number of attempts with a wrong secret.
    used_by: NodeName = ""
    # The hash of the certificate request that the token was used for, or "" while it is unused.
    used_for: str = ""
    used_at: str = ""  # For display. Released versions do not record it.
    replaces: str = ""  # The ID of the token that was exchanged for this one.

    def refusal_as_used(self) -> TokenRefused:
        """Return the error for a second use of the token.

        It gives the time of the first use, because somebody else may have been faster, and the node's name alone would
        not show that.
        """
        node = self.used_by
        when = f"That was at {self.used_at}. " if self.used_at else ""
        return TokenRefused(
            f"this token was already used by {node}",
            f"{when}If it was somebody else, first run on the node with the CA: "
            f"hamailctl pki revoke {node} --reason stolen. For a new token: hamailctl token create --node {node}",
        )

    def left_s(self, now_ns: int) -> int:
        return max(0, (self.expires_ns - now_ns) // 1_000_000_000)


_TOKEN = RebuildableRecord(OpenToken, durable=False)  # A damaged token admits nobody.


class TokenStore:
    """Stores the valid join tokens in a folder. All methods may raise OSError."""

    def __init__(self, folder: Path = FOLDER) -> None:
        self.folder = folder

    def open(
        self, *, node: NodeName, witness: bool, expires_ns: int, now_ns: int, replaces: str = ""
    ) -> tuple[bytes, bytes]:
        """Create a join token, and return its id and its secret. Only a hash of the secret is stored.

        A token for a node closes that node's other tokens. Only the used one that it `replaces` stays, so that the
        next machine with it learns of that use. Raises TokenRefused if there are too many unused tokens.
        """
        if node:
            self.invalidate_for_node(node, now_ns, except_for=[replaces])
        if sum(not token.used_by for token in self.all(now_ns)) >= OPEN_MAX:
            raise TokenRefused(f"{OPEN_MAX} tokens are already open; close them first: hamailctl token close --all")
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        token_id = secrets.token_bytes(ID_BYTES)
        secret = secrets.token_bytes(SECRET_BYTES)
        token = OpenToken(
            id=token_id.hex(),
            secret_hash=_hash(secret.hex()),
            witness=witness,
            node=node,
            expires_ns=expires_ns,
            replaces=replaces,
        )
        self._save(token)
        return token_id, secret

    def all(self, now_ns: int) -> list[OpenToken]:
        """Return the tokens that have not expired, and delete the others."""
        tokens = []
        for path in sorted(self.folder.glob("*.json")):
            token = self._load(path.stem)
            if token is None or now_ns >= token.expires_ns:
                path.unlink(missing_ok=True)
            else:
                tokens.append(token)
        return tokens

    def close(self, name: str) -> bool:
        """Close a token, and the one for which it was exchanged. Return True if it was open."""
        path = self._path(name)
        if path is None:
            return False
        for other in self.folder.glob("*.json"):
            successor = self._load(other.stem)
            if successor is not None and successor.replaces == name:
                other.unlink(missing_ok=True)
        existed = path.exists()
        path.unlink(missing_ok=True)
        return existed

    def invalidate_for_node(self, node: NodeName, now_ns: int, *, except_for: Container[str] = ()) -> None:
        """Invalidate the tokens that were made for this node or used by it."""
        for token in self.all(now_ns):
            if node in (token.node, token.used_by) and token.id not in except_for:
                self.close(token.id)

    def authenticate(self, name: str, secret: str, now_ns: int) -> OpenToken:
        """Check the secret of the token with the id `name`, and return the token. Raises TokenRefused."""
        token = self._load(name)
        if token is None or now_ns >= token.expires_ns:
            raise TokenRefused("this token is not open: it has expired, was closed, or was made before a restart")
        if not hmac.compare_digest(_hash(secret), token.secret_hash):
            if token.wrong + 1 >= WRONG_SECRETS_MAX:
                self.close(name)
                raise TokenRefused(f"wrong secret for the {WRONG_SECRETS_MAX}th time: the token is closed")
            self._save(msgspec.structs.replace(token, wrong=token.wrong + 1))
            raise TokenRefused("wrong secret")
        return token

    def use(self, token: OpenToken, node: NodeName, request: str) -> None:
        """Use up the token for this certificate request. The same request may be repeated. Raises TokenRefused."""
        if token.used_for and token.used_for != _hash(request):
            raise token.refusal_as_used()
        used_at = token.used_at or f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
        self._save(msgspec.structs.replace(token, used_by=node, used_for=_hash(request), used_at=used_at))

    def _path(self, name: str) -> Path | None:
        return self.folder / f"{name}.json" if _ID.fullmatch(name) else None

    def _load(self, name: str) -> OpenToken | None:
        path = self._path(name)
        return None if path is None else _TOKEN.read(path)

    def _save(self, token: OpenToken) -> None:
        path = self.folder / f"{token.id}.json"
        _TOKEN.write(path, token)


def _hash(text: str) -> str:
    """Return the SHA-256 of the text. A fast hash is safe here, because a secret has 160 random bits."""
    return hashlib.sha256(text.encode()).hexdigest()
