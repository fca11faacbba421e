"""`hamailctl database` begins or ends the replication of a database in a running cluster."""

from collections.abc import Callable

from hamail.admin.orders import unsent_order
from hamail.admin.procedure.model import Context
from hamail.admin.replication.databases import AddDatabase, RemoveDatabase, ReplicationChange
from hamail.cli.app import App
from hamail.cli.order_progress import print_order_json
from hamail.cli.procedures import run_procedure, show_plan


def add(app: App, option: str, group: str, dry_run: bool, yes: bool) -> None:
    _run(app, lambda context: AddDatabase(context, option, group), dry_run=dry_run, yes=yes)


def remove(app: App, option: str, group: str, dry_run: bool, yes: bool) -> None:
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
