"""Render two sections of the status page from the history of moves: recent moves, and availability."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import pairwise
from typing import NamedTuple

from hamail.cli.page.status_html import badge, section, table
from hamail.cli.views import moves as views_moves
from hamail.cli.views.text_formatting import format_time_of_day, pluralize
from hamail.core.model.base import DAY_MS, Evidence, GroupName, Milestone
from hamail.core.model.drills import DrillRecord
from hamail.core.model.state import EVENTS_KEPT, MOVES_KEPT, Move, Phase, Severity, Trigger
from hamail.core.model.status import (
    SERVED_RESULTS,
    GroupView,
    Status,
    downtime_before_move_ms,
    move_length_ms,
    move_start_ms,
    outage_ms,
)
from hamail.core.wording import render_reason
from hamail.core.wording.render import format_elapsed, format_two_units
from hamail.monitoring.alerts.clients import shuts_out_users
from hamail.system.text.markup import Html, join, tag
from hamail.system.text.times import format_time

# The triggers of moves whose outage counts as planned. `hamailctl failover` is left out, because it is meant for a node
# that has failed.
PLANNED_TRIGGERS = frozenset(
    {Trigger.SWITCHOVER, Trigger.STANDBY, Trigger.BAN, Trigger.LEFT, Trigger.FAILBACK, Trigger.STOP, Trigger.START}
)
# If a group had already been down for longer than this when a move was requested, the downtime before the move counts
# as unplanned.
ALREADY_DOWN_MS = 5000
FAILED_RESULTS = ("failed", "rolled back")
DRILL_WINDOW_MS = 60_000  # A move that begins this soon after the start of a drill belongs to that drill.


class Outage(NamedTuple):
    begin_ms: int
    end_ms: int
    planned: bool


class PeriodAvailability(NamedTuple):
    """The downtime of one group within one period."""

    covered_ms: int  # How many milliseconds of the period are covered by the recorded history of moves.
    unplanned_ms: int
    planned_ms: int
    is_complete: bool = True  # False if the period may have had further outages.

    @property
    def percent(self) -> str:
        """Return the availability in percent. The value is rounded down, so 100 appears only if there was no outage."""
        served_ms = self.covered_ms - self.unplanned_ms - self.planned_ms
        bound = "" if self.is_complete else "≤ "
        if served_ms >= self.covered_ms:
            return f"{bound}100 %"
        whole, rest = divmod(served_ms * 100_000 // self.covered_ms, 1000)
        return f"{bound}{whole}.{rest:03} %"


class OutageHistory(NamedTuple):
    since_ms: int  # The time from which the group's outages are known.
    until_ms: int
    outages: tuple[Outage, ...]  # The outages, oldest first. They do not overlap.
    complete_since_ms: int  # Before this, times in which users were shut out may be missing.

    def availability_between(self, begin_ms: int, end_ms: int) -> PeriodAvailability:
        begin_ms = max(begin_ms, self.since_ms)
        end_ms = min(end_ms, self.until_ms)
        unplanned_ms = planned_ms = 0
        for outage in self.outages:
            if outage.end_ms <= begin_ms or outage.begin_ms >= end_ms:
                continue
            overlap_ms = min(outage.end_ms, end_ms) - max(outage.begin_ms, begin_ms)
            if outage.planned:
                planned_ms += overlap_ms
            else:
                unplanned_ms += overlap_ms
        return PeriodAvailability(
            max(0, end_ms - begin_ms), unplanned_ms, planned_ms, begin_ms >= self.complete_since_ms
        )


def outage_history(
    group: GroupView, history: Sequence[Move], drills: Sequence[DrillRecord], now_ms: int, complete_since_ms: int
) -> OutageHistory | None:
    """Return the group's outages, or None if the history does not show that the group was ever served."""
    moves = [move for move in history if move.group == group.name]
    first_starts = [place for place, move in enumerate(moves) if _is_first_start(move)]
    # Drop any moves before the group was first started, because they belong to a removed group with the same name.
    moves = moves[first_starts[-1] :] if first_starts else moves
    since_ms = None
    if first_starts or len(history) < MOVES_KEPT:
        # The history has all moves of this group, so measure availability from when it was first served.
        since_ms = next((end_ms for end_ms in map(_service_restored_at_ms, moves) if end_ms is not None), None)
    elif moves or group.phase is Phase.ACTIVE:
        # The history is full and has dropped old moves, so measure availability from the oldest remaining move.
        since_ms = move_start_ms(history[0])
    if since_ms is None or since_ms >= now_ms:
        return None
    down_until_ms = group.since_ms if group.phase is Phase.ACTIVE else now_ms
    outages = tuple(_outages(moves, drills, since_ms, down_until_ms, now_ms))
    unserved = [Outage(begin, end or now_ms, planned=False) for begin, end in group.unserved]
    if unserved:
        outages = tuple(_without_overlaps([*outages, *unserved]))
    return OutageHistory(since_ms, now_ms, outages, complete_since_ms)


