"""`hamailctl switchover`, `failover`, `scheduled` and `cancel` check, start, follow and cancel moves of groups.

A switchover stops a group cleanly before it starts elsewhere, whereas a failover takes it from its node by force. The
"preflight" is hamaild's check of whether a move would work, and its `budget` is the expected time of each phase.
"""

from collections.abc import Sequence

from hamail.admin import spare_test
from hamail.api.client import RequestRefused
from hamail.api.messages import OrderResult
from hamail.cli.app import App, ExitCode
from hamail.cli.order_options import OrderOptions
from hamail.cli.order_progress import (
    abort_still_running,
    confirm_preflight,
    follow_move,
    move_document,
    print_accepted,
    print_order_json,
    send_order,
    show_preflight,
    wait_for_clients,
)
from hamail.cli.views.layout import Table
from hamail.cli.views.text_formatting import format_local_time
from hamail.core.model.api_requests import CancelRequest, FailoverRequest, ScheduleSwitchoverRequest, SwitchoverRequest
from hamail.core.model.client_access import ClientView, describe_outages
from hamail.core.model.preflight import PhaseBudget
from hamail.core.model.state import Move
from hamail.core.model.status import move_length_ms
from hamail.core.wording import render_reason
from hamail.core.wording.render import format_elapsed, format_two_units

FAILURE_EVENTS_MAX = 10  # At most this many events are printed to explain a failed move.


def switchover(
    app: App, options: OrderOptions, group: str, to: str | None, at_ms: int | None, in_ms: int | None
) -> None:
    if at_ms is not None or in_ms is not None:
        if at_ms is not None and in_ms is not None:
            app.abort(ExitCode.USAGE, "--at and --in cannot be combined")
        schedule_request = ScheduleSwitchoverRequest(
            group=group, to=to, at_ms=at_ms or 0, in_ms=in_ms or 0, force=options.force
        )
        _schedule_switchover(app, options, schedule_request)
        return
    budget: Sequence[PhaseBudget] = ()
    if options.needs_preflight:
        _compare_spares_again(app, group, to)
        preflight = app.client.preflight("switchover", group, to)
        source = preflight.source or "nowhere"
        budget = preflight.budget
        question = f"Stop {group} on {source} and start it on {preflight.target}?"
        confirm_preflight(app, options, preflight, f"{group} cannot be moved now", question)
        app.print(f"{group}: {source} -> {preflight.target}")
    else:
        app.confirm_retry(options.request, f"Stop {group} and start it on {to or 'another node'}?", options.yes)
    done = send_order(app, options, SwitchoverRequest(group=group, to=to, force=options.force))
    _wait_for_move(app, options, done, group, budget)


def _compare_spares_again(app: App, group: str, to: str | None) -> None:
    """Have the spares compare themselves with the active node, because a change may just have been made.

    This is skipped unless clients are served, so that it never prolongs an outage.
    """
    view = next((group_view for group_view in app.client.status().groups if group_view.name == group), None)
    if view is None or view.clients is None or view.clients.state != "served":
        return
    nodes = []
    for spare in view.candidates:
        is_possible_target = spare.eligible and spare.node != view.owner and to in (None, spare.node)
        was_compared_before = spare.proof and spare.proof.compared
        if is_possible_target and was_compared_before:
            nodes.append(spare.node)
    spare_test.compare_again(app.socket, group, nodes)


def failover(app: App, options: OrderOptions, group: str, to: str | None) -> None:
    budget: Sequence[PhaseBudget] = ()
    if options.needs_preflight:
        preflight = app.client.preflight("failover", group, to)
        budget = preflight.budget
        question = f"Take {group} from {preflight.source} by force and start it on {preflight.target}?"
        error = f"{group} cannot be taken from {preflight.source or 'nobody'} now"
        confirm_preflight(app, options, preflight, error, question)
        app.print(
            f"{group}: {preflight.source} -> {preflight.target}, once it is proven that {preflight.source} has stopped"
        )
    else:
        app.confirm_retry(options.request, f"Take {group} from its active node by force?", options.yes)
    done = send_order(app, options, FailoverRequest(group=group, to=to, force=options.force))
    _wait_for_move(app, options, done, group, budget)


def _schedule_switchover(app: App, options: OrderOptions, order: ScheduleSwitchoverRequest) -> None:
    """Schedule a move, and show its preflight checks now. A rerun at the scheduled time decides if the move starts."""
    when = f"at {format_local_time(order.at_ms)}" if order.at_ms else f"in {format_elapsed(order.in_ms)}"
    group = order.group
    where = f"to {order.to or 'the best node'} {when}"
    if options.needs_preflight:
        preflight = app.client.preflight("switchover", group, order.to)
        if options.dry_run:
            error = f"{group} could not be moved right now; the checks are repeated at the scheduled time"
            confirm_preflight(app, options, preflight, error, "")
        if not options.yes or preflight.refusals or preflight.warnings:
            show_preflight(app, preflight)
        warning = "Right now the move would be refused. " if preflight.refusals else ""
        app.confirm(f"{warning}Move {group} {where}?", options.yes)
    else:
        app.confirm_retry(options.request, f"Move {group} {where}?", options.yes)
    done = send_order(app, options, order)
    scheduled_move = next((move for move in app.client.scheduled().scheduled if move.id == done.index), None)
    print_order_json(app, done, "scheduled", scheduled=scheduled_move)
    app.print(f"Scheduled: {group} moves {where} (number {done.index}).")
    app.print(f"See: hamailctl scheduled    Cancel: hamailctl cancel {done.index}")


