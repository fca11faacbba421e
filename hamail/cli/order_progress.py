"""Run the common steps of a command that changes the cluster: preflight checks, waiting, and the final report.

Such a command is called an "order". Its "preflight" is hamaild's check of whether it would work. A "move" takes a
group from one node to another, and a `PhaseBudget` holds the usual and the longest time of one of its phases.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NoReturn

import click
from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from hamail.api.client import BadAnswer, ControlClient, SurelyNotDone
from hamail.api.messages import OrderResult
from hamail.cli.app import App, ExitCode, retry_command_line
from hamail.cli.order_options import OrderOptions
from hamail.cli.views import layout, moves
from hamail.cli.views.layout import Table, Text
from hamail.core.model.api_requests import AnyOrder
from hamail.core.model.base import Evidence, GroupName, LogIndex, Milestone, NodeName, RequestId
from hamail.core.model.client_access import ClientView
from hamail.core.model.preflight import PhaseBudget, Preflight, PreflightVerdict
from hamail.core.model.reason import Reason, reason_code
from hamail.core.model.state import ClusterState, Event, Move, ScheduledMove, Trigger
from hamail.core.model.status import move_length_ms, move_start_ms, outage_ms
from hamail.core.wording import render_reason
from hamail.core.wording.render import format_elapsed

POLL_MS = 500  # How often to poll a running move. Polling is needed because some steps of a move produce no event.
# The polling interval after a move has ended, while waiting for the service to answer its first client.
ANSWER_POLL_MS = 20
RETRY_PAUSE_S = 0.2  # The pause between attempts while hamaild does not answer.
ANSWER_GRACE_MS = 1500  # How long to wait after a move has ended for the service to answer its first client.
CHECK_POLL_MS = 50
VERDICT_MS = 60_000  # How long to wait after a move until the checks have passed, or have confirmed a fault.
VERDICT_LABELS = {
    PreflightVerdict.GOOD: ("ok", "green"),
    PreflightVerdict.NOTE: ("note", "cyan"),
    PreflightVerdict.UNKNOWN: ("unknown", "dim"),
    PreflightVerdict.WARNING: ("WARNING", "bold yellow"),
    PreflightVerdict.BAD: ("NO", "bold red"),
}
FORCE_HINT = "These are warnings: --force overrides them."
BAR_COLUMNS = 24  # The width of the bar in the progress line.
REDRAW_S = 0.125
SPINNER = "|/-\\"


class TimelineEntry(Struct, frozen=True, kw_only=True):
    """One step of a move in the JSON output."""

    point: str
    # For an entry that records an earlier attempt to start the group, the node that tried. Otherwise "".
    node: NodeName
    at_ms: int
    since_start_ms: int


class MoveRecord(Struct, frozen=True, kw_only=True):
    """A move of a group in the JSON output."""

    id: LogIndex
    group: GroupName
    source: NodeName | None
    target: NodeName | None
    trigger: str
    actor: str
    reason: str
    started_at_ms: int
    result: str  # The move's state: "running", "done", "failed", "rolled back" or "cancelled".
    request: RequestId
    evidence: Evidence | None
    epoch: int
    silent_ms: int
    length_ms: int | None
    outage_ms: int | None  # The estimated length of the outage, or None if the move has not restored service.
    timeline: tuple[TimelineEntry, ...]
    detail: str = ""  # Why the move did not end as requested.
    reason_cause: Reason | None = None
    detail_cause: Reason | None = None


class OrderDocument(Struct, frozen=True, kw_only=True):
    """With --json, every command that changes the cluster prints this document."""

    # The command's outcome: "done", "accepted", "scheduled", "not served", or the result of the command's move.
    result: str
    request: RequestId
    index: LogIndex
    repeated: bool
    move: MoveRecord | LogIndex | UnsetType | None = UNSET
    moved: tuple[GroupName, ...] | UnsetType = UNSET
    reasons: tuple[str, ...] | UnsetType = UNSET
    scheduled: ScheduledMove | UnsetType | None = UNSET
    sentence: str | UnsetType = UNSET  # If the command was a restart, a sentence that describes how the restart ended.


class PreflightDocument(Struct, frozen=True, kw_only=True):
    """With --dry-run and --json, a command prints this document."""

    preflight: Preflight
    would_be_refused: bool = False


def boottime_ms() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


class ProgressLine:
    """An animated progress line at the bottom of the terminal. The caller may change its phase text at any time."""

    def __init__(self, now_ms: Callable[[], int], budget: Sequence[PhaseBudget] = ()) -> None:
        self._now_ms = now_ms
        self._budget = {phase.phase: phase for phase in budget}
        self._begun_ms = self._phase_begun_ms = now_ms()
        self._phase_name = ""
        self._description = "the command is accepted"

    def set_phase(self, name: str, description: str) -> None:
        if (name, description) != (self._phase_name, self._description):
            self._phase_name = name
            self._description = description
            self._phase_begun_ms = self._now_ms()

    @contextmanager
    def display(self, app: App) -> Iterator[None]:
        """Keep the progress line at the bottom of the terminal while the block runs, and erase the line afterwards."""
        if app.json or not layout.can_redraw():
            yield
            return
        ended = threading.Event()

        def redraw() -> None:
            while not ended.wait(REDRAW_S):
                with suppress(OSError):  # The command continues even if its terminal is gone.
                    first = next(layout.render_lines([self.render_line()], layout.terminal_size()[0] - 1))
                    click.echo(layout.ERASE_LINE + layout.join_lines([first]), nl=False)

        drawing = threading.Thread(target=redraw, daemon=True)
        app.progress_shown = True
        drawing.start()
        try:
            yield
        finally:
            ended.set()
            drawing.join()
            app.progress_shown = False
            click.echo(layout.ERASE_LINE, nl=False)

    def render_line(self) -> Text:
        budget = self._budget.get(self._phase_name, PhaseBudget(phase=self._phase_name))
        took_ms = self._now_ms() - self._phase_begun_ms
        spinner = SPINNER[int(took_ms / 1000 / REDRAW_S) % len(SPINNER)]
        line = Text(spinner).append(f" {self._description} ", "bold")
        total_ms = budget.usual_ms or budget.limit_ms
        if total_ms:
            elapsed = moves.TimeSpan(name="", begin_ms=0, end_ms=took_ms)
            line.append(f"[{moves.render_bar(elapsed, total_ms, BAR_COLUMNS)}] ")
        return line.append(self.describe_times(budget, took_ms), "dim")

    def describe_times(self, budget: PhaseBudget, took_ms: int) -> str:
        parts = [format_elapsed(took_ms)]
        if budget.usual_ms is not None:
            parts.append(f"usually {format_elapsed(budget.usual_ms)}")
        if budget.limit_ms is not None and budget.limit_ms != budget.usual_ms:
            parts.append(f"at most {format_elapsed(budget.limit_ms)}")
        whole_ms = self._now_ms() - self._begun_ms
        return ", ".join(parts) + (f"; {format_elapsed(whole_ms)} in total" if whole_ms > took_ms + 100 else "")


def current_phase(move: Move) -> tuple[str, str]:
    """Return the move's current phase as (key in the table of expected durations, description for the user)."""
    source = move.source or "nobody"
    target = move.target or "nobody"
    stamps = move.stamps
    if move.result != "running":
        return "", "waiting for the first answer to a client"
    if Milestone.GRANTED in stamps:
        if move.cancelled or move.failures:
            return "start", f"{target} stops it or starts it again: {'; '.join(_move_problems(move))}"
        return "start", f"{target} starts it"
    if Milestone.STOPPED in stamps or Milestone.FENCED in stamps:
        return "start", f"{source} has stopped; choosing the next node"
    if move.trigger is Trigger.FAILOVER:
        return "fence", f"waiting for proof that {source} has stopped"
    return "stop", f"{source} stops it" + (": the move is turned back" if move.cancelled else "")


