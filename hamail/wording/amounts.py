"""Measured amounts in sentences."""

from hamail.wording.times import about


def size(amount: float) -> str:
    for power, unit in ((4, "TiB"), (3, "GiB"), (2, "MiB")):
        if amount >= 1024**power:
            return f"{amount / 1024**power:.1f} {unit}"
    return f"{amount / 1024:.0f} KiB"


def duration(seconds: float) -> str:
    """Without its sign."""
    seconds = abs(seconds)
    return f"{seconds:.3g} s" if seconds < 60 else about(int(seconds * 1000))
