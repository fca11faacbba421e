"""The options and the help of `hamailctl claim-name`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.command("claim-name", epilog=format_examples("hamailctl claim-name mail"))
@click.argument("group")
@click.option("--force", is_flag=True, help="Even from a far copy, whose new mail then stays there.")
@yes_option
@json_command
def claim_name(app: App, /, **given: Any) -> None:
    """Give GROUP the names of its hamail:dns resources, even if they have another holder.

    hamail never takes a name that another group, cluster or far copy holds, or that has a higher epoch. That happens
    after a cluster was rebuilt or restored. Run this as root on a mail server. The active node then points the names at
    itself within seconds.
    """
    from hamail.cli.commands import claim_name as work

    work.claim_name(app, **given)
