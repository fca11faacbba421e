"""One line of a summary."""

from enum import StrEnum

from msgspec import Struct


class Level(StrEnum):
    CRITICAL = "critical"
    WARNING = "warning"
    NOTE = "note"  # no fault, but worth knowing: what somebody has ordered, what has failed and was repaired
    GOOD = "good"

    @property
    def rank(self) -> int:
        """0 for the worst."""
        return list(Level).index(self)


class Line(Struct, frozen=True, kw_only=True):
    level: Level
    text: str
    step: str = ""  # what a person does next
    since_ms: int = 0  # wall clock, since when its alert is pending; 0: not known
    alert: str = ""  # the name of the alert that it stands for
    group: str = ""  # of a headline
    details: tuple[tuple[str, str], ...] = ()  # of a headline, each with its label: addresses, since when and why
