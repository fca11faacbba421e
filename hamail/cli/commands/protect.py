"""`hamailctl protect` lists the safeguards that a new cluster still lacks, such as backups, and sets them up."""

import sys

import click
from msgspec import Struct

from hamail.admin.protect import listing
from hamail.cli.app import App, ExitCode
from hamail.cli.views.layout import Table, Text
from hamail.core.model.api_requests import ProtectionRequest
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.protection import StepName, StepState, StepView

STYLES = {StepState.OPEN: "yellow", StepState.DONE: "green", StepState.DECLINED: "dim"}


class ProtectDocument(Struct, frozen=True, kw_only=True):
    open: tuple[StepName, ...]
    steps: tuple[StepView, ...]  # All steps that apply to this cluster.
    quorum: bool  # False if the list may be outdated.


def protect(
    app: App, only_list: bool, decline: str | None, reopen: str | None, confirm: str | None, reason: str
) -> None:
    changes = [step for step in (decline, reopen, confirm) if step]
    if len(changes) + only_list > 1:
        raise click.UsageError("give only one of --list, --decline, --reopen and --confirm")
    if reason and not changes:
        raise click.UsageError("--reason belongs to --decline, --reopen or --confirm")
    listing.require_list(app.client.state())
    problem = listing.refresh(app.client)
    if decline:
        app.client.send_order(ProtectionRequest(what="decline", step=StepName(decline), reason=reason))
    elif reopen:
        app.client.send_order(ProtectionRequest(what="reopen", step=StepName(reopen), reason=reason))
    elif confirm:
        from hamail.cli.protect_walk import confirm_saved  # Imported late, so that the list appears quickly.

        confirm_saved(app, StepName(confirm), reason)
    document = _print_list(app, problem)
    wants_dialogue = not (changes or only_list or app.json)
    if document.open and wants_dialogue:
        _walk(app, document)
    if not changes:
        _suggest_far_server(app)


def _suggest_far_server(app: App) -> None:
    """Name the next step for a single server, whose own failure nobody would report."""
    spec = app.client.state().spec
    if spec.is_single and not any(GroupParts(group).far_copy for group in spec.groups.values()):
        app.print("\nIf this server fails, nobody is notified, and mail is down until it is back.")
        app.print("A far server alerts you then, and can take over: hamailctl far add HOST")


def _walk(app: App, document: ProtectDocument) -> None:
    """Guide the administrator through the open steps at a terminal, and print the list again."""
    from hamail.cli.protect_walk import ProtectDialogue

    if not sys.stdin.isatty():
        app.abort(ExitCode.USAGE, "the walk asks questions, so it needs a terminal", hint="For the list, add --list")
    if not document.quorum:
        app.abort(ExitCode.REFUSED, "this node cannot reach a majority", hint="See: hamailctl status")
    has_succeeded = ProtectDialogue(app).run()
    app.print()
    _print_list(app)
    if not has_succeeded:
        raise SystemExit(int(ExitCode.FAILED))


def _print_list(app: App, problem: str = "") -> ProtectDocument:
    listing.compare_new_spares(app.client, app.socket)
    status = app.client.status()
    still_open = tuple(step.name for step in status.steps if step.state is StepState.OPEN)
    document = ProtectDocument(open=still_open, steps=status.steps, quorum=status.quorum)
    app.print_json(document)
    table = Table(wrapped=(2,))
    for step in status.steps:
        table.add_row(Text(step.state.value, STYLES[step.state]), Text(step.name.value, "bold"), Text(step.detail))
    app.print_blocks(table)
    app.warn_if_outdated(status.quorum)
    if problem and status.quorum:
        app.warn([f"This may be outdated, because {problem}"])
    elif status.quorum and not still_open:
        app.print("No step is open.", "bold green")
    return document
