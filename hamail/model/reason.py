"""Why something was decided, refused or recorded: a code with values. `hamail.wording` turns it into a sentence."""

from typing import TypeAlias

from msgspec import Struct

DEPTH_MAX = 12  # reasons within reasons
ITEMS_MAX = 64  # values of one reason, and items of one list
NAME_CHARS_MAX = 64  # of a code or the name of a value
TEXT_CHARS_MAX = 2000
TEXTS_MAX = 6  # a whole reason has room for about so many strings of the greatest length


class Reason(Struct, frozen=True, omit_defaults=True):
    """A stable code, the values that belong to it, and what would help. A newer version may send unknown codes."""

    code: str
    values: "dict[str, Value]" = {}
    remedy: "Reason | None" = None

    def __hash__(self) -> int:
        return hash(self.code)


# A plain string is free text from an administrator or a program, or a sentence of hamail 0.1.0. It is shown as it is.
Text: TypeAlias = Reason | str
Value: TypeAlias = Reason | str | int | bool | tuple[Reason | str, ...] | None


def reason(code: str, /, *, remedy: Reason | None = None, **values: Value) -> Reason:
    """Write the code as a literal: a test compares every call with the catalogue."""
    return Reason(code, values, remedy)


def cause_of(text: Text | None) -> Reason | None:
    return text if isinstance(text, Reason) else None


def code_of(text: Text | None) -> str:
    """Empty for free text."""
    return text.code if isinstance(text, Reason) else ""


def bounded(why: Reason, text_chars_max: int = TEXT_CHARS_MAX) -> Reason:
    """Cut to a limited size. Use it before you send or store a reason with values from a peer or a program."""
    room = TEXTS_MAX * text_chars_max

    def spend(text: str, chars_max: int) -> str:
        nonlocal room
        text = text if len(text) <= chars_max else text[: chars_max - 1] + "…"
        room -= len(text) + 4
        return text

    def item(text: Text, depth: int) -> Text:
        if isinstance(text, str):
            return spend(text, text_chars_max)
        return whole(text, depth + 1) if depth < DEPTH_MAX else spend("…", 1)

    def value(given: Value, depth: int) -> Value:
        if isinstance(given, tuple):
            return tuple(item(each, depth) for each in given[:ITEMS_MAX] if room > 0)
        return item(given, depth) if isinstance(given, Reason | str) else given

    def whole(given: Reason, depth: int) -> Reason:
        code, named = spend(given.code, NAME_CHARS_MAX), sorted(given.values.items())[:ITEMS_MAX]
        values = {spend(name, NAME_CHARS_MAX): value(each, depth) for name, each in named if room > 0}
        return Reason(code, values, cause_of(item(given.remedy, depth)) if given.remedy and room > 0 else None)

    return whole(why, 1)
