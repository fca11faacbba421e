"""Gives a type to the notes that agents keep between actions (see `saved_state`).

A note is a hint in the sense of `hamail.system.stored_records`: a damaged one counts as missing, and fails no action.
"""

from typing import Generic, TypeVar

from hamail.ocf import saved_state
from hamail.system.stored_records import HintRecord

T = TypeVar("T")


class Note(Generic[T]):
    """A kind of note. Its texts may be names that are not UTF-8."""

    def __init__(self, kind: type[T]) -> None:
        self._record = HintRecord(kind, any_value=True)

    def read(self, name: str) -> T | None:
        return self.from_text(saved_state.read_note(name))

    def write(self, name: str, value: T) -> None:
        saved_state.write_note(name, self.as_text(value))

    def from_text(self, text: str | None) -> T | None:
        """Return the value in a text, such as one from `cached_result`, or None if it has none."""
        return self._record.decode(text.encode()) if text else None

    def as_text(self, value: T) -> str:
        return self._record.encode(value).decode()
