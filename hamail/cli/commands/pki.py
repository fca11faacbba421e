"""`hamailctl pki` manages this node's certificates and the cluster's certificate authority (CA)."""

import os
import time
from datetime import UTC, datetime
from pathlib import Path

import click
from cryptography import x509
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from hamail.admin.setup.certificate_renewal import Own, renew_with_token
from hamail.admin.setup.certificate_renewal import renew as ask
from hamail.admin.setup.init import create_certificates
from hamail.admin.setup.node_provisioning import FileLayout
from hamail.api.client import ControlError
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.commands.join_tokens import (
    CA_FOLDER,
    CLUSTER_FILE,
    NODE_FILE,
    lacks_majority,
    read_token_or_abort,
    require_ca_node,
    require_node,
    state_if_nodes_changed,
)
from hamail.cli.options import OrderOptions, preflight_options
from hamail.cli.order_progress import confirm_preflight
from hamail.cli.root_command_helpers import abort_on_bad_config
from hamail.cli.views.text_formatting import format_local_time, join_with_and
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import NodeConfig, load_node
from hamail.config.problem import ConfigError
from hamail.core.model.base import NodeName, serial_issue_number
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.preflight import Preflight, PreflightCheck, PreflightVerdict
from hamail.core.model.reason import reason
from hamail.core.model.state import Phase
from hamail.core.model.status import Status
from hamail.core.orders.preflight_checks import make_check
from hamail.pki.authority import PkiError, describe, read
from hamail.pki.ca_store import CaState, CaStore, CertificateHistory, Revocation
from hamail.pki.ca_store import RotationPhase as AuthorityPhase
from hamail.pki.enrolment.issuer import AuditLog
from hamail.pki.enrolment.tokens import TokenStore
from hamail.pki.revocation_verifier import REVOCATIONS_FILE, merge_revocations
from hamail.pki.revocations import find_statements
from hamail.system.errors import SetupError

REASON_CHARS_MAX = 200
# How long to wait for a revoked node to be disconnected. The revocation takes time to spread: hamaild reads it from
# ca.pem, which it checks every 2 s, and then notifies its peers.
CUT_OFF_TIMEOUT_S = 20.0
POLL_S = 0.5
RENEW_DAYS = 240  # A certificate is renewed when it has this many days left.
WARN_DAYS = 60


class CertificateRow(Struct, frozen=True, kw_only=True):
    file: str
    subject: str
    serial: str
    expires: str
    days_left: int
    # The certificate's state: "good", "ends soon", "expired" or "revoked". For a CA, "authority" replaces "good".
    verdict: str
    sentence: str


class IssuedCertificates(Struct, frozen=True, kw_only=True):
    """A node's newest certificate, and any misuse or revocation of its older ones. Unknown values are empty."""

    serial: str
    issued_at: str
    misused_at: str
    misused_from: str
    revoked_at: str
    revoked_reason: str


class AuthorityView(Struct, frozen=True, kw_only=True):
    phase: str
    sentence: str
    nodes: dict[NodeName, str]
    lines: dict[NodeName, IssuedCertificates]


class CertificatesDocument(Struct, frozen=True, kw_only=True):
    certificates: tuple[CertificateRow, ...]
    authority: AuthorityView | None


class CreationDocument(Struct, frozen=True, kw_only=True):
    folders: dict[NodeName, str]  # The folder with each node's keys and certificates.


class RenewalDocument(Struct, frozen=True, kw_only=True):
    renewed: bool | UnsetType = UNSET
    trust_changed: bool | UnsetType = UNSET
    phase: str | UnsetType = UNSET
    # "begun" after `pki rotate --ca` has started to replace the CA. All other fields are then unset.
    result: str | UnsetType = UNSET


class RevocationDocument(Struct, frozen=True, kw_only=True):
    node: NodeName
    reason: str
    at: str
    # True if a majority of the nodes had lost contact with the revoked node before the command's wait timed out.
    cut_off: bool


@click.group(epilog=format_examples("hamailctl pki status", "hamailctl pki rotate --ca"))
def pki() -> None:
    """Manage the certificates with which nodes identify each other. They are renewed automatically. Root only."""


