"""Why a text is not TOML. The parser says where it gave up; the usual causes are named here."""

import re
import unicodedata

from hamail.config.problem import Problem
from hamail.text.typed import named

_POSITION = re.compile(r"\s*\(at (?:line (\d+), column (\d+)|end of document)\)$")
_STRING_OR_COMMENT = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'|#.*""")
_QUOTES = re.compile("[\u2018-\u201f«»‹›´`″＂]")
_UNQUOTED = re.compile(r"=\s*(?!(?:true|false|[0-9]+)\s*(?:[,}]|$))([\w/][^,}=\"]*)")
_LINE_CHARACTERS_MAX = 2000  # that are searched for a cause


def not_toml(text: str, place: str, message: str) -> Problem:
    """`message` is the parser's error message."""
    position = _POSITION.search(message)
    if position is None:
        return Problem(place, f"is not TOML: {message}")
    lines = text.split("\n")
    number, column = int(position[1] or len(lines)), int(position[2] or len(lines[-1]) + 1)
    said = f"{_POSITION.sub('', message)}, " + (f"at column {column}" if position[1] else "at the end of the file")
    return Problem(f"{place}:{number}", f"is not TOML: {_cause(lines[number - 1], column, said)}")


def _cause(line: str, column: int, said: str) -> str:
    if len(line) > _LINE_CHARACTERS_MAX:
        return said
    if line.lstrip().startswith("```"):
        return "``` marks a code block in Markdown; remove this line"
    if line.startswith("{\\rtf"):
        return "this is Rich Text (RTF); save the file as plain text"
    if line.startswith("ï»¿"):
        return "ï»¿ at column 1 is a damaged byte-order mark; remove these three characters"
    here = line[column - 1 : column]
    if here and (not here.isascii() or not here.isprintable()):
        return _character(here, column)
    bare = _STRING_OR_COMMENT.sub(lambda found: "" if found[0][0] == "#" else '"' * len(found[0]), line)
    # A typographic closing quote leaves its string open, so the parser only gives up further right.
    if odd := _QUOTES.search(bare) or (line.count('"') % 2 and _QUOTES.search(line)):
        return _character(odd[0], odd.start() + 1)
    if "Unescaped" in said or "Invalid hex value" in said:
        return f"{said}; write a backslash twice, or put the value in single quotes ('...')"
    if line[column - 1 :].startswith((";", "//")):
        return f"{said}; comments begin with #, and lines need no ; at the end"
    if bare.count("{") > bare.count("}") or re.search(r",\s*}", bare):
        return f"{said}; write a table in {{ }} on one line, without a comma after its last entry"
    if value := _UNQUOTED.search(bare):
        if value[1].strip().lower() in ("true", "false", "yes", "no"):
            return f"{said}; write true or false, in lowercase"
        return f'{said}; put the value in quotes ("...")'
    return said


def _character(character: str, column: int) -> str:
    kind = unicodedata.category(character)
    remedies = {"Zs": "use a plain space", "Pd": "use a plain hyphen (-)", "Cc": "remove it", "Cf": "remove it"}
    remedies |= dict.fromkeys(("Zl", "Zp"), "use a plain line break")
    remedy = 'use straight quotes (")' if _QUOTES.match(character) else remedies.get(kind, "put the text in quotes")
    return f"column {column} has {named(character)}; {remedy}"