def _move_problems(move: Move) -> list[str]:
    return [f"{node} {why}" for node, why in move.failures.items()] + (
        [render_reason(move.cancelled)] if move.cancelled else []
    )


def poll_events(
    client: ControlClient, after: LogIndex, timeout_ms: int, poll_ms: Callable[[], int] = lambda: POLL_MS
) -> Iterator[tuple[Event, ...]]:
    """Yield batches of new events, and keep polling even if hamaild restarts.

    If no event arrives, yield an empty batch, so that the caller can check its own conditions regularly.
    """
    deadline_ms = boottime_ms() + timeout_ms
    wait_ms = 0  # The first request returns the existing events without waiting.
    while (left_ms := deadline_ms - boottime_ms()) > 0:
        try:
            page = client.events(after, min(wait_ms, left_ms))
        except (BadAnswer, SurelyNotDone):
            time.sleep(RETRY_PAUSE_S)
            continue
        yield page.events
        after = max(after, page.next)
        wait_ms = poll_ms()


def follow_move(app: App, move_id: LogIndex, timeout_ms: int, budget: Sequence[PhaseBudget] = ()) -> Move | None:
    """Print the steps of a move as they happen. Return the finished move, or None if the wait times out."""
    progress = ProgressLine(boottime_ms, budget)
    with progress.display(app):
        return _poll_until_move_ends(app, move_id, timeout_ms, progress)


