"""`hamailctl pki` manages this node's certificates and the cluster's certificate authority (CA)."""

import dataclasses
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path

from msgspec import UNSET, Struct, UnsetType

from hamail.admin.certificates import status as certificates
from hamail.admin.certificates.create import CreateCertificates
from hamail.admin.certificates.renew import RenewCertificate, load_own_settings
from hamail.admin.certificates.revoke import RevokeNode, check_revocation
from hamail.admin.certificates.rotate_ca import RotateCa
from hamail.admin.certificates.status import AuthorityView, CertificateRow, IssuedCertificates
from hamail.admin.node_provisioning import FileLayout
from hamail.admin.procedure.context import require_root
from hamail.admin.procedure.model import Context, Procedure, Result
from hamail.admin.setup.ca_node import CaNode
from hamail.cli.app import App, ExitCode
from hamail.cli.commands.join_tokens import CA_FOLDER, CLUSTER_FILE, NODE_FILE, read_token_or_abort
from hamail.cli.order_options import OrderOptions
from hamail.cli.order_progress import confirm_preflight
from hamail.cli.procedures import run_procedure, show_plan
from hamail.cli.setup.quiet_terminal import QuietTerminal
from hamail.cli.views.text_formatting import format_local_time
from hamail.core.model.base import NodeName
from hamail.pki.enrolment.tokens import TokenStore

REASON_CHARS_MAX = 200


class CertificatesDocument(Struct, frozen=True, kw_only=True):
    certificates: tuple[CertificateRow, ...]
    authority: AuthorityView | None


class CreationDocument(Struct, frozen=True, kw_only=True):
    folders: dict[NodeName, str]  # The folder with each node's keys and certificates.
    result: str | UnsetType = UNSET  # It is "planned" with --dry-run.


class RenewalDocument(Struct, frozen=True, kw_only=True):
    renewed: bool | UnsetType = UNSET
    trust_changed: bool | UnsetType = UNSET
    phase: str | UnsetType = UNSET
    # "begun" after `pki rotate --ca` has started to replace the CA, or "planned" with --dry-run. All other fields
    # are then unset.
    result: str | UnsetType = UNSET


def _this_node() -> CaNode:
    return CaNode(folder=CA_FOLDER, cluster_file=CLUSTER_FILE, node_file=NODE_FILE, tokens=TokenStore())


def _run(app: App, make: Callable[[Context], Procedure[Result]], *, yes: bool = True) -> Result:
    """Run a procedure without printing its steps, because it takes only a moment, and a timer may have started it."""

    def make_quiet(context: Context) -> Procedure[Result]:
        return make(dataclasses.replace(context, console=QuietTerminal(app)))

    return run_procedure(app, make_quiet, yes=yes, needs_installation=False)


def create(app: App, folder: Path, dry_run: bool) -> None:
    make = partial(CreateCertificates, ca=_this_node(), layout=FileLayout(), out=folder)
    if dry_run:
        planned = show_plan(app, make, needs_installation=False).result()
        app.print_json(CreationDocument(folders={node: str(path) for node, path in planned.items()}, result="planned"))
        return
    folders = _run(app, make)
    app.print_json(CreationDocument(folders={node: str(path) for node, path in folders.items()}))
    app.print(
        f"This machine now has the CA of cluster {_this_node().load_spec().name}. Move each folder to its node:",
        "bold green",
    )
    for path in folders.values():
        app.print(f"  {path}")


def revoke(app: App, node: str, reason: str, force: bool, dry_run: bool, yes: bool) -> None:
    app.is_mutating = True
    reason = app.require_one_line("--reason", " ".join(reason.split()), REASON_CHARS_MAX)
    require_root("pki revoke", needs_installation=False)
    preflight = check_revocation(app.client, _this_node(), node)
    options = OrderOptions(yes=yes, force=force, dry_run=dry_run)
    question = f"Cut {node} off, until it has a new certificate?"
    confirm_preflight(app, options, preflight, f"{node} is not revoked", question)
    revoked = _run(app, partial(RevokeNode, ca=_this_node(), node=node, why=reason, force=force))
    app.print_json(revoked)
    app.print(f"The certificates of {node} are revoked. That ends its tokens and any sync with it.", "bold green")
    if revoked.cut_off:
        app.print(f"It is cut off: a majority of the nodes has no contact with {node}.")
    else:
        app.print(
            f"This node cannot check whether {node} is cut off. On each other node: hamailctl pki renew", "yellow"
        )
    app.print(f"{node} has had other secrets too, which hamail cannot end. Change them now:", "yellow")
    for line in revoked.secrets_to_change:
        app.print(f"  - {line}")
    app.print(
        f"To bring it back: hamailctl token create --node {node}, here; then on {node}: hamailctl pki renew --token -"
    )
    app.print("A mail server then also needs: hamailctl sync enable")


