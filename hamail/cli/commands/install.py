"""`hamailctl install` and `uninstall` add and remove the system files of an installation made with pip or pipx."""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import msgspec
from msgspec import Struct

from hamail import __version__
from hamail.admin.installation import environment, installer
from hamail.admin.installation.installer import INTERRUPTIONS, FileChanges, Installer
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.root_command_helpers import umask_and_interrupt_signals
from hamail.system import install_record
from hamail.system.install_record import InstallError

NEEDED_PROGRAMS = ("systemctl", "systemd-sysusers", "systemd-tmpfiles")
dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would change, and change nothing.")


class InstallDocument(Struct, frozen=True, kw_only=True):
    """`install` and `uninstall` print this document. With --dry-run, the lists show what would happen."""

    result: str  # "done" if files were changed, "unchanged" if none needed changing, or "planned" with --dry-run.
    version: str
    written: tuple[str, ...]  # The files that were written, and the folders that were replaced as a whole.
    removed: tuple[str, ...]
    kept: tuple[str, ...]  # Configuration files that were kept because the administrator has changed them.
    notes: tuple[str, ...]  # Sentences that describe what is left to do.


@click.command(epilog=format_examples("hamailctl install --dry-run", "hamailctl install"))
@dry_run_option
@yes_option
@json_command
def install(app: App, dry_run: bool, yes: bool) -> None:
    """Give this machine what the Debian package would: users, folders, units, agents and the manual.

    Run it after every pip or pipx install of hamail. It copies hamail and its libraries to /usr/lib/hamail, from where
    the services run. A first installation starts nothing, and an upgrade keeps mail running. Configuration is never
    overwritten, and after a failure the previous files are put back. It asks only before it installs an older version.
    """
    with _locked_installer(app, needs_root=not dry_run) as here:
        if sys.prefix == install_record.HOME:
            _exec_pip_hamailctl(app)
        source = environment.current_environment()
        if missing := [name for name in NEEDED_PROGRAMS if not shutil.which(name, path=installer.PATH)]:
            raise InstallError(f"hamail needs systemd, and this machine lacks {', '.join(missing)}")
        if (old := install_record.read(install_record.ROOT)) and install_record.is_newer(old.version) and not dry_run:
            click.echo("Once every node has been upgraded, an older version may be unable to read the log.", err=True)
            app.confirm(f"Go back from hamail {old.version} to {__version__}?", yes)
        changes = here.install(installer.files_to_install(source), source.program, dry_run=dry_run)
    state = "is installed" if changes.written else "is already installed, and its files are unchanged"
    _print_changes(app, changes, dry_run, f"hamail {__version__} from {source.program.parent.parent} {state}.")


@click.command(epilog=format_examples("hamailctl uninstall --dry-run", "hamailctl uninstall"))
@click.option(
    "--purge",
    is_flag=True,
    help="Also disable the services and remove the status page's settings. If the file /etc/hamail/forget-on-purge "
    "exists, delete the configuration, keys and state too.",
)
@dry_run_option
@yes_option
@json_command
def uninstall(app: App, purge: bool, dry_run: bool, yes: bool) -> None:
    """Stop hamail on this machine and remove its files. Configuration, keys, state and pip's environment stay.

    It refuses while this node runs a group, unless the whole cluster is in maintenance. In maintenance, mail keeps
    running here, unmonitored.
    """
    with _locked_installer(app, needs_root=True) as here:
        changes = here.plan_removal()
        if purge and not changes.removed:
            hint = f"Run {install_record.install_command()}, then repeat the command"
            raise InstallError("hamail is not installed, so nothing was purged", hint)
        if changes.removed and not dry_run:
            for note in changes.notes:
                click.echo(note, err=True)
            forgets = purge and install_record.under_root(install_record.ROOT, "/etc/hamail/forget-on-purge").exists()
            what = "hamail with its configuration, keys and state" if forgets else "hamail"
            app.confirm(f"Stop and remove {what} on this machine?", yes)
            shown = changes.notes
            changes = here.uninstall(purge=purge)
            if not app.json:  # Leave out the warnings that were already shown before the confirmation.
                changes = msgspec.structs.replace(changes, notes=tuple(n for n in changes.notes if n not in shown))
    _print_changes(app, changes, dry_run, "hamail is removed." if changes.removed else "hamail is not installed.")


@contextmanager
def _locked_installer(app: App, *, needs_root: bool) -> Iterator[Installer]:
    """Hold the installation lock during the block, and yield the Installer. Exit if the block raises an error.

    SIGHUP and SIGTERM are treated like Ctrl-C, so they undo the changes made so far.
    """
    if needs_root and os.geteuid():
        app.abort(ExitCode.REFUSED, "this command must run as root; nothing was changed")
    try:
        with umask_and_interrupt_signals(INTERRUPTIONS), (here := Installer(install_record.ROOT)).exclusive_lock():
            yield here
    except InstallError as error:
        # JSON output has no field for the hint, so the hint is added to the reasons.
        reasons = [*error.reasons, *(error.hint.splitlines() if app.json else ())]
        app.abort(ExitCode.REFUSED if error.refused else ExitCode.FAILED, error.reason, reasons, hint=error.hint)
    except OSError as error:
        app.abort(ExitCode.FAILED, str(error))


def _exec_pip_hamailctl(app: App) -> None:
    """Replace this process with the hamailctl in pip's environment, which alone knows what version pip installed."""
    found = install_record.read(install_record.ROOT)
    if found is None:
        hint = "Run install with the hamailctl in pip's environment, such as /opt/hamail-venv/bin/hamailctl"
        raise InstallError(
            f"{install_record.PATH} is missing, so pip's environment is unknown; nothing was changed", hint
        )
    if not Path(found.program).exists():
        hint = f"If you installed with make install, run that again. Otherwise:\n{environment.reinstall_commands()}"
        raise InstallError(f"hamail was installed from {found.program}, which is gone; nothing was changed", hint)
    prefix = Path(found.program).parents[1]
    if reasons := environment.non_root_write_problems(
        [Path(found.program), *prefix.glob("lib*/python3*/*-packages/**/*")]
    ):
        hint = environment.reinstall_commands()
        raise InstallError(f"root cannot trust {found.program}; nothing was changed", hint, tuple(reasons[:1]))
    os.execv(found.program, [found.program, *app.argv])  # noqa: S606 - No shell is wanted.


def _print_changes(app: App, changes: FileChanges, dry_run: bool, outcome: str) -> None:
    """Print the changes to the system files.

    This function must not import anything, because `uninstall` has already removed hamail's modules.
    """
    planned = dry_run and bool(changes.written or changes.removed)
    if app.json:
        result = "planned" if planned else "done" if changes.written or changes.removed else "unchanged"
        app.print_json(InstallDocument(result=result, version=__version__, **msgspec.structs.asdict(changes)))
        return
    lines = [f"{path} has your changes, and stays as it is." for path in changes.kept]
    if planned:
        lines += [*(f"write   {path}" for path in changes.written), *(f"remove  {path}" for path in changes.removed)]
        if changes.written:
            lines.append("It would also create hamail's users and folders, and restart what an upgrade may restart.")
        outcome = "This was a dry run; nothing was changed."
    app.write("\n".join([*lines, outcome, *changes.notes]))
