"""The options and the help of `hamailctl token`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import DurationMs, dry_run_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.group(epilog=format_examples("hamailctl token create", "hamailctl token list"))
def token() -> None:
    """Manage the tokens with which machines join. Each is valid for one machine, once, for a short time. Root only."""


@token.command(epilog=format_examples("hamailctl token create", "hamailctl token create --node n2 --for 10m --wait"))
@click.option("--witness", is_flag=True, help="For a witness.")
@click.option("--node", metavar="NAME", default="", help="For this node only.")
@click.option("--for", "for_ms", type=DurationMs(), default="30m", show_default=True, help="How long it is valid.")
@click.option("--wait", is_flag=True, help="Wait until it is used, or expires.")
@click.option("--no-build", is_flag=True, help="For a server prepared by hand: it gets no settings and no sync.")
@dry_run_option
@json_command
def create(app: App, /, **given: Any) -> None:
    """Print a new token, and the command that uses it. A token for a node closes that node's other tokens."""
    from hamail.cli.commands import join_tokens as work

    work.create(app, **given)


@token.command(name="list", epilog=format_examples("hamailctl token list"))
@json_command
def list_command(app: App) -> None:
    """List the valid tokens. Their secrets are not stored."""
    from hamail.cli.commands import join_tokens as work

    work.list_command(app)


@token.command(epilog=format_examples("hamailctl token close 1f2e3d4c5b6a", "hamailctl token close --all"))
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "every", is_flag=True, help="Close all tokens.")
@json_command
def close(app: App, /, **given: Any) -> None:
    """Revoke tokens before they expire. That also ends a build that one of them has begun."""
    from hamail.cli.commands import join_tokens as work

    work.close(app, **given)
