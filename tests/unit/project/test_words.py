"""Pages, messages and comments avoid the words that docs/dev/words.md replaces.

Only entries that are wrong in every context are checked. Identifiers, codes and anything in backticks keep their names.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import ROOT

WORD_LIST = ROOT / "docs" / "dev" / "words.md"
WORDS = (
    "mend",
    "by itself",
    "by themselves",
    "for good",
    "anew",
    "of late",
    "lately",
    "also when",
    "also if",
    "all the same",
    "vouch",
    "whoever",
    "hoster",
    "mail node",
)
# A space also matches a line break, with the comment sign that may follow it.
_WORDS = "|".join(word.replace(" ", r"[\s#]+") for word in WORDS)
AVOIDED = re.compile(rf"(?<![\w.{{/-])({_WORDS})(?:s|es|ed|ing)?(?![\w}}=/-]|\.\w)", re.IGNORECASE)
QUOTED = re.compile(r"(?<!`)`[^`\n]+`")
PLACES = ("*.md", "docs/**/*.md", "hamail/**/*", "agents/*", "etc/**/*", "systemd/**/*")
# Sentences that hamail 0.1.0 has stored or must be able to read.
FROZEN = ("hamail/core/state/edition_0.py",)


def prose(text: str, *, python: bool) -> Iterator[tuple[int, str]]:
    """(first line, text). In Python: comments, and strings of more than one word."""
    if not python:
        yield 1, text
        return
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value:
            yield node.lineno, node.value
    for found in re.finditer(r"(?m)(?:^| )# .*(?:\n *# .*)*", text):
        yield text.count("\n", 0, found.start()) + 1, found[0]


def offences(text: str, *, python: bool = False) -> list[tuple[int, str]]:
    found = set()
    for line, part in prose(text, python=python):
        bare = QUOTED.sub("`", part)
        found |= {(line + bare.count("\n", 0, m.start()), " ".join(m[0].split())) for m in AVOIDED.finditer(bare)}
    return sorted(found)


def files(pattern: str) -> Iterator[Path]:
    for file in sorted(ROOT.glob(pattern)):
        exempt = file == WORD_LIST or str(file.relative_to(ROOT)) in FROZEN or "__pycache__" in file.parts
        if file.is_file() and not exempt:
            yield file


@pytest.mark.slow
@pytest.mark.parametrize("pattern", PLACES)
def test_plain_words(pattern: str) -> None:
    found = [
        f"{file.relative_to(ROOT)}:{line}: {word}"
        for file in files(pattern)
        if AVOIDED.search(text := file.read_text())
        for line, word in offences(text, python=file.suffix == ".py" or file.parent == ROOT / "agents")
    ]
    assert not found, "\n".join(["docs/dev/words.md has better words for these:", *found])


def test_the_checked_words_are_in_the_word_list() -> None:
    assert [word for word in WORDS if word not in WORD_LIST.read_text()] == []


def test_prose_is_found_and_identifiers_are_not() -> None:
    assert offences("Mended.\nIt starts by\nitself. We recommend `anew`.") == [(1, "Mended"), (2, "by itself")]
    code = 'hoster = f"at {hoster} now"\nmend("hoster", "it works all the same")  # for good\n'
    assert offences(code, python=True) == [(2, "all the same"), (2, "for good")]