@pki.command(epilog=format_examples("hamailctl pki create /root/pki"))
@click.argument("folder", type=click.Path(path_type=Path))
@json_command
def create(app: App, folder: Path) -> None:
    """Create the CA and all certificates for a cluster.toml that init has not written, such as an imported one.

    The CA stays on this machine. FOLDER must be new, and gets one folder for each node in /etc/hamail/cluster.toml.
    """
    _require_root(app)
    spec = _load_cluster_config(app)
    try:
        folders = create_certificates(spec, folder, FileLayout(), keep=CA_FOLDER)
    except SetupError as error:
        app.abort(ExitCode.REFUSED, error.reason, hint=error.hint)
    app.print_json(CreationDocument(folders={node: str(path) for node, path in folders.items()}))
    app.print(f"This machine now has the CA of cluster {spec.name}. Move each folder to its node:", "bold green")
    for path in folders.values():
        app.print(f"  {path}")


@pki.command(
    epilog=format_examples(
        'hamailctl pki revoke n2 --reason "the server was stolen"',
        'hamailctl pki revoke n2 --reason "a test" --dry-run',
    )
)
@click.argument("node")
@click.option(
    "--reason", metavar="TEXT", required=True, help="A reason, to be kept in the issuer's audit log and in pki status."
)
@preflight_options
@yes_option
@json_command
def revoke(app: App, node: str, reason: str, force: bool, dry_run: bool, yes: bool) -> None:
    """Revoke all certificates of NODE. It cannot renew them, and no other node talks to it.

    NODE is cut off, and fenced if a group may still run on it. A new certificate, obtained with a token, is valid at
    once.
    """
    app.is_mutating = True
    reason = app.require_one_line("--reason", " ".join(reason.split()), REASON_CHARS_MAX)
    me = _require_revocable(app, node)
    question = f"Cut {node} off, until it has a new certificate?"
    confirm_preflight(
        app,
        OrderOptions(yes=yes, force=force, dry_run=dry_run),
        _revocation_preflight(app, node),
        f"{node} is not revoked",
        question,
    )
    document = RevocationDocument(node=node, reason=reason, at=_revoke_at_ca(app, node, reason).at, cut_off=False)
    try:
        _publish_revocation(me)
    except SetupError as error:
        app.print_json(document)
        hint = "Run hamailctl pki renew here, then on each other node"
        app.abort(
            ExitCode.FAILED, f"the certificates of {node} are revoked, but no node knows it yet: {error}", hint=hint
        )
    cut_off = _wait_until_cut_off(app, node)
    app.print_json(replace(document, cut_off=cut_off))
    app.print(f"The certificates of {node} are revoked.", "bold green")
    if cut_off:
        app.print(f"It is cut off: a majority of the nodes has no contact with {node}.")
    else:
        app.print(
            f"This node cannot check whether {node} is cut off. On each other node: hamailctl pki renew", "yellow"
        )
    app.print(
        f"To bring it back: hamailctl token create --node {node}, here; then on {node}: hamailctl pki renew --token -"
    )


def _revocation_preflight(app: App, node: str) -> Preflight:
    try:
        checks = _revocation_checks(app.client.status(), node)
    except ControlError as error:
        step = reason("advice.make_sure_idle")
        cause = reason("check.revoke_unknown", node=node, error=error.reason)
        checks = [make_check("cluster", PreflightVerdict.WARNING, cause, step)]
    warnings = tuple(f"{c.reason}: {c.next_step}" for c in checks if c.verdict is PreflightVerdict.WARNING)
    return Preflight(order="revocation", node=node, checks=tuple(checks), warnings=warnings)


def _revocation_checks(status: Status, node: str) -> list[PreflightCheck]:
    """Check how revoking the node would affect the running groups and the majority."""
    checks = []
    for group in status.groups:
        if group.owner == node and group.phase is not Phase.IDLE:
            cause = reason("check.revoke_owner", node=node, group=group.name)
            step = reason("advice.move_first", group=group.name)
            checks.append(make_check(group.name, PreflightVerdict.WARNING, cause, step))
        elif any(c.node == node and c.eligible for c in group.candidates):
            cause = reason("check.revoke_spare", group=group.name, owner=group.owner, node=node)
            checks.append(make_check(group.name, PreflightVerdict.NOTE, cause))
    heard = [n.name for n in status.nodes if n.alive and n.name != node]
    if 2 * len(heard) <= len(status.nodes):
        cause = reason("check.revoke_loses_majority", node=node, left=len(heard), total=len(status.nodes))
        step = reason("advice.bring_node_back")
        checks.append(make_check("majority", PreflightVerdict.WARNING, cause, step))
    else:
        cause = reason("check.revoke_keeps_majority", nodes=tuple(heard))
        checks.append(make_check("majority", PreflightVerdict.GOOD, cause))
    if not status.quorum:
        step = reason("advice.ask_others")
        cause = reason("check.revoke_stale_view", here=status.node, node=node)
        checks.append(make_check("view", PreflightVerdict.WARNING, cause, step))
    return checks


