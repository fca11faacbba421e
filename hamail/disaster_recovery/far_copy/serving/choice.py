"""Chooses the state that a takeover serves of each unit, and the mail that it adds to that. Nothing here writes.

The functions raise HamailError, OSError or sqlite3.Error.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from msgspec import Struct

from hamail.core.wording.render import format_time
from hamail.disaster_recovery.far_copy import holds
from hamail.disaster_recovery.far_copy.held_mail import Span, span_of
from hamail.disaster_recovery.far_copy.history.file_kinds import kind_of
from hamail.disaster_recovery.far_copy.history.format import ATTACHMENTS_UNIT, Hold, State, unescape
from hamail.disaster_recovery.far_copy.history.replay import Replay
from hamail.disaster_recovery.far_copy.history.service import HistoryService
from hamail.disaster_recovery.far_copy.history.store import History
from hamail.disaster_recovery.far_copy.history.tree import Tree, is_in_tree
from hamail.disaster_recovery.far_copy.sending.sender import read_description
from hamail.disaster_recovery.far_copy.sending.units import Layout, Unit, UnitKind
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.system.errors import SetupError
from hamail.system.stored_records import EssentialRecord

ACCIDENTS = (holds.LOSS, holds.DROP, holds.RESTORE, holds.UNMERGED)  # The kinds of holds whose mail is served.
SKEW_MS = 600_000  # The removal of an attachment may reach the history this much sooner than that of its mail.


class TakeoverRecord(Struct, frozen=True, kw_only=True):
    """The content of an unfinished takeover's file."""

    at_ms: int | None = None  # The Unix time whose states are served, if the administrator has chosen one.


TAKEOVER = EssentialRecord(TakeoverRecord, "Empty the file, and run the takeover again")


def chosen_time(state: FarState) -> int | None:
    """Return the time that an unfinished takeover serves. The file of an earlier release is empty."""
    content = state.takeover_file.read_bytes() if state.takeover_file.exists() else b""
    return TAKEOVER.decode(content, state.takeover_file).at_ms if content else None


@dataclass
class Choice:
    older: dict[str, int] = field(default_factory=dict)  # The units that get an older state. 0 stands for no files.
    spans: dict[str, list[Span]] = field(default_factory=dict)  # What is added to each unit, the newest first.
    holds: list[tuple[str, Hold]] = field(default_factory=list)  # Those whose mail is served.
    attachments_from: int = 0  # If this is not 0, the attachments of all states from this one on are served.
    of_removed_users: set[str] = field(default_factory=set)  # The units whose older mail is not their present user's.


def kind_of_unit(unit: str) -> UnitKind | None:
    return next((kind for kind in UnitKind if unit.startswith(kind.name_for(""))), None)


def is_mailbox(unit: str) -> bool:
    return kind_of_unit(unit) in (UnitKind.USER, UnitKind.PUBLIC, UnitKind.OWNERLESS)


def newest_states(history: History) -> Iterator[tuple[str, State]]:
    for unit in filter(is_in_tree, history.units()):
        if newest := history.newest(unit):
            yield unit, newest


def beginning_ms(history: History) -> int | None:
    """Return the earliest Unix time for which the history has the states of all units, or None if it is empty."""
    firsts = (next(history.states(unit), None) for unit in filter(is_in_tree, history.units()))
    states = [stored.state for stored in firsts if stored]
    shortened = [state.at_ms for state in states if state.number > 1]
    return max(shortened) if shortened else min((state.at_ms for state in states), default=None)


def _require_time(history: History, at_ms: int) -> None:
    """Raise SetupError unless the history has the states of this Unix time."""
    first_ms = beginning_ms(history)
    if first_ms is None:
        raise SetupError("the history is still empty", "Leave out --at")
    if at_ms < first_ms:
        raise SetupError(f"the history only begins at {format_time(first_ms)}", "Choose a later time with --at")


def choose(history: History, at_ms: int | None) -> Choice:
    """Return what a takeover would serve now. Only a tree that follows the history can go back, as to `at_ms`."""
    if at_ms is not None:
        _require_time(history, at_ms)
    chooser = _Chooser(history)
    for unit, newest in newest_states(history):
        if at_ms is not None:
            chooser.go_back(unit, newest, at_ms)
        elif accidents := [hold for hold in newest.label.holds if hold.kind in ACCIDENTS]:
            chooser.make_up_for(unit, newest, accidents)
        if unit == ATTACHMENTS_UNIT:  # A mailbox's state may be older, and still need an attachment that is gone.
            chooser.serve_attachments_since(newest.at_ms)
    return chooser.choice


def _can_be_rebuilt(states: Sequence[State], number: int) -> bool:
    """True if a journal has the state with this number, and all states that it needs."""
    for state in reversed([state for state in states if state.number <= number]):
        if state.number != number:
            return False
        if state.label.is_whole:
            return True
        number -= 1
    return False


