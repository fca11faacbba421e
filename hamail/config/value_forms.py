"""Converts lists and durations in agent parameters, such as ["a", "b"] or "1m", into the text that the agent reads.

That text is the same for agents of every version. A text that needs no rewriting stays as it is, because a changed
parameter restarts its resource. An invalid text stays too, because a configuration that a release has accepted must
still load. The agent's own check then reports it.
"""

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from hamail.system.text.durations import INTERVAL_WORDS, parse_interval
from hamail.system.text.shell import shell_words

# A comma separates paths only if it is not quoted, and if white space, another path or the end follows it.
_QUOTED_OR_COMMA = re.compile(r"""(?P<quoted>\\.|"(?:\\.|[^"\\])*"|'[^']*')|\s*,(?:\s+|$|(?=["']?/))""")
# Matches what must be quoted in a path: white space, a quote, a backslash, or a comma that looks like a separator.
_NEEDS_QUOTES = re.compile(r"""[\s"'\\]|,(/|$)""")


class Form(NamedTuple):
    """The type of a parameter's value, with the functions that convert a string or a list into the agent's text."""

    title: str  # The reference shows this as the type of the value.
    from_text: Callable[[str], str] = str
    from_list: Callable[[Sequence[str]], str] | None = None  # This is None if there can be only one value.
    unit: str = ""  # What a plain number counts, if the agent reads a duration as one.


def split_words(text: str) -> list[str]:
    """Return the values in a text, between which there are spaces or commas."""
    return text.replace(",", " ").split()


def _words_without_commas(text: str) -> str:
    return " ".join(split_words(text)) if "," in text else text


def _paths_without_commas(text: str) -> str:
    rewritten = _QUOTED_OR_COMMA.sub(lambda match: match["quoted"] or " ", text)
    return text if rewritten == text else rewritten.strip()


def _join_paths(paths: Sequence[str]) -> str:
    return " ".join(shell_words(path) if _NEEDS_QUOTES.search(path) else path for path in paths)


def _as_number(unit_ms: int, text: str) -> str:
    """Convert a duration into a count of units, such as "1m" into "60" for seconds.

    Return the text unchanged if it is no duration, or not a whole number of units.
    """
    try:
        number, rest_ms = divmod(parse_interval(text), unit_ms)
    except ValueError:
        return text
    return text if rest_ms else str(number)


def _as_duration(text: str) -> str:
    return INTERVAL_WORDS.get(text.strip().lower(), text)


SINGLE = Form("text")
WORDS = Form("list", _words_without_commas, " ".join)  # The agent splits this at white space.
WORDS_OR_COMMAS = Form("list", from_list=" ".join)  # The agent splits this at commas too.
COMMAS = Form("list", from_list=",".join)
PATHS = Form("list", _paths_without_commas, _join_paths)  # The agent splits this with `shlex.split`.
SECONDS = Form("duration or number", partial(_as_number, 1000), unit="seconds")
MILLISECONDS = Form("duration or number", partial(_as_number, 1), unit="milliseconds")
DURATION = Form("duration", _as_duration)

# The parameters of hamail's own agents that take several values or a duration.
AGENT_FORMS: dict[str, dict[str, Form]] = {
    "hamail:backup": {"also": PATHS, "every": DURATION},
    "hamail:containers": {"ports": WORDS, "start_s": SECONDS, "stop_s": SECONDS, "watchdog_s": SECONDS},
    "hamail:dns": {
        "name": WORDS_OR_COMMAS,
        "name_servers": WORDS_OR_COMMAS,
        "ttl_s": SECONDS,
        "wait_s": SECONDS,
        "check_interval_s": SECONDS,
    },
    "hamail:dovecot": {"lock_scan_timeout": SECONDS, "greeting_timeout": SECONDS, "login_timeout": SECONDS},
    "hamail:drain": {"wait_s": SECONDS},
    "hamail:far": {"public_address": WORDS, "alert_after": SECONDS},
    "hamail:filesystem": {"options": COMMAS, "probe_timeout": SECONDS, "stall_timeout": SECONDS},
    "hamail:job": {"every": DURATION, "timeout": DURATION},
    "hamail:postfix": {"banner_timeout": SECONDS},
    "hamail:systemd": {"folders": PATHS},
    "hamail:vip": {
        "address": WORDS,
        "servers": WORDS_OR_COMMAS,
        "conflict_wait_ms": MILLISECONDS,
        "arp_refresh_s": SECONDS,
        "hold_s": SECONDS,
        "check_interval_s": SECONDS,
    },
}
FENCE_FORMS = {"devices": COMMAS}


def forms_of(agent: str) -> dict[str, Form]:
    """Return the forms by parameter. Another provider's agent has none, and gets its values as they are written."""
    return AGENT_FORMS.get(agent, {})
