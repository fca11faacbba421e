"""Where a group would like to run, beyond the order of its nodes."""

from enum import StrEnum

from msgspec import Struct

from hamail.model.ids import GroupName, NodeName

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
DAY_MINUTES = 24 * 60
FAILBACK_AFTER_MS = 600_000


class Window(Struct, frozen=True, kw_only=True):
    """A time of day on some days of the week, by the clocks of `zone`. It may run past midnight."""

    days: tuple[int, ...]  # on which it begins; 0 is Monday
    begin_minute: int
    end_minute: int
    zone: str

    def __str__(self) -> str:
        days = "" if len(self.days) == len(DAYS) else ",".join(DAYS[day] for day in self.days) + " "
        begin, end = (f"{minute // 60:02}:{minute % 60:02}" for minute in (self.begin_minute, self.end_minute))
        return f"{days}{begin}-{end} {self.zone}"

    def is_open(self, at_ms: int, utc_offset_s: int) -> bool:
        day, minute = divmod((at_ms // 1000 + utc_offset_s) // 60, DAY_MINUTES)
        weekday = (day + 3) % 7  # 1970 began on a Thursday
        if self.begin_minute < self.end_minute:
            return weekday in self.days and self.begin_minute <= minute < self.end_minute
        if minute >= self.begin_minute:
            return weekday in self.days
        return minute < self.end_minute and (weekday - 1) % 7 in self.days


class Placement(Struct, frozen=True, kw_only=True):
    """Keys of a group in cluster.toml. Not part of `GroupSpec`, because an executor of 0.1.0 would refuse that."""

    spread: bool = False
    avoid: tuple[GroupName, ...] = ()
    never_with: tuple[GroupName, ...] = ()
    failback: bool = False
    windows: tuple[Window, ...] = ()  # for a failback; empty: at any time
    failback_after_ms: int = FAILBACK_AFTER_MS


class How(StrEnum):
    CHOSEN = "chosen"  # an administrator moved it there
    FAILBACK = "failback"
    FAILED = "failed"  # its failback there did not work, or did not last


class Placed(Struct, frozen=True, kw_only=True):
    """What a failback has to know about earlier moves of its group."""

    how: How
    node: NodeName
    at_ms: int
    actor: str = ""