def scheduled(app: App) -> None:
    answer = app.client.scheduled()
    if app.json:
        app.print_json(answer)
    elif not answer.scheduled:
        app.print("no move is scheduled")
    else:
        grid = Table("number", "when", "in", "group", "to", "by", wrapped=(5,))
        for move in answer.scheduled:
            time_left = format_two_units(move.due_ms - answer.at_ms) if move.due_ms > answer.at_ms else "now"
            by = move.actor + (f": {move.reason}" if move.reason else "")
            grid.add_row(
                str(move.id), format_local_time(move.due_ms), time_left, move.group, move.target or "the best node", by
            )
        app.print_blocks(grid)


def cancel(app: App, options: OrderOptions, number: int) -> None:
    scheduled_move = next((move for move in app.client.scheduled().scheduled if move.id == number), None)
    done = send_order(app, options, CancelRequest(order=number))
    if scheduled_move is not None:
        print_order_json(app, done)
        app.print(
            f"Cancelled: the move of {scheduled_move.group} "
            f"at {format_local_time(scheduled_move.due_ms)} will not be made."
        )
        return
    try:
        group = app.client.move(number).move.group
    # hamaild knows no move with this number. So this `cancel` must be a retry, whose first attempt has already removed
    # the scheduled move.
    except RequestRefused:
        print_order_json(app, done)
        app.print(f"{number} is cancelled")
        return
    app.print(f"{group} is turned back")
    _wait_for_move(app, options, done, group, (), move_id=number, wanted="cancelled")


def _wait_for_move(
    app: App,
    options: OrderOptions,
    done: OrderResult,
    group: str,
    budget: Sequence[PhaseBudget],
    move_id: int = 0,
    wanted: str = "done",
) -> None:
    """Print the move's progress until it ends. Ctrl-C stops the waiting, but not the move."""
    number = move_id or done.move
    if not number:
        print_order_json(app, done, "accepted")
        app.print(f"accepted (request {done.request}); the move is not in the history any more")
        return
    if options.no_wait:
        print_accepted(app, done, f"{group} moves (move {number})", done.move)
        return
    unserved = None
    try:
        move = follow_move(app, number, options.timeout_ms, budget)
        if move is not None and move.result == "done":
            move, unserved = wait_for_clients(app, move)
    except KeyboardInterrupt:
        move = None
    if move is None:
        abort_still_running(app, done, f"move {number} of {group}", number)
    if unserved is not None:
        _abort_not_served(app, done, move, unserved)
    _print_move_result(app, done, move, wanted)


def _abort_not_served(app: App, done: OrderResult, move: Move, view: ClientView) -> None:
    if not view.outages:
        error = f"{move.group} is active on {move.target}, but no check has shown yet that its users are served"
        app.abort(ExitCode.UNKNOWN, error, request=done.request, hint="What to do: hamailctl status")
    then = f"it moves on to {view.target}" if view.target else f"it stays there: {render_reason(view.why_not_moved)}"
    reasons = (*(outage.text for outage in view.outages), then)
    if app.json:
        print_order_json(app, done, "not served", move=move_document(move), reasons=reasons)
        raise SystemExit(int(ExitCode.FAILED))
    error = f"{move.group} is active on {move.target}, but {describe_outages(view.outages)}"
    app.abort(ExitCode.FAILED, error, reasons, done.request, "What to do: hamailctl status")


def _print_move_result(app: App, done: OrderResult, move: Move, expected: str) -> None:
    """Print the result of the move, and exit with an error unless the move ended as requested."""
    length = move_length_ms(move)
    elsewhere = move.result == "done" and expected == "done" and bool(move.detail)
    if move.result == expected and not elsewhere:
        print_order_json(app, done, move=move_document(move))
        message = render_reason(move.detail) or f"{move.group} is active on {move.target}"
        app.print(message.rstrip(".") + (f" after {format_elapsed(length)}" if length else ""), "bold green")
        return
    explanation = [
        render_reason(event.sentence) for event in app.client.events(move.id - 1).events if event.group == move.group
    ][-FAILURE_EVENTS_MAX:]
    if app.json:
        print_order_json(app, done, move.result, move=move_document(move), reasons=tuple(explanation))
        raise SystemExit(int(ExitCode.FAILED))
    view = next((group for group in app.client.status().groups if group.name == move.group), None)
    where = f"; it is {view.phase.value} on {view.owner or 'no node'}" if view is not None else ""
    problem = render_reason(move.detail).rstrip(".") or f"the move of {move.group} ended: {move.result}"
    hint = f"Steps: hamailctl history {move.id}    Reasons: hamailctl why {move.group}"
    app.abort(ExitCode.FAILED, f"{problem}{where}", explanation, done.request, hint)