def _poll_until_move_ends(app: App, move_id: LogIndex, timeout_ms: int, progress: ProgressLine) -> Move | None:
    client = app.client
    shown: set[str] = set()
    move: Move | None = None
    ended_ms = 0

    def poll_ms() -> int:
        return ANSWER_POLL_MS if ended_ms else POLL_MS

    for _ in poll_events(client, move_id, timeout_ms, poll_ms):
        try:
            move = client.move(move_id).move
        except (BadAnswer, SurelyNotDone):
            continue
        _print_new_steps(app, move, shown)
        progress.set_phase(*current_phase(move))
        if move.result != "running":
            ended_ms = ended_ms or boottime_ms()
            answered = Milestone.ANSWERED in move.stamps or move.result != "done"
            if answered or boottime_ms() - ended_ms > ANSWER_GRACE_MS:
                return move
    return move if move is not None and move.result != "running" else None


def wait_for_clients(app: App, move: Move) -> tuple[Move, ClientView | None]:
    """Wait for the check that follows a move. Return the move's latest record, and the view unless that check passes.

    If hamail sends the group back, wait for that move too.
    """
    client = app.client
    began_ms = boottime_ms()
    warned = False
    unserved = None
    with suppress(BadAnswer, SurelyNotDone):
        while boottime_ms() - began_ms < VERDICT_MS:
            group = next((group_view for group_view in client.status().groups if group_view.name == move.group), None)
            if group is None or group.epoch != move.epoch:
                break
            view = group.clients
            if view is None:
                break
            if view.state == "served":
                return move, None
            unserved = view
            if view.state == "not served" and view.why_not_moved is not None and not _awaits_test(view.why_not_moved):
                break
            if view.state != "checking" and not warned:
                warned = True
                app.print(f"  {'!':>10}  a check of {move.group} on {move.target} has failed; repeating it", "yellow")
            time.sleep((POLL_MS if warned else CHECK_POLL_MS) / 1000)
        move = client.move(move.id).move
        if move.result != "done":
            unserved = None
            follow_move(
                app,
                max(past_move.id for past_move in client.history().moves if past_move.group == move.group),
                VERDICT_MS,
            )
    return move, unserved


def _awaits_test(why: Reason) -> bool:
    """True if the group stays where it is because a node that could take it has not been tested yet."""
    whys = why.values.get("whys")
    return isinstance(whys, tuple) and any(reason_code(each) == "clients.untested" for each in whys)


def _print_new_steps(app: App, move: Move, shown: set[str]) -> None:
    first = move_start_ms(move)
    for point in moves.timeline_points(move):
        description = moves.describe_timeline_point(move, point)
        if description not in shown:
            shown.add(description)
            app.print(f"  {'+' + str(point.at_ms - first):>7} ms  {description}")
    for problem in _move_problems(move):
        if problem not in shown:
            shown.add(problem)
            app.print(f"  {'!':>10}  {problem}", "yellow")


def follow_events_until(
    app: App, index: LogIndex, timeout_ms: int, is_done: Callable[[ClusterState], bool], skip: LogIndex = 0
) -> bool:
    """Print the cluster's events from Raft log index `index` on, until `is_done` is true. Return False on timeout."""
    client = app.client
    shown = index - 1

    def show(events: Sequence[Event]) -> None:
        nonlocal shown
        for event in events:
            if event.index != skip:
                app.print(f"  {event.sentence}")
            shown = event.index

    for events in poll_events(client, shown, timeout_ms):
        show(events)
        try:
            if is_done(client.state()):
                show(client.events(shown, 0).events)  # Print any events that arrived since the last batch.
                return True
        except (BadAnswer, SurelyNotDone):
            continue
    return False


def send_order(app: App, options: OrderOptions, order: AnyOrder) -> OrderResult:
    """Send a request that changes the cluster, after adding the values of --reason and --request to it."""
    return app.client.send_order(replace(order, reason=options.reason, request=options.request))