def _without_overlaps(outages: Sequence[Outage]) -> Iterator[Outage]:
    """Cut the outages into pieces that do not overlap. A piece is unplanned if any outage that covers it is."""
    boundaries_ms = {outage.begin_ms for outage in outages} | {outage.end_ms for outage in outages}
    for begin_ms, end_ms in pairwise(sorted(boundaries_ms)):
        covering = [outage for outage in outages if outage.begin_ms <= begin_ms < outage.end_ms]
        if covering:
            yield Outage(begin_ms, end_ms, all(outage.planned for outage in covering))


def _is_first_start(move: Move) -> bool:
    return move.trigger is Trigger.FIRST_START and move.evidence is Evidence.NEVER_OWNED


def _service_restored_at_ms(move: Move) -> int | None:
    lasted_ms = move_length_ms(move)
    return None if lasted_ms is None or move.result not in SERVED_RESULTS else move_start_ms(move) + lasted_ms


def _outages(
    moves: Sequence[Move], drills: Sequence[DrillRecord], counted_until_ms: int, down_until_ms: int, now_ms: int
) -> Iterator[Outage]:
    """Yield the outages that the moves caused or ended.

    If a move did not restore service, its outage lasts until the next move begins. If there is no next move, the outage
    lasts until `down_until_ms`. Time before `counted_until_ms` is left out. That limit advances with each outage, so
    that no time is counted twice.
    """
    # `place` counts from 1, so `moves[place]` is the next move.
    for place, move in enumerate(moves, start=1):
        begin_ms = max(counted_until_ms, move_start_ms(move) - downtime_before_move_ms(move))
        end_ms = _service_restored_at_ms(move)
        if end_ms is None:
            end_ms = move_start_ms(moves[place]) if place < len(moves) else down_until_ms
        end_ms = min(end_ms, now_ms)
        planned_from_ms = min(max(begin_ms, _planned_outage_start_ms(move, drills, end_ms)), end_ms)
        for outage in (Outage(begin_ms, planned_from_ms, planned=False), Outage(planned_from_ms, end_ms, planned=True)):
            if begin_ms <= outage.begin_ms < outage.end_ms:
                counted_until_ms = end_ms
                yield outage


def _planned_outage_start_ms(move: Move, drills: Sequence[DrillRecord], end_ms: int) -> int:
    """Return when the planned part of the move's outage began: 0 if all of it was planned, `end_ms` if none was."""
    group_drills = (drill for drill in drills if drill.group == move.group and drill.verdict != "aborted")
    if move.result in FAILED_RESULTS:
        return end_ms
    if any(0 <= move.started_at_ms - drill.at_ms <= DRILL_WINDOW_MS for drill in group_drills):
        return 0
    if move.trigger not in PLANNED_TRIGGERS or move.failures:
        return end_ms
    was_down = downtime_before_move_ms(move) > ALREADY_DOWN_MS and move.trigger is not Trigger.START
    return move_start_ms(move) if was_down else 0


MOVES_SHOWN = 15
# The most groups for which daily availability bars are drawn. More groups get a table, to keep the page small.
GROUPS_WITH_DAY_BARS_MAX = 4
DAYS = 30
PERIODS = (("Last 24 hours", DAY_MS), ("Last 7 days", 7 * DAY_MS), ("Last 30 days", 30 * DAY_MS))
RESULT_TONES = {"done": "good", "failed": "bad", "stopped": "plain"}
BAR_TONES: dict[str, str] = {
    views_moves.SILENT: "bad",
    Milestone.FENCED: "warn",
    Milestone.STOPPED: "warn",
    Milestone.ANSWERED: "good",
}
# The minimum width of the bar for one step of a move, so that even a very short step stays visible.
BAR_PERCENT_MIN = 0.6


