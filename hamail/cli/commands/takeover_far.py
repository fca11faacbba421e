"""What `hamailctl takeover` does on a far server."""

from functools import partial

from hamail.admin.far import names
from hamail.admin.far.protocol import FarPlan
from hamail.admin.far.takeover import FarTakeover, FarTakeoverDocument
from hamail.cli.app import App, ExitCode
from hamail.cli.commands import far_copy
from hamail.cli.procedures import run_procedure, show_plan
from hamail.cli.views.text_formatting import join_with_and

__all__ = ["FarTakeoverDocument", "run"]

SCHEMA = "takeover-far"


def run(app: App, groups: tuple[str, ...], *, force: bool, dry_run: bool, yes: bool) -> None:
    plan = far_copy.far_state(app).plan
    for name in groups:
        app.require_known("group", name, [plan.group.name])
    shown = far_copy.show_here(app)
    app.warn(shown.far.failing if shown.far else [])
    make = partial(FarTakeover, force=force)
    if dry_run:
        show_plan(app, make)
        app.print_json(FarTakeoverDocument(group=shown.group, server=shown.server, far=shown.far), SCHEMA)
        return
    document = run_procedure(app, make, yes=yes)
    app.print_json(document, SCHEMA)
    _print_names(app, plan, document)
    app.print("When the main site is back, run there: hamailctl copies merge")
    if document.failures:
        app.print("This server has taken over, but it does NOT serve its users.", "bold red")
        app.warn(document.failures)
        raise SystemExit(int(ExitCode.FAILED))


def _print_names(app: App, plan: FarPlan, document: FarTakeoverDocument) -> None:
    where = join_with_and(plan.addresses) or "this server"
    if not document.names:
        app.print(f"Now change the DNS: the names in your MX records and mail programs must lead to {where}.", "bold")
        return
    app.print(f"{join_with_and(document.names)}: now {where}.")
    if document.name_servers_behind:
        app.print("Some clients may not follow until all name servers have the change.", "bold")
        app.warn(document.name_servers_behind)
    else:
        ttl_s = max(settings.ttl_s for settings in names.settings_of(plan.group))
        app.print(f"All name servers have the change, so clients follow within {ttl_s} s.")
