"""Searches for the reason why a running service answers late or not at all.

It runs while the machine may have no time, memory or disk left. So a search that fails has found nothing: it never
counts against the service.
"""

from collections.abc import Callable, Sequence
from typing import TypeAlias

from hamail.ocf.process import boottime_s

Found: TypeAlias = tuple[str, str]  # a code from hamail.ocf.trouble, and a sentence
NOTHING: Found = ("", "")


def first(searches: Sequence[Callable[[], Found]], seconds: float) -> Found:
    """The first result that any of the searches finds. No search is started after the deadline."""
    end_s = boottime_s() + seconds
    for search in searches:
        if boottime_s() >= end_s:
            break
        try:
            found = search()
        except Exception:  # noqa: BLE001, S112 - see above
            continue
        if found[0]:
            return found
    return NOTHING