def render_recent_moves(history: Sequence[Move], local: Callable[[str], str]) -> list[Html]:
    return [_move_html(move, local) for move in reversed(history[-MOVES_SHOWN:])]


def moves_html(recent: Sequence[Html], total: int, room: int) -> Html:
    """Return the section of recent moves, with as many moves as fit into `room` bytes, but at least the newest."""
    shown: list[Html] = []
    for move_html in recent:
        room -= len(move_html.encode())
        if shown and room < 0:
            break
        shown.append(move_html)
    more = total - len(shown)
    return section(
        "Recent moves",
        tag("div.card", shown or tag("p.item.dim", "No group has moved yet."), id="moves-list"),
        tag("p.note", f"{pluralize(more, 'older move')}: ", tag("code", "hamailctl history")) if more else None,
    )


def _move_html(move: Move, local: Callable[[str], str]) -> Html:
    lasted_ms = outage_ms(move)
    outage = f"outage {format_elapsed(lasted_ms)}" if lasted_ms is not None and (move.source or move.served_ms) else ""
    way = views_moves.describe_route(move).replace("->", "→")
    if not (move.source and move.target) or way == f"{move.source} → {move.source}":
        way = f"on {node}" if (node := move.source or move.target) else ""
    summary = tag(
        "summary",
        tag("span.dim", format_time(move.started_at_ms)),
        tag("span", tag("b", move.group), f" {way} ", tag("span.dim", f"· {move.trigger}")),
        tag("span.dim", outage),
        badge(move.result, RESULT_TONES.get(move.result, "warn")),
    )
    cause = views_moves.describe_cause(move)
    proof = f"Proof that no other node had it: {move.evidence}. " if move.evidence is not None else ""
    body = tag(
        "div",
        tag("p", local(cause)) if cause != move.trigger else None,
        tag("p.warn", local(render_reason(move.detail))) if move.detail else None,
        tag("table.steps", tag("tbody", _step_rows(move))),
        tag("p.note", proof, "More: ", tag("code", f"hamailctl why {move.id}")),
    )
    return tag("details", summary, body, id=f"move-{move.id}-{move.group}")


def _step_rows(move: Move) -> Iterator[Html]:
    """Yield a table row for each step of the move. A step is named after the milestone at which it ends."""
    spans = views_moves.phase_spans(move)
    names = [
        (views_moves.describe_timeline_point(move, point), format_time_of_day(point.at_ms))
        for point in views_moves.timeline_points(move)
    ]
    if downtime_before_move_ms(move):
        names.insert(0, (f"{move.source} was silent" if move.silent_ms and move.source else "not served", ""))
    whole_ms = max((span.end_ms for span in spans), default=0) or 1
    for span, (name, at) in zip(spans, names, strict=True):
        width = max(BAR_PERCENT_MIN, 100 * (span.end_ms - span.begin_ms) / whole_ms)
        left = max(0.0, min(100 * span.begin_ms / whole_ms, 100 - width))
        shape = f"rect.{BAR_TONES[span.name]}" if span.name in BAR_TONES else "rect"
        bar = tag("svg", tag(shape, x=f"{left:.1f}%", width=f"{width:.1f}%", height=10))
        length = format_elapsed(max(0, span.end_ms - span.begin_ms))
        yield tag("tr", tag("td", name), tag("td", length), tag("td", bar), title=at or None)


def availability_caveat(status: Status) -> str:
    """Return a warning if the availability figures may be missing an ongoing outage, and "" otherwise."""
    if not status.quorum:
        return f"{status.node} has no majority, so it may not know of the latest outage."
    served = {
        group.name for group in status.groups if group.phase is Phase.ACTIVE and not shuts_out_users(group.clients)
    }
    if any(alert.severity is Severity.CRITICAL and alert.subject in served for alert in status.alerts):
        return "The current problem is not counted here, because no check has found users shut out."
    return ""