def _revoke_at_ca(app: App, node: str, reason: str) -> Revocation:
    with app.abort_on(ExitCode.FAILED, PkiError, OSError, prefix="nothing was revoked: "):
        # Invalidate all of the node's join tokens. This includes used tokens, because replaying the join request of a
        # used token would yield a valid certificate.
        TokenStore().invalidate_for_node(node, time.clock_gettime_ns(time.CLOCK_BOOTTIME))
        revocation = CaStore(CA_FOLDER).revoke(node, reason)
    try:
        AuditLog(CA_FOLDER).append("revoked", node=node, reason=reason, by=os.environ.get("SUDO_USER", "root"))
    except OSError as error:
        app.print(f"The issuer's audit log could not be written: {error.strerror}", "yellow")
    return revocation


def _publish_revocation(me: str) -> None:
    """Write the revocation to the local `ca.pem`, from which hamaild passes it to all nodes. Raises SetupError."""
    try:
        own = Own(load_node(NODE_FILE).certificates, FileLayout().group_id)
        ask(own, load_cluster(CLUSTER_FILE)[0], me, force=False)
    except ConfigError as error:
        raise SetupError(str(error.problems[0])) from error


def _wait_until_cut_off(app: App, node: str) -> bool:
    """Wait until a majority of the nodes has lost contact with `node`. Return False if the wait times out."""
    deadline_s = time.monotonic() + CUT_OFF_TIMEOUT_S
    while time.monotonic() < deadline_s:
        try:
            if any(n.name == node and n.suspected for n in app.client.status().nodes):
                return True
        except ControlError:
            return False
        time.sleep(POLL_S)
    return False


def _require_revocable(app: App, node: str) -> str:
    """Return this node's name. Exit if this node does not have the CA, or if `node` cannot be revoked."""
    spec, me = require_ca_node(app, "so no node can be revoked here")
    require_node(app, spec, node)
    if node == me:
        app.abort(
            ExitCode.REFUSED,
            f"{me} has the certificate authority, and cannot revoke itself",
            hint="If its key was copied: hamailctl pki rotate, then hamailctl pki rotate --ca. The copy stops "
            "working with\n"
            "the old CA. If the machine was stolen, so was the CA: see /usr/share/doc/hamail/docs/nodes.md",
        )
    return me


@pki.command(epilog=format_examples("hamailctl pki status", "hamailctl pki status --json | jq .certificates"))
@json_command
def status(app: App) -> None:
    """Show each certificate on this node with its expiry date and state.

    The node with the certificate authority (CA) shows those of all nodes.
    """
    _require_root(app)
    node = _load_node_config(app)
    with app.abort_on(ExitCode.FAILED, PkiError):
        rows = _certificate_rows(node.certificates, node.state_dir)
        authority = _ca_overview(app)
    poor = any(row.verdict not in ("good", "authority") for row in rows)
    poor |= authority is not None and any(line.misused_at for line in authority.lines.values())
    app.print_json(CertificatesDocument(certificates=tuple(rows), authority=authority))
    for row in rows:  # Print these lines without wrapping, so that the user can copy them from the terminal.
        app.print(row.file)
        good = row.verdict in ("good", "authority")
        about = f"  {row.subject}, until {row.expires[:10]}: {row.sentence}"
        app.print(about, "green" if good else "bold red")
    if authority is not None:
        app.print(f"\n{authority.sentence}", "yellow" if authority.phase != "settled" else "")
        for name, holding in authority.nodes.items():
            app.print(f"  {name}: {holding}")
            if line := _describe_misuse_or_revocation(name, authority.lines[name]):
                app.print(f"    {line}", "bold red" if authority.lines[name].misused_at else "yellow")
    raise SystemExit(int(ExitCode.FAILED) if poor else 0)


