"""The options and the help of `hamailctl database`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command, stack_decorators
from hamail.cli.usage.options import dry_run_option, group_argument, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


@click.group(epilog=format_examples("hamailctl database add mariadb"))
def database() -> None:
    """Begin or end the replication of PostgreSQL or MariaDB in a cluster that already runs. Root only.

    DATABASE is mariadb, postgresql, or one of several PostgreSQL clusters, such as postgresql:15/main.
    """


database_arguments = stack_decorators(
    click.argument("option", metavar="DATABASE"), group_argument, dry_run_option, yes_option, json_command
)


@database.command(epilog=format_examples("hamailctl database add postgresql", "hamailctl database add mariadb mail"))
@database_arguments
def add(app: App, /, **given: Any) -> None:
    """Replicate DATABASE in GROUP. Run this first on each spare, and then on the active node, which must have the data.

    A spare's own data is set aside. On the active node, GROUP is stopped while the database restarts.
    If the command is interrupted, repeat it.
    """
    from hamail.cli.commands import database as work

    work.add(app, **given)


@database.command(epilog=format_examples("hamailctl database remove postgresql"))
@database_arguments
def remove(app: App, /, **given: Any) -> None:
    """End the replication of DATABASE in GROUP. Run this first on the active node, and then on each spare.

    Each server keeps its data as an ordinary database that starts at boot. GROUP is stopped while that is arranged.
    If the command is interrupted, repeat it.
    """
    from hamail.cli.commands import database as work

    work.remove(app, **given)
