"""Changes single values in a TOML text, and leaves comments, order and layout as they are.

The standard library only reads TOML. So this scans a text that is known to be valid for the places of its keys. Every
edit is read back and compared with what was meant.
"""

import json
import re
import tomllib
from typing import Any, TypeAlias

from msgspec import Struct

Path: TypeAlias = tuple[str, ...]

_KEY = r"""(?:[A-Za-z0-9_-]+|"(?:[^"\\]|\\.)*"|'[^']*')"""
_DOTTED = rf"{_KEY}(?:[ \t]*\.[ \t]*{_KEY})*"
_HEADER = re.compile(rf"\[\[?[ \t]*({_DOTTED})[ \t]*\]\]?")
_ASSIGNMENT = re.compile(rf"({_DOTTED})[ \t]*=[ \t]*")
_BLANK = re.compile(r"(?:\s|#[^\n]*)*")
_COMMA = re.compile(r"(?:\s|#[^\n]*)*,")
_SCALAR = re.compile(
    r'''"""(?:[^\\]|\\.)*?"{3,5}|\'\'\'.*?'{3,5}|"(?:[^"\\]|\\.)*"|'[^']*'|[^\s,\]}#]+(?: [0-9][^\s,\]}#]*)?''',
    re.DOTALL,
)


class EditError(Exception):
    """The text is laid out in a way that cannot be changed safely."""


class _Item(Struct):
    """A header, a key with its value, or an element of a list; and its position."""

    path: Path  # of an element: the path of its list, and its text
    start: int
    value: int  # where the value begins; -1 for a header
    end: int
    parent: "_Item | None" = None  # the list or inline table around it, or the header above it
    inline: bool = False


def put(text: str, path: Path, value: Any) -> str:
    """Sets a key to a text, a number, a truth value or a list of texts. Missing tables are made."""
    wanted = tomllib.loads(text)
    table = wanted
    for key in path[:-1]:
        table = table.setdefault(key, {})
    table[path[-1]] = value
    items = _scan(text)
    found = next((item for item in items if item.path == path and item.value >= 0), None)
    if found is not None:
        return _checked(text[: found.value] + _written(value) + text[found.end :], wanted)
    return _checked(_with_key(text, items, path, _written(value)), wanted)


def append(text: str, path: Path, value: str) -> str:
    """Adds a text to the end of a list."""
    wanted = tomllib.loads(text)
    _at(wanted, path).append(value)
    items = _scan(text)
    found = next(item for item in items if item.path == path)
    return _checked(_with_part(text, items, found, _written(value)), wanted)


def delete(text: str, path: Path) -> str:
    """Removes a key, a table with all that is in it, or the element of a list that the path ends in."""
    wanted = tomllib.loads(text)
    around = _at(wanted, path[:-1])
    if isinstance(around, list):
        around.remove(path[-1])
    else:
        del around[path[-1]]
    while found := next((item for item in _scan(text) if item.path[: len(path)] == path), None):
        text = _without(text, found)
    return _checked(text, wanted)


def _at(data: Any, path: Path) -> Any:
    for key in path:
        data = data[key]
    return data


def _checked(text: str, wanted: dict[str, Any]) -> str:
    try:
        same = _pruned(tomllib.loads(text)) == _pruned(wanted)
    except tomllib.TOMLDecodeError:
        same = False
    if not same:
        raise EditError
    return text


def _pruned(table: dict[str, Any]) -> dict[str, Any]:
    """A table that only its keys had named is gone with the last of them."""
    parts = ((key, _pruned(part) if isinstance(part, dict) else part) for key, part in table.items())
    return {key: part for key, part in parts if part != {}}


def _written(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)  # for these types JSON is TOML


def _dotted(path: Path) -> str:
    return ".".join(key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _written(key) for key in path)


def _with_key(text: str, items: list[_Item], path: Path, value: str) -> str:
    """Next to its nearest relative, and in the same style."""

    def shared(item: _Item) -> int:
        return next((n for n, (a, b) in enumerate(zip(item.path, path, strict=False)) if a != b), len(item.path))

    near = max(reversed(items), key=shared)
    if near.inline or (shared(near) == len(near.path) and near.value >= 0):
        table = near
        while table.path != path[: len(table.path)] and table.inline and table.parent is not None:
            table = table.parent
        if table.path == path[: len(table.path)]:
            return _with_part(text, items, table, f"{_dotted(path[len(table.path) :])} = {value}")
        near = table
    header = near if near.value < 0 else near.parent
    above = header.path if header is not None else ()
    at = _line_end(text, near.end)
    line_break = _line_break(text)
    start = "" if text[:at].endswith("\n") else line_break
    if above == path[: len(above)] and (near.value >= 0 or len(above) == len(path) - 1):
        return f"{text[:at]}{start}{_dotted(path[len(above) :])} = {value}{line_break}{text[at:]}"
    at = _after_comments(text, at)
    lines = ("", f"[{_dotted(path[:-1])}]", f"{_dotted(path[-1:])} = {value}", "")
    return text[:at] + ("" if text[:at].endswith("\n") else line_break) + line_break.join(lines) + text[at:]