@pki.command(
    epilog=format_examples("hamailctl pki renew", "hamailctl pki renew --force", "hamailctl pki renew --token -")
)
@click.option("--force", is_flag=True, help="Renew the key and certificate, even if the old one is not due yet.")
@click.option(
    "--token", metavar="TOKEN", help="Use a token, if the old certificate is revoked or expired; - for standard input."
)
@click.option("--quiet", is_flag=True, help="Print only changes.")
@json_command
def renew(app: App, force: bool, token: str | None, quiet: bool) -> None:
    """Ask the node with the CA for certificates that are due. hamail-renew.timer does this automatically.

    hamaild uses the new ones without dropping a connection or a lease.
    """
    # Skip the automatic renewal if this node has no majority. The cluster may have replaced this machine, and a
    # replaced machine must not renew its own certificate.
    if quiet and not (force or token or app.json) and lacks_majority(app):
        app.print("Nothing was renewed, because this node has no majority. To do it anyway: hamailctl pki renew")
        return
    _renew_certificate(app, force, quiet, token)


@pki.command(epilog=format_examples("hamailctl pki rotate", "hamailctl pki rotate --ca"))
@click.option("--ca", is_flag=True, help="Replace the cluster's certificate authority (CA), without an interruption.")
@yes_option
@json_command
def rotate(app: App, ca: bool, yes: bool) -> None:
    """Create a new key and certificate for this node.

    With --ca, create a new certificate authority (CA) for all nodes. Run that on the node that has the old one.
    """
    if not ca:
        _renew_certificate(app, force=True, quiet=False)
        return
    _require_root(app)
    keep = CaStore(CA_FOLDER)
    if not keep.exists:
        app.abort(
            ExitCode.REFUSED,
            "this node does not have the certificate authority",
            hint="Run it where hamailctl init was run",
        )
    # This call also updates the CA's list of nodes, so that replacing the CA does not wait for a removed node.
    require_ca_node(app, "so it cannot be changed here")
    app.confirm("Create a new certificate authority, and move every node to it?", yes)
    try:
        keep.begin_rotation()
        AuditLog(CA_FOLDER).append("authority", step="a new one is introduced", by=os.environ.get("SUDO_USER", "root"))
    except PkiError as error:
        app.abort(ExitCode.REFUSED, str(error))
    except OSError as error:
        app.abort(ExitCode.FAILED, f"the change has started, but could not be recorded: {error}")
    app.print_json(RenewalDocument(result="begun"))
    app.print(
        "The new CA is being introduced. Each step starts when all nodes have completed the previous one.", "bold"
    )
    app.print(
        "Nodes check every three hours, or at once with hamailctl pki renew (on each). Progress: hamailctl pki status"
    )


def _renew_certificate(app: App, force: bool, quiet: bool, text: str | None = None) -> None:
    token = read_token_or_abort(app, text) if text is not None else None
    _require_root(app)
    node = _load_node_config(app)
    # Update the CA's records of the nodes only if they are readable, which is not so under the systemd renewal timer.
    if os.access(CA_FOLDER / "state.json", os.R_OK):
        require_ca_node(app, "")
    with abort_on_bad_config(app):
        spec = state.spec if (state := state_if_nodes_changed(app)) else load_cluster(node.cluster_file)[0]
        if node.node not in spec.nodes:
            app.abort(ExitCode.REFUSED, f"{node.node} was removed from cluster {spec.name}")
        own = Own(node.certificates, FileLayout().group_id)
        done = renew_with_token(own, spec, node.node, token) if token else ask(own, spec, node.node, force=force)
    app.print_json(RenewalDocument(renewed=done.renewed, trust_changed=done.trust_changed, phase=done.phase))
    if done.trust_changed:
        app.print("This node's list of trusted or revoked certificates has changed.")
    if done.renewed:
        app.print(f"{node.node} has a new certificate, valid until {done.expires[:10]}.", "bold green")
    elif not quiet:
        app.print(f"Nothing is due; the certificate of {node.node} is valid until {done.expires[:10]}.")


def _certificate_rows(folder: Path, state_dir: Path) -> list[CertificateRow]:
    """Describe this node's certificate, and the CA certificates that this node trusts. Raises PkiError."""
    rows = []
    trust = read(folder / "ca.pem").decode(errors="replace")
    kept = state_dir / REVOCATIONS_FILE
    revocations = trust + (read(kept).decode(errors="replace") if kept.exists() else "")
    for path in (folder / "node.pem", folder / "ca.pem"):
        try:
            found = x509.load_pem_x509_certificates(read(path))
        except ValueError as error:
            raise PkiError(f"{path}: is not a PEM certificate") from error
        for certificate in found:
            about = describe(certificate)
            verdict, sentence = _expiry_verdict(about.days_left, about.authority)
            if not about.authority and _is_revoked(about.name, certificate.serial_number, revocations, trust):
                verdict = "revoked"
                sentence = "REVOKED: no other node accepts it; hamailctl pki renew --token TOKEN"
            row = CertificateRow(
                file=str(path),
                subject=about.name,
                serial=f"{certificate.serial_number:x}",
                expires=about.expires_at.isoformat(),
                days_left=about.days_left,
                verdict=verdict,
                sentence=sentence,
            )
            rows.append(row)
    return rows