class _Chooser:
    def __init__(self, history: History) -> None:
        self._history = history
        self._may_go_back = Tree(history).follows
        self.choice = Choice()

    def _states(self, unit: str) -> list[State]:
        return [stored.state for stored in self._history.states(unit)]

    def go_back(self, unit: str, newest: State, at_ms: int) -> None:
        """Choose the state that a unit had at a Unix time."""
        if unit == ATTACHMENTS_UNIT:
            self.serve_attachments_since(at_ms)
            return
        if newest.at_ms <= at_ms:
            return
        states = self._states(unit)
        number = max((state.number for state in states if state.at_ms <= at_ms), default=0)
        self.choice.older[unit] = number if number and self._may_serve(unit, states, number) else 0

    def _may_serve(self, unit: str, states: list[State], number: int) -> bool:
        """False if a state's mail would go to somebody who has got its name or its folders since. That is noted."""
        label = states[-1].label
        # The accounts may have gone with the mail. The copier then watches whether their names are used again.
        is_in_drop = label.is_account_gone and any(hold.kind == holds.DROP for hold in label.holds)
        is_foreign = number <= label.former_until and not is_in_drop
        if not is_foreign and kind_of_unit(unit) is UnitKind.OWNERLESS and unit not in self._layout.units:
            described = (state for state in states if state.number == number and state.label.about)
            is_foreign = any(not self._is_place_free(unit, state) for state in described)
        if is_foreign:
            self.choice.of_removed_users.add(unit)
        return not is_foreign

    def make_up_for(self, unit: str, newest: State, accidents: list[Hold]) -> None:
        """Choose how a unit gets the mail that these accidents have cost."""
        choice = self.choice
        states = self._states(unit)
        accidents = [hold for hold in accidents if self._may_serve(unit, states, hold.before)]
        choice.holds += [(unit, hold) for hold in accidents]
        if unit == ATTACHMENTS_UNIT:
            self._serve_attachments_from(min(hold.before for hold in accidents))
            return
        accidents = sorted(accidents, key=lambda hold: hold.before, reverse=True)
        served = self._state_before_the_worst(unit, states, accidents)
        covered = (served.number, served.number + 1) if served else None  # The served state has all mail of this step.
        spans = [span_of(unit, hold) for hold in accidents if (hold.before, hold.after) != covered]
        if served is not None:
            choice.older[unit] = served.number
            if newest.label.about:
                spans.insert(0, Span(unit, newest.number, served.number))
        if spans:
            choice.spans[unit] = spans
        if served is not None or kind_of_unit(unit) not in (UnitKind.USER, UnitKind.PUBLIC):
            befores = {hold.before for hold in accidents}
            self.serve_attachments_since(min((s.at_ms for s in states if s.number in befores), default=newest.at_ms))

    def _state_before_the_worst(self, unit: str, states: list[State], accidents: list[Hold]) -> State | None:
        """Return the state before the first accident that has cost most of a mailbox, if that can be served."""
        if not (accidents and self._may_go_back and is_mailbox(unit)):
            return None
        newest = states[-1]
        worst = [hold for hold in accidents if hold.is_most] or ([] if self._has_mail(unit, newest) else accidents)
        numbers = {
            hold.before for hold in worst if hold.before < newest.number and _can_be_rebuilt(states, hold.before)
        }
        served = next((state for state in states if state.number in numbers), None)
        return served if served and self._is_place_free(unit, served) else None

    def _has_mail(self, unit: str, state: State) -> bool:
        with Replay(self._history) as replay:
            replay.add(unit, state.number)
            return any(kind_of(unescape(file.path)).holds_mail for file in replay.files(unit))

    def _description(self, state: State) -> Unit | None:
        return read_description(HistoryService(self._history), state)

    @cached_property
    def _layout(self) -> Layout:
        states = (newest for unit, newest in newest_states(self._history) if is_mailbox(unit))
        return Layout(filter(None, map(self._description, states)))

    def _is_place_free(self, unit: str, state: State) -> bool:
        """True unless a mailbox has moved since this state, or another one has got its folders."""
        then = self._description(state)
        if then is None:
            return False
        if unit in self._layout.units:
            return not set(self._layout.units[unit].tops).isdisjoint(then.tops)
        return not any(self._layout.unit_of(top) or self._layout.units_below(top) for top in then.tops)

    def serve_attachments_since(self, at_ms: int) -> None:
        if self._attachment_states:
            earlier = (state.number for state in self._attachment_states if state.at_ms <= at_ms - SKEW_MS)
            self._serve_attachments_from(max(earlier, default=self._attachment_states[0].number))

    @cached_property
    def _attachment_states(self) -> list[State]:
        return self._states(ATTACHMENTS_UNIT)

    def _serve_attachments_from(self, number: int) -> None:
        self.choice.attachments_from = min(number, self.choice.attachments_from or number)
