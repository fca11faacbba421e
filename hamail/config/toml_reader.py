"""Reads the tables of a TOML file strictly: any key that the code does not ask for is reported as unknown.

The root executor loads this module to read node.toml, so it must not import anything of the cluster's configuration.

A reading method never raises. It records the problem and returns a harmless placeholder, so that one pass finds all
problems. The result is used only if there were none.
"""

import difflib
import ipaddress
import math
import pathlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from hamail.config.problem import (
    ConfigError,
    KeyLineIndex,
    KeyPath,
    Problem,
    ProblemCollector,
    syntax_problem,
)
from hamail.config.value_forms import DURATION, SINGLE, Form, split_words
from hamail.system.text import files
from hamail.system.text.durations import format_duration, parse_duration
from hamail.system.text.names import clean_one_line, describe_character, name_problem, require_printable, suggest_name

FILE_BYTES_MAX = 256 << 10
TEXT_CHARACTERS_MAX = 4096
MS_PER_S = 1000
# Matches a curly double quote.
_QUOTE = "[\u201c-\u201f]"
# Matches the name of an agent's parameter, such as login_timeout.
_PARAMETER = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,63}")
# The tables inside a group, a resource or a fence device. They are never taken for a part of a dotted name.
_INNER_TABLES = ("resources", "parameters", "targets", "secret_files")
_TYPES = {bool: "true or false", int: "a number", float: "a number with a fraction", str: "a string", list: "a list"}

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address
T = TypeVar("T")