def _is_revoked(name: str, serial: int, revocations: str, trust: str) -> bool:
    """True if the certificate is revoked according to `revocations`, which come from `ca.pem` or from other nodes.

    `trust` holds the certificates of the trusted CAs.
    """
    cluster, node = name.split("/")[-2:]
    return serial_issue_number(serial) < merge_revocations(find_statements(revocations, cluster, trust).values()).get(
        node, 0
    )


def _expiry_verdict(days: int, authority: bool) -> tuple[str, str]:
    if days < 0:
        return "expired", f"EXPIRED {-days} days ago"
    if authority:
        soon = days < 2 * RENEW_DAYS
        return ("ends soon", f"expires in {days} days: hamailctl pki rotate --ca") if soon else ("authority", "trusted")
    if days < WARN_DAYS:
        return "ends soon", f"expires in {days} days, and was not renewed automatically: hamailctl pki renew"
    return "good", f"valid; renewal in {max(0, days - RENEW_DAYS)} days"


def _ca_overview(app: App) -> AuthorityView | None:
    """Return the CA's records of all nodes, or None if this node does not have the CA. Raises PkiError."""
    keep = CaStore(CA_FOLDER)
    if not keep.exists:
        return None
    state = keep.state
    spec = _load_cluster_config(app)
    nodes = tuple(sorted(spec.nodes))
    if state.phase is AuthorityPhase.SETTLED:
        sentence = "This node has the CA. It is not being replaced."
    else:
        step = "to be trusted by" if state.phase is AuthorityPhase.INTRODUCING else "to certify"
        waiting = join_with_and(list(keep.waiting_for(nodes))) or "nobody"
        sentence = f"A new CA is {step} every node; waiting for {waiting}."
    held = {}
    for name in nodes:
        holding = state.holdings.get(name)
        if holding is None:
            held[name] = "has joined, has not asked yet" if name in state.joined else "has not joined"
        else:
            asked = holding.at if app.json else _format_stored_time(holding.at)
            days = (datetime.fromisoformat(holding.expires) - datetime.now(UTC)).days
            held[name] = f"certificate valid for {days} days; last asked {asked}"
            if name in state.revoked and name not in state.lines:
                held[name] = f"revoked; last asked {asked}"
    lines = {name: _issued_certificates(state, name) for name in nodes}
    return AuthorityView(phase=state.phase.value, sentence=sentence, nodes=held, lines=lines)


def _issued_certificates(state: CaState, name: str) -> IssuedCertificates:
    line = state.lines.get(name, CertificateHistory())
    revoked = state.revoked.get(name, Revocation(below=0, reason="", at=""))
    return IssuedCertificates(
        serial=line.newest,
        issued_at=line.issued_at,
        misused_at=line.misused_at,
        misused_from=line.misused_from,
        revoked_at=revoked.at,
        revoked_reason=revoked.reason,
    )


def _describe_misuse_or_revocation(name: str, line: IssuedCertificates) -> str:
    if line.misused_at:
        what = (
            f"Someone at {line.misused_from} used one of its old certificates at {_format_stored_time(line.misused_at)}"
        )
        return f"{what}: was its key copied? hamailctl pki revoke {name}"
    if line.revoked_at:
        then = (
            f"it has had a new one since {_format_stored_time(line.issued_at)}"
            if line.serial
            else "it has no other one yet"
        )
        before = _format_stored_time(line.revoked_at)
        return f"Its certificates from before {before} are revoked ({line.revoked_reason}); {then}"
    return ""


def _load_node_config(app: App) -> NodeConfig:
    with abort_on_bad_config(app, "this machine is not a node", hint="hamailctl init, or hamailctl join TOKEN"):
        return load_node(NODE_FILE)


def _format_stored_time(stored: str) -> str:
    try:
        return format_local_time(round(datetime.fromisoformat(stored).timestamp() * 1000))
    except ValueError:
        return stored


def _load_cluster_config(app: App) -> ClusterSpec:
    with abort_on_bad_config(app):
        return load_cluster(CLUSTER_FILE)[0]


def _require_root(app: App) -> None:
    if os.geteuid() != 0:
        app.abort(ExitCode.REFUSED, "only root can access keys and certificates", hint="Run it as root")
