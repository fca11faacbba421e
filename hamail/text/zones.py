"""Looks up time zones for the core, which must not read files."""

from datetime import datetime


def utc_offset_s(zone: str, at_ms: int) -> int | None:
    """How far the clocks of `zone` are ahead of UTC at that time. None if this machine does not know the zone."""
    if zone == "UTC":
        return 0
    import zoneinfo

    try:
        offset = datetime.fromtimestamp(at_ms / 1000, zoneinfo.ZoneInfo(zone)).utcoffset()
    except (zoneinfo.ZoneInfoNotFoundError, ValueError, OverflowError, OSError):
        return None
    return None if offset is None else int(offset.total_seconds())