class TomlSection:
    """One table of a TOML file, with methods that read its keys as typed values and record any problems."""

    def __init__(self, data: dict[str, Any], path: KeyPath, problems: ProblemCollector) -> None:
        self._data = dict(data)
        self.path = path
        self._problems = problems
        self._known_keys: list[str] = []  # The keys that the code has asked for. `_register_key` adds one.

    def add_problem(self, key: str, reason: str) -> None:
        """Record a problem with `key`, or with the table itself if `key` is ""."""
        self._problems.add((*self.path, key) if key else self.path, reason)

    def has(self, key: str) -> bool:
        return key in self._data

    def peek(self, key: str) -> Any:
        """Return the raw value of a key that can take several forms, or None if it is not given."""
        self._register_key(key)
        return self._data.get(key)

    def text(self, key: str, default: str | None = None, *, free: bool = False) -> str:
        """Return the string value of `key`. The key is required if there is no `default`.

        With `free`, the value is free text, in which unusual space characters are replaced by plain spaces.
        """
        value = self._typed_value(key, str, default)
        text = None if value is None else self._checked_text((*self.path, key), value, free=free)
        if text is not None and not text.strip():
            self.add_problem(key, "is empty")
            return default or ""
        return text or default or ""

    def optional_text(self, key: str, *, free: bool = False) -> str | None:
        self._register_key(key)
        if not self.has(key):
            return None
        return self.text(key, free=free) or None

    def name(self, key: str) -> str:
        """Return a required name, such as that of a node, or "" if it is missing or invalid."""
        value = self.text(key)
        if value and (why := name_problem(value)):
            self.add_problem(key, why)
            return ""
        return value

    def optional_name(self, key: str) -> str:
        self._register_key(key)
        return self.name(key) if self.has(key) else ""

    def one_of(self, key: str, allowed: tuple[str, ...], default: str) -> str:
        value = self.text(key, default)
        if value not in allowed:
            self.add_problem(
                key, f"is {value!r}; expected one of {', '.join(allowed)}{did_you_mean_hint(value, allowed)}"
            )
            return default
        return value

    def boolean(self, key: str, default: bool) -> bool:
        value = self._typed_value(key, bool, default)
        return default if value is None else bool(value)

    def integer(self, key: str, default: int, lowest: int, highest: int) -> int:
        value = self._typed_value(key, int, default)
        if value is None:
            return default
        if not lowest <= value <= highest:
            self.add_problem(key, f"is {value}; it must be between {lowest} and {highest}")
            return default
        return int(value)

    def duration_ms(self, key: str, default: str, lowest: str, highest: str) -> int:
        value_ms = self.optional_duration_ms(key, lowest, highest)
        return parse_duration(default) if value_ms is None else value_ms

    def optional_duration_ms(self, key: str, lowest: str, highest: str) -> int | None:
        self._register_key(key)
        if not self.has(key):
            return None
        value = self._data[key]
        if isinstance(value, float) and not math.isfinite(value):
            self.add_problem(key, f'is {value}, which is not a duration; write one as in "5s" or "2h"')
            return None
        if isinstance(value, int | float) and not isinstance(value, bool):
            self.add_problem(key, f'is the number {value} without a unit; write it as in "{value}s"')
            return None
        text = self.text(key, free=True)
        if not text:
            return None
        try:
            value_ms = read_duration(text)
        except ValueError as error:
            self.add_problem(key, str(error))
            return None
        if not parse_duration(lowest) <= value_ms <= parse_duration(highest):
            self.add_problem(key, f"is {text}; it must be between {lowest} and {highest}")
            return None
        return value_ms

    def optional_path(self, key: str, default: str | None = None) -> str | None:
        """Return the value of `key`, or `default` if it is absent. The value must be an absolute path without ".."."""
        if not self.has(key):
            self._register_key(key)
            return default
        value = self.text(key)
        if value and (why := path_problem(value)):
            self.add_problem(key, why)
            return default
        return value or default

    def string_list(self, key: str, *, required: bool = False) -> tuple[str, ...]:
        """Return the value of `key`, which is a list of strings, or one string with spaces or commas between them.

        A repeated string is reported as a problem.
        """
        value: list[Any] | None
        if isinstance(self.peek(key), str):
            text = self.text(key)
            value = split_words(text)
            if text and not value:
                self.add_problem(key, "has only commas")
        else:
            value = self._typed_value(key, list, None if required else [])
        if value is None:
            return ()
        if not all(isinstance(entry, str) and entry for entry in value):
            self.add_problem(key, "must be a list of strings")
            return ()
        value = [entry for entry in value if self._checked_text((*self.path, key), entry)]
        for entry in {entry for entry in value if value.count(entry) > 1}:
            self.add_problem(key, f"names {entry!r} twice")
        return tuple(dict.fromkeys(value))

    def joined_text(self, key: str, separator: str, default: str = "") -> str:
        """Return a free text that has `separator` between its parts. The file may give the parts as a list."""
        value = self.peek(key)
        if not isinstance(value, list):
            return self.optional_text(key, free=True) or default
        if not value:
            self.add_problem(key, "is an empty list")
        return self._joined((*self.path, key), value, separator.join, free=True) or default

    def name_list(self, key: str, *, required: bool = False) -> tuple[str, ...]:
        """Return a list of valid names, such as those of nodes or resources."""
        return tuple(
            name for name in self.string_list(key, required=required) if self._check_name((*self.path, key), name)
        )

    def string_table(self, key: str, *, free: bool = False) -> dict[str, str]:
        """Return a table of strings, such as `{ n1 = "1" }`."""
        texts = {
            name: self._checked_text((*self.path, key, name), value, free=free) for name, value in self._entries(key)
        }
        return {name: text for name, text in texts.items() if text is not None}

    def string_or_list_table(self, key: str) -> dict[str, str | tuple[str, ...]]:
        """Return a table such as `{ n1 = "1", n2 = ["2", "3"] }`. A list with one entry becomes that string."""
        table: dict[str, str | tuple[str, ...]] = {}
        for name, value in self._entries(key):
            if not self._check_entry_name(key, name, value):
                continue
            if not isinstance(value, list):
                if self._check_text(key, name, value):
                    table[name] = str(value)
                continue
            if not value:
                self._problems.add((*self.path, key, name), "is an empty list")
            elif all([self._check_text(key, name, entry) for entry in value]):
                for entry in sorted({entry for entry in value if value.count(entry) > 1}):
                    self._problems.add((*self.path, key, name), f"names {entry!r} twice")
                table[name] = str(value[0]) if len(value) == 1 else tuple(map(str, value))
        return table

    def parameters(self, key: str, forms: Mapping[str, Form] | None = None) -> dict[str, str]:
        """Return an agent's parameters as the strings that it reads. `forms` names its lists and durations."""
        texts = {}
        for name, value in self._entries(key):
            if not _PARAMETER.fullmatch(name):
                self.add_problem(key, f"{name!r} cannot be the name of a parameter")
                continue
            text = self._parameter((*self.path, key, name), value, (forms or {}).get(name, SINGLE))
            if text is not None:
                texts[name] = text
        return texts

    def tables(self, key: str, *, required: bool = False) -> Iterator[tuple[str, "TomlSection"]]:
        """Yield named sub-tables, such as `[nodes.n1]`. Those with invalid names are reported and left out."""
        for name, value in self._entries(key, required=required):
            if not self._check_entry_name(key, name, value):
                continue
            if not isinstance(value, dict):
                self._problems.add(
                    (*self.path, key, name), f"must be a table, as in [{'.'.join((*self.path, key, name))}]"
                )
            else:
                yield name, TomlSection(value, (*self.path, key, name), self._problems)

    def table(self, key: str, *, required: bool = True) -> "TomlSection":
        return TomlSection(dict(self._entries(key, required=required)), (*self.path, key), self._problems)

    def report_unknown_keys(self) -> None:
        """Report the keys that no method has asked for. Call this after reading the table."""
        for key in self._data:
            if key not in self._known_keys:
                self.add_problem(key, f"is not known here{did_you_mean_hint(key, tuple(self._known_keys))}")

    def _parameter(self, path: KeyPath, value: Any, form: Form) -> str | None:
        if isinstance(value, bool):
            return "true" if value else "false"
        if isinstance(value, int):
            return str(value)
        if isinstance(value, list) and form.from_list:
            return self._joined(path, value, form.from_list)
        if self._checked_text(path, value) is None:
            return None
        return form.from_text(value)

    def _joined(
        self, path: KeyPath, entries: list[Any], join: Callable[[list[str]], str], *, free: bool = False
    ) -> str | None:
        if not all(isinstance(entry, str) and entry.strip() for entry in entries):
            self._problems.add(path, "must be a list of strings, none of which is empty")
            return None
        return self._checked_text(path, join(entries), free=free)

    def _register_key(self, key: str) -> None:
        """Mark a key as known, so that `report_unknown_keys` accepts it.

        If the file spells the key with capital letters, report that mistake but still use the value. Otherwise the key
        would also be reported as missing.
        """
        self._known_keys.append(key)
        for written in [other for other in self._data if other != key and other.lower() == key]:
            self.add_problem(written, f"keys are lowercase; write {key!r}")
            value = self._data.pop(written)
            known = self._data.setdefault(key, value)
            if isinstance(known, dict) and isinstance(value, dict):
                self._data[key] = value | known

    def _typed_value(self, key: str, kind: type, default: Any) -> Any:
        self._register_key(key)
        if key not in self._data:
            if default is None:
                self.add_problem(key, "is missing")
            return default
        value = self._data[key]
        if type(value) is not kind:
            self.add_problem(key, f"is {describe_type(value)}; expected {_TYPES[kind]}")
            return None
        return value

    def _entries(self, key: str, *, required: bool = False) -> list[tuple[str, Any]]:
        self._register_key(key)
        value = self._data.get(key)
        if value is None:
            if required:
                self.add_problem(key, "is missing")
            return []
        if not isinstance(value, dict):
            example = f"[{'.'.join((*self.path, key))}.NAME]"
            self.add_problem(key, f"is {describe_type(value)}; expected a table, or tables as in {example}")
            return []
        return list(value.items())

    def _check_text(self, key: str, name: str, value: Any) -> bool:
        return self._checked_text((*self.path, key, name), value) is not None

    def _checked_text(self, path: KeyPath, value: Any, *, free: bool = False) -> str | None:
        if not isinstance(value, str):
            self._problems.add(path, f"is {describe_type(value)}; expected a string")
            return None
        try:
            return require_printable(value, TEXT_CHARACTERS_MAX)
        except ValueError as error:
            why = str(error)
        if free:
            try:
                return clean_one_line(value, TEXT_CHARACTERS_MAX)
            except ValueError as error:
                why = str(error)
        self._problems.add(path, why)
        self._problems.incomplete = True
        return None

    def _check_entry_name(self, key: str, name: str, value: Any) -> bool:
        """True if the name of a table entry is valid.

        TOML parses an unquoted name such as `mx1.example.org` as nested tables. The parts are joined again here, so
        that the error message shows the whole name.
        """
        parts = [name]
        while isinstance(value, dict) and value:
            inner = next(iter(value))
            only_tables = all(isinstance(entry, dict) for entry in value.values())
            if inner in _INNER_TABLES or not (only_tables or (key == "targets" and len(value) == 1)):
                break
            parts.append(inner)
            value = value[inner]
        return self._check_name((*self.path, key, *parts), ".".join(parts))

    def _check_name(self, path: KeyPath, name: str) -> bool:
        """True if the name is valid. An invalid name is reported only once, however often it is used."""
        why = name_problem(name)
        if why and name not in self._problems.reported_names:
            self._problems.reported_names.add(name)
            self._problems.incomplete = True
            self._problems.add(path, why)
        return not why


