"""`hamailctl backup setup` creates or adopts a repository, prepares every mail server, and starts the schedule."""

import os
import re
import sys
from functools import partial
from typing import Any

import click

from hamail.admin.procedure.model import Context, Procedure
from hamail.admin.protect import listing
from hamail.cli.app import App, ExitCode
from hamail.cli.procedures import run_procedure, show_plan
from hamail.core.model.base import NAME_PATTERN
from hamail.disaster_recovery.backup.setting_up.secret_choice import SetupOptions
from hamail.disaster_recovery.backup.setting_up.setup import BackupSetup, BackupSetupDocument
from hamail.disaster_recovery.backup.setting_up.stack_setup import StackBackupSetup, chosen_stack
from hamail.services.job.intervals import interval_problem
from hamail.system.errors import SetupError


def setup(app: App, /, dry_run: bool, yes: bool, **given: Any) -> None:
    options = SetupOptions(**given)
    if not re.fullmatch(NAME_PATTERN, options.name):
        app.abort(ExitCode.USAGE, "--name: use at most 32 small letters, digits and hyphens, such as offsite")
    problem = interval_problem(options.every) if options.every else ""
    if problem:
        app.abort(ExitCode.USAGE, f"--every: {problem}")
    if dry_run:
        app.print_json(show_plan(app, partial(_procedure, options)).result())
    else:
        _print_result(app, set_up_backups(app, options, yes=yes))


def _procedure(options: SetupOptions, context: Context) -> Procedure[BackupSetupDocument]:
    if stack := chosen_stack(context.cluster.state(), options):
        return StackBackupSetup(context, options, stack.name)
    return BackupSetup(context, options, _ask_secret, is_interactive=sys.stdin.isatty())


def set_up_backups(app: App, options: SetupOptions, *, yes: bool) -> BackupSetupDocument:
    try:
        return run_procedure(app, partial(_procedure, options), yes=yes)
    finally:
        listing.refresh(app.client)  # A new secret reopens the step that saves it.


def _ask_secret(variable: str, description: str) -> str:
    """Return a secret from the environment variable, or else ask for it at the terminal."""
    if os.environ.get(variable):
        return os.environ[variable]
    if not sys.stdin.isatty():
        raise SetupError(f"{description} is needed", f"Set {variable} in the environment, or run this on a terminal")
    try:
        return str(click.prompt(f"Enter {description}", hide_input=True, err=True))
    except click.Abort:
        raise SetupError(f"{description} was not entered") from None


def _print_result(app: App, result: BackupSetupDocument) -> None:
    app.print_json(result)
    if not result.secret_file:
        return
    app.print(
        f"\nKeep a copy of {result.secret_file} away from these servers, for example in a password manager.", "bold"
    )
    app.print("If the servers are lost, nobody can read the backups without it.", "bold")
