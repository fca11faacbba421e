"""Collects the problems in a configuration file, each with its location and reason, and explains syntax errors."""

import re
import unicodedata

from msgspec import Struct

from hamail.system.errors import HamailError
from hamail.system.text.names import describe_character

# These match a TOML key (bare or quoted), a dotted key such as `nodes.n1`, a header such as `[nodes.n1]`, and the start
# of an assignment such as `port =`.
_KEY = r"""(?:[A-Za-z0-9_-]+|"(?:[^"\\]|\\.)*"|'[^']*')"""
_DOTTED = rf"{_KEY}(?:\s*\.\s*{_KEY})*"
_HEADER = re.compile(rf"\s*\[\[?\s*({_DOTTED})\s*\]")
_ASSIGNMENT = re.compile(rf"\s*({_DOTTED})\s*=")
_KEY_PART = re.compile(_KEY)
_TRIPLE_QUOTES = ('"""', "'''")


class KeyLineIndex:
    """Finds the line of a key in a TOML text, which the standard library's parser does not report.

    It scans only the headers and the first key on each line.
    """

    def __init__(self, text: str) -> None:
        self._lines: dict[tuple[str, ...], int] = {}  # The line of each key, such as ("nodes", "n1", "port").
        table: tuple[str, ...] = ()
        inside = ""  # The delimiter of the multi-line string that is open, if any.
        for number, line in enumerate(text.split("\n"), start=1):
            if inside:
                if inside in line:
                    inside = ""
                continue
            if header := _HEADER.match(line):
                table = _key_parts(header[1])
                self._lines.setdefault(table, number)
                continue
            if assignment := _ASSIGNMENT.match(line):
                self._lines.setdefault(table + _key_parts(assignment[1]), number)
            # An odd number of triple quotes opens a multi-line string.
            inside = next((mark for mark in _TRIPLE_QUOTES if line.count(mark) % 2), "")

    def line_of(self, path: tuple[str, ...]) -> int:
        """Return the line of the key, or of the innermost table around it, or 0 if there is none."""
        for length in range(len(path), 0, -1):
            if line := self._lines.get(path[:length]):
                return line
        return 0


def _key_parts(text: str) -> tuple[str, ...]:
    return tuple(part.strip("\"'") for part in _KEY_PART.findall(text))


KeyPath = tuple[str, ...]  # TOML keys, outermost first.
PROBLEMS_MAX = 100


class Problem(Struct, frozen=True):
    """One mistake. `place` is the file, the line if known, and the key, as in `cluster.toml:12: nodes.n1.address`."""

    place: str
    reason: str

    def __str__(self) -> str:
        return f"{self.place}: {self.reason}"


class ConfigError(HamailError):
    """Reports all the problems of a configuration. It is refused as a whole, and nothing has changed."""

    def __init__(self, problems: tuple[Problem, ...]) -> None:
        super().__init__("\n".join(str(problem) for problem in problems))
        self.problems = problems


class ProblemCollector:
    """Collects problems while a file is read, and returns them in the order of its lines."""

    def __init__(self, file: str, lines: KeyLineIndex, *, limited: bool = False) -> None:
        """With `limited`, `add` raises ConfigError as soon as there are more than PROBLEMS_MAX problems."""
        self._limited = limited
        self._file = file
        self._lines = lines
        self._found: dict[Problem, int] = {}  # Maps each problem to its line number in the file.
        # True if the parser has dropped an invalid entry. The configuration rules are then skipped, because they would
        # wrongly report that entry as missing.
        self.incomplete = False
        self.reported_names: set[str] = set()  # The invalid names that already have a problem recorded.

    def add(self, path: KeyPath, reason: str) -> None:
        line = self._lines.line_of(path)
        where = f"{self._file}:{line}" if line else self._file
        place = f"{where}: {dotted(path)}" if path else where
        problem = Problem(place, reason)
        if self._limited and len(self._found) >= PROBLEMS_MAX and problem not in self._found:
            raise ConfigError((*self.in_line_order(), Problem(self._file, "has more problems; correct these first")))
        self._found[problem] = line

    def __bool__(self) -> bool:
        return bool(self._found)

    def in_line_order(self) -> tuple[Problem, ...]:
        return tuple(sorted(self._found, key=self._found.__getitem__))


