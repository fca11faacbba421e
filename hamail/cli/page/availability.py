"""How long each group was not served, worked out from the moves in the cluster's history."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from hamail.model.drills import DrillRecord
from hamail.model.outage import SERVED, before_ms, begun_ms, length_ms
from hamail.model.state import MOVES_KEPT, Evidence, Move, Phase, Trigger
from hamail.model.status import GroupView

# Not `hamailctl failover`, which is for a node that has failed.
PLANNED = frozenset(
    {Trigger.SWITCHOVER, Trigger.STANDBY, Trigger.BAN, Trigger.LEFT, Trigger.FAILBACK, Trigger.STOP, Trigger.START}
)
HEARD_MS = 5000  # a group that was last served longer than this before a command was already down
WENT_WRONG = ("failed", "rolled back")
DRILL_MS = 60_000  # a move that begins this soon after the start of a drill belongs to it


class Outage(NamedTuple):
    begin_ms: int
    end_ms: int
    planned: bool


class Account(NamedTuple):
    """Of one period."""

    covered_ms: int  # how much of the period the history covers
    unplanned_ms: int
    planned_ms: int

    @property
    def percent(self) -> str:
        """Rounded down, so that it shows 100 only if there was no outage."""
        served_ms = self.covered_ms - self.unplanned_ms - self.planned_ms
        if served_ms >= self.covered_ms:
            return "100 %"
        whole, rest = divmod(served_ms * 100_000 // self.covered_ms, 1000)
        return f"{whole}.{rest:03} %"


class Record(NamedTuple):
    """Of one group."""

    since_ms: int  # nothing is known about the time before
    until_ms: int
    outages: tuple[Outage, ...]  # oldest first; they do not overlap

    def account(self, begin_ms: int, end_ms: int) -> Account:
        begin_ms, end_ms = max(begin_ms, self.since_ms), min(end_ms, self.until_ms)
        down_ms = [0, 0]
        for outage in self.outages:
            if outage.end_ms > begin_ms and outage.begin_ms < end_ms:
                down_ms[outage.planned] += min(outage.end_ms, end_ms) - max(outage.begin_ms, begin_ms)
        return Account(max(0, end_ms - begin_ms), *down_ms)


def record_of(group: GroupView, history: Sequence[Move], drills: Sequence[DrillRecord], now_ms: int) -> Record | None:
    """None if the history does not show that the group has ever been served."""
    moves = [move for move in history if move.group == group.name]
    births = [place for place, move in enumerate(moves) if _is_first_start(move)]
    moves = moves[births[-1] :] if births else moves  # an earlier group may have had the same name
    since_ms = None
    if births or len(history) < MOVES_KEPT:
        since_ms = next((end_ms for end_ms in map(_served_again_ms, moves) if end_ms is not None), None)
    elif moves or group.phase is Phase.ACTIVE:  # older moves have been dropped from the history
        since_ms = begun_ms(history[0])
    if since_ms is None or since_ms >= now_ms:
        return None
    still_ms = group.since_ms if group.phase is Phase.ACTIVE else now_ms
    return Record(since_ms, now_ms, tuple(_outages(moves, drills, since_ms, still_ms, now_ms)))


def _is_first_start(move: Move) -> bool:
    return move.trigger is Trigger.FIRST_START and move.evidence is Evidence.NEVER_OWNED


def _served_again_ms(move: Move) -> int | None:
    lasted_ms = length_ms(move)
    return None if lasted_ms is None or move.result not in SERVED else begun_ms(move) + lasted_ms


def _outages(
    moves: Sequence[Move], drills: Sequence[DrillRecord], counted_ms: int, still_ms: int, now_ms: int
) -> Iterator[Outage]:
    """A move that did not bring the group back lasts until the next one begins; the last one until `still_ms`."""
    for place, move in enumerate(moves, start=1):
        begin_ms = max(counted_ms, begun_ms(move) - before_ms(move))
        end_ms = _served_again_ms(move)
        if end_ms is None:
            end_ms = begun_ms(moves[place]) if place < len(moves) else still_ms
        end_ms = min(end_ms, now_ms)
        planned_ms = min(max(begin_ms, _planned_from_ms(move, drills, end_ms)), end_ms)
        for outage in (Outage(begin_ms, planned_ms, planned=False), Outage(planned_ms, end_ms, planned=True)):
            if begin_ms <= outage.begin_ms < outage.end_ms:
                counted_ms = end_ms
                yield outage


def _planned_from_ms(move: Move, drills: Sequence[DrillRecord], end_ms: int) -> int:
    """When the planned part of its outage began; `end_ms` if there was none."""
    held = (drill for drill in drills if drill.group == move.group and drill.verdict != "aborted")
    if move.result in WENT_WRONG:
        return end_ms
    if any(0 <= move.started_at_ms - drill.at_ms <= DRILL_MS for drill in held):
        return 0
    if move.trigger not in PLANNED or move.failures:
        return end_ms
    was_down = before_ms(move) > HEARD_MS and move.trigger is not Trigger.START
    return begun_ms(move) if was_down else 0
