"""The options and the help of `hamailctl install` and `uninstall`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.options import yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would change, and change nothing.")


@click.command(epilog=format_examples("hamailctl install --dry-run", "hamailctl install"))
@dry_run_option
@yes_option
@json_command
def install(app: App, /, **given: Any) -> None:
    """Give this machine what the Debian package would: users, folders, units, agents and the manual.

    Run it after every pip or pipx install of hamail. It copies hamail and its libraries to /usr/lib/hamail, from where
    the services run. A first installation starts nothing, and an upgrade keeps mail running. Configuration is never
    overwritten, and after a failure the previous files are put back. It asks only before it installs an older version.
    """
    from hamail.cli.commands import install as work

    work.install(app, **given)


@click.command(epilog=format_examples("hamailctl uninstall --dry-run", "hamailctl uninstall"))
@click.option(
    "--purge",
    is_flag=True,
    help="Also disable the services and remove the status page's settings. If the file /etc/hamail/forget-on-purge "
    "exists, delete the configuration, keys and state too.",
)
@dry_run_option
@yes_option
@json_command
def uninstall(app: App, /, **given: Any) -> None:
    """Stop hamail on this machine and remove its files. Configuration, keys, state and pip's environment stay.

    It refuses while this node runs a group, unless the whole cluster is in maintenance. In maintenance, mail keeps
    running here, unmonitored.
    """
    from hamail.cli.commands import install as work

    work.uninstall(app, **given)
