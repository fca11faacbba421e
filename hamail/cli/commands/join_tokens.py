"""`hamailctl token` manages the tokens with which machines join the cluster.

The commands `pki`, `node` and `init` also use this module to access the certificate authority (CA).
"""

import os
import sys
import time
from pathlib import Path

import click
from msgspec import Struct

from hamail.admin.setup.migration.joining_server import update_disk_size
from hamail.admin.setup.migration.progress_record import RecordStore
from hamail.api.client import ControlClient, ControlError
from hamail.cli.app import App, ExitCode, format_examples, json_command
from hamail.cli.options import DurationMs
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.state import ClusterState
from hamail.core.wording.render import format_two_units
from hamail.pki.authority import PkiError
from hamail.pki.ca_store import CaStore, fingerprint
from hamail.pki.enrolment.issuer import AuditLog
from hamail.pki.enrolment.messages import DEFAULT_PORT, MAIL_FOLDERS_FILE
from hamail.pki.enrolment.tokens import Token, TokenRefused, TokenStore, decode_token, encode_token
from hamail.services.base.setup_host import Machine
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.text.files import TextError, decode
from hamail.system.text.names import did_you_mean

ISSUER_SOCKET = "hamail-issuer.socket"
CA_FOLDER = Path("/var/lib/hamail-issuer")
CLUSTER_FILE = Path("/etc/hamail/cluster.toml")
NODE_FILE = Path("/etc/hamail/node.toml")
DEFAULT_VALIDITY_MS = 30 * 60_000
VALIDITY_MS_MAX = 24 * 3_600_000
VALIDITY_MS_MIN = 60_000
WAIT_POLL_S = 0.5


class TokenRow(Struct, frozen=True, kw_only=True):
    id: str
    node: NodeName  # The node that may use the token, or "" if any node may.
    witness: bool
    left_s: int
    used_by: NodeName


class TokenDocument(Struct, frozen=True, kw_only=True):
    token: str
    command: str


class TokensDocument(Struct, frozen=True, kw_only=True):
    tokens: tuple[TokenRow, ...]


class TokensClosedDocument(Struct, frozen=True, kw_only=True):
    closed: tuple[str, ...]


@click.group(epilog=format_examples("hamailctl token create", "hamailctl token list"))
def token() -> None:
    """Manage the tokens with which machines join. Each is valid for one machine, once, for a short time. Root only."""


@token.command(epilog=format_examples("hamailctl token create", "hamailctl token create --node n2 --for 10m --wait"))
@click.option("--witness", is_flag=True, help="For a witness.")
@click.option("--node", metavar="NAME", default="", help="For this node only.")
@click.option("--for", "for_ms", type=DurationMs(), default="30m", show_default=True, help="How long it is valid.")
@click.option("--wait", is_flag=True, help="Wait until it is used, or expires.")
@json_command
def create(app: App, witness: bool, node: str, for_ms: int, wait: bool) -> None:
    """Print a new token, and the command that uses it."""
    if not VALIDITY_MS_MIN <= for_ms <= VALIDITY_MS_MAX:
        app.abort(ExitCode.USAGE, "--for: a token is valid for at least 1m and at most 24h")
    spec, me = require_ca_node(app, "so no machine can join through it")
    if node:
        require_node(app, spec, node)
    if node == me:
        app.abort(ExitCode.REFUSED, f"{me} is this machine, which is already a node")
    witness = spec.nodes[node].witness if node else witness
    if witness and not any(n.witness for n in spec.nodes.values()):
        app.abort(ExitCode.REFUSED, "the configuration has no witness")
    text = create_token(app, spec, me, node=node, witness=witness, for_ms=for_ms)
    command = join_command(text, witness)
    app.print_json(TokenDocument(token=text, command=command))
    where = f"On {node} ({spec.nodes[node].address})" if node else "On the other machine"
    app.print(f"{where}, as root, within {format_two_units(for_ms)}:", "bold")
    app.print(f"  {command}")
    if wait:
        _wait_until_token_used(app, text)


