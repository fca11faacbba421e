"""`hamailctl token` manages the tokens with which machines join the cluster.

The commands `pki`, `node` and `init` also use this module to access the certificate authority (CA).
"""

import dataclasses
import math
import os
import sys
from pathlib import Path

from msgspec import Struct

from hamail.admin.procedure.context import context_of_this_machine
from hamail.admin.procedure.model import Context
from hamail.admin.setup import ca_node
from hamail.admin.setup.ca_node import CaNode, token_clock_ns
from hamail.admin.setup.create_token import CreateToken
from hamail.api.client import ControlClient
from hamail.cli.app import App, ExitCode
from hamail.cli.procedures import run_procedure, show_plan
from hamail.cli.setup.quiet_terminal import QuietTerminal
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.state import ClusterState
from hamail.core.wording.render import format_two_units
from hamail.pki.authority import PkiError
from hamail.pki.enrolment.tokens import OpenToken, Token, TokenStore, decode_token
from hamail.system.errors import HamailError
from hamail.system.text.files import TextError, decode
from hamail.system.waiting import wait_until

CA_FOLDER = Path("/var/lib/hamail-issuer")
CLUSTER_FILE = Path("/etc/hamail/cluster.toml")
NODE_FILE = Path("/etc/hamail/node.toml")
VALIDITY_MS_MAX = 24 * 3_600_000
VALIDITY_MS_MIN = 60_000
WAIT_POLL_S = 0.5
ASK_TIMEOUT_MS = 5000  # How long to wait for hamaild's list of nodes.
TOKEN_TEXT_MAX = 4096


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


def create(app: App, witness: bool, node: str, for_ms: int, wait: bool, no_build: bool, dry_run: bool) -> None:
    if not VALIDITY_MS_MIN <= for_ms <= VALIDITY_MS_MAX:
        app.abort(ExitCode.USAGE, "--for: a token is valid for at least 1m and at most 24h")
    _require_root(app)

    def make(context: Context) -> CreateToken:
        context = dataclasses.replace(context, console=QuietTerminal(app))
        return CreateToken(context, _this_node(), node=node, witness=witness, valid_ms=for_ms, builds=not no_build)

    if dry_run:
        show_plan(app, make, needs_installation=False)
        app.print_json(TokenDocument(token="", command=""))
        return
    created = run_procedure(app, make, yes=True, needs_installation=False)
    app.print_json(TokenDocument(token=created.text, command=created.command))
    where = f"On {node} ({created.address})" if node else "On the other machine"
    app.print(f"{where}, as root, within {format_two_units(for_ms)}:", "bold")
    app.print(f"  {created.command}")
    if wait:
        _wait_until_token_used(app, created.text)


def list_command(app: App) -> None:
    _require_root(app)
    now_ns = token_clock_ns()
    rows = [
        TokenRow(
            id=open_token.id,
            node=open_token.node,
            witness=open_token.witness,
            left_s=open_token.left_s(now_ns),
            used_by=open_token.used_by,
        )
        for open_token in TokenStore().all(now_ns)
    ]
    app.print_json(TokensDocument(tokens=tuple(rows)))
    for row in rows:
        role = "the witness" if row.witness else "a mail server"
        state = f"used by {row.used_by}" if row.used_by else f"valid for {format_two_units(row.left_s * 1000)} more"
        app.print(f"{row.id}  for {row.node or role}: {state}")
    if not rows:
        app.print("No token is open.")


def close(app: App, ids: tuple[str, ...], every: bool) -> None:
    _require_root(app)
    if not ids and not every:
        app.abort(ExitCode.USAGE, "which one? Give its id, or --all", hint="hamailctl token list")
    tokens = TokenStore()
    open_ids = [open_token.id for open_token in tokens.all(token_clock_ns())]
    unknown = [name for name in ids if name not in open_ids]
    if unknown:
        app.abort(
            ExitCode.REFUSED, f"no token is called {unknown[0]!r}; nothing was closed", hint="hamailctl token list"
        )
    ids_to_close = open_ids if every else list(ids)
    for name in ids_to_close:
        tokens.close(name)
    app.print_json(TokensClosedDocument(closed=tuple(ids_to_close)))
    app.print(f"Closed: {', '.join(ids_to_close)}" if ids_to_close else "No token was open.")


def _this_node() -> CaNode:
    return CaNode(folder=CA_FOLDER, cluster_file=CLUSTER_FILE, node_file=NODE_FILE, tokens=TokenStore())


def join_command(text: str, witness: bool) -> str:
    return _this_node().join_command(text, witness=witness)


def create_token(app: App, spec: ClusterSpec, me: str, *, node: str, witness: bool) -> str:
    """Return a token for a node that has just been added or replaced.

    An error exits as a failure, not as a refusal, because the node has already been changed.
    """
    try:
        machine = context_of_this_machine(app.client, QuietTerminal(app), needs_installation=False).machine
        return _this_node().create_token(machine, spec, me, node=node, witness=witness)
    except (HamailError, OSError) as error:
        hint = f"To try again: hamailctl token create --node {node}"
        app.abort(ExitCode.FAILED, f"no token could be created: {error}", hint=hint)


def require_ca_node(app: App, consequence: str) -> tuple[ClusterSpec, str]:
    """Refuse unless this node has the certificate authority (CA). Otherwise update the CA's records of the nodes.

    Return the cluster's configuration and this node's name.
    """
    _require_root(app)
    ca = _this_node()
    ca.require_ca(consequence)
    try:
        sync_ca_with_node_list(app, CLUSTER_FILE, CA_FOLDER)
    except (PkiError, OSError) as error:
        app.abort(ExitCode.FAILED, f"the certificate authority could not be updated with the changed nodes: {error}")
    return ca.load_spec(), ca.own_name()


def _require_root(app: App) -> None:
    if os.geteuid() != 0:
        app.abort(ExitCode.REFUSED, "only root can manage tokens", hint="Run it as root")


def _wait_until_token_used(app: App, text: str) -> None:
    token_id = decode_token(text).id.hex()

    def find() -> OpenToken | None:
        return next((open_token for open_token in _this_node().open_tokens() if open_token.id == token_id), None)

    def is_used_or_gone() -> bool:
        open_token = find()
        return open_token is None or bool(open_token.used_by)

    wait_until(is_used_or_gone, math.inf, WAIT_POLL_S)  # The token's own expiry ends the wait.
    used = find()
    if used is None:
        app.abort(ExitCode.FAILED, "the token expired or was closed before it was used")
    app.print(f"{used.used_by} has used it.", "bold green")


def state_if_nodes_changed(app: App) -> ClusterState | None:
    return ca_node.state_if_nodes_changed(ControlClient(app.socket, ASK_TIMEOUT_MS))


def sync_ca_with_node_list(app: App, cluster_file: Path, folder: Path) -> None:
    """Let the CA follow the cluster's list of nodes. Raises OSError, PkiError or ControlError."""
    state = state_if_nodes_changed(app)
    if state is None:
        return
    ca = dataclasses.replace(_this_node(), cluster_file=cluster_file, folder=folder)
    notice = ca.follow_node_list(state, app.client)
    if notice:
        app.print(notice, "dim")


def read_token_or_abort(app: App, text: str) -> Token:
    """Parse a join token. If the argument is "-", read the token from standard input.

    Standard input keeps the token secret, whereas all users of a machine can see command lines.
    """
    with app.abort_on(ExitCode.USAGE, PkiError, TextError, hint="On the first node: hamailctl token create"):
        return decode_token(decode(sys.stdin.buffer.read(TOKEN_TEXT_MAX), secret=True) if text == "-" else text)
