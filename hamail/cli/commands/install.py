"""`hamailctl install` and `uninstall` add and remove the system files of an installation made with pip or pipx."""

from collections.abc import Iterator
from contextlib import contextmanager

import click
import msgspec
from msgspec import Struct

from hamail import __version__
from hamail.admin.installation import installer, session
from hamail.admin.installation.installer import FileChanges, Installer
from hamail.cli.app import App, ExitCode
from hamail.system import install_record
from hamail.system.install_record import InstallError


class InstallDocument(Struct, frozen=True, kw_only=True):
    """`install` and `uninstall` print this document. With --dry-run, the lists show what would happen."""

    result: str  # "done" if files were changed, "unchanged" if none needed changing, or "planned" with --dry-run.
    version: str
    written: tuple[str, ...]  # The files that were written, and the folders that were replaced as a whole.
    removed: tuple[str, ...]
    kept: tuple[str, ...]  # Configuration files that were kept because the administrator has changed them.
    notes: tuple[str, ...]  # Sentences that describe what is left to do.


def install(app: App, dry_run: bool, yes: bool) -> None:
    with _locked_installer(app, needs_root=not dry_run) as here:
        source = session.environment_to_install(app.argv)
        newer = session.newer_installed_version()
        if newer and not dry_run:
            click.echo("Once every node has been upgraded, an older version may be unable to read the log.", err=True)
            app.confirm(f"Go back from hamail {newer} to {__version__}?", yes)
        changes = here.install(installer.files_to_install(source), source.program, dry_run=dry_run)
    state = "is installed" if changes.written else "is already installed, and its files are unchanged"
    _print_changes(app, changes, dry_run, f"hamail {__version__} from {source.program.parent.parent} {state}.")


def uninstall(app: App, purge: bool, dry_run: bool, yes: bool) -> None:
    with _locked_installer(app, needs_root=True) as here:
        changes = here.plan_removal()
        if purge and not changes.removed:
            hint = f"Run {install_record.install_command()}, then repeat the command"
            raise InstallError("hamail is not installed, so nothing was purged", hint)
        if changes.removed and not dry_run:
            changes = _confirm_and_uninstall(app, here, changes.notes, purge=purge, yes=yes)
    _print_changes(app, changes, dry_run, "hamail is removed." if changes.removed else "hamail is not installed.")


def _confirm_and_uninstall(
    app: App, here: Installer, warnings: tuple[str, ...], *, purge: bool, yes: bool
) -> FileChanges:
    for warning in warnings:
        click.echo(warning, err=True)
    forgets = purge and session.purge_would_forget()
    what = "hamail with its configuration, keys and state" if forgets else "hamail"
    app.confirm(f"Stop and remove {what} on this machine?", yes)
    changes = here.uninstall(purge=purge)
    if app.json:
        return changes
    return msgspec.structs.replace(changes, notes=tuple(note for note in changes.notes if note not in warnings))


@contextmanager
def _locked_installer(app: App, *, needs_root: bool) -> Iterator[Installer]:
    """Yield the installer under its lock. Exit if the lock cannot be taken, or if the block raises an error."""
    try:
        with session.locked_installer(needs_root=needs_root) as here:
            yield here
    except InstallError as error:
        reasons = list(error.reasons)
        if app.json:  # The document has no field for the hint.
            reasons += error.hint.splitlines()
        app.abort(ExitCode.REFUSED if error.refused else ExitCode.FAILED, error.reason, reasons, hint=error.hint)
    except OSError as error:
        app.abort(ExitCode.FAILED, str(error))


def _print_changes(app: App, changes: FileChanges, dry_run: bool, outcome: str) -> None:
    """Print the changes to the system files.

    This function must not import anything, because `uninstall` has already removed hamail's modules.
    """
    has_changes = bool(changes.written or changes.removed)
    planned = dry_run and has_changes
    if app.json:
        result = "unchanged"
        if has_changes:
            result = "planned" if dry_run else "done"
        app.print_json(InstallDocument(result=result, version=__version__, **msgspec.structs.asdict(changes)))
        return
    lines = [f"{path} has your changes, and stays as it is." for path in changes.kept]
    if planned:
        lines += [f"write   {path}" for path in changes.written]
        lines += [f"remove  {path}" for path in changes.removed]
        if changes.written:
            lines.append("It would also create hamail's users and folders, and restart what an upgrade may restart.")
        outcome = "This was a dry run; nothing was changed."
    app.write("\n".join([*lines, outcome, *changes.notes]))
