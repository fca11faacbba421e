"""`hamailctl backup` makes, lists and tests backups."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import click
from msgspec import Struct

from hamail.admin.backup.choices import choose_group, choose_resource, open_repository
from hamail.admin.backup.manifest import FOLDER
from hamail.admin.backup.repository import ID_CHARACTERS, Backup
from hamail.admin.backup.run import Run, take_snapshot, warnings_of
from hamail.cli.app import App, ExitCode, LazyCommands, format_examples, json_command
from hamail.cli.backup_options import group_and_repository_options, group_option, progress_line, working_on_store
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.views.layout import Table, Text
from hamail.cli.views.text_formatting import format_local_time, pluralize
from hamail.core.wording.render import format_seconds
from hamail.services.backup.settings import BackupRecord
from hamail.system.errors import HamailError

SUBCOMMANDS = {"setup": "hamail.cli.commands.backup_setup:setup", "done": "hamail.cli.commands.monitoring:done"}


NAME_CHARACTERS_MAX = 100


class RunDocument(Struct, frozen=True, kw_only=True):
    backup: Backup
    warnings: list[str]
    record: BackupRecord


class ListDocument(Struct, frozen=True, kw_only=True):
    repository: str
    backups: list[Backup]


class SnapshotDocument(Struct, frozen=True, kw_only=True):
    folders: list[str]
    warnings: list[str]


@click.group(commands=LazyCommands(SUBCOMMANDS), epilog=format_examples("hamailctl backup run"))
def backup() -> None:
    """Set up, make, list and test backups."""


@contextmanager
def _running(app: App, command: str, group: str, resource: str, one_line: bool = False) -> Iterator[Run]:
    with working_on_store(app, command, group) as (store, progress):
        try:
            resource, policy = choose_resource(store.group, resource)
            repository = open_repository(resource, progress)
            store.refuse_repository_in(repository.folder)
            with store.locked(progress):
                yield Run(store, repository, resource, policy, progress)
        except HamailError as error:
            if one_line:  # The hint must not be the last line, from which the schedule takes the cause.
                error.reason = ". ".join(filter(None, (" ".join(error.reason.split()), error.hint)))
                error.hint = ""
            raise


def _report(app: App, run: Run, made: Backup, failure: str = "") -> None:
    """Print the result. A failure is one line, because the schedule turns the last line into an alert."""
    app.warn(run.warnings)
    short = made.id[:ID_CHARACTERS]
    if not made.good:
        app.abort(ExitCode.FAILED, " ".join(f"backup {short} is incomplete: {'; '.join(run.problems)}".split()))
    if failure:
        app.abort(ExitCode.FAILED, " ".join(f"backup {short} was saved, but {failure}".split()))
    app.print(f"Saved backup {short}." + (f" It is named {made.name!r}, and never expires." if made.name else ""))
    app.print_json(RunDocument(backup=made, warnings=run.warnings, record=run.record))


@backup.command(
    "run",
    short_help="Make a backup now.",
    epilog=format_examples("hamailctl backup run", 'hamailctl backup run --keep "before the upgrade"'),
)
@click.option("--keep", "name", metavar="NAME", help="Give the backup a name. A named backup never expires.")
@click.option(
    "--scheduled", is_flag=True, help="Also test and remove old backups if that is due, as the schedule does."
)
@group_and_repository_options
@json_command
def run_now(app: App, name: str | None, scheduled: bool, group: str, resource: str) -> None:
    """Make a backup now. Run it as root on the active node. It fails unless every part was saved."""
    if name is not None and scheduled:
        app.abort(ExitCode.USAGE, "--keep and --scheduled cannot be combined")
    name = "" if name is None else app.require_one_line("--keep", name, NAME_CHARACTERS_MAX)
    with _running(app, "backup run", group, resource, one_line=scheduled) as run:
        made, failure = run.as_scheduled() if scheduled else (run.back_up(name), "")
    _report(app, run, made, failure and f"the old ones stay: {failure}")


@backup.command(
    "test", short_help="Prove that a backup can be restored.", epilog=format_examples("hamailctl backup test")
)
@group_and_repository_options
@json_command
def test_now(app: App, group: str, resource: str) -> None:
    """Make a backup, and read some users' mail from it through Dovecot. Run it as root on the active node.

    The test also reads a thirtieth of the repository. It changes no mailbox.
    """
    with _running(app, "backup test", group, resource) as run:
        made = run.back_up_and_test()
        record = run.record
    _report(app, run, made, record.test_error and f"the restore test has failed: {record.test_error}")
    app.print(f"The test has read {pluralize(record.test_mails, 'mail')} of {pluralize(record.test_users, 'user')}.")
    if record.restore_s:
        app.print(f"A full restore would take about {format_seconds(max(1, round(record.restore_s)))}.")


@backup.command("list", short_help="Show the backups.", epilog=format_examples("hamailctl backup list"))
@group_and_repository_options
@json_command
def list_backups(app: App, group: str, resource: str) -> None:
    """Show the backups in a repository, oldest first. Run it as root on a mail server."""
    with running_as_root(app, "backup list"), progress_line(app) as progress:
        state = app.client.state()
        spec = state.spec.groups[choose_group(state, group)]
        repository = open_repository(resource, progress, spec)
        listed = repository.backups(state.spec.name, spec.name)
    table = Table("ID", "TIME", "STATE", "NAME", wrapped=(3,))
    for one in listed:
        verdict = Text("good") if one.good else Text("incomplete", "yellow")
        table.add_row(one.id[:ID_CHARACTERS], format_local_time(one.at_ms), verdict, one.name)
    app.print_blocks(
        *[table] * bool(listed), Text(f"{repository.address} has {pluralize(len(listed), 'backup')} of {spec.name}.")
    )
    app.print_json(ListDocument(repository=repository.address, backups=listed))


@backup.command(
    "snapshot",
    short_help="Take a snapshot for another backup tool.",
    context_settings={"allow_interspersed_args": False},
    epilog=format_examples(
        "hamailctl backup snapshot",
        "hamailctl backup snapshot -- rsync -a --delete /srv/mail/.hamail-backup/ nas:mail/",
    ),
)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@group_option
@json_command
def snapshot(app: App, command: tuple[str, ...], group: str) -> None:
    """Take a consistent snapshot of the mail and the databases, and print its folders. It needs no repository.

    With a COMMAND, run that while the snapshot stays unchanged, and end with its exit code. The command is killed if
    the group stops. It is not run on the spare, or if a part of the snapshot has failed.
    """
    with working_on_store(app, "backup snapshot", group) as (store, progress), store.locked(progress):
        also = choose_resource(store.group, "")[1].also  # Mail may lie there, outside the storage.
        manifest = take_snapshot(store, also, progress)
        progress("")
        if manifest.problems:
            app.abort(ExitCode.FAILED, "the snapshot is incomplete", manifest.problems)
        for warning in warnings_of(manifest):
            click.echo(f"! {warning}", err=True)
        if command:
            code = subprocess.call(command)
            raise SystemExit(code if code >= 0 else 128 - code)
    folders = [*(str(mount / FOLDER) for mount in store.mounts), *also]
    for folder in folders:
        app.print(folder)
    app.print_json(SnapshotDocument(folders=folders, warnings=warnings_of(manifest)))
