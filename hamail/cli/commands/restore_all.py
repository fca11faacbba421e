"""The options and the output of `hamailctl restore --all`.

That command replaces all mail and databases with those of a backup. With --secret, it runs on a "bare" machine, which
is not part of any cluster yet. The data that it replaces is "set aside": kept for some days instead of deleted.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.mail_store.store import choose_group
from hamail.admin.procedure.model import Context
from hamail.cli.app import App, ExitCode
from hamail.cli.procedures import run_procedure, show_plan
from hamail.cli.views.text_formatting import pluralize
from hamail.core.wording.render import format_elapsed
from hamail.disaster_recovery.backup.repositories.catalogue import ID_CHARACTERS
from hamail.disaster_recovery.restore.all_mail.bare import BareRestore
from hamail.disaster_recovery.restore.all_mail.pair import CancelledRestore, PairRestore
from hamail.disaster_recovery.restore.all_mail.preparation import CLIENTS_WARNING
from hamail.disaster_recovery.restore.all_mail.request import RestoreAllDocument, RestoreRequest
from hamail.disaster_recovery.set_aside.entries import KEPT_DAYS
from hamail.system.text.shell import shell_words

SCHEMA = "restore-all"


def restore_all(app: App, *, dry_run: bool, yes: bool, cancel: bool, **options: Any) -> None:
    """Run the restore that the options select, and print its result. Exit with 1 if it is incomplete."""
    request = RestoreRequest(**options)
    if cancel and request != RestoreRequest(group=request.group):
        raise click.UsageError("--cancel can be combined with --group, but not with the options of a restore")
    make = _choose_procedure(app, request, cancel=cancel)
    if dry_run:
        app.print_json(show_plan(app, make).planned(), SCHEMA)
        return
    done = run_procedure(app, make, yes=yes)
    app.print_json(done, SCHEMA)
    if request.secret:
        _print_next_steps(app, done, request.secret)
    elif cancel:
        app.print("The restore is given up.", "bold")
    else:
        _print_result(app, done)
    if done.failures:
        app.warn([*done.failures, "hamail keeps trying to start the services. See: hamailctl status"])
    app.warn(_shortfalls(done))
    if done.failures or _shortfalls(done):
        raise SystemExit(int(ExitCode.FAILED))


def _shortfalls(done: RestoreAllDocument) -> list[str]:
    """Return a line for each thing that the restore could not bring back."""
    lines = [*(f"Lost: {mail}" for mail in done.lost), *done.problems]
    if done.given_up:
        lines.append(f"About {pluralize(done.given_up, 'mail')} that the backup lacks had to be deleted to make room.")
    return lines


def _choose_procedure(
    app: App, request: RestoreRequest, *, cancel: bool
) -> Callable[[Context], BareRestore | CancelledRestore | PairRestore]:
    if request.secret:
        return lambda context: BareRestore(context, request)
    if request.without_mail:
        app.abort(ExitCode.USAGE, "--without-mail is for a bare machine, and needs --secret")
    if not local_node.is_set_up():
        app.abort(ExitCode.USAGE, "this machine is not set up", hint="Name the repository's secret: --secret FILE")
    on_group = replace(request, group=choose_group(app.client.state(), request.group))
    kind = CancelledRestore if cancel else PairRestore
    return lambda context: kind(context, on_group)


def _print_result(app: App, done: RestoreAllDocument) -> None:
    app.warn(warning for warning in done.warnings if warning != CLIENTS_WARNING)
    if done.failures:
        app.print("The mail is restored, but not all services have started.", "bold red")
    elif _shortfalls(done):
        app.print("The backup is restored, but not everything could be brought back.", "bold red")
    else:
        outage = format_elapsed(done.outage_ms or 0)
        app.print(f"The mail is restored. This run kept it down for {outage}.", "bold green")
    if done.exact:
        app.print(f"Removed from the mailboxes: {pluralize(done.removed, 'mail')} that the backup lacks.")
    else:
        app.print(f"Carried over into the restored mailboxes: {pluralize(done.carried_over, 'newer mail')}.")
    for name in done.set_aside_names:
        app.print(f"What was replaced is set aside for at least {KEPT_DAYS} days. To get a user's mail from it:")
        app.print(f"  hamailctl restore USER --backup {shell_words(name)}")
    has_all_mail = not (done.exact or done.failures or _shortfalls(done))
    if done.set_aside and has_all_mail:
        app.print(f"All its mail is in the mailboxes. If you need the space, delete {' and '.join(done.set_aside)}")
    if done.queue_on_hold:
        app.print("The restored queue is on hold. See it with mailq, and release a mail with postsuper -H ID.")


def _print_next_steps(app: App, done: RestoreAllDocument, secret: Path) -> None:
    app.warn(done.warnings)
    if _shortfalls(done):
        app.print("This machine is restored, but not everything could be brought back.", "bold red")
    else:
        app.print("This machine is restored.", "bold green")
    app.print(f"The old /etc is in {done.unpacked}, without its private files.")
    if not done.commands:
        app.print("It is ready for hamailctl init or join.")
        return
    for number, (what, command) in enumerate(_next_steps(done, secret), 1):
        app.print(f"{number}. {what}", "bold")
        app.print(f"  {command}")


def _next_steps(done: RestoreAllDocument, secret: Path) -> list[tuple[str, str]]:
    """Return what the administrator has to do next, each with its command."""
    if done.is_single:
        steps = (
            "Correct any address in the mail settings, and start mail:",
            "Set hamail up:",
            "Bring back backups and alerts:",
        )
        return list(zip(steps, done.commands, strict=True))
    assert done.backup
    init_command, apply_command = done.commands
    second = ["hamailctl", "restore", "--all", "--secret", str(secret), "--backup", done.backup.id[:ID_CHARACTERS]]
    return [
        ("Prepare the second server:", shell_words(*second, "--without-mail")),
        ("Here, correct any address that has changed, run this, and join the other two:", init_command),
        ("Make the same corrections in this file, and bring back fencing, backups and alerts:", apply_command),
    ]