@token.command(name="list", epilog=format_examples("hamailctl token list"))
@json_command
def list_command(app: App) -> None:
    """List the valid tokens. Their secrets are not stored."""
    _require_root(app)
    now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    found = TokenStore().all(now_ns)
    rows = (
        TokenRow(id=t.id, node=t.node, witness=t.witness, left_s=t.left_s(now_ns), used_by=t.used_by) for t in found
    )
    app.print_json(TokensDocument(tokens=tuple(rows)))
    for one in found:
        who = one.node or ("the witness" if one.witness else "a mail server")
        state = (
            f"used by {one.used_by}" if one.used_by else f"valid for {format_two_units(one.left_s(now_ns) * 1000)} more"
        )
        app.print(f"{one.id}  for {who}: {state}")
    if not found:
        app.print("No token is open.")


@token.command(epilog=format_examples("hamailctl token close 1f2e3d4c5b6a", "hamailctl token close --all"))
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "every", is_flag=True, help="Close all tokens.")
@json_command
def close(app: App, ids: tuple[str, ...], every: bool) -> None:
    """Revoke tokens before they expire."""
    _require_root(app)
    if not ids and not every:
        app.abort(ExitCode.USAGE, "which one? Give its id, or --all", hint="hamailctl token list")
    tokens = TokenStore()
    known = [one.id for one in tokens.all(time.clock_gettime_ns(time.CLOCK_BOOTTIME))]
    unknown = [name for name in ids if name not in known]
    if unknown:
        app.abort(
            ExitCode.REFUSED, f"no token is called {unknown[0]!r}; nothing was closed", hint="hamailctl token list"
        )
    wanted = known if every else list(ids)
    for name in wanted:
        tokens.close(name)
    app.print_json(TokensClosedDocument(closed=tuple(wanted)))
    app.print(f"Closed: {', '.join(wanted)}" if wanted else "No token was open.")


def join_command(text: str, witness: bool) -> str:
    """Return the `hamailctl join` command line for a token.

    For a mail server, add --apply-mail-settings if hamail has changed the mail settings on the first server.
    """
    applied = CLUSTER_FILE.with_name(MAIL_FOLDERS_FILE).exists()
    return f"hamailctl join {text}" + (" --witness" if witness else " --apply-mail-settings" if applied else "")


def create_token(
    app: App, spec: ClusterSpec, me: str, *, node: str, witness: bool, for_ms: int = DEFAULT_VALIDITY_MS
) -> str:
    """Create a join token with which a new machine contacts this node to join the cluster. Return the token's text."""
    if not witness and RecordStore(CLUSTER_FILE.parent).path.exists():
        app.abort(
            ExitCode.REFUSED,
            "the mail is not on the disk for mail yet, so no second mail server may join",
            hint="Finish the set-up first: hamailctl init",
        )
    now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    try:
        authority = CaStore(CA_FOLDER).authority()
        update_disk_size(Machine(), CLUSTER_FILE.parent, spec)
        expires_ns = now_ns + for_ms * 1_000_000
        name, secret = TokenStore().open(node=node, witness=witness, expires_ns=expires_ns, now_ns=now_ns)
        AuditLog(CA_FOLDER).append(
            "token opened", token=name.hex(), node=node, witness=witness, minutes=for_ms // 60_000
        )
    except (PkiError, OSError, SetupError) as error:
        app.abort(ExitCode.FAILED, f"no token could be created: {error}")
    except TokenRefused as error:
        app.abort(ExitCode.REFUSED, str(error))
    return encode_token(
        Token(
            cluster=spec.name,
            host=spec.nodes[me].address,
            port=DEFAULT_PORT,
            fingerprint=bytes.fromhex(fingerprint(authority.certificate)),
            id=name,
            secret=secret,
        )
    )


def require_ca_node(app: App, consequence: str) -> tuple[ClusterSpec, str]:
    """Exit unless this node has the certificate authority (CA). Otherwise update the CA's records of the nodes.

    Return the cluster's configuration and this node's name.
    """
    _require_root(app)
    if not CaStore(CA_FOLDER).exists:
        app.abort(
            ExitCode.REFUSED,
            f"this node does not have the cluster's certificate authority, {consequence}",
            hint="Run it on the node where hamailctl init was run",
        )
    try:
        sync_ca_with_node_list(app, CLUSTER_FILE, CA_FOLDER)
        spec, _ = load_cluster(CLUSTER_FILE)
        return spec, load_node(NODE_FILE).node
    except (PkiError, OSError) as error:
        app.abort(ExitCode.FAILED, f"the certificate authority could not be updated with the changed nodes: {error}")
    except ConfigError as error:
        app.abort(ExitCode.REFUSED, "the configuration cannot be used", [str(problem) for problem in error.problems])


