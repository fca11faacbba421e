"""`hamailctl storage` manages the mail storage of a running cluster.

It moves mail folders onto the storage, grows the storage, repairs it after a restore, and accepts a drop in mail.
"""

import os
from functools import partial

import click
from msgspec import Struct

from hamail.admin.procedure.model import Context
from hamail.admin.storage.adopt import AdoptFolders
from hamail.admin.storage.adopt_services import AdoptServices
from hamail.admin.storage.grow import GrownDisk, GrowStorage
from hamail.admin.storage.reclaim import ReclaimStorage
from hamail.cli.app import App
from hamail.cli.procedures import run_procedure, show_plan
from hamail.core.model.lost_mail import UserLoss
from hamail.disaster_recovery.drops.accept_drop import AcceptDrop
from hamail.services.mail.loss_report import as_reported


class AdoptionDocument(Struct, frozen=True, kw_only=True):
    result: str  # It is "done", or "planned" with --dry-run.
    folders: tuple[str, ...]  # The folders that now lead to the storage.


class ReclaimDocument(Struct, frozen=True, kw_only=True):
    result: str  # It is "done", or "planned" with --dry-run.
    directories: tuple[str, ...]


class GrowthDocument(Struct, frozen=True, kw_only=True):
    result: str  # It is "done", or "planned" with --dry-run.
    disks: tuple[GrownDisk, ...]


class AcceptanceDocument(Struct, frozen=True, kw_only=True):
    result: str  # It is "done", or "planned" with --dry-run.
    drop: str  # What has been accepted. It is empty if no drop had been noticed yet.
    losses: tuple[UserLoss, ...] = ()  # The lost mail that has been given up.


def reclaim(app: App, directory: str, dry_run: bool, yes: bool) -> None:
    # Make the path absolute without resolving symlinks, because the paths in the configuration are not resolved either.
    directory = os.path.abspath(directory) if directory else ""  # noqa: PTH100
    make = partial(ReclaimStorage, directory=directory)
    if dry_run:
        app.print_json(ReclaimDocument(result="planned", directories=show_plan(app, make).result()))
        return
    directories = run_procedure(app, make, yes=yes)
    app.print_json(ReclaimDocument(result="done", directories=directories))
    app.print(f"Reclaimed: {', '.join(directories)}", "bold green")


def adopt(app: App, services: tuple[str, ...], group: str, force: bool, dry_run: bool, yes: bool) -> None:
    if group and not services:
        raise click.UsageError("--group needs --service")

    def make(context: Context) -> AdoptServices | AdoptFolders:
        return AdoptServices(context, services, group) if services else AdoptFolders(context, force=force)

    if dry_run:
        app.print_json(AdoptionDocument(result="planned", folders=show_plan(app, make).result()))
        return
    folders = run_procedure(app, make, yes=yes)
    app.print_json(AdoptionDocument(result="done", folders=folders))
    if services:
        _report_services(app, folders)
        return
    app.print("All mail folders of this server lead to the storage.", "bold green")
    if folders:
        app.print("Run the same command on the other mail server, if you have not yet.")


def _report_services(app: App, folders: tuple[str, ...]) -> None:
    if not folders:
        app.print("No other service was found that belongs to the mail server.")
        return
    app.print(f"These folders move with the mail: {', '.join(folders)}", "bold green")
    app.print("Now run hamailctl sync and hamailctl doctor, and test the services with a switchover.")


def grow(app: App, group: str, dry_run: bool, yes: bool) -> None:
    make = partial(GrowStorage, group=group)
    if dry_run:
        show_plan(app, make)
        app.print_json(GrowthDocument(result="planned", disks=()))
        return
    app.print_json(GrowthDocument(result="done", disks=run_procedure(app, make, yes=yes)))


def accept_drop(
    app: App, group: str, users: tuple[str, ...], folders: tuple[str, ...], always: bool, dry_run: bool, yes: bool
) -> None:
    make = partial(AcceptDrop, group=group, always=always, users=users, folders=folders)
    accepted = show_plan(app, make).result() if dry_run else run_procedure(app, make, yes=yes)
    losses = tuple(map(as_reported, accepted.losses))
    app.print_json(AcceptanceDocument(result="planned" if dry_run else "done", drop=accepted.drop, losses=losses))
    if dry_run:
        return
    if users or folders:
        app.print("That mail no longer counts as lost.", "bold green")
    else:
        app.print("From now on, the mail is compared with what the storage holds today.", "bold green")
