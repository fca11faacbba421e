"""Reads a group's settings: where it should run, how often it may fail over, and how its data is replicated.

A "failback" is the move of a group back to its preferred node. It can be limited to time windows.
"""

import re
from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from msgspec import UNSET, UnsetType

from hamail import registry
from hamail.config.problem import ProblemCollector
from hamail.config.toml_reader import TomlSection, did_you_mean_hint, read_duration
from hamail.core.model.cluster_spec import (
    DAY_MINUTES,
    DAYS,
    DEFAULT_FAILOVERS,
    DEFAULT_GIVE_UP_MS,
    DEFAULT_QUARANTINE,
    FAILBACK_AFTER_MS,
    ClusterSpec,
    FailbackWindow,
    Placement,
    RateLimit,
    Replication,
)
from hamail.system.text.durations import format_duration
from hamail.system.text.times import utc_offset_s

# How many time windows the `failback` setting may have.
WINDOWS_MAX = 8
WINDOW_EXAMPLE = '"Mon-Fri 02:00-04:00 Europe/Berlin"'
# Matches WINDOW_EXAMPLE. The groups are the days, the hour and minute of the start and of the end, and the time zone.
_WINDOW = re.compile(r"(?a)(?:([A-Za-z][A-Za-z ,-]*?),? )?(\d\d?):(\d\d) ?- ?(\d\d?):(\d\d)(?: (\S+))?")
# Matches "UTC", or a name such as "Europe/Berlin".
_ZONE = re.compile(r"(?a)UTC|[A-Z][\w-]*(/[A-Za-z][\w+-]*){1,2}")
_DAY_NAMES = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")


def read_placement(section: TomlSection) -> Placement:
    """Read a group's settings for where it should run, and for when it moves back to its preferred node."""
    text = section.joined_text("failback", "; ", "never")
    windows: tuple[FailbackWindow, ...] = ()
    if text not in ("never", "always"):
        try:
            windows = tuple(_parse_window(part.strip()) for part in text.replace("\u2013", "-").split(";"))
        except ValueError as error:
            section.add_problem("failback", str(error))
    if len(windows) > WINDOWS_MAX:
        section.add_problem("failback", f"has {len(windows)} time windows; at most {WINDOWS_MAX}")
    return Placement(
        spread=section.boolean("spread", False),
        avoid=section.name_list("avoid"),
        never_with=section.name_list("never_with"),
        failback=text != "never",
        windows=windows,
        failback_after_ms=section.duration_ms("failback_after", format_duration(FAILBACK_AFTER_MS), "10s", "30d"),
    )


def read_placements(groups: Iterable[tuple[str, TomlSection]]) -> dict[str, Placement]:
    """Map each group's name to its settings for where it should run. Groups that use the defaults are left out.

    Call this before `report_unknown_keys`, which would otherwise report these settings as unknown.
    """
    placements = {name: read_placement(section) for name, section in groups}
    return {name: placement for name, placement in placements.items() if placement != Placement()}


def _parse_window(text: str) -> FailbackWindow:
    match = _WINDOW.fullmatch(text)
    if match is None:
        raise ValueError(
            f'{text!r} is not a time window; write "never", "always", or a window such as {WINDOW_EXAMPLE}'
        )
    days, begin_hour, begin_minute, end_hour, end_minute, zone = match.groups()
    begin = _minute_of_day(begin_hour, begin_minute)
    end = _minute_of_day(end_hour, end_minute)
    if begin in (end, DAY_MINUTES):
        raise ValueError(f"{text!r} has no clear length; write 00:00-24:00 for a whole day")
    if not zone or not _ZONE.fullmatch(zone):
        raise ValueError(f"{text!r} must end with UTC or the name of a time zone, as in {WINDOW_EXAMPLE}")
    return FailbackWindow(days=_parse_days(days or "Mon-Sun"), begin_minute=begin, end_minute=end, zone=zone)


def _minute_of_day(hours: str, minutes: str) -> int:
    minute = int(hours) * 60 + int(minutes)
    if int(minutes) > 59 or minute > DAY_MINUTES:
        raise ValueError(f"{hours}:{minutes} is not a time of day")
    return minute


