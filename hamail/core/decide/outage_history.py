"""Reads from the history when a running group did not serve its clients, and what hamail has done about that.

The history survives moves and restarts of hamaild, and every node has it.

The history is the list of recent events in the replicated state. A rehearsal is a trial run of the group's services on
a spare node, which shows whether a move there would end the outage.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from hamail.core.model.base import GroupName, ResourceName
from hamail.core.model.client_access import ClientOutage
from hamail.core.model.reason import Reason, as_reason, reason_code
from hamail.core.model.state import EVENTS_KEPT, ClusterState, Event
from hamail.core.timing import stretched_ms

# The reason code of a restart that hamail orders because of an outage.
RESTART = "clients.restart"
BEGIN = "clients.outage"  # The reason code of the event with which an outage begins.
ENDS = ("clients.served", "event.stop_ordered")  # Each of these ends an outage, if there is one.
# An outage that begins this soon after such a restart gets no second one.
SAME_OUTAGE_MS = 600_000


class Pace(NamedTuple):
    """How long the remedies of an outage wait. All times but `after_restart_ms` count from its beginning."""

    rehearse_ms: int  # From then on, a spare's rehearsal counts.
    restart_ms: int
    after_restart_ms: int  # The wait between the restart and the move.
    move_ms: int  # The wait for the move if nothing is restarted.


# For an outage that a spare's rehearsal would show too, so that a passed one blames the active node.
PROMPT = Pace(rehearse_ms=20_000, restart_ms=30_000, after_restart_ms=30_000, move_ms=40_000)
# For all others, which may well follow the group or end without help.
PATIENT = Pace(rehearse_ms=60_000, restart_ms=120_000, after_restart_ms=40_000, move_ms=160_000)


def recorded_outages(events: Iterable[Event], group: GroupName) -> list[tuple[int, int]]:
    """Return (start, end) of each period in which the running group did not serve its clients, oldest first.

    The end of the last period is 0 if the outage continues. `hamailctl stop` ends a period.
    """
    periods: list[tuple[int, int]] = []
    for at_ms, why in _beginnings_and_ends(events, group):
        is_open = bool(periods) and not periods[-1][1]
        if is_open and why.code in ENDS:
            periods[-1] = (periods[-1][0], at_ms)
        elif not is_open and why.code == BEGIN:
            since_ms = why.values.get("since_ms")
            periods.append((min(since_ms, at_ms) if isinstance(since_ms, int) else at_ms, 0))
    return periods


def complete_since_ms(events: Sequence[Event], group: GroupName) -> int:
    """Return the time from which `recorded_outages` misses none, or 0 if no event has been dropped."""
    if len(events) < EVENTS_KEPT:
        return 0
    at_ms, why = next(_beginnings_and_ends(events, group), (0, None))
    # If an end comes first, the beginning of its outage may have been dropped.
    return at_ms if reason_code(why) in ENDS else events[0].at_ms


def _beginnings_and_ends(events: Iterable[Event], group: GroupName) -> Iterator[tuple[int, Reason]]:
    for event in events:
        if event.group == group and event.kind in ("trouble", "note", "stop"):
            why = event.cause or as_reason(event.sentence)
            if why is not None and why.code in (BEGIN, *ENDS):
                yield event.at_ms, why


def open_outage_began_ms(events: Iterable[Event], group: GroupName) -> int | None:
    """Return when the group's ongoing outage began, or None if the history shows none."""
    recorded = recorded_outages(events, group)
    return recorded[-1][0] if recorded and not recorded[-1][1] else None


def unended_outage(events: Sequence[Event], group: GroupName) -> ClientOutage | None:
    """Return the outage whose start is in the history, if its end is not."""
    began_ms = open_outage_began_ms(events, group)
    if began_ms is None:
        return None
    reasons = (event.cause or as_reason(event.sentence) for event in reversed(events) if event.group == group)
    values = next(why.values for why in reasons if why is not None and why.code == BEGIN)
    return ClientOutage(
        kind=str(values.get("kind", "")),
        text=str(values.get("detail", "")),
        resource=str(values.get("resource", "")),
        since_ms=began_ms,
        queued=values.get("queued") is True,
    )


def last_cleared_ms(state: ClusterState, group: GroupName) -> int:
    """Return when an administrator last ran `hamailctl clear` for the group, or 0."""
    return next((event.at_ms for event in reversed(state.events) if (event.kind, event.group) == ("clear", group)), 0)


def last_release_ms(state: ClusterState, group: GroupName) -> int:
    """Return when maintenance was last changed or the group was cleared, or 0."""
    orders = (event for event in reversed(state.events) if event.kind in ("maintenance", "clear"))
    return next((event.at_ms for event in orders if event.group in ("", group)), 0)


def restarts_for_outage(state: ClusterState, group: GroupName, began_ms: int) -> dict[ResourceName, int]:
    """Return when hamail has restarted each resource because of the outage that began at this time."""
    since_ms = max(began_ms - SAME_OUTAGE_MS, last_cleared_ms(state, group))
    ordered = (event for event in state.events if (event.kind, event.group) == ("restart ordered", group))
    return {
        event.resource: event.at_ms
        for event in ordered
        if event.at_ms >= since_ms and reason_code(event.reason_cause or as_reason(event.reason)) == RESTART
    }


def fresh_rehearsal_from_ms(state: ClusterState, group: GroupName, began_ms: int, pace: Pace) -> int:
    """Return the time from which a spare's rehearsal counts as fresh for this outage."""
    after_ms = stretched_ms(pace.rehearse_ms, state.spec.detection_ms)
    restart_times_ms = restarts_for_outage(state, group, began_ms).values()
    # Count from the first restart, or from the end of the wait if that comes sooner.
    fresh_from_ms = min([began_ms + after_ms, *restart_times_ms])
    return max(began_ms, fresh_from_ms)


def needs_rehearsal(state: ClusterState, group: GroupName, last_ms: int, at_ms: int) -> bool:
    """True if an ongoing outage calls for a new rehearsal on a spare whose last one ended at `last_ms`."""
    began_ms = open_outage_began_ms(state.events, group)
    if began_ms is None:
        return False
    return any(last_ms < fresh_rehearsal_from_ms(state, group, began_ms, pace) <= at_ms for pace in (PROMPT, PATIENT))
