"""`hamailctl database` begins or ends the replication of a database in a running cluster."""

from collections.abc import Callable

import click

from hamail.admin.orders import unsent_order
from hamail.admin.procedure.model import Context
from hamail.admin.replication.databases import AddDatabase, RemoveDatabase, ReplicationChange
from hamail.cli.app import App, format_examples, json_command, stack_decorators, yes_option
from hamail.cli.options import group_argument
from hamail.cli.order_progress import print_order_json
from hamail.cli.procedures import dry_run_option, run_procedure, show_plan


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
def add(app: App, option: str, group: str, dry_run: bool, yes: bool) -> None:
    """Replicate DATABASE in GROUP. Run this first on each spare, and then on the active node, which must have the data.

    A spare's own data is set aside. On the active node, GROUP is stopped while the database restarts.
    If the command is interrupted, repeat it.
    """
    _run(app, lambda context: AddDatabase(context, option, group), dry_run=dry_run, yes=yes)


@database.command(epilog=format_examples("hamailctl database remove postgresql"))
@database_arguments
def remove(app: App, option: str, group: str, dry_run: bool, yes: bool) -> None:
    """End the replication of DATABASE in GROUP. Run this first on the active node, and then on each spare.

    Each server keeps its data as an ordinary database that starts at boot. GROUP is stopped while that is arranged.
    If the command is interrupted, repeat it.
    """
    _run(app, lambda context: RemoveDatabase(context, option, group), dry_run=dry_run, yes=yes)


def _run(app: App, make: Callable[[Context], ReplicationChange], *, dry_run: bool, yes: bool) -> None:
    if dry_run:
        show_plan(app, make)
        print_order_json(app, unsent_order(), "planned")
        return
    result = run_procedure(app, make, yes=yes)
    print_order_json(app, result.order)
    app.print(result.summary, "bold green")
    if result.next_step:
        app.print(result.next_step)
