"""`hamailctl drill restore` unpacks a whole backup beside the live mail, reads it, and measures the time."""

from pathlib import Path

from hamail.cli.app import App, ExitCode
from hamail.cli.commands.backup import RunPlanDocument
from hamail.cli.procedures import run_procedure, show_plan
from hamail.core.wording.render import format_bytes, format_elapsed, format_two_units
from hamail.disaster_recovery.backup.verification.restore_drill import DrillOptions, RestoreDrill, RestoreDrillDocument
from hamail.system.text import lists

PROBLEMS_SHOWN = 10


def run(app: App, group: str, resource: str, into: Path | None, *, yes: bool, dry_run: bool) -> None:
    """Run the drill, or show its plan. `resource` names the repository, and `into` is where the backup is unpacked."""
    options = DrillOptions(group=group, resource=resource, into=into)
    if dry_run:
        drill = show_plan(app, lambda context: RestoreDrill(context, options))
        app.print_json(RunPlanDocument(repository=drill.repository_address, actions=[drill.summary]), "backup-plan")
        return
    _print_result(app, run_procedure(app, lambda context: RestoreDrill(context, options), yes=yes))


def _print_result(app: App, result: RestoreDrillDocument) -> None:
    app.print_json(result, "drill-restore")
    app.print(f"drill restore: {result.verdict}", "bold red" if result.problems else "bold green")
    app.print(f"  {'age of the backup':22} {format_two_units(result.age_ms)}")
    if result.restore_ms is not None:
        app.print(f"  {'unpacked':22} {format_bytes(result.size)} in {format_elapsed(result.restore_ms)}")
        app.print(f"  {'read through Dovecot':22} {result.mails:,} mails of {result.users:,} users")
        app.print(f"  {'intact database dumps':22} {', '.join(result.databases) or 'none'}")
    for lines in (result.problems, result.warnings):
        app.warn(lines[:PROBLEMS_SHOWN])
        if len(lines) > PROBLEMS_SHOWN:
            app.warn([f"{lists.and_more(len(lines) - PROBLEMS_SHOWN)}; --json lists them"])
    if result.problems:
        raise SystemExit(int(ExitCode.FAILED))
