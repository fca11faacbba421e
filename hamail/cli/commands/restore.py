"""`hamailctl restore` gives a user's missing mail back. With --all, it hands over to `restore_all`."""

import shlex
from typing import Any

import click
from click.core import ParameterSource

from hamail.admin.backup.restore_user import OLDER, FolderPlan, Request, RestoreDocument, RestoreUser
from hamail.admin.procedure.model import Context
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.backup_options import group_and_repository_options
from hamail.cli.commands.restore_all import restore_all, restore_all_options
from hamail.cli.options import TimestampMs
from hamail.cli.procedures import run_procedure, show_plan
from hamail.cli.views.layout import Table, Text
from hamail.cli.views.text_formatting import pluralize
from hamail.core.wording.render import format_bytes
from hamail.system.text.times import format_time

ONE_USER_ONLY = ("user", "folder", "search", "to")
FOR_BOTH = ("group", "resource", "at_ms", "name", "dry_run", "yes")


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
    _refuse_options_of_all(options.keys() - set(FOR_BOTH))
    return _restore_user(app, _request(own, options), dry_run=options["dry_run"], yes=options["yes"])


def _refuse_options_of_all(names: set[str]) -> None:
    context = click.get_current_context()
    for parameter in context.command.params:
        if parameter.name in names and context.get_parameter_source(parameter.name) is ParameterSource.COMMANDLINE:
            raise click.UsageError(f"{parameter.opts[0]} needs --all")


def _request(own: dict[str, str | None], options: dict[str, Any]) -> Request:
    if own["user"] is None:
        raise click.UsageError("name the user whose mail is missing, or give --all")
    for key, value in own.items():
        if value is None:
            continue
        # An empty value, as from a shell variable that is not set, must not widen the restore.
        letters = "".join(value.split())
        if not letters or not letters.isprintable():
            shown = "USER" if key == "user" else f"--{key}"
            raise click.UsageError(f"{shown} is empty or is not plain text")
    try:
        search = shlex.split(own["search"] or "")
    except ValueError as error:
        raise click.UsageError(f"--search: {error}") from None
    return Request(
        user=own["user"],
        to=own["to"] or "",
        folder=own["folder"] or "",
        search=search,
        group=options["group"],
        resource=options["resource"],
        at_ms=options["at_ms"],
        backup_name=options["name"],
    )


def _restore_user(app: App, request: Request, *, dry_run: bool, yes: bool) -> None:
    def make(context: Context) -> RestoreUser:
        return RestoreUser(context, request, show=lambda comparison: _print_comparison(app, comparison))

    if dry_run:
        result = show_plan(app, make).result()
    else:
        result = run_procedure(app, make, yes=yes)
        if result.missing:
            mails = pluralize(result.restored, "mail")
            app.print(f'Restored {mails} into "{result.into}" in the mailbox of {result.to}.', "green")
    app.print_json(result)
    if result.damage:
        app.warn([f"Some mail cannot be read from this backup: {result.damage}", f"{OLDER}."])
        raise SystemExit(int(ExitCode.FAILED))


def _print_comparison(app: App, comparison: RestoreDocument) -> None:
    backup = comparison.backup
    app.print(f"{comparison.user} in backup {backup.short_id} of {format_time(backup.at_ms)}:")
    if not backup.good:
        app.warn(["This backup is incomplete."])
    changed = [plan for plan in comparison.folders if plan.missing or plan.moved or plan.unreadable]
    if changed:
        app.print_blocks(_folder_table(changed))
    if comparison.missing or comparison.damage:
        return
    mails = sum(plan.mails for plan in comparison.folders)
    verdict = f"Nothing is missing: {comparison.to} has all {mails:,}." if mails else "No mail matches the search."
    app.print_blocks(Text(verdict), Text(f"Mail that was deleted earlier is in an older backup. {OLDER}."))


def _folder_table(plans: list[FolderPlan]) -> Table:
    table = Table("folder", "in backup", "missing", "size", "", wrapped=(0, 4), right=(1, 2, 3), indent=2)
    for plan in plans:
        notes = [f"{count:,} now in {folder}" for folder, count in plan.moved.items()]
        if plan.unreadable:
            notes.append(f"{plan.unreadable:,} damaged in the backup")
        size = format_bytes(plan.missing_bytes) if plan.missing else ""
        table.add_row(plan.folder, f"{plan.mails:,}", f"{plan.missing:,}", size, ", ".join(notes))
    return table
