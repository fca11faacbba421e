"""`hamailctl restore` gives users their missing mail back. With --all, it hands over to `restore_all`."""

import re
import shlex
from collections.abc import Sequence
from typing import Any

import click
from click.core import ParameterSource

from hamail.admin.procedure.model import Context
from hamail.cli.app import App, ExitCode
from hamail.cli.commands.restore_all import restore_all
from hamail.cli.procedures import run_procedure, show_plan
from hamail.cli.views import restored_mail
from hamail.cli.views.text_formatting import pluralize
from hamail.disaster_recovery.restore.one_user.restore_request import (
    RestoreDocument,
    SeveralDocument,
    UserRestoreRequest,
)
from hamail.disaster_recovery.restore.one_user.restore_user import RestoreSeveral, RestoreUser

# The parameters that cannot be combined with --all, and those that work with and without it.
FOR_USERS_ONLY = ("user", "public", "since_ms", "folder", "search", "to", "in_place")
FOR_BOTH = ("group", "resource", "at_ms", "name", "dry_run", "yes")
SEVERAL_SCHEMA = "restore-several"


def restore(app: App, /, everything: bool, **options: Any) -> None:
    if options["at_ms"] is not None and options["name"]:
        raise click.UsageError("give either --at or --backup")
    if everything:
        _refuse_parameters(set(FOR_USERS_ONLY), "--all cannot be combined with {}")
        return restore_all(app, **{key: value for key, value in options.items() if key not in FOR_USERS_ONLY})
    _refuse_parameters(options.keys() - {*FOR_USERS_ONLY, *FOR_BOTH}, "{} needs --all")
    request = _request(options)
    work = _restore_user if request.user else _restore_several
    return work(app, request, dry_run=options["dry_run"], yes=options["yes"])


def _refuse_parameters(names: set[str], message: str) -> None:
    """Raise UsageError if one of these parameters was given. `{}` in the message stands for its name."""
    context = click.get_current_context()
    for parameter in context.command.params:
        is_given = context.get_parameter_source(parameter.name or "") is ParameterSource.COMMANDLINE
        # The argument USER has the value () if no user was named.
        if parameter.name in names and is_given and context.params[parameter.name] != ():
            raise click.UsageError(message.format("a user" if parameter.name == "user" else parameter.opts[0]))


def _require_plain_text(shown: str, value: str | None) -> None:
    """Refuse an empty or unprintable value, so that an unset shell variable cannot widen the restore."""
    letters = "".join((value or "").split())
    if value is not None and (not letters or not letters.isprintable()):
        raise click.UsageError(f"{shown} is empty or is not plain text")


def _user_names(arguments: Sequence[str]) -> list[str]:
    """Return the distinct user names in the arguments.

    A list that is pasted, or is read from a file, may have commas, carriage returns and a byte-order mark.
    """
    names = []
    for argument in arguments:
        if argument == "\r":  # This is an empty line of such a file.
            continue
        parts = re.split(r"[,;\r\n]", argument.removeprefix("\ufeff"))
        given_names = [part.strip() for part in parts if part.strip()]
        for name in given_names or [""]:  # An argument without any name is refused as empty.
            _require_plain_text("USER", name)
            names.append(name)
    return list(dict.fromkeys(names))


def _request(options: dict[str, Any]) -> UserRestoreRequest:
    names = _user_names(options["user"])
    if not names and not options["public"]:
        raise click.UsageError("name the user whose mail is missing, or give --all")
    for key in ("folder", "search", "to"):
        _require_plain_text(f"--{key}", options[key])
    is_one_user = len(names) == 1 and not names[0].startswith("@") and not options["public"]
    if options["to"] and not is_one_user:
        raise click.UsageError("--to takes the mail of a single user")
    if options["public"] and options["in_place"] is False:
        raise click.UsageError("public folders always come back in place")
    since_ms = options["since_ms"]
    if since_ms is not None and options["name"]:
        raise click.UsageError("give either --since or --backup")
    if since_ms is not None and options["at_ms"] is not None and since_ms > options["at_ms"]:
        raise click.UsageError("--since is later than --at")
    try:
        search = shlex.split(options["search"] or "")
    except ValueError as error:
        raise click.UsageError(f"--search: {error}") from None
    return UserRestoreRequest(
        user=names[0] if is_one_user else "",
        users=() if is_one_user else names,
        public=options["public"],
        to=options["to"] or "",
        folder=options["folder"] or "",
        search=search,
        group=options["group"],
        resource=options["resource"],
        at_ms=options["at_ms"],
        since_ms=since_ms,
        backup_name=options["name"],
        in_place=options["in_place"],
    )


def _restore_user(app: App, request: UserRestoreRequest, *, dry_run: bool, yes: bool) -> None:
    def show(comparison: RestoreDocument) -> None:
        app.print_blocks(*restored_mail.comparison(comparison, is_search=request.since_ms is not None))
        app.warn(comparison.warnings)

    def make(context: Context) -> RestoreUser:
        return RestoreUser(context, request, show)

    result = show_plan(app, make).result() if dry_run else run_procedure(app, make, yes=yes)
    if result.has_work and not dry_run:
        place = f'into "{result.into}"' if result.into else "in place"
        app.print(f"Restored {pluralize(result.restored, 'mail')} {place} in the mailbox of {result.to}.", "green")
    app.print_json(result)
    _end_with_losses(app, [str(lost) for lost in result.lost])


def _restore_several(app: App, request: UserRestoreRequest, *, dry_run: bool, yes: bool) -> None:
    def show(comparison: SeveralDocument) -> None:
        app.print_blocks(*restored_mail.several(comparison))
        app.warn(dict.fromkeys(warning for mailbox in comparison.mailboxes for warning in mailbox.warnings))
        app.warn(f"{failure.user} is left out: {failure.error}" for failure in comparison.failures)

    def make(context: Context) -> RestoreSeveral:
        return RestoreSeveral(context, request, show)

    result = show_plan(app, make).result() if dry_run else run_procedure(app, make, yes=yes)
    if any(mailbox.has_work for mailbox in result.mailboxes) and not dry_run:
        app.print(f"Restored {result.restored:,} of {pluralize(result.missing, 'mail')}.", "green")
    app.print_json(result, SEVERAL_SCHEMA)
    losses = [str(lost) for mailbox in result.mailboxes for lost in mailbox.lost]
    for failure in result.failures:
        losses.append(". ".join(filter(None, (f"{failure.user}: {failure.error}", failure.hint))))
    _end_with_losses(app, losses)


def _end_with_losses(app: App, losses: list[str]) -> None:
    if losses:
        app.warn(["This cannot be restored:", *losses])
        raise SystemExit(int(ExitCode.FAILED))
