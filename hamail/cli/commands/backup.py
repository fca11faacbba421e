"""`hamailctl backup` makes, lists and tests backups.

Backups are stored in a restic repository. Each repository is a resource of its group, so the value of --repository is
called `resource` in the code.
"""

from typing import NoReturn

import click
from msgspec import Struct

from hamail.admin.procedure.exit_codes import exit_code_of
from hamail.cli.app import App, ExitCode
from hamail.cli.backup_options import progress_line, working_on_store
from hamail.cli.procedures import run_procedure, show_plan
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.views.layout import Table, Text
from hamail.cli.views.text_formatting import format_local_time, pluralize
from hamail.core.wording.render import format_bytes, format_seconds
from hamail.disaster_recovery.backup.backup_run import BackupRun, BackupTest, RunOptions, RunResult
from hamail.disaster_recovery.backup.choices import choose_group, open_repository
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.snapshots.held_snapshot import lend_snapshot
from hamail.disaster_recovery.backup.verification.verifier import REPAIR_ADVICE
from hamail.services.backup.settings import BackupRecord
from hamail.system.errors import HamailError

NAME_CHARACTERS_MAX = 100


class RunDocument(Struct, frozen=True, kw_only=True):
    backup: Backup
    warnings: list[str]
    record: BackupRecord


class RunPlanDocument(Struct, frozen=True, kw_only=True):
    repository: str
    actions: list[str]


class ListDocument(Struct, frozen=True, kw_only=True):
    repository: str
    backups: list[Backup]
    unreadable: list[str] = []  # The IDs of the repository's entries that cannot be read. They may be of any group.


class SnapshotDocument(Struct, frozen=True, kw_only=True):
    folders: list[str]
    warnings: list[str]


def _show_plan(app: App, kind: type[BackupRun], options: RunOptions) -> None:
    procedure = show_plan(app, lambda context: kind(context, options))
    app.print_json(RunPlanDocument(repository=procedure.repository_address, actions=procedure.actions), "backup-plan")


def _run(app: App, kind: type[BackupRun], options: RunOptions) -> RunResult:
    """Make a backup, and exit unless it is good."""
    try:
        result = run_procedure(app, lambda context: kind(context, options), yes=True)
    except HamailError as error:
        if not options.scheduled:
            raise
        cause = "; ".join(getattr(error, "reasons", ()))
        if not cause:
            cause = ". ".join(filter(None, (error.reason, error.hint)))
        _fail(app, cause, exit_code_of(error))
    app.warn(result.warnings)
    if not result.backup.good:
        if result.backup.is_damaged:
            _fail(app, f"backup {result.backup.short_id} is damaged: {result.record.damage}. {REPAIR_ADVICE}")
        _fail(app, f"backup {result.backup.short_id} is incomplete: {'; '.join(result.problems)}")
    return result


def _require_all_mail(app: App, result: RunResult) -> None:
    """Exit with an error if the saved backup lacks mail. With --json, its document stays the only output."""
    if not result.lacking:
        return
    if app.json:
        raise SystemExit(int(ExitCode.FAILED))
    _fail(app, f"backup {result.backup.short_id} lacks mail. {result.lacking[0]}")


def _fail(app: App, cause: str, code: ExitCode = ExitCode.FAILED) -> NoReturn:
    """Exit with the cause on a single line, because the schedule turns the last line into an alert."""
    app.abort(code, " ".join(cause.split()))


def _print_saved(app: App, result: RunResult) -> None:
    text = f"Saved backup {result.backup.short_id}."
    if result.backup.name:
        text += f" It is named {result.backup.name!r}, and never expires."
    app.print(text)
    app.print_json(RunDocument(backup=result.backup, warnings=result.warnings, record=result.record))


def run_now(app: App, name: str | None, scheduled: bool, group: str, resource: str, dry_run: bool) -> None:
    if name is not None and scheduled:
        app.abort(ExitCode.USAGE, "--keep and --scheduled cannot be combined")
    name = "" if name is None else app.require_one_line("--keep", name, NAME_CHARACTERS_MAX)
    options = RunOptions(group=group, resource=resource, name=name, scheduled=scheduled, shows_plan=dry_run)
    if dry_run:
        _show_plan(app, BackupRun, options)
        return
    result = _run(app, BackupRun, options)
    if result.expiry_failure:
        _fail(app, f"backup {result.backup.short_id} was saved, but the old ones stay: {result.expiry_failure}")
    _print_saved(app, result)
    _require_all_mail(app, result)


def test_now(app: App, group: str, resource: str, dry_run: bool) -> None:
    options = RunOptions(group=group, resource=resource, shows_plan=dry_run)
    if dry_run:
        _show_plan(app, BackupTest, options)
        return
    result = _run(app, BackupTest, options)
    record = result.record
    if record.test_error:
        _fail(app, f"backup {result.backup.short_id} was saved, but the restore test has failed: {record.test_error}")
    _print_saved(app, result)
    app.print(f"The test has read {pluralize(record.test_mails, 'mail')} of {pluralize(record.test_users, 'user')}.")
    if record.restore_s:
        app.print(f"A full restore would take about {format_seconds(max(1, round(record.restore_s)))}.")
    _require_all_mail(app, result)


def list_backups(app: App, group: str, resource: str) -> None:
    with running_as_root("backup list"), progress_line(app) as progress:
        state = app.client.state()
        spec = state.spec.groups[choose_group(state, group)]
        repository = open_repository(resource, progress, spec)
        backups = repository.backups(state.spec.name, spec.name)
    table = Table("ID", "TIME", "USERS", "MAILS", "SIZE", "STATE", "NAME", wrapped=(6,))
    for saved in backups:
        table.add_row(saved.short_id, format_local_time(saved.at_ms), *_counts(saved), _state(saved), saved.name)
    for short_id in repository.unreadable:
        table.add_row(short_id, "-", "-", "-", "-", Text("unreadable", "red"), "")
    summary = Text(f"{repository.address} has {pluralize(len(backups), 'backup')} of {spec.name}.")
    if backups or repository.unreadable:
        app.print_blocks(table, summary)
    else:
        app.print_blocks(summary)
    if repository.unreadable or any(saved.is_damaged and not saved.lost for saved in backups):
        app.warn([f"The repository is damaged. {REPAIR_ADVICE}"])
    app.print_json(ListDocument(repository=repository.address, backups=backups, unreadable=[*repository.unreadable]))


def _counts(saved: Backup) -> list[str]:
    if saved.users is None or saved.mails is None or saved.size_bytes is None:
        return ["-", "-", "-"]
    return [f"{saved.users:,}", f"{saved.mails:,}", format_bytes(saved.size_bytes)]


def _state(saved: Backup) -> Text:
    marks = {
        "incomplete": not saved.was_complete,
        "damaged": saved.is_damaged,
        "lacks mail": saved.lacks_mail,
        "in the future": saved.is_in_future,
    }
    flaws = [mark for mark, applies in marks.items() if applies]
    words = flaws or ["good"]
    if saved.is_protected:
        words = [*words, "protected"]
    return Text(", ".join(words), "yellow" if flaws else "")


def snapshot(app: App, command: tuple[str, ...], group: str) -> None:
    with working_on_store(app, "backup snapshot", group) as (store, progress):
        snapshot_result = lend_snapshot(
            store, command, progress, warn=lambda warning: click.echo(f"! {warning}", err=True)
        )
    if command:
        raise SystemExit(snapshot_result.exit_code)
    for folder in snapshot_result.folders:
        app.print(folder)
    app.print_json(SnapshotDocument(folders=snapshot_result.folders, warnings=snapshot_result.warnings))