def _parse_days(text: str) -> tuple[int, ...]:
    """Parse days such as "Mon-Fri,Sun" into numbers, with 0 for Monday. A range may wrap around, as in "Sat-Mon"."""
    days: set[int] = set()
    for part in text.split(","):
        first, dash, last = part.partition("-")
        begin = _parse_day(first)
        end = _parse_day(last if dash else first)
        day_count = (end - begin) % 7 + 1
        days |= {(begin + step) % 7 for step in range(day_count)}
    return tuple(sorted(days))


def _parse_day(word: str) -> int:
    for number, name in enumerate(_DAY_NAMES):
        if word.strip().lower() in (name, name[:3]):
            return number
    raise ValueError(f"{word.strip()!r} is not a day of the week; use {', '.join(DAYS)}, as in {WINDOW_EXAMPLE}")


def placement_as_written(placement: Placement | None) -> dict[str, Any]:
    """Return a group's placement settings under the key names of cluster.toml, for `hamailctl config diff`."""
    placement = placement or Placement()
    failback = "; ".join(map(str, placement.windows)) or ("always" if placement.failback else "never")
    keys = {"spread": placement.spread, "avoid": placement.avoid, "never_with": placement.never_with}
    return keys | {"failback": failback, "failback_after_ms": placement.failback_after_ms}