def read_toml(text: str, place: str) -> dict[str, Any]:
    """Parse a TOML text. Raises ConfigError with the line and the cause."""
    try:
        return files.parse_toml(text)
    except files.TooManyDots as error:
        raise ConfigError((Problem(f"{place}:{error.line}", str(error)),)) from error
    except ValueError as error:
        raise ConfigError((syntax_problem(text, place, str(error)),)) from error


def parse_with_reader(text: str, place: str, read: Callable[[TomlSection, ProblemCollector], T]) -> T:
    """Parse a TOML text, pass it to `read`, and return the result. Raises ConfigError with all problems found."""
    data = read_toml(text, place)
    problems = ProblemCollector(place, KeyLineIndex(text), limited=True)
    result = read(TomlSection(data, (), problems), problems)
    if problems:
        raise ConfigError(problems.in_line_order())
    return result


def read_duration(text: str) -> int:
    """Parse a value, or a part of one, into milliseconds. Raises ValueError."""
    return parse_duration(DURATION.from_text(text))


def read_file(path: pathlib.Path) -> str:
    """Return the text of a configuration file. Raises ConfigError."""
    try:
        return files.read_text(path, FILE_BYTES_MAX)
    except files.TextError as error:
        raise ConfigError((Problem(str(path), error.reason),)) from error


