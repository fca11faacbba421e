"""`hamailctl stop`, `start`, `restart` and `clear` act on a group without moving it.

Each command checks, asks, sends an "order" (a request that changes the cluster) to hamaild, and waits for its effect.
`options.request` is set if the user retries an earlier order.
"""

from collections.abc import Sequence

from hamail.cli.app import App, ExitCode
from hamail.cli.held_groups import fail_if_held
from hamail.cli.order_options import OrderOptions, resolve_group_or_resource
from hamail.cli.order_progress import (
    ProgressLine,
    boottime_ms,
    confirm_preflight,
    placeholder_for_unsent_command,
    print_accepted,
    print_order_json,
    send_order,
    wait_stopped,
    wait_until,
    wait_with_progress,
)
from hamail.core.model.api_requests import ClearRequest, RestartRequest, StartRequest, StopRequest
from hamail.core.model.preflight import PhaseBudget
from hamail.core.model.state import ClusterState
from hamail.core.wording import render_reason

RESTART_END_EVENTS = ("restart done", "restart failed", "restart void")


def stop(app: App, options: OrderOptions, group: str) -> None:
    earlier_stop = app.client.state().group(group).stopped
    is_retry_or_dry_run = options.request or options.dry_run
    if earlier_stop is not None and not is_retry_or_dry_run:
        done = placeholder_for_unsent_command(earlier_stop.since)
        app.print(f"{group} was already stopped by {earlier_stop.actor}.")
    else:
        if options.needs_preflight:
            preflight = app.client.preflight("stop", group)
            question = f"Stop {group} on {preflight.source}?" if preflight.source else f"Keep {group} stopped?"
            confirm_preflight(app, options, preflight, f"{group} cannot be stopped now", question)
        else:
            app.confirm_retry(options.request, f"Stop {group}?", options.yes)
        done = send_order(app, options, StopRequest(group=group, force=options.force))
    if options.no_wait:
        print_accepted(app, done, f"{group} will be stopped")
        return
    wait_stopped(app, done, group, options.timeout_ms)
    print_order_json(app, done)
    app.print(f"{group} is stopped. To start it again: hamailctl start {group}", "bold green")


def start(app: App, options: OrderOptions, group: str, to: str | None) -> None:
    group_state = app.client.state().group(group)
    is_running_as_requested = group_state.phase == "active" and to in (None, group_state.owner)
    is_retry_or_dry_run = options.request or options.dry_run
    if is_running_as_requested and not is_retry_or_dry_run:
        fail_if_held(app, [group], ExitCode.REFUSED)
        print_order_json(app, placeholder_for_unsent_command(group_state.epoch))
        app.print(f"{group} is already running on {group_state.owner}.")
        return
    if options.needs_preflight:
        preflight = app.client.preflight("start", group, to)
        question = f"Start {group} on {preflight.target or 'the first node that can'}?"
        confirm_preflight(app, options, preflight, f"{group} cannot be started now", question)
    else:
        app.confirm_retry(options.request, f"Start {group}?", options.yes)
    done = send_order(app, options, StartRequest(group=group, to=to, force=options.force))
    if options.no_wait:
        print_accepted(app, done, f"{group} will be started")
        return

    def has_start_ended(state: ClusterState) -> bool:
        group_state = state.group(group)
        if group_state.move != done.index:  # The move that this order began is over.
            return True
        has_failed = group_state.owner is None and bool(group_state.failed_on)
        return has_failed and not _has_eligible_node(app, group)

    group_state = wait_until(app, done, f"the start of {group}", options.timeout_ms, has_start_ended).group(group)
    if group_state.phase != "active":
        hint = f"Details: hamailctl why {group}"
        app.abort(
            ExitCode.FAILED, f"{group} has not started", [render_reason(group_state.sentence)], done.request, hint
        )
    fail_if_held(app, [group])
    print_order_json(app, done)
    app.print(f"{group} is active on {group_state.owner}.", "bold green")


def _has_eligible_node(app: App, group: str) -> bool:
    return any(
        candidate.eligible for view in app.client.status().groups if view.name == group for candidate in view.candidates
    )


def restart(app: App, options: OrderOptions, group: str, resource: str) -> None:
    if not resource:
        group, resource = resolve_group_or_resource(app, group)
    fail_if_held(app, [group], ExitCode.REFUSED)
    what = f"{resource} of {group}" if resource else f"every resource of {group}"
    budget: Sequence[PhaseBudget] = ()
    if options.needs_preflight:
        preflight = app.client.preflight("restart", group, resource=resource)
        budget = preflight.budget
        question = f"Restart {what} on {preflight.source}?"
        confirm_preflight(app, options, preflight, f"{what} cannot be restarted now", question)
    else:
        app.confirm_retry(options.request, f"Restart {what}?", options.yes)
    done = send_order(app, options, RestartRequest(group=group, resource=resource, force=options.force))
    if options.no_wait:
        print_accepted(app, done, f"{what} will be restarted", done.move)
        return

    def has_restart_ended(state: ClusterState) -> bool:
        order = state.group(group).restart
        return order is None or order.id != done.index

    progress = ProgressLine(boottime_ms, budget)
    progress.set_phase("restart", f"restarting {what}")
    wait_with_progress(app, done, f"the restart of {what}", options.timeout_ms, has_restart_ended, progress)
    end_event = next(
        event
        for event in app.client.events(done.index).events
        if event.group == group and event.kind in RESTART_END_EVENTS
    )
    if end_event.kind != "restart done":
        hint = f"Current state: hamailctl why {group}"
        app.abort(
            ExitCode.FAILED,
            render_reason(end_event.sentence),
            (),
            done.request,
            hint,
            [end_event.cause] if end_event.cause else [],
        )
    print_order_json(app, done, sentence=render_reason(end_event.sentence))
    app.print(f"{what} was restarted on {end_event.node}", "bold green")


def clear(app: App, options: OrderOptions, group: str) -> None:
    done = send_order(app, options, ClearRequest(group=group))
    print_order_json(app, done)
    app.print(f"The failures of {group} are cleared. Watch: hamailctl events -f")
