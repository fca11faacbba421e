"""`hamailctl far add`, `merge` and `remove` manage the copy of the mail on a distant server, the "far copy".

This module also prints the output of `hamailctl copies` on that server.
"""

import time
from functools import partial

from hamail.admin.mail_store.store import choose_group
from hamail.admin.procedure.context import context_of_this_machine, require_root
from hamail.admin.procedure.model import Context
from hamail.cli.app import App, ExitCode
from hamail.cli.procedures import Terminal, run_procedure, show_plan
from hamail.cli.views.text_formatting import join_with_and
from hamail.config.rules.addresses import public_address_problem
from hamail.core.model.jobs import FarFacts, FarMode
from hamail.core.wording.render import format_time
from hamail.disaster_recovery.far_copy import own_tree
from hamail.disaster_recovery.far_copy.add import AddFarCopy
from hamail.disaster_recovery.far_copy.document import FarDocument
from hamail.disaster_recovery.far_copy.history.format import FOLDER, KEPT_DAYS
from hamail.disaster_recovery.far_copy.leave import LeaveFarCopy
from hamail.disaster_recovery.far_copy.merging.merge import GIVE_UP, MergeFarCopy
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.disaster_recovery.far_copy.remove import RemoveFarCopy
from hamail.disaster_recovery.far_copy.serving import additions, choice, descriptions
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.monitoring import far_copies
from hamail.services.far.agent import FAR_PLAN, server_problem

__all__ = ["FarDocument", "add", "merge", "remove", "show_here"]

# The documents keep the names under which they were released, because programs read them.
ADD_SCHEMA = "copies-add"
MERGE_SCHEMA = "copies-merge"
REMOVE_SCHEMA = "copies-remove"
HISTORY_STAYS = (
    f"Its history, with the mail that users have deleted, stays in the folder {FOLDER} of each mount point, and no "
    f"longer expires. Deleting it leaves the mailboxes as they are. For that, run in each mount point: rm -r {FOLDER}"
)


def _chosen_group(app: App, command: str, group: str) -> str:
    require_root(command)
    return choose_group(app.client.state(), group)


def add(app: App, server: str, public_address: tuple[str, ...], group: str, dry_run: bool, yes: bool) -> None:
    addresses = " ".join(public_address)
    if problem := server_problem(server):
        app.abort(ExitCode.USAGE, f"SERVER: {problem}")
    if problem := public_address_problem(addresses):
        app.abort(ExitCode.USAGE, f"--public-address: {problem}")
    group = _chosen_group(app, "far add", group)
    make = partial(AddFarCopy, group=group, server=server, public_addresses=addresses)
    if dry_run:
        app.print_json(show_plan(app, make).result(), ADD_SCHEMA)
        return
    document = run_procedure(app, make, yes=yes)
    app.print_json(document, ADD_SCHEMA)
    app.warn(document.warnings)
    app.print(f"{server} is the far copy of {group}. To follow it: hamailctl copies", "bold green")


def merge(app: App, group: str, give_up_unmerged: bool, dry_run: bool, yes: bool) -> None:
    make = partial(MergeFarCopy, group=_chosen_group(app, "far merge", group), give_up_unmerged=give_up_unmerged)
    if dry_run:
        app.print_json(show_plan(app, make).document(), MERGE_SCHEMA)
        return
    result = run_procedure(app, make, yes=yes)
    document = result.document
    app.print_json(document, MERGE_SCHEMA)
    app.print(f"Users merged and compared: {result.users}.")
    app.print(f"Mails moved from its queue to this one: {result.queued_mails}.")
    if document.mails is None or document.mails.deleted or document.mails.deleted_there:
        app.print(f"To get back mail that users have deleted: hamailctl restore USER --since {KEPT_DAYS}d")
    app.warn(document.warnings)
    where = "POINT THE DNS AT THIS SITE NOW."
    if document.names:
        verb = "points" if len(document.names) == 1 else "point"
        where = f"{join_with_and(document.names)} {verb} here."
    app.print(f"{document.server} is a copy again. {where}", "bold green" if result.is_complete else "bold")
    if document.unmerged:
        command = far_copies.merge_command(document.group)
        app.print(f"Users who are NOT MERGED: {len(document.unmerged)}. Fix the causes, and run: {command}", "bold red")
        app.print(f"To finish without their far mail instead, add {GIVE_UP}.")
    if not result.is_complete:
        raise SystemExit(int(ExitCode.FAILED))


