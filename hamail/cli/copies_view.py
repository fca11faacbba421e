"""The table of copies, for `hamailctl copies` and `status`."""

from collections.abc import Iterable

from hamail.cli.layout import Table, Text
from hamail.cli.words import took
from hamail.model.reason import code_of
from hamail.model.status import CopyView

UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def table(copies: Iterable[CopyView], indent: int = 0) -> Table:
    grid = Table(wrapped=(4,), indent=indent)
    grid.add_row(*(Text(title, "dim") for title in ("copy of", "node", "role", "lag", "state")))
    for copy in copies:
        style = "green" if code_of(copy.cause) == "standing.current" else "yellow"
        state = Text(copy.state, style).append("; writes wait for a copy" if copy.waiting else "", "bold red")
        state.append(f"; applies writes {took(copy.delay_ms)} later" if copy.delay_ms else "")
        state.append(f" ({copy.detail})" if copy.detail and copy.detail not in copy.state else "")
        grid.add_row(Text(copy.resource), Text(copy.node, "bold"), Text(copy.role), Text(lag(copy)), state)
    return grid


def lag(copy: CopyView) -> str:
    """How much it has not received, and the age of the last write that it has applied."""
    behind_ms = [ms for ms in (copy.lag_ms, copy.replay_ms) if ms is not None]
    known = [] if copy.lag_bytes is None else [size(copy.lag_bytes)]
    known += [took(max(behind_ms)) if any(behind_ms) else "0 s"] if behind_ms else []
    return ", ".join(known) or "-"


def size(count: int) -> str:
    power = min(max(0, count.bit_length() - 1) // 10, len(UNITS) - 1)
    return f"{count / 1024**power:.1f} {UNITS[power]}" if power else f"{count} B"
