"""Fills the templates of the catalogue. Never raises: reasons also come from other versions of hamail."""

import re
from collections.abc import Callable
from typing import Any

from hamail.model.reason import DEPTH_MAX, Reason, Text, Value
from hamail.wording.catalogue import TEMPLATES
from hamail.wording.times import about, clock, span

FIELD = re.compile(r"\{(\w+)(?::([^{}]*))?\}")
OPTIONAL = re.compile(r"<<(.*?)>>")
JOINTS: dict[str, Callable[[list[str]], str]] = {
    "": ", ".join,
    "and": " and ".join,
    "or": " or ".join,
    "semicolons": "; ".join,
    "spaces": " ".join,
    "series": lambda items: " and ".join(filter(None, (", ".join(items[:-1]), *items[-1:]))),
    "plugs": lambda items: " and ".join(f"plug {item}" for item in items),
}
FORMATS: dict[str, Callable[[Any], str]] = {
    "trim": str.rstrip,
    "trim_colon": lambda text: text.rstrip(": "),
    "clock": clock,
    "span": span,
    "about": about,
    "seconds": lambda duration_ms: f"{duration_ms / 1000:.1f}",
    "exact_seconds": lambda duration_ms: f"{duration_ms / 1000:g}",
    "minutes": lambda duration_ms: f"{duration_ms / 60_000:g}",
    "micro": lambda duration_us: f"{duration_us / 1e6:.3f}",
    "s": lambda count: "" if count == 1 else "s",
    "repr": repr,
    "capital": lambda text: text[:1].upper() + text[1:],
    "clause": lambda text: text.rstrip("."),
    "bare": str,  # a nested reason without its remedy
}


def say(text: Text | None) -> str:
    """The statement and, after a semicolon, the remedy. Empty for None."""
    return _value(text, "", 0)


def statement(text: Text | None) -> str:
    """Without the remedy."""
    return _value(text, "bare", 0)


def remedy(text: Text | None) -> str:
    """The remedy alone; empty if there is none."""
    return say(text.remedy) if isinstance(text, Reason) else ""


def _value(value: Value, form: str, depth: int) -> str:
    if "|" in form:
        return form.split("|")[0 if value else 1]
    if value is None:
        return ""
    if isinstance(value, tuple):
        return JOINTS.get(form, JOINTS[""])([_value(item, "", depth) for item in value])
    if isinstance(value, Reason):
        if depth >= DEPTH_MAX:
            return "…"
        advice = "" if form == "bare" else _value(value.remedy, "", depth + 1)
        value = _statement(value, depth + 1) + (f"; {advice}" if advice else "")
    try:
        return FORMATS.get(form, str)(value)
    except (TypeError, AttributeError, ValueError, OverflowError):  # another version sent another type
        return str(value)


def _statement(why: Reason, depth: int) -> str:
    values = why.values
    template = OPTIONAL.sub(
        lambda part: part[1] if all(values.get(name) for name, _ in FIELD.findall(part[1])) else "",
        TEMPLATES.get(why.code, ""),
    )
    if why.code in TEMPLATES and all(name in values for name, _ in FIELD.findall(template)):
        return FIELD.sub(lambda field: _value(values[field[1]], field[2] or "", depth), template)
    listed = ", ".join(f"{name}: {_value(value, '', depth)}" for name, value in sorted(values.items()))
    return f"{why.code} ({listed})" if listed else why.code