def describe_type(value: Any) -> str:
    if isinstance(value, dict):
        return "a table"
    return _TYPES.get(type(value), "a date or time")


def did_you_mean_hint(word: str, known: tuple[str, ...]) -> str:
    """Return " (did you mean 'X'?)" if a known word is similar, or else ""."""
    suggestion = suggest_name(word)
    similar = [suggestion] if suggestion in known else difflib.get_close_matches(word, known, n=1, cutoff=0.6)
    similar = similar or [candidate for candidate in known if candidate == word.lower()]
    return f" (did you mean {str(similar[0])!r}?)" if similar else ""


def path_problem(text: str) -> str:
    path = pathlib.PurePosixPath(text)
    if not path.is_absolute():
        return f"{text!r} is a relative path; use an absolute path"
    if ".." in path.parts:
        return f"{text!r} contains '..'; write the path without it"
    return ""


def parse_ip(text: str) -> IPAddress | None:
    """Return the IP address, or None if the text is not one. Different spellings of an address compare equal."""
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def read_watchdog_timeout_s(section: TomlSection) -> int:
    """Return `watchdog_timeout`, which must be whole seconds, because the kernel's watchdogs count in those."""
    timeout_ms = section.duration_ms("watchdog_timeout", "5s", "1ms", "1h")
    if timeout_ms % MS_PER_S:
        section.add_problem("watchdog_timeout", f"is {format_duration(timeout_ms)}; a watchdog counts in whole seconds")
    return timeout_ms // MS_PER_S


def find_values_with_characters(values: Iterable[tuple[KeyPath, str]], pattern: str) -> Iterator[tuple[KeyPath, str]]:
    """Yield (key path, the character's position and name) for each value with a character that `pattern` matches."""
    for path, value in values:
        if match := re.search(pattern, value):
            yield path, f"character {match.start() + 1} is {describe_character(match[0])}"


def refuse_curly_quotes(values: Iterable[tuple[KeyPath, str]], problems: ProblemCollector) -> None:
    for path, what in find_values_with_characters(values, _QUOTE):
        problems.add(path, f'{what}; use straight quotes (")')


def refuse_curly_quotes_anywhere(value: object, problems: ProblemCollector, path: KeyPath = ()) -> None:
    """Refuse curly quotes in every value of a TOML file. Do not use this for a file with free text.

    TOML does not treat them as quotes, so `["a”, “b"]` silently is a list of one entry instead of two.
    """
    if isinstance(value, dict):
        for key, inner in value.items():
            refuse_curly_quotes_anywhere(inner, problems, (*path, key))
    else:
        entries = value if isinstance(value, list) else [value]
        refuse_curly_quotes(((path, str(entry)) for entry in entries), problems)