def move_document(move: Move) -> MoveRecord:
    """Return the move as a JSON record, with its timeline in chronological order."""
    start_ms = move_start_ms(move)
    timeline = (
        TimelineEntry(point=point.name, node=point.node, at_ms=point.at_ms, since_start_ms=point.at_ms - start_ms)
        for point in moves.timeline_points(move)
    )
    return MoveRecord(
        id=move.id,
        group=move.group,
        source=move.source,
        target=move.target,
        trigger=move.trigger,
        actor=move.actor,
        reason=render_reason(move.reason),
        started_at_ms=move.started_at_ms,
        result=move.result,
        detail=render_reason(move.detail),
        reason_cause=move.reason_cause,
        detail_cause=move.detail_cause,
        request=move.request,
        evidence=move.evidence,
        epoch=move.epoch,
        silent_ms=move.silent_ms,
        length_ms=move_length_ms(move),
        outage_ms=outage_ms(move),
        timeline=tuple(timeline),
    )


def print_order_json(
    app: App,
    done: OrderResult,
    result: str = "done",
    *,
    move: MoveRecord | LogIndex | UnsetType = UNSET,
    moved: tuple[GroupName, ...] | UnsetType = UNSET,
    reasons: tuple[str, ...] | UnsetType = UNSET,
    scheduled: ScheduledMove | UnsetType | None = UNSET,
    sentence: str | UnsetType = UNSET,
) -> None:
    """Print the command's final result as JSON, if --json was given."""
    plain = OrderDocument(result=result, request=done.request, index=done.index, repeated=done.repeated)
    app.print_json(replace(plain, move=move, moved=moved, reasons=reasons, scheduled=scheduled, sentence=sentence))


def abort_still_running(app: App, done: OrderResult, what: str, move: int = 0) -> NoReturn:
    """Exit after a timeout or Ctrl-C has ended the wait, and report that the cluster is still running the command."""
    hint = f"Watch it: hamailctl events -f    or retry: {retry_command_line(app, done.request)}"
    if move:
        hint += f"\nSteps: hamailctl history {move}    Turn it back: hamailctl cancel {move}"
    app.abort(ExitCode.UNKNOWN, f"{what} was accepted and is still in progress", request=done.request, hint=hint)


def wait_with_progress(
    app: App,
    done: OrderResult,
    what: str,
    timeout_ms: int,
    is_done: Callable[[ClusterState], bool],
    progress: ProgressLine,
    skip: int = 0,
) -> None:
    """Print events and a progress line until `is_done` is true. Exit after the timeout or Ctrl-C."""
    with suppress(KeyboardInterrupt), progress.display(app):
        if follow_events_until(app, done.index, timeout_ms, is_done, skip):
            return
    abort_still_running(app, done, what)


def placeholder_for_unsent_command(index: int) -> OrderResult:
    """Return a placeholder result for a command that was not sent, because an earlier command had the same effect."""
    return OrderResult(request="", index=index, repeated=True)


def wait_until(
    app: App, done: OrderResult, what: str, timeout_ms: int, is_done: Callable[[ClusterState], bool]
) -> ClusterState:
    """Print events until `is_done` is true, and return the state. Exit after the timeout or Ctrl-C."""
    try:
        finished = is_done(app.client.state()) or follow_events_until(
            app, done.index, timeout_ms, is_done, skip=done.index
        )
    except KeyboardInterrupt:
        finished = False
    if not finished and not done.request:
        app.abort(ExitCode.UNKNOWN, f"{what} is still under way", hint="Watch it: hamailctl events -f")
    if not finished:
        abort_still_running(app, done, what)
    return app.client.state()


def wait_stopped(app: App, done: OrderResult, group: str, timeout_ms: int) -> None:
    """Wait for the group to stop. Exit with an error unless the cluster has verified that the group is stopped."""

    def has_stop_ended(state: ClusterState) -> bool:
        group_state = state.group(group)
        return (
            group_state.owner is None
            or group_state.stopped is None
            or group_state.stuck
            or group_state.phase == "blocked"
        )

    group_state = wait_until(app, done, f"the stop of {group}", timeout_ms, has_stop_ended).group(group)
    if group_state.stopped is None:
        app.abort(ExitCode.FAILED, f"{group} was started again in the meantime", (), done.request)
    if group_state.owner is not None:
        retry_hint = f"Fix the cause and try again: hamailctl clear {group}\n" if group_state.stuck else ""
        hint = f"{retry_hint}Or switch {group_state.owner} off, and then: hamailctl fence confirm {group_state.owner}"
        error = f"{group} may still be running on {group_state.owner}; do not touch its storage"
        app.abort(ExitCode.FAILED, error, [render_reason(group_state.sentence)], done.request, hint)


