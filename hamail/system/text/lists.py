"""Shortens long lists for messages, as in "a, b and 3 more"."""

from collections.abc import Sequence


def and_more(count: int) -> str:
    """Return the words for this many items that are left out."""
    return f"and {count:,} more"


def some_of(names: Sequence[str], shown_max: int, *, total: int = 0) -> str:
    """Join the first names, and count the others. Pass `total` if `names` are only a part of them."""
    shown = names[:shown_max]
    others = max(total, len(names)) - len(shown)
    text = ", ".join(shown)
    return f"{text} {and_more(others)}" if others else text


def first_lines(lines: Sequence[str], shown_max: int) -> list[str]:
    """Return the first lines, and one that counts the others if there are any."""
    others = len(lines) - shown_max
    return [*lines[:shown_max], and_more(others)] if others > 0 else list(lines)
