"""The failure policy in one line each: `failovers = "1 in 15m, 3 in 24h"`, `quarantine = "3 in 10m"`."""

import re
from itertools import pairwise

from msgspec import UNSET, UnsetType

from hamail.config.section import Section
from hamail.model.spec import DEFAULT_FAILOVERS, DEFAULT_GIVE_UP_MS, DEFAULT_QUARANTINE, Budget
from hamail.text.durations import format_duration

COUNT_MAX = 100
BUDGETS_MAX = 4
WINDOW_MS = (1000, 30 * 86_400_000)
OFF = "off"
_COMMA = re.compile(r"(?<![0-9]),")  # not the one in "1,5h"
_BUDGET = re.compile(r"([0-9]{1,4}) in (.+)")


def count_in_time(section: Section, key: str, text: str) -> tuple[int, int]:
    """ "3 in 10m" -> 3 and 600000 ms. Raises ValueError with what is expected."""
    found = _BUDGET.fullmatch(text.strip())
    if found is None:
        raise ValueError(f'{text.strip()!r} is not a count and a period; write it as in "3 in 10m"')
    return int(found[1]), section.read_duration(key, found[2])


def _budget(section: Section, key: str, text: str) -> Budget:
    limit, window_ms = count_in_time(section, key, text)
    if limit > COUNT_MAX:
        raise ValueError(f"{text.strip()!r}: the count must be at most {COUNT_MAX}")
    if not WINDOW_MS[0] <= window_ms <= WINDOW_MS[1]:
        raise ValueError(f"{text.strip()!r}: the time must be between 1s and 30d")
    return Budget(limit=limit, window_ms=window_ms)


def failovers(section: Section) -> tuple[Budget, ...]:
    """Shortest window first. How often failures may move the group; empty: without a limit."""
    text = section.text("failovers", "3 in 1h", free=True)
    if text == OFF:
        return ()
    try:
        found = sorted((_budget(section, "failovers", part) for part in _COMMA.split(text)), key=lambda b: b.window_ms)
    except ValueError as error:
        section.problem("failovers", f'{error}; or "{OFF}"')
        return DEFAULT_FAILOVERS
    if len(found) > BUDGETS_MAX:
        section.problem("failovers", f"has {len(found)} parts; at most {BUDGETS_MAX}")
    for shorter, longer in pairwise(found):
        if longer.limit <= shorter.limit:
            said = f"'{shorter}' can never be used up before '{longer}': leave one of them out"
            section.problem("failovers", said)
    return tuple(found)


def quarantine(section: Section) -> Budget | None:
    """How often a node may come back before it is in quarantine; None: it never is."""
    text = section.text("quarantine", "3 in 10m", free=True)
    if text == OFF:
        return None
    try:
        found = _budget(section, "quarantine", text)
    except ValueError as error:
        section.problem("quarantine", f'{error}; or "{OFF}"')
        return DEFAULT_QUARANTINE
    if found.limit < 2:  # one return is normal
        section.problem("quarantine", f"is {text!r}; the count must be at least 2, since one return is not flapping")
    return found


def give_up_after(section: Section) -> int | UnsetType:
    """UNSET for the default, 0 for "off"."""
    if section.peek("give_up_after") == OFF:
        return 0
    found_ms = section.duration_ms("give_up_after", format_duration(DEFAULT_GIVE_UP_MS), "10s", "30d")
    return UNSET if found_ms == DEFAULT_GIVE_UP_MS else found_ms