def check_group_references(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse an `avoid` or `never_with` entry that is unknown, names the group itself, or cannot be obeyed."""
    for name, placement in sorted(spec.placement.items()):
        for key, others in (("avoid", placement.avoid), ("never_with", placement.never_with)):
            for other in others:
                path = ("groups", name, key)
                if other == name:
                    problems.add(path, f"{name} cannot stay apart from itself")
                elif other not in spec.groups:
                    problems.add(path, f"no group is called {other!r}{did_you_mean_hint(other, tuple(spec.groups))}")
                elif key == "never_with" and len({*spec.groups[name].nodes, *spec.groups[other].nodes}) == 1:
                    problems.add(path, f"{name} and {other} have only one node, so one of them could never run")


def check_time_zones(spec: ClusterSpec, problems: ProblemCollector) -> None:
    """Refuse failback windows with a time zone that this machine does not know.

    This rule applies only to new configurations, because hamaild must start even if tzdata is missing.
    """
    for name, placement in sorted(spec.placement.items()):
        for zone in sorted({window.zone for window in placement.windows}):
            if utc_offset_s(zone, 0) is None:
                why = f"the time zone {zone!r} is not known on this node; check its spelling, or install tzdata"
                problems.add(("groups", name, "failback"), why)


# The bounds of a rate limit such as "3 in 10m": its highest count, how many such limits `failovers` may list, and its
# shortest and longest period.
COUNT_MAX = 100
RATE_LIMITS_MAX = 4
PERIOD_MS_MIN = 1000
PERIOD_MS_MAX = 30 * 86_400_000
OFF = "off"
_COMMA = re.compile(r"(?<![0-9]),")  # Matches a comma between list entries, but not the decimal comma in "1,5h".
# Matches a rate limit such as "3 in 10m".
_RATE_LIMIT = re.compile(r"([0-9]{1,4}) in (.+)")


def parse_count_and_period(section: TomlSection, key: str, text: str) -> tuple[int, int]:
    """Parse "3 in 10m" into 3 and 600000 ms. Raises ValueError with the expected form."""
    match = _RATE_LIMIT.fullmatch(text.strip())
    if match is None:
        raise ValueError(f'{text.strip()!r} is not a count and a period; write it as in "3 in 10m"')
    count, period = match.groups()
    return int(count), read_duration(period)


def _parse_rate_limit(section: TomlSection, key: str, text: str) -> RateLimit:
    limit, window_ms = parse_count_and_period(section, key, text)
    if limit > COUNT_MAX:
        raise ValueError(f"{text.strip()!r}: the count must be at most {COUNT_MAX}")
    if not PERIOD_MS_MIN <= window_ms <= PERIOD_MS_MAX:
        raise ValueError(f"{text.strip()!r}: the time must be between 1s and 30d")
    return RateLimit(limit=limit, window_ms=window_ms)


def read_failovers(section: TomlSection) -> tuple[RateLimit, ...]:
    """Return the limits on how often the group may fail over, sorted by their periods. () means no limit."""
    text = section.joined_text("failovers", ", ", "3 in 1h")
    if text == OFF:
        return ()
    try:
        limits = sorted(
            (_parse_rate_limit(section, "failovers", part) for part in _COMMA.split(text)),
            key=lambda limit: limit.window_ms,
        )
    except ValueError as error:
        section.add_problem("failovers", f'{error}; or "{OFF}"')
        return DEFAULT_FAILOVERS
    if len(limits) > RATE_LIMITS_MAX:
        section.add_problem("failovers", f"has {len(limits)} parts; at most {RATE_LIMITS_MAX}")
    for shorter, longer in pairwise(limits):
        if longer.limit <= shorter.limit:
            why = f"'{shorter}' can never be used up before '{longer}': leave one of them out"
            section.add_problem("failovers", why)
    return tuple(limits)


def read_quarantine(section: TomlSection) -> RateLimit | None:
    """Return how often a node may fail and return before it is quarantined, or None if quarantine is off."""
    text = section.text("quarantine", "3 in 10m", free=True)
    if text == OFF:
        return None
    try:
        rate_limit = _parse_rate_limit(section, "quarantine", text)
    except ValueError as error:
        section.add_problem("quarantine", f'{error}; or "{OFF}"')
        return DEFAULT_QUARANTINE
    if rate_limit.limit < 2:
        section.add_problem(
            "quarantine", f"is {text!r}; the count must be at least 2, since one return is not flapping"
        )
    return rate_limit


def read_give_up_after(section: TomlSection) -> int | UnsetType:
    """Return the setting `give_up_after` in milliseconds, UNSET for the default, or 0 for "off"."""
    if section.peek("give_up_after") == OFF:
        return 0
    give_up_ms = section.duration_ms("give_up_after", format_duration(DEFAULT_GIVE_UP_MS), "10s", "30d")
    return UNSET if give_up_ms == DEFAULT_GIVE_UP_MS else give_up_ms


DELAY_MS_MAX = 14 * 86_400_000
# Matches a size such as "16MiB" or "500 kB".
_SIZE = re.compile(r"([0-9]{1,9}) ?(B|[KMGT]i?B)", re.IGNORECASE)
_LOSS_FORMS = 'write "none", a size such as "16MiB", a time such as "10s", or "any"'


def read_replication(section: TomlSection, agent: str) -> Replication | None:
    """Read a resource's `replicated`, `loss` and `delay` settings. Return None if it is not replicated."""
    replicated = section.boolean("replicated", agent in registry.REPLICATED_AGENTS)
    loss = section.text("loss", "none", free=True)
    delays = section.string_table("delay", free=True)
    if not replicated:
        if agent in registry.REPLICATED_AGENTS:
            section.add_problem("replicated", f"{agent} is always replicated")
        for key in filter(section.has, ("loss", "delay")):
            section.add_problem(
                key, "is only for replicated resources; add replicated = true if the agent is promotable"
            )
        return None
    loss_bytes, loss_ms = _parse_loss_limit(section, loss)
    if loss == "any" and agent in registry.REPLICATED_AGENTS:
        section.add_problem("loss", f'"any" is for agents that cannot wait for a copy; give {agent} a size or a time')
    delays_ms = {node: _parse_delay_ms(section, text) for node, text in delays.items()}
    return Replication(loss_bytes=loss_bytes, loss_ms=loss_ms, any_loss=loss == "any", delays_ms=delays_ms)


def _parse_loss_limit(section: TomlSection, loss: str) -> tuple[int, int]:
    """Parse the `loss` setting, which limits how much data a failover may lose, into (bytes, milliseconds).

    The limit is either a size or a time, so at least one of the two numbers is 0.
    """
    if loss in ("none", "any"):
        return 0, 0
    if size := _SIZE.fullmatch(loss):
        unit = size[2].upper()
        base = 1024 if "I" in unit else 1000
        exponent = "BKMGT".index(unit[0])
        return int(size[1]) * base**exponent, 0
    if re.fullmatch(r"[0-9]+ ?[KMGT]", loss):
        section.add_problem("loss", f"{loss!r} could be a size or a time; {_LOSS_FORMS}")
        return 0, 0
    try:
        return 0, read_duration(loss)
    except ValueError:
        section.add_problem("loss", f"is {loss!r}; {_LOSS_FORMS}")
        return 0, 0


def _parse_delay_ms(section: TomlSection, text: str) -> int:
    try:
        delay_ms = read_duration(text)
    except ValueError as error:
        section.add_problem("delay", str(error))
        return 0
    if not 1000 <= delay_ms <= DELAY_MS_MAX:
        section.add_problem("delay", f"is {text!r}; a copy can lag by 1s to 14d")
    return delay_ms
