"""`hamailctl far takeover` starts mail on a far server.

A far server keeps a copy of the mailboxes at another site, and is not a node of the cluster. An administrator runs
this command there when the main site is lost, or before its maintenance.
The "names" are the DNS names under which clients reach the mail.
"""

from functools import partial

from hamail.admin.replication.copy_commands import is_far_server
from hamail.cli.app import App, ExitCode
from hamail.cli.commands import far_copy
from hamail.cli.procedures import run_procedure, show_plan
from hamail.cli.views.text_formatting import join_with_and
from hamail.disaster_recovery.far_copy import names
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.disaster_recovery.far_copy.takeover import FarTakeover, FarTakeoverDocument

__all__ = ["FarTakeoverDocument", "takeover"]

SCHEMA = "takeover-far"


def takeover(app: App, at_ms: int | None, at_once: bool, force: bool, dry_run: bool, yes: bool) -> None:
    if not is_far_server():
        hint = "Run it on the far server. To run mail on a mail server that has no majority: hamailctl takeover"
        app.abort(ExitCode.REFUSED, "this is not a far server", hint=hint)
    plan = far_copy.far_state(app).plan
    shown = far_copy.show_here(app)
    app.warn(shown.far.failing if shown.far else [])
    make = partial(FarTakeover, force=force, at_ms=at_ms, at_once=at_once)
    if dry_run:
        show_plan(app, make)
        app.print_json(FarTakeoverDocument(group=shown.group, server=shown.server, far=shown.far), SCHEMA)
        return
    document = run_procedure(app, make, yes=yes)
    app.print_json(document, SCHEMA)
    _print_names(app, plan, document)
    if document.queued_mails is None:
        app.print("When the main site is back, run there: hamailctl far merge")
    else:
        app.print(f"Mails moved from the main site's queue to this one: {document.queued_mails}.")
        app.print("The main site keeps its mail ports closed, and may be switched off now.")
        app.print("To bring the mail home, run there: hamailctl far merge")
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
