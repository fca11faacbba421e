"""The options and the help of `hamailctl pki`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import dry_run_option, preflight_options, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.group(epilog=format_examples("hamailctl pki status", "hamailctl pki rotate --ca"))
def pki() -> None:
    """Manage the certificates with which nodes identify each other. They are renewed automatically. Root only."""


@pki.command(epilog=format_examples("hamailctl pki create /root/pki"))
@click.argument("folder", type=click.Path(path_type=Path))
@dry_run_option
@json_command
def create(app: App, /, **given: Any) -> None:
    """Create the CA and all certificates for a cluster.toml that init has not written, such as an imported one.

    The CA stays on this machine. FOLDER must be new, and gets one folder for each node in /etc/hamail/cluster.toml.
    """
    from hamail.cli.commands import pki as work

    work.create(app, **given)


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
def revoke(app: App, /, **given: Any) -> None:
    """Revoke all certificates of NODE. That also closes its tokens, and ends its sync with every mail server.

    NODE is cut off, and fenced if a group may still run on it. The command lists the secrets that you still have to
    change. A new certificate, obtained with a token, is valid at once, but sync must then be set up again.
    """
    from hamail.cli.commands import pki as work

    work.revoke(app, **given)


@pki.command(epilog=format_examples("hamailctl pki status", "hamailctl pki status --json | jq .certificates"))
@json_command
def status(app: App) -> None:
    """Show each certificate on this node with its expiry date and state.

    The node with the certificate authority (CA) shows those of all nodes.
    """
    from hamail.cli.commands import pki as work

    work.status(app)


@pki.command(
    epilog=format_examples("hamailctl pki renew", "hamailctl pki renew --force", "hamailctl pki renew --token -")
)
@click.option("--force", is_flag=True, help="Renew the key and certificate, even if the old one is not due yet.")
@click.option(
    "--token", metavar="TOKEN", help="Use a token, if the old certificate is revoked or expired; - for standard input."
)
@click.option("--quiet", is_flag=True, help="Print only changes.")
@dry_run_option
@json_command
def renew(app: App, /, **given: Any) -> None:
    """Ask the node with the CA for certificates that are due. hamail-renew.timer does this automatically.

    hamaild uses the new ones without dropping a connection or a lease.
    """
    from hamail.cli.commands import pki as work

    work.renew(app, **given)


@pki.command(epilog=format_examples("hamailctl pki rotate", "hamailctl pki rotate --ca"))
@click.option("--ca", is_flag=True, help="Replace the cluster's certificate authority (CA), without an interruption.")
@dry_run_option
@yes_option
@json_command
def rotate(app: App, /, **given: Any) -> None:
    """Create a new key and certificate for this node.

    With --ca, create a new certificate authority (CA) for all nodes. Run that on the node that has the old one.
    """
    from hamail.cli.commands import pki as work

    work.rotate(app, **given)