def require_node(app: App, spec: ClusterSpec, node: str) -> None:
    if node not in spec.nodes:
        known = f"nodes: {', '.join(sorted(spec.nodes))}"
        app.abort(ExitCode.REFUSED, f"no node is called {node!r}{did_you_mean(node, spec.nodes)}", [known])


def _require_root(app: App) -> None:
    if os.geteuid() != 0:
        app.abort(ExitCode.REFUSED, "only root can manage tokens", hint="Run it as root")


def _wait_until_token_used(app: App, text: str) -> None:
    name = decode_token(text).id.hex()
    while True:
        now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        one = next((t for t in TokenStore().all(now_ns) if t.id == name), None)
        if one is None:
            app.abort(ExitCode.FAILED, "the token expired or was closed before it was used")
        if one.used_by:
            app.print(f"{one.used_by} has used it.", "bold green")
            return
        time.sleep(WAIT_POLL_S)


ASK_TIMEOUT_MS = 5000


def state_if_nodes_changed(app: App) -> ClusterState | None:
    """Return the cluster's state if its list of nodes has ever changed. Return None otherwise, or if hamaild is down.

    After such a change, hamailctl (as root) must update cluster.toml, because the service that issues certificates
    reads the list of nodes from that file and cannot query hamaild.
    """
    try:
        state = ControlClient(app.socket, ASK_TIMEOUT_MS).state()
    except ControlError:
        return None
    return state if state.roster.changed else None


def lacks_majority(app: App) -> bool:
    """True if hamaild runs but cannot reach a majority of the nodes.

    In that case, the cluster may have replaced this machine without this machine's knowledge.
    """
    try:
        return not ControlClient(app.socket, ASK_TIMEOUT_MS).status().quorum
    except ControlError:
        return False


def sync_ca_with_node_list(app: App, cluster_file: Path, folder: Path) -> None:
    """Revoke the certificates of removed and replaced nodes, and update cluster.toml.

    This function must run as root on the node with the CA. Raises OSError, PkiError or ControlError.
    """
    state = state_if_nodes_changed(app)
    if state is None:
        return
    keep = CaStore(folder)
    for name, number in sorted(state.roster.retired.items()):
        known = keep.state.revoked.get(name)
        # Skip the name of a removed or replaced node if a voting node has that name again. The name now belongs to a
        # replacement machine, whose certificate must stay valid.
        if name not in state.spec.voters() and (known is None or known.below < number):
            why = "it was replaced" if name in state.spec.nodes else "it was removed"
            TokenStore().invalidate_for_node(name, time.clock_gettime_ns(time.CLOCK_BOOTTIME))
            keep.revoke(name, why, at_least=number)
            AuditLog(folder).append("revoked", node=name, reason=why)
    try:
        outdated = load_cluster(cluster_file)[0].nodes != state.spec.nodes or bool(state.spec.joining)
    except ConfigError:
        outdated = True
    source = app.client.config().config.source.encode()
    if outdated and (before := cluster_file.read_bytes()) != source:
        backup = cluster_file.with_name(f"{cluster_file.name}.before-{state.config.revision}")
        write_atomically(RealDisk(), backup, before, mode=0o644)
        write_atomically(RealDisk(), cluster_file, source, mode=0o644)
        app.print(f"{cluster_file} now has revision {state.config.revision}; the old file is {backup.name}.", "dim")


TOKEN_TEXT_MAX = 4096


def read_token_or_abort(app: App, text: str) -> Token:
    """Parse a join token. If the argument is "-", read the token from standard input.

    Standard input keeps the token secret, whereas all users of a machine can see command lines.
    """
    with app.abort_on(ExitCode.USAGE, PkiError, TextError, hint="On the first node: hamailctl token create"):
        return decode_token(decode(sys.stdin.buffer.read(TOKEN_TEXT_MAX), secret=True) if text == "-" else text)