def _with_part(text: str, items: list[_Item], around: _Item, part: str) -> str:
    """At the end of a list or an inline table."""
    parts = [item for item in items if item.parent is around and item.inline]
    at = parts[-1].end if parts else around.value + 1
    comma = _COMMA.match(text, at) if parts else None
    if comma and "\n" in text[comma.end() : around.end]:  # one to a line, perhaps with a comment
        line = text[text.rfind("\n", 0, parts[-1].start) + 1 :]
        indent = line[: len(line) - len(line.lstrip(" \t"))]
        at = _line_end(text, comma.end())
        return f"{text[:at]}{indent}{part},{_line_break(text)}{text[at:]}"
    return f"{text[:at]}{', ' if parts else ''}{part}{text[at:]}"


def _without(text: str, item: _Item) -> str:
    start, end = item.start, item.end
    line_start = text.rfind("\n", 0, start) + 1
    if item.inline:
        if comma := _COMMA.match(text, end):
            end = comma.end()
        elif (before := text[:start].rstrip(" \t")).endswith(","):
            return before[:-1] + text[end:]
        rest = text[end : _line_end(text, end)].strip()
        if text[line_start:start].strip() or (rest and not rest.startswith("#")):
            return text[:start] + text[end:].lstrip(" \t")
    if item.value >= 0:
        return text[:line_start] + text[_line_end(text, end) :]
    last = [other for other in _scan(text) if other.parent is not None and other.parent.start == item.start]
    end = _line_end(text, last[-1].end if last else end)
    if not text[(past := _after_comments(text, end)) : _line_end(text, past)].strip():
        end = past  # comments directly below it are its own, unless another table follows at once
    before, after = text[:line_start], text[end:]
    blank_twice = before.endswith(("\n\n", "\n\r\n")) and after.startswith(("\n", "\r\n"))
    return before + (after.partition("\n")[2] if blank_twice else after)


def _line_break(text: str) -> str:
    return "\r\n" if "\r\n" in text else "\n"


def _line_end(text: str, at: int) -> int:
    """The position after its line break."""
    return text.find("\n", at) + 1 or len(text)


def _after_comments(text: str, at: int) -> int:
    while text[at : _line_end(text, at)].lstrip().startswith("#"):
        at = _line_end(text, at)
    return at


def _scan(text: str) -> list[_Item]:
    """In the order of the text."""
    items: list[_Item] = []
    header = None
    at = _skip(text, 0)
    while at < len(text):
        if found := _HEADER.match(text, at):
            items.append(header := _Item(_parts(found[1]), at, -1, found.end()))
            at = found.end()
        else:
            at = _pair(text, at, items, header, inline=False)
        at = _skip(text, at)
    return items


def _pair(text: str, at: int, items: list[_Item], parent: _Item | None, *, inline: bool) -> int:
    found = _ASSIGNMENT.match(text, at)
    if found is None:
        raise EditError
    path = (*(parent.path if parent else ()), *_parts(found[1]))
    return _value(text, items, _Item(path, at, found.end(), 0, parent, inline))


def _value(text: str, items: list[_Item], item: _Item) -> int:
    """Notes the item and what is in it. Returns its end."""
    items.append(item)
    at = item.value
    if text[at] not in "[{":
        found = _SCALAR.match(text, at)
        if found is None:
            raise EditError
        item.end = found.end()
        return item.end
    is_list, at = text[at] == "[", _skip(text, at + 1)
    while text[at] not in "]}":
        if is_list:
            element = _Item(item.path, at, at, 0, item, inline=True)
            at = _value(text, items, element)
            element.path = (*item.path, str(tomllib.loads(f"x = {text[element.start : at]}")["x"]))
        else:
            at = _pair(text, at, items, item, inline=True)
        at = _skip(text, comma.end() if (comma := _COMMA.match(text, at)) else at)
    item.end = at + 1
    return item.end


def _skip(text: str, at: int) -> int:
    found = _BLANK.match(text, at)
    return found.end() if found else at


def _parts(dotted: str) -> Path:
    return tuple(next(iter(tomllib.loads(f"{key} = 0"))) for key in re.findall(_KEY, dotted))