def confirm_preflight(app: App, options: OrderOptions, preflight: Preflight, error: str, question: str) -> None:
    """Show the preflight checks and ask for confirmation. Exit instead if a check fails or this is a dry run."""
    refused = bool(preflight.refusals) or (bool(preflight.warnings) and not options.force)
    if options.dry_run and app.json:
        app.print_json(PreflightDocument(preflight=preflight, would_be_refused=refused), "preflight")
        raise SystemExit(int(ExitCode.REFUSED if refused else ExitCode.DONE))
    leaves_something_behind = any(check.name == "twin" for check in preflight.checks)
    if options.dry_run or not options.yes or preflight.warnings or leaves_something_behind:
        show_preflight(app, preflight, every_check=options.dry_run)
    if preflight.refusals:
        app.abort(ExitCode.REFUSED, error, preflight.refusals, causes=preflight.causes(force=True))
    if refused:
        app.abort(ExitCode.REFUSED, error, preflight.warnings, hint=FORCE_HINT, causes=preflight.causes())
    if options.dry_run:
        app.print("Nothing was done (--dry-run): the command would be accepted.", "green")
        raise SystemExit(int(ExitCode.DONE))
    app.confirm(question, options.yes)


def show_preflight(app: App, preflight: Preflight, *, every_check: bool = True) -> None:
    grid = Table(wrapped=(2,))
    passed = [] if every_check else [check for check in preflight.checks if check.verdict is PreflightVerdict.GOOD]
    if passed:
        grid.add_row(
            Text(*VERDICT_LABELS[PreflightVerdict.GOOD]),
            Text("checks", "dim"),
            f"{len(passed)} passed; --dry-run lists them",
        )
    for check in (check for check in preflight.checks if check not in passed):
        sentence = f"{check.reason}: {check.next_step}" if check.next_step else check.reason
        grid.add_row(Text(*VERDICT_LABELS[check.verdict]), Text(check.name, "dim"), sentence)
    for index, text in enumerate(preflight.loss):
        grid.add_row("", Text("costs" if index == 0 else "", "dim"), text)
    if preflight.proof:
        grid.add_row("", Text("proof", "dim"), f"needed: {preflight.proof}")
    if text := describe_time_budget(preflight.budget):
        grid.add_row("", Text("time", "dim"), text)
    app.print_blocks(Text(preflight_title(preflight), "bold"), grid)


def preflight_title(preflight: Preflight) -> str:
    if preflight.order in ("standby", "revocation"):
        return f"{preflight.order} of {preflight.node}"
    if preflight.order in ("stop", "start"):
        node = preflight.source or preflight.target
        return f"{preflight.order} of {preflight.group}" + (f" on {node}" if node else "")
    if preflight.order == "ban":
        return f"ban of {preflight.group} from {preflight.node}"
    if preflight.order == "restart":
        what = (
            f"{preflight.resource} of {preflight.group}"
            if preflight.resource
            else f"every resource of {preflight.group}"
        )
        return f"restart of {what} on {preflight.source or 'nobody'}"
    return f"{preflight.order} of {preflight.group}: {preflight.source or 'nowhere'} -> {preflight.target or 'nowhere'}"


def describe_time_budget(budget: tuple[PhaseBudget, ...]) -> str:
    """Return a text such as "stop: usually 0.31 s; start: usually 0.49 s, times out after 1 min"."""
    parts = []
    for phase in budget:
        times = []
        if phase.usual_ms is not None:
            times.append(f"usually {format_elapsed(phase.usual_ms)}")
        if phase.limit_ms is not None and phase.limit_ms != phase.usual_ms:
            times.append(f"times out after {format_elapsed(phase.limit_ms)}")
        parts.append(f"{phase.phase}: {', '.join(times) or 'as long as the agents may take'}")
    return "; ".join(parts)


def print_accepted(app: App, done: OrderResult, what: str, move: LogIndex | UnsetType = UNSET) -> None:
    print_order_json(app, done, "accepted", move=move)
    app.print(f"Accepted: {what}. Watch: hamailctl events -f")