def remove(app: App, group: str, dry_run: bool, yes: bool) -> None:
    is_far_server = FAR_PLAN.exists()
    if not is_far_server:
        group = _chosen_group(app, "far remove", group)

    def make(context: Context) -> LeaveFarCopy | RemoveFarCopy:
        return LeaveFarCopy(context) if is_far_server else RemoveFarCopy(context, group)

    if dry_run:
        app.print_json(show_plan(app, make).result(), REMOVE_SCHEMA)
        return
    document = run_procedure(app, make, yes=yes)
    app.print_json(document, REMOVE_SCHEMA)
    app.warn(document.warnings)
    app.print(f"{document.server or 'That server'} is no longer a far copy. Its mailboxes and keys are still there.")
    app.print(HISTORY_STAYS)


def far_state(app: App) -> FarState:
    return FarState(context_of_this_machine(app.client, Terminal(app)).machine)


def _time_and_age(at_ms: int) -> str:
    age_ms = abs(int(time.time() * 1000) - at_ms)
    return f"{format_time(at_ms)} ({far_copies.format_rounded_up(age_ms)} ago)"


def _print_mode(app: App, plan: FarPlan, far: FarFacts) -> None:
    group = f"{plan.group.name} of cluster {plan.cluster}"
    if far.mode.is_in_takeover:
        app.print(f"This server is in an UNFINISHED TAKEOVER of {group}.", "bold red")
        app.print("To finish it, or to follow it: hamailctl far takeover")
    elif far.mode is FarMode.CLOSED_IN_MERGE:
        app.print(f"This server is CLOSED in an unfinished merge of {group}, and serves nobody.", "bold red")
    elif far.mode is FarMode.SERVING:
        app.print(f"This server has TAKEN OVER {group}.", "bold")
    else:
        app.print(f"This server is the far copy of {group}.", "bold")
    if far.merge_running:
        app.print("The main site is merging.")
    elif far.merge_unfinished:
        app.print("A merge is unfinished. To finish it, run on the main site: hamailctl far merge")
        app.print("If the main site is lost, run here: hamailctl far takeover")


def _print_history(app: App, state: FarState) -> None:
    history = own_tree.history_of(state)
    first_ms = choice.beginning_ms(history)
    if first_ms is not None:
        app.print(f"The history reaches back to {_time_and_age(first_ms)}.")
    held = descriptions.hold_lines(history, descriptions.open_holds(history))
    if held:
        app.print("It keeps older states until the main site has settled these accidents:", "yellow")
    for line in held:
        app.print(f"  {line}")
    outcome = additions.load(state)
    if outcome.waiting:
        app.print(
            f"Mail from the history is still to be added for {descriptions.owners_of(outcome.waiting)}.", "yellow"
        )
    app.warn(descriptions.unadded(outcome))


def show_here(app: App) -> FarDocument:
    """On a far server, print what it has and what it may lack. All times are from its own clock."""
    state = far_state(app)
    with app.abort_on(ExitCode.REFUSED, OSError):
        plan = state.plan
        record = state.store_record()
    far = record.facts
    _print_mode(app, plan, far)
    if record.heard_ms:
        app.print(f"The last report of the main site is from {_time_and_age(record.heard_ms)}.")
    if far.good_ms:
        app.print(f"Mail that the main site has accepted since {_time_and_age(far.good_ms)} may be missing.", "yellow")
    else:
        app.print("The copy is NOT COMPLETE, so mail of any age may be missing.", "bold red")
    if state.accounts_file.exists():
        refreshed_ms = int(state.accounts_file.stat().st_mtime * 1000)
        app.print(f"Accounts and settings are from {_time_and_age(refreshed_ms)}.")
    with app.abort_on(ExitCode.REFUSED, OSError):
        _print_history(app, state)
    app.warn(text[0].upper() + text[1:] for text in far_copies.not_copied(far))
    if far.drop:
        app.warn([f"At the main site, {far.drop}. The history keeps that mail."])
    if far.error:
        app.warn([far.error])
    if not far.mode.has_taken_over:
        app.print(f"As far as the main site has reported, {far_copies.describe_test(far, int(time.time() * 1000))}.")
    return FarDocument(group=plan.group.name, server=plan.server, far=far)