def dotted(path: KeyPath) -> str:
    return ".".join(path)


# The TOML parser reports only the position at which it failed. The functions below look at that line and explain the
# usual causes, such as typographic quotes.

# Matches the end of the parser's message, such as " (at line 3, column 7)".
_POSITION = re.compile(r"\s*\(at (?:line (\d+), column (\d+)|end of document)\)$")
_STRING_OR_COMMENT = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'|#.*""")
# Matches a character that looks like a quote, but is none in TOML.
_QUOTES = re.compile("[\u2018-\u201f«»‹›´`″＂]")
# Matches a value that lacks its quotes, such as `= /srv/mail`. Booleans and whole numbers need none.
_UNQUOTED = re.compile(r"=\s*(?!(?:true|false|[0-9]+)\s*(?:[,}]|$))([\w/][^,}=\"]*)")
_LINE_CHARACTERS_MAX = 2000  # A syntax error in a line longer than this gets no explanation of its likely cause.


def syntax_problem(text: str, place: str, message: str) -> Problem:
    """Return the problem for the parser's error `message`, with the line and the likely cause."""
    position = _POSITION.search(message)
    if position is None:
        return Problem(place, f"is not TOML: {message}")
    lines = text.split("\n")
    line_text, column_text = position.groups()  # Both are None at the end of the document.
    number = int(line_text or len(lines))
    column = int(column_text or len(lines[-1]) + 1)
    where = f"at column {column}" if line_text else "at the end of the file"
    detail = f"{_POSITION.sub('', message)}, {where}"
    return Problem(f"{place}:{number}", f"is not TOML: {_explain_syntax_error(lines[number - 1], column, detail)}")


def _explain_syntax_error(line: str, column: int, detail: str) -> str:
    """Return the likely cause of a syntax error in this line, or the parser's own `detail` if none is recognized."""
    if len(line) > _LINE_CHARACTERS_MAX:
        return detail
    if line.lstrip().startswith("```"):
        return "``` marks a code block in Markdown; remove this line"
    if line.startswith("{\\rtf"):
        return "this is Rich Text (RTF); save the file as plain text"
    if line.startswith("ï»¿"):
        return "ï»¿ at column 1 is a damaged byte-order mark; remove these three characters"
    character = line[column - 1 : column]
    if character and (not character.isascii() or not character.isprintable()):
        return _explain_character(character, column)
    # Remove the comment and mask the strings, so that their content is not taken for a mistake.
    masked_line = _STRING_OR_COMMENT.sub(lambda match: "" if match[0][0] == "#" else '"' * len(match[0]), line)
    # Search the whole line for a typographic quote. Such a quote does not close a string, so the parser reports an
    # error position to the right of the real mistake.
    quote = _QUOTES.search(masked_line)
    has_open_string = line.count('"') % 2 == 1
    if not quote and has_open_string:
        quote = _QUOTES.search(line)
    if quote:
        return _explain_character(quote[0], quote.start() + 1)
    if "Unescaped" in detail or "Invalid hex value" in detail:
        return f"{detail}; write a backslash twice, or put the value in single quotes ('...')"
    if line[column - 1 :].startswith((";", "//")):
        return f"{detail}; comments begin with #, and lines need no ; at the end"
    if masked_line.count("{") > masked_line.count("}") or re.search(r",\s*}", masked_line):
        return f"{detail}; write a table in {{ }} on one line, without a comma after its last entry"
    if unquoted := _UNQUOTED.search(masked_line):
        if unquoted[1].strip().lower() in ("true", "false", "yes", "no"):
            return f"{detail}; write true or false, in lowercase"
        return f'{detail}; put the value in quotes ("...")'
    return detail


def _explain_character(character: str, column: int) -> str:
    kind = unicodedata.category(character)
    remedies = {"Zs": "use a plain space", "Pd": "use a plain hyphen (-)", "Cc": "remove it", "Cf": "remove it"}
    remedies |= dict.fromkeys(("Zl", "Zp"), "use a plain line break")
    remedy = 'use straight quotes (")' if _QUOTES.match(character) else remedies.get(kind, "put the text in quotes")
    return f"column {column} has {describe_character(character)}; {remedy}"
