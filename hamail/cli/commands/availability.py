"""`hamailctl availability` adds up the planned and unplanned outages that `hamailctl probe` has measured.

The command also shows how much more downtime the availability target allows.
"""

import itertools
import math
from collections.abc import Iterator
from decimal import Decimal, InvalidOperation
from pathlib import Path

from msgspec import Struct

from hamail.api.client import ControlError
from hamail.cli.app import App, ExitCode
from hamail.cli.views.text_formatting import format_local_time
from hamail.core.decide.outage_history import recorded_outages
from hamail.core.model.reason import reason_code
from hamail.core.model.state import MOVES_KEPT, ClusterState
from hamail.core.wording.render import format_elapsed
from hamail.monitoring.probe.availability import (
    PERIODS_MS,
    AvailabilityReport,
    PlannedMove,
    allowed_downtime_ms,
    compute_availability,
)
from hamail.monitoring.probe.result_records import AnyRecord, BadRecords, read
from hamail.system.text.files import read_lines

PLANNED_TRIGGERS = ("switchover", "standby", "restart", "failover", "failback", "start")
# The time added before and after each planned move when outages are matched to moves. It allows for differences between
# clocks, and for effects that outlast the move.
MARGIN_MS = 2000
INTERRUPTIONS_SHOWN = 20
DEFAULT_PERCENT = "99.999"


class Budget(Struct, frozen=True, kw_only=True):
    """The downtime that the availability target allows in a period, and how much of it is left."""

    allowed_ms: int
    left_ms: int


class InterruptionRecord(Struct, frozen=True, kw_only=True):
    from_ms: int
    ms: int
    services: tuple[str, ...]
    planned: str  # The planned move that caused this interruption of service, or "" if the interruption was unplanned.


class AvailabilityDocument(Struct, frozen=True, kw_only=True):
    """The JSON output of `hamailctl availability`."""

    objective_percent: str
    observed_ms: int
    from_ms: int
    to_ms: int
    availability_percent: float | None
    damaged_lines: int
    unplanned_only_percent: float | None
    down_ms: int
    planned_ms: int | None  # The planned downtime, or None if hamaild could not be asked which moves were planned.
    unplanned_ms: int | None
    budget: dict[str, Budget]
    interruptions: tuple[InterruptionRecord, ...]
    note: str = ""


def availability(app: App, files: tuple[Path, ...], objective: str | None) -> None:
    try:
        state = app.client.state()
        cluster_error = ""
    except ControlError as error:
        state = None
        cluster_error = f"cannot separate planned from unplanned outages: {error.reason}"
    planned: tuple[PlannedMove, ...] = ()
    percent = DEFAULT_PERCENT
    since_ms = 0  # When the cluster's history of moves begins, or 0 if it is complete.
    if state:
        planned, percent, since_ms = _planned_outages(state)
    if objective is not None:
        percent = _parse_objective(app, objective)
    damaged_lines: list[str] = []
    report = compute_availability(
        itertools.chain.from_iterable(_read_probe_records(app, file, damaged_lines) for file in files),
        planned,
        _unserved_periods(state) if state else (),
    )
    if not report.observed_ms:
        app.abort(
            ExitCode.REFUSED, "these files contain no probe results", [f"{file}: contains no totals" for file in files]
        )
    history_note = _short_history_note(since_ms) if report.from_ms < since_ms else ""
    app.print_json(_availability_document(report, percent, cluster_error, history_note, len(damaged_lines)))
    _print_availability(app, report, percent, cluster_error)
    if history_note:
        app.print(history_note, "yellow")
    if damaged_lines:
        app.print(f"Damaged lines were skipped: {len(damaged_lines)}. The first is {damaged_lines[0]}.", "yellow")


def _short_history_note(since_ms: int) -> str:
    return (
        f"the cluster's history only goes back to {format_local_time(since_ms)}: "
        "earlier planned outages count as unplanned"
    )


def _parse_objective(app: App, text: str) -> str:
    try:
        share = Decimal(text.strip().removesuffix("%").strip())
    except InvalidOperation:
        app.abort(ExitCode.USAGE, f"--objective '{text}': write it as 99.999%")
    if not share.is_finite() or not 0 < share < 100:
        app.abort(ExitCode.USAGE, f"--objective '{text}': it must be above 0 % and below 100 %")
    return str(share)


def _read_probe_records(app: App, file: Path, damaged: list[str]) -> Iterator[AnyRecord]:
    try:
        yield from read(read_lines(file), str(file), damaged)
    except OSError as error:
        app.abort(ExitCode.USAGE, f"{file}: {error.strerror}")
    except BadRecords as error:
        app.abort(ExitCode.USAGE, f"not a file from hamailctl probe: {error}")


def _unserved_periods(state: ClusterState) -> Iterator[tuple[float, float, str]]:
    """Yield (start, end, name) for each period in which the cluster itself found that users were shut out."""
    for group in state.spec.groups:
        for begin_ms, end_ms in recorded_outages(state.events, group):
            yield begin_ms, end_ms or math.inf, f"clients of {group}"


