"""`hamailctl backup repair` repairs a damaged repository, and `hamailctl backup restic` runs restic on one."""

from pathlib import Path

from hamail.admin.procedure.model import Context
from hamail.cli.app import App, ExitCode
from hamail.cli.procedures import run_procedure, show_plan
from hamail.disaster_recovery.backup.direct_use import run_restic
from hamail.disaster_recovery.backup.repair import BackupRepair, RepairOptions, RepairResult
from hamail.disaster_recovery.backup.repositories.catalogue import ID_CHARACTERS
from hamail.system.text import lists

IDS_SHOWN = 5


def repair(app: App, group: str, resource: str, dry_run: bool, yes: bool) -> None:

    def make(context: Context) -> BackupRepair:
        return BackupRepair(context, RepairOptions(group=group, resource=resource))

    result = show_plan(app, make).result() if dry_run else run_procedure(app, make, yes=yes)
    _print_losses(app, result)
    app.print_json(result)
    if not result.found:  # No damage was found.
        app.print(f"The repository {result.repository} is not damaged.", "green")
    elif not dry_run:
        _print_verdict(app, result)


def _format_ids(ids: list[str]) -> str:
    """Join the first few IDs in their short form, and count the rest."""
    return lists.some_of([full[:ID_CHARACTERS] for full in ids], IDS_SHOWN)


def _print_losses(app: App, result: RepairResult) -> None:
    if result.losses:
        app.print("These files, or parts of these folders, cannot be restored from some backups:", "yellow")
    for loss in result.losses:
        owner = f" of {loss.user}" if loss.user else ""
        app.print(f"  {loss.path!r}{owner}, from {_format_ids(loss.backups)}")
    if result.lost_snapshots:
        app.print(f"These backups could not be read, and were removed: {_format_ids(result.lost_snapshots)}", "yellow")
    if result.remains:
        app.print(f"Readable data that belongs to no backup is kept in these snapshots: {_format_ids(result.remains)}")
        app.print("They never expire. To remove one, run: hamailctl backup restic forget ID")


def _print_verdict(app: App, result: RepairResult) -> None:
    if result.remaining:
        app.print(f"The repository {result.repository} is still damaged ({result.remaining}).", "red")
        app.print(result.advice)
    elif result.has_lost_more:
        app.print(f"The repository {result.repository} is sound again, but old backups have lost data.", "yellow")
        app.print("Make a new backup now: hamailctl backup run")
    else:
        app.print(f"The repository {result.repository} is repaired, and nothing was lost.", "green")
    if result.remaining or result.has_lost_more:
        raise SystemExit(ExitCode.FAILED)


def restic(app: App, arguments: tuple[str, ...], resource: str, secret: Path | None) -> None:
    if resource and secret:
        app.abort(ExitCode.USAGE, "--repository and --secret cannot be combined")
    raise SystemExit(run_restic(arguments, resource, secret))