def status(app: App) -> None:
    require_root("pki status", needs_installation=False)
    settings = load_own_settings(NODE_FILE)
    rows = certificates.certificate_rows(settings.certificates, settings.state_dir)
    authority = certificates.authority_view(_this_node(), str if app.json else _format_stored_time)
    app.print_json(CertificatesDocument(certificates=tuple(rows), authority=authority))
    for row in rows:  # Print these lines without wrapping, so that the user can copy them from the terminal.
        app.print(row.file)
        style = "green" if row.verdict in certificates.HEALTHY_VERDICTS else "bold red"
        app.print(f"  {row.subject}, until {row.expires[:10]}: {row.sentence}", style)
    if authority is not None:
        _print_authority(app, authority)
    if certificates.needs_attention(rows, authority):
        raise SystemExit(int(ExitCode.FAILED))


def _print_authority(app: App, authority: AuthorityView) -> None:
    app.print(f"\n{authority.sentence}", "yellow" if authority.phase != "settled" else "")
    for name, holding in authority.nodes.items():
        app.print(f"  {name}: {holding}")
        issued = authority.lines[name]
        if issued.misused_at:
            app.print(f"    {_describe_misuse(name, issued)}", "bold red")
        elif issued.revoked_at:
            app.print(f"    {_describe_revocation(issued)}", "yellow")


def _describe_misuse(name: str, issued: IssuedCertificates) -> str:
    when = _format_stored_time(issued.misused_at)
    what = f"Someone at {issued.misused_from} used one of its old certificates at {when}"
    return f"{what}: was its key copied? hamailctl pki revoke {name}"


def _describe_revocation(issued: IssuedCertificates) -> str:
    since_then = "it has no other one yet"
    if issued.serial:
        since_then = f"it has had a new one since {_format_stored_time(issued.issued_at)}"
    when = _format_stored_time(issued.revoked_at)
    return f"Its certificates from before {when} are revoked ({issued.revoked_reason}); {since_then}"


def _format_stored_time(stored: str) -> str:
    try:
        return format_local_time(round(datetime.fromisoformat(stored).timestamp() * 1000))
    except ValueError:
        return stored


def renew(app: App, force: bool, token: str | None, quiet: bool, dry_run: bool) -> None:
    is_automatic = quiet and not (force or token or app.json)
    given = read_token_or_abort(app, token) if token is not None else None
    make = partial(RenewCertificate, ca=_this_node(), force=force, token=given, needs_majority=is_automatic)
    _renew(app, make, quiet=quiet, dry_run=dry_run)


def _renew(app: App, make: Callable[[Context], RenewCertificate], *, quiet: bool, dry_run: bool) -> None:
    if dry_run:
        show_plan(app, make, needs_installation=False)
        app.print_json(RenewalDocument(result="planned"))
        return
    done = _run(app, make)
    if done is None:
        app.print("Nothing was renewed, because this node has no majority. To do it anyway: hamailctl pki renew")
        return
    app.print_json(RenewalDocument(renewed=done.renewed, trust_changed=done.trust_changed, phase=done.phase))
    me = load_own_settings(NODE_FILE).node
    if done.trust_changed:
        app.print("This node's list of trusted or revoked certificates has changed.")
    if done.renewed:
        app.print(f"{me} has a new certificate, valid until {done.expires[:10]}.", "bold green")
    elif not quiet:
        app.print(f"Nothing is due; the certificate of {me} is valid until {done.expires[:10]}.")


def rotate(app: App, ca: bool, dry_run: bool, yes: bool) -> None:
    if not ca:
        _renew(app, partial(RenewCertificate, ca=_this_node(), force=True), quiet=False, dry_run=dry_run)
        return
    make = partial(RotateCa, ca=_this_node())
    if dry_run:
        show_plan(app, make, needs_installation=False)
        app.print_json(RenewalDocument(result="planned"))
        return
    _run(app, make, yes=yes)
    app.print_json(RenewalDocument(result="begun"))
    app.print(
        "The new CA is being introduced. Each step starts when all nodes have completed the previous one.", "bold"
    )
    app.print(
        "Nodes check every three hours, or at once with hamailctl pki renew (on each). Progress: hamailctl pki status"
    )