def _planned_outages(state: ClusterState) -> tuple[tuple[PlannedMove, ...], str, int]:
    """Return (planned outages, availability target, start time of the cluster's move history).

    The start time is 0 if no old move has been dropped from the history.
    """
    planned = [
        PlannedMove(
            min([move.started_at_ms, *move.stamps.values()]) - MARGIN_MS,
            max([move.started_at_ms, *move.stamps.values()]) + MARGIN_MS,
            f"{move.trigger} {move.id}" + (f": {move.reason}" if move.reason else ""),
        )
        for move in state.moves
        if move.trigger.value in PLANNED_TRIGGERS and reason_code(move.detail_cause) != "clients.not_served"
    ]
    planned += _planned_stop_periods(state)
    planned += [
        PlannedMove(drill.at_ms - MARGIN_MS, drill.at_ms + (drill.rto_ms or 0) + 60_000, f"drill {drill.name}")
        for drill in state.drills
    ]
    since_ms = state.moves[0].started_at_ms if len(state.moves) >= MOVES_KEPT else 0
    return tuple(planned), state.spec.objectives.availability or DEFAULT_PERCENT, since_ms


def _planned_stop_periods(state: ClusterState) -> Iterator[PlannedMove]:
    """Yield each period from a `hamailctl stop` until the stopped group was started again."""
    for stop in (move for move in state.moves if move.trigger == "stop"):
        starts = (move.started_at_ms for move in state.moves if move.group == stop.group and move.id > stop.id)
        end_ms = next(starts, math.inf if state.group(stop.group).stopped else max(stop.stamps.values()))
        description = f"{stop.actor} stopped {stop.group}" + (f": {stop.reason}" if stop.reason else "")
        yield PlannedMove(stop.started_at_ms - MARGIN_MS, end_ms + MARGIN_MS, description)


def _availability_document(
    report: AvailabilityReport, percent: str, cluster_error: str, history_note: str, damaged: int
) -> AvailabilityDocument:
    allowed = {
        name: (allowed_downtime_ms(percent, ms), _downtime_in_period(report, ms)) for name, ms in PERIODS_MS.items()
    }
    return AvailabilityDocument(
        objective_percent=percent,
        observed_ms=round(report.observed_ms),
        from_ms=round(report.from_ms),
        to_ms=round(report.to_ms),
        availability_percent=_as_percent(report.availability()),
        damaged_lines=damaged,
        unplanned_only_percent=None if cluster_error else _as_percent(report.availability(planned=False)),
        down_ms=round(report.down_ms()),
        planned_ms=None if cluster_error else round(report.down_ms(planned=True)),
        unplanned_ms=None if cluster_error else round(report.down_ms(planned=False)),
        budget={name: Budget(allowed_ms=round(ms), left_ms=round(ms - down)) for name, (ms, down) in allowed.items()},
        interruptions=tuple(
            InterruptionRecord(
                from_ms=round(interruption.from_ms),
                ms=round(interruption.ms),
                services=tuple(interruption.services),
                planned=interruption.cause,
            )
            for interruption in report.interruptions
        ),
        note=cluster_error or history_note,
    )


def _downtime_in_period(report: AvailabilityReport, period_ms: int) -> float:
    """Return the downtime in milliseconds within a period that ends at the time of the latest probe measurement."""
    begin = report.to_ms - period_ms
    return sum(max(0.0, interruption.to_ms - max(interruption.from_ms, begin)) for interruption in report.interruptions)


def _as_percent(share: float | None) -> float | None:
    return None if share is None else round(100 * share, 6)


def _print_availability(app: App, report: AvailabilityReport, percent: str, cluster_error: str) -> None:
    app.print(
        f"Observed {format_elapsed(round(report.observed_ms))} between {format_local_time(round(report.from_ms))} and"
    )
    app.print(f"{format_local_time(round(report.to_ms))}: {_as_percent(report.availability())} % available", "bold")
    if not cluster_error:
        planned = report.down_ms(planned=True)
        unplanned = report.down_ms(planned=False)
        app.print(f"down for {format_elapsed(round(unplanned))} unplanned and {format_elapsed(round(planned))} planned")
    for name, ms in PERIODS_MS.items():
        allowed = allowed_downtime_ms(percent, ms)
        left_ms = allowed - _downtime_in_period(report, ms)
        style = "green" if left_ms >= 0 else "bold red"
        balance = (
            f"{format_elapsed(round(left_ms))} left"
            if left_ms >= 0
            else f"exceeded by {format_elapsed(round(-left_ms))}"
        )
        app.print(f"budget of {percent} % a {name}: {format_elapsed(round(allowed))}, {balance}", style)
    if cluster_error:
        app.print(cluster_error, "yellow")
    for interruption in report.interruptions[-INTERRUPTIONS_SHOWN:]:
        if interruption.cause:
            why = f"planned: {interruption.cause}"
        elif cluster_error:
            why = ""
        else:
            why = "unplanned"
        app.print(
            f"  {format_local_time(round(interruption.from_ms))}  {format_elapsed(round(interruption.ms)):>10}  "
            f"{', '.join(interruption.services)}  {why}".rstrip()
        )
