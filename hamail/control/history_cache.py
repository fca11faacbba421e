"""The JSON of events and moves, made once: wording a full history takes about 40 ms, and clients poll during a move."""

from typing import Any

import msgspec
from msgspec.structs import replace

from hamail.model.state import ClusterState, Event, Move
from hamail.wording import shown


class HistoryCache:
    def __init__(self) -> None:
        self._known: dict[int, tuple[Event | Move, msgspec.Raw]] = {}  # keeping the record keeps its id unique

    def encoded(self, state: ClusterState) -> Any:
        """The state, with its events and moves as finished JSON."""
        records: tuple[Event | Move, ...] = (*state.events, *state.moves)
        self._known = known = {
            id(record): self._known.get(id(record)) or (record, msgspec.Raw(msgspec.json.encode(shown(record))))
            for record in records
        }
        return replace(
            state,
            events=tuple(known[id(event)][1] for event in state.events),
            moves=tuple(known[id(move)][1] for move in state.moves),
        )
