"""`hamailctl restore` gives a user's missing mail back. With --all, it hands over to `restore_all`."""

import shlex
from typing import Any

import click
from msgspec import Struct

from hamail.admin.backup import restore_user
from hamail.admin.backup.audit import audited
from hamail.admin.backup.choices import open_repository
from hamail.admin.backup.repository import ID_CHARACTERS, Backup
from hamail.admin.backup.restore_user import FolderPlan, Request, Restore
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.backup_options import group_and_repository_options, working_on_store
from hamail.cli.commands.restore_all import restore_all, restore_all_options
from hamail.cli.options import TimestampMs
from hamail.cli.procedures import Terminal
from hamail.cli.views.layout import Table, Text
from hamail.cli.views.text_formatting import pluralize
from hamail.core.wording.render import format_bytes
from hamail.system.text.times import format_time

ONE_USER_ONLY = ("user", "folder", "search", "to")


class RestoreDocument(Struct, frozen=True, kw_only=True):
    user: str
    to: str
    backup: Backup
    folders: list[FolderPlan]
    missing: int
    restored: int  # This is 0 with --dry-run.
    into: str  # The folder that holds the restored mails.
    damage: str  # Why some mails cannot be read from the backup, or "". The exit code is then 1.


@click.command(
    epilog=format_examples(
        "hamailctl restore alice@example.com",
        'hamailctl restore alice@example.com --at "yesterday 18:00" --folder Projects',
        "hamailctl restore --all",
    )
)
@click.argument("user", required=False)
@click.option("--at", "at_ms", type=TimestampMs(future=False), help="Use the newest good backup up to this time.")
@click.option("--backup", "name", metavar="NAME", default="", help="Use the backup with this name or ID.")
@click.option("--folder", metavar="FOLDER", help="Only this folder, with its subfolders.")
@click.option("--search", metavar="QUERY", help="Only mails that match a doveadm search, such as 'from bob'.")
@click.option("--to", metavar="USER", help="Restore into this user's mailbox instead.")
@click.option("--all", "everything", is_flag=True, help="Replace all mail and databases with the backup's.")
@restore_all_options
@group_and_repository_options
@click.option("--dry-run", is_flag=True, help="Only show what would be restored.")
@yes_option
@json_command
def restore(app: App, /, everything: bool, **options: Any) -> None:
    """Get a user's mail back from a backup. Run it as root on the active node.

    It shows what is missing, asks, and adds only those mails to the folder "Restored DATE". It never removes or
    duplicates mail. With --all, it replaces the whole store instead.
    """
    own = {key: options.pop(key) for key in ONE_USER_ONLY}
    if options["at_ms"] is not None and options["name"]:
        raise click.UsageError("give either --at or --backup")
    if everything:
        if any(value is not None for value in own.values()):
            raise click.UsageError("--all cannot be combined with a user, --folder, --search or --to")
        return restore_all(app, **options)
    shared = {key: options.pop(key) for key in ("group", "resource", "at_ms", "name", "dry_run", "yes")}
    context = click.get_current_context()
    for parameter in context.command.params:
        if parameter.name in options and context.get_parameter_source(parameter.name).name == "COMMANDLINE":  # type: ignore[union-attr]
            raise click.UsageError(f"{parameter.opts[0]} needs --all")
    return _restore_user(app, _request(own), **shared)


def _request(given: dict[str, str | None]) -> Request:
    if given["user"] is None:
        raise click.UsageError("name the user whose mail is missing, or give --all")
    for key, value in given.items():
        # An empty value, as from a shell variable that is not set, must not widen the restore.
        if value is not None and not (value.strip() and "".join(value.split()).isprintable()):
            raise click.UsageError(f"{'USER' if key == 'user' else '--' + key} is empty or is not plain text")
    try:
        search = shlex.split(given["search"] or "")
    except ValueError as error:
        raise click.UsageError(f"--search: {error}") from None
    return Request(user=given["user"], to=given["to"] or "", folder=given["folder"] or "", search=search)


def _restore_user(
    app: App, request: Request, *, group: str, resource: str, at_ms: int | None, name: str, dry_run: bool, yes: bool
) -> None:
    app.is_mutating = not dry_run
    with working_on_store(app, "restore", group) as (store, progress):
        repository = open_repository(resource, progress, store.group)
        backup = repository.choose(store.cluster, store.group.name, at_ms, name)
        with restore_user.prepare(store, repository, backup, request, progress) as work:
            folders = work.plan()
            restored = 0
            missing = sum(one.missing for one in folders)
            progress("")
            _show(app, backup, work, folders)
            if missing:
                work.check_room()
            if missing and not dry_run:
                where = f'"{work.parent}" in the mailbox of {work.live.name}'
                app.confirm(f"Add {pluralize(missing, 'mail')} to {where}?", yes)
                details = {"user": work.old.name, "to": request.to, "folder": request.folder, "mails": missing}
                details |= {"group": store.group.name, "search": shlex.join(request.search)}
                with (
                    store.locked(progress),
                    audited(app.client, Terminal(app), backup=backup.id[:ID_CHARACTERS], **details),
                ):
                    restored = work.add_missing()
                app.print(f"Restored {pluralize(restored, 'mail')} into {where}.", "green")
    result = {"missing": missing, "restored": restored, "into": work.parent, "damage": work.damage}
    app.print_json(RestoreDocument(user=work.old.name, to=work.live.name, backup=backup, folders=folders, **result))  # type: ignore[arg-type]
    if work.damage:
        app.warn([f"Some mail cannot be read from this backup: {work.damage}", f"{restore_user.OLDER}."])
        raise SystemExit(int(ExitCode.FAILED))


def _show(app: App, backup: Backup, work: Restore, folders: list[FolderPlan]) -> None:
    app.print(f"{work.old.name} in backup {backup.id[:ID_CHARACTERS]} of {format_time(backup.at_ms)}:")
    app.warn([] if backup.good else ["This backup is incomplete."])
    table = Table("folder", "in backup", "missing", "size", "", wrapped=(0, 4), right=(1, 2, 3), indent=2)
    shown = [one for one in folders if one.missing or one.moved or one.unreadable]
    for one in shown:
        notes = [f"{count:,} now in {folder}" for folder, count in one.moved.items()]
        notes += [f"{one.unreadable:,} damaged in the backup"] if one.unreadable else []
        size = format_bytes(one.missing_bytes) if one.missing else ""
        table.add_row(one.folder, f"{one.mails:,}", f"{one.missing:,}", size, ", ".join(notes))
    if shown:
        app.print_blocks(table)
    if not any(one.missing for one in folders) and not work.damage:
        mails = sum(one.mails for one in folders)
        found = f"Nothing is missing: {work.live.name} has all {mails:,}." if mails else "No mail matches the search."
        app.print_blocks(
            Text(found), Text(f"Mail that was deleted earlier is in an older backup. {restore_user.OLDER}.")
        )
