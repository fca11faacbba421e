"""Manages the SSH key in a mail server's join token: the first server admits it, and a joining machine logs in.

With this key, the joining machine fetches the first server's settings. Only the token has the private half. The issuer
(the service that hands out certificates) never receives it, and so cannot log in this way.
"""

import base64
import re
import secrets
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.ssh import commands, keys, single
from hamail.admin.sync import peers
from hamail.admin.tunnel import wireguard
from hamail.config.toml_reader import parse_ip
from hamail.core.model.cluster_spec import NodeSpec
from hamail.entry_points import EntryPoint
from hamail.pki.enrolment.tokens import SSH_SEED_BYTES, OpenToken, Token
from hamail.services.base.setup_host import Machine
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.programs import NotInstalled

COMMENT = peers.JOIN_COMMENT
HOST_ALIAS = "hamail-first"
# The two kinds of token. A printed one may have been seen by others, and is exchanged for a private one.
PRINTED = "printed"
PRIVATE = "private"


class NotAdmitted(SetupError):
    """The login has failed, as opposed to the request."""


def admit(machine: Machine, token: Token, kind: str, nodes: Sequence[NodeSpec], valid_ms: int) -> Token:
    """Add a new key to root's authorized_keys, and return the token with that key.

    The key works only from the addresses of these nodes. Without an SSH server, the token is returned unchanged.
    """
    addresses = [str(address) for node in nodes if (address := parse_ip(node.address))]
    if not addresses or not machine.path(str(keys.HOST_KEY)).exists():
        return token
    seed = secrets.token_bytes(SSH_SEED_BYTES)
    command = EntryPoint.BUILD_SERVER.installed(token.id.hex(), kind, *(node.name for node in nodes))
    public_key = keys.public_key_of(keys.private_key_from(seed))
    line = keys.authorized_line(public_key, command=" ".join(command), comment=COMMENT + token.id.hex())
    end = datetime.now(UTC) + timedelta(milliseconds=valid_ms)
    line = f'from="{",".join(addresses)}",expiry-time="{end:%Y%m%d%H%M%S}Z",{line}'
    if not _is_one_plain_line(command, addresses):
        raise SetupError("a node's name or address cannot be written into root's authorized_keys")
    try:
        keys.replace_lines(machine.path(keys.AUTHORIZED_KEYS), f" {COMMENT}{token.id.hex()}$", line)
    except OSError:
        return token  # The file may be immutable on purpose. A server that was prepared by hand can still join.
    return replace(token, ssh_seed=seed, host_key=base64.b64decode(peers.host_key(machine)))


def _is_one_plain_line(command: list[str], addresses: list[str]) -> bool:
    """True if no word has a space, a quote or another special character.

    Names and addresses may come from hamaild, which must not be able to add a command or a key.
    """
    return all(re.fullmatch(r"[\w./:-]+", word, re.ASCII) for word in (*command, *addresses))


def withdraw_keys(machine: Machine, *, except_for: Sequence[OpenToken] = ()) -> None:
    """Remove the tokens' keys from root's authorized_keys, except those of the given tokens.

    Errors are ignored. A key that stays is useless, because its forced command needs an open token.
    """
    kept = "|".join(token.id for token in except_for)
    with suppress(OSError):
        # A key's line ends with COMMENT and its token's ID. The pattern matches those with any other ID than the kept
        # ones.
        keys.replace_lines(machine.path(keys.AUTHORIZED_KEYS), rf" {COMMENT}(?!({kept})$)\w+$")


def host_of(machine: Machine, token: Token) -> str:
    """Return the address of the server that has made the token. In hamail's tunnel, the key works only through that."""
    tunnel = wireguard.saved_tunnel(machine)
    return tunnel.address_of(token.host) if tunnel else token.host


def send(machine: Machine, token: Token, own_address: str, request: bytes) -> bytes:
    """Send a request to the server that has made the token, and return the answer. Raises HamailError."""
    options = [f"BindAddress={own_address}"] if str(parse_ip(own_address)) in machine.addresses() else []
    with tempfile.TemporaryDirectory(prefix="hamail-join-") as folder:
        key = Path(folder, "key")
        write_atomically(RealDisk(), key, keys.private_key_from(token.ssh_seed).encode(), mode=0o600, durable=False)
        known_hosts = Path(folder, "known_hosts")
        known_hosts.write_text(f"{HOST_ALIAS} ssh-ed25519 {base64.b64encode(token.host_key).decode()}\n")
        command = commands.with_key(
            host_of(machine, token), key=key, known_hosts=known_hosts, host_alias=HOST_ALIAS, options=options
        )
        try:
            return single.exchange([*command, "false"], request)
        except NotInstalled:
            raise SetupError("building this server needs SSH", "Install it: apt install openssh-server") from None
        except SetupError as error:
            raise NotAdmitted(
                f"{token.host} does not admit the token over SSH: {error.reason}",
                f"The token must be open, and root must be allowed to log in there with a key from {own_address} "
                "(PermitRootLogin forced-commands-only is enough). Set an unusual port in /root/.ssh/config",
            ) from None
