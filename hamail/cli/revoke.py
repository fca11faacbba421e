"""`hamailctl pki revoke`: invalidate all existing certificates of a node. Runs as root on the node with the CA."""

import os
import time
from typing import TYPE_CHECKING

import click

from hamail.cli.app import JSON_SCHEMA, App, Exit, examples, json_option, pass_app, yes_option
from hamail.cli.moves import preflight_options
from hamail.text.names import meant

if TYPE_CHECKING:
    from hamail.model.preflight import Check, Preflight
    from hamail.model.status import Status
    from hamail.pki.keep import Revocation

REASON_CHARS_MAX = 200
CUT_OFF_S = 20.0  # hamaild checks the file every two seconds, and notifies the others over the links
LOOK_S = 0.5


@click.command(
    epilog=examples(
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
@json_option
@pass_app
def revoke(app: App, node: str, reason: str, force: bool, dry_run: bool, yes: bool) -> None:
    """Revoke all certificates of NODE. It cannot renew them, and no other node talks to it.

    NODE is cut off, and fenced if a group may still run on it. A new certificate, obtained with a token, is valid at
    once.
    """
    from hamail.cli.preflight_view import decide

    app.order = True
    reason = app.typed("--reason", " ".join(reason.split()), REASON_CHARS_MAX)
    me = _here(app, node)
    question = f"Cut {node} off, until it has a new certificate?"
    decide(app, _look(app, node), f"{node} is not revoked", question, yes=yes, force=force, dry_run=dry_run)
    revocation = _revoke(app, node, reason)
    trouble = _tell(app, me)
    cut_off = not trouble and _wait(app, node)
    if app.json:
        app.emit({"schema": JSON_SCHEMA, "node": node, "reason": reason, "at": revocation.at, "cut_off": cut_off})
    if trouble:
        app.end(
            Exit.FAILED,
            f"the certificates of {node} are revoked, but no node knows it yet: {trouble}",
            hint="Run hamailctl pki renew here, then on each other node",
        )
    app.say(f"The certificates of {node} are revoked.", "bold green")
    if cut_off:
        app.say(f"It is cut off: a majority of the nodes has no contact with {node}.")
    else:
        app.say(f"This node cannot check whether {node} is cut off. On each other node: hamailctl pki renew", "yellow")
    app.say(
        f"To bring it back: hamailctl token create --node {node}, here; then on {node}: hamailctl pki renew --token -"
    )


def _look(app: App, node: str) -> "Preflight":
    from hamail.control.client import ControlError
    from hamail.core.orders.checks import check
    from hamail.model.preflight import Preflight, Verdict
    from hamail.model.reason import reason

    try:
        checks = _checks(app.client.status(), node)
    except ControlError as error:
        step = reason("advice.make_sure_idle")
        cause = reason("check.revoke_unknown", node=node, error=error.error)
        checks = [check("cluster", Verdict.WARNING, cause, step)]
    warnings = tuple(f"{c.reason}: {c.next_step}" for c in checks if c.verdict is Verdict.WARNING)
    return Preflight(order="revocation", node=node, checks=tuple(checks), warnings=warnings)


def _checks(status: "Status", node: str) -> "list[Check]":
    """The effects on the groups that run now."""
    from hamail.core.orders.checks import check
    from hamail.model.preflight import Verdict
    from hamail.model.reason import reason
    from hamail.model.state import Phase

    checks = []
    for group in status.groups:
        if group.owner == node and group.phase is not Phase.IDLE:
            cause = reason("check.revoke_owner", node=node, group=group.name)
            step = reason("advice.move_first", group=group.name)
            checks.append(check(group.name, Verdict.WARNING, cause, step))
        elif any(c.node == node and c.eligible for c in group.candidates):
            cause = reason("check.revoke_spare", group=group.name, owner=group.owner, node=node)
            checks.append(check(group.name, Verdict.NOTE, cause))
    heard = [n.name for n in status.nodes if n.alive and n.name != node]
    if 2 * len(heard) <= len(status.nodes):
        cause = reason("check.revoke_loses_majority", node=node, left=len(heard), total=len(status.nodes))
        step = reason("advice.bring_node_back")
        checks.append(check("majority", Verdict.WARNING, cause, step))
    else:
        cause = reason("check.revoke_keeps_majority", nodes=tuple(heard))
        checks.append(check("majority", Verdict.GOOD, cause))
    if not status.quorum:
        step = reason("advice.ask_others")
        cause = reason("check.revoke_stale_view", here=status.node, node=node)
        checks.append(check("view", Verdict.WARNING, cause, step))
    return checks


def _revoke(app: App, node: str, reason: str) -> "Revocation":
    from hamail.cli.token import KEEP
    from hamail.enrol.audit import Audit
    from hamail.enrol.tokens import Tokens
    from hamail.pki.files import PkiError
    from hamail.pki.keep import Keep

    try:
        # Including used ones: the same request would be answered again, with a valid certificate.
        Tokens().close_of(node, time.clock_gettime_ns(time.CLOCK_BOOTTIME))
        revocation = Keep(KEEP).revoke(node, reason)
    except (PkiError, OSError) as error:
        app.end(Exit.FAILED, f"nothing was revoked: {error}")
    try:
        Audit(KEEP).note("revoked", node=node, reason=reason, by=os.environ.get("SUDO_USER", "root"))
    except OSError as error:
        app.say(f"The issuer's audit log could not be written: {error.strerror}", "yellow")
    return revocation


def _tell(app: App, me: str) -> str:
    """Write it to this node's `ca.pem`, from where hamaild passes it on. Returns why that failed, or ""."""
    from hamail.cli.token import CLUSTER_FILE, NODE_FILE
    from hamail.config import ConfigError, load_cluster, load_node
    from hamail.setup.node import Layout
    from hamail.setup.problem import SetupError
    from hamail.setup.renew import Own, renew

    try:
        own = Own(load_node(NODE_FILE).certificates, Layout().group_id)
        renew(own, load_cluster(CLUSTER_FILE)[0], me, force=False)
    except ConfigError as error:
        return str(error.problems[0])
    except SetupError as error:
        return error.reason
    return ""


def _wait(app: App, node: str) -> bool:
    """Wait until a majority of the nodes has lost contact with it, and not just this node."""
    from hamail.control.client import ControlError

    deadline_s = time.monotonic() + CUT_OFF_S
    while time.monotonic() < deadline_s:
        try:
            if any(n.name == node and n.suspected for n in app.client.status().nodes):
                return True
        except ControlError:
            return False
        time.sleep(LOOK_S)
    return False


def _here(app: App, node: str) -> str:
    """This node's name. Exits if this node does not have the CA, or if the node cannot be revoked."""
    from hamail.cli.token import here

    spec, me = here(app, "so no node can be revoked here")
    if node not in spec.nodes:
        app.end(
            Exit.REFUSED,
            f"no node is called {node!r}{meant(node, spec.nodes)}",
            [f"nodes: {', '.join(sorted(spec.nodes))}"],
        )
    if node == me:
        app.end(
            Exit.REFUSED,
            f"{me} has the certificate authority, and cannot revoke itself",
            hint="If its key was copied: hamailctl pki rotate, then hamailctl pki rotate --ca. The copy stops "
            "working with\n"
            "the old CA. If the machine was stolen, so was the CA: see /usr/share/doc/hamail/docs/nodes.md",
        )
    return me