def availability_html(
    status: Status,
    history: Sequence[Move],
    drills: Sequence[DrillRecord],
    objective: str,
    complete_since_ms: Mapping[GroupName, int],
) -> Html:
    records = {
        group.name: outage_history(group, history, drills, status.at_ms, complete_since_ms.get(group.name, 0))
        for group in status.groups
    }
    if not records:
        return Html()
    unsure = availability_caveat(status)
    if len(records) <= GROUPS_WITH_DAY_BARS_MAX:
        body = join(_availability_with_day_bars(name, record, sure=not unsure) for name, record in records.items())
    else:
        titles = ("Group", "Available", "Unplanned", "Planned", "Period")
        body = table(titles, (_availability_row(name, record) for name, record in records.items()))
    kept = f" The history keeps the last {MOVES_KEPT} moves." if len(history) >= MOVES_KEPT else ""
    if any(complete_since_ms.values()):
        kept += f" Only the last {EVENTS_KEPT} events record those times, so a figure with ≤ may miss some."
    method = (
        f"This counts all moves, and the times in which a check found users shut out.{kept} Restarts in place are not "
        "counted. To measure from outside: "
    )
    return section(
        "Availability",
        tag("div.card.unsure", tag("p.item.warn", unsure), body) if unsure else tag("div.card", body),
        tag("p.note", method, tag("code", "hamailctl probe")),
        note=f"objective {objective} %" if objective else None,
    )


def _availability_row(name: str, record: OutageHistory | None) -> tuple[str, ...]:
    if record is None:
        return tag("b", name), "not served yet", "", "", ""
    whole = record.availability_between(record.since_ms, record.until_ms)
    return (
        tag("b", name),
        whole.percent,
        _format_duration(whole.unplanned_ms),
        _format_duration(whole.planned_ms),
        format_two_units(whole.covered_ms),
    )


def _availability_with_day_bars(name: str, record: OutageHistory | None, *, sure: bool) -> Html:
    if record is None:
        return tag("div.item", tag("h3", name), tag("p.dim", "The history does not show that it has been served yet."))
    whole = record.availability_between(record.since_ms, record.until_ms)
    figures = [
        (title, record.availability_between(record.until_ms - ms, record.until_ms))
        for title, ms in PERIODS
        if ms < whole.covered_ms
    ]
    length = format_two_units(whole.covered_ms).replace(" ", "\N{NO-BREAK SPACE}")
    figures.append((f"Whole history ({length})", whole))
    legend = (("good", "no outage"), ("plain", "planned"), ("warn", "unplanned"), ("none", "no data"))
    return tag(
        "div.item",
        tag("div.line", tag("h3", name), tag("small.end", f"since {format_time(record.since_ms)}")),
        tag(
            "div.figures",
            (
                tag(
                    "div",
                    tag("small", title),
                    tag("b", availability.percent),
                    tag("small", _describe_downtime(availability)),
                )
                for title, availability in figures
            ),
        ),
        tag(
            "div.days", _day_bars(record, sure=sure), role="img", aria_label=f"One bar for each of the last {DAYS} days"
        ),
        tag(
            "div.line",
            tag("small", f"Last {DAYS} days"),
            tag("small.key.end", ((tag(f"i.{tone}"), meaning) for tone, meaning in legend)),
        ),
    )


def _day_bars(record: OutageHistory, *, sure: bool) -> Iterator[Html]:
    """Yield one coloured bar for each calendar day, in the node's time zone."""
    today = datetime.fromtimestamp(record.until_ms / 1000).replace(hour=0, minute=0, second=0, microsecond=0)
    for day, following in pairwise(today + timedelta(days=n) for n in range(1 - DAYS, 2)):
        availability = record.availability_between(round(day.timestamp() * 1000), round(following.timestamp() * 1000))
        if availability.unplanned_ms:
            tone = "warn"
        elif availability.planned_ms:
            tone = "plain"
        else:
            tone = "good"
        is_all_known = availability.is_complete and (sure or day < today)
        known = availability.covered_ms and (is_all_known or tone != "good")
        yield tag(
            f"i.{tone if known else 'none'}",
            title=f"{day.date()}: {_describe_downtime(availability) if known else 'no data'}",
        )


def _describe_downtime(availability: PeriodAvailability) -> str:
    kinds = (("unplanned", availability.unplanned_ms), ("planned", availability.planned_ms))
    none = "no outage" if availability.is_complete else "no known outage"
    return ", ".join(f"{format_elapsed(ms)} {kind}" for kind, ms in kinds if ms) or none


def _format_duration(ms: int) -> str:
    return format_elapsed(ms) if ms else "none"
