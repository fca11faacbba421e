"""Long lists are shortened in one way, and printed commands are quoted by one function."""

import ast
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from hamail.admin.setup.migration import adopt_folders
from hamail.system.errors import SetupError
from hamail.system.text import lists
from hamail.system.text.shell import shell_words
from tests import ROOT

PROGRAMS = "hamailctl|systemctl|journalctl|doveadm|docker|mv|rm|cp|ln|ls|chown|chgrp|chmod|umount|wipefs|rsync|e2fsck"
# Matches a command that a message offers, up to a placeholder, which is written as a zero byte.
OFFERED = re.compile(rf"(?:^|[:;`&] ?|\b[Rr]un )(?:{PROGRAMS}) (?:[^\s.;,:`]+ )*\0$")
# Matches the names of values that may contain any character, unlike the names of nodes, groups and resources.
FREE_TEXT = re.compile(r"(.*[._])?(path|file|folder|directory|device|mount|user|unit|timer|link)")
REPORT = re.compile(r" (has|failed)\b")  # Matches a message that tells what a command has done.


@pytest.mark.parametrize(
    ("names", "total", "expected"),
    [
        ("", 0, ""),
        ("ab", 0, "a, b"),
        ("abc", 0, "a, b and 1 more"),
        ("a", 3, "a and 2 more"),
        ("abc", 1002, "a, b and 1,000 more"),
    ],
)
def test_the_first_names_are_shown_and_the_others_counted(names, total, expected):
    assert lists.some_of(list(names), 2, total=total) == expected


def test_a_last_line_counts_the_lines_that_are_left_out():
    assert lists.first_lines(["a", "b"], 2) == ["a", "b"]
    assert lists.first_lines(["a", "b", "c", "d"], 2) == ["a", "b", lists.and_more(2)]


def test_a_shell_reads_exactly_the_quoted_words():
    words = ["o'brien@example.org", Path("/srv/old mail"), "", "$(id) `id`; *", "a\\x2db.service", 7]
    printed = subprocess.check_output(["sh", "-c", shell_words("printf", r"%s\n", *words)], text=True)
    assert printed.splitlines() == list(map(str, words))


def test_a_folder_with_a_space_stays_one_word_in_the_offered_commands():
    with pytest.raises(SetupError) as refusal:
        adopt_folders._refuse_dbox("/srv/old mail", "m.1")
    rename, take_in = map(shlex.split, re.findall("`(.*?)`", refusal.value.hint))
    assert rename == ["mv", "/srv/old mail", "/srv/old mail.local"]
    assert "mdbox:/srv/old mail.local" in take_in


def unquoted_values(text: ast.JoinedStr):
    before = ""
    for part, following in zip(text.values, [*text.values[1:], None], strict=True):
        if isinstance(part, ast.Constant):
            before += part.value
            continue
        before += "\0"
        offer = OFFERED.search(before)
        is_report = offer and REPORT.search(offer[0] + str(getattr(following, "value", ""))[:11])
        if offer and not is_report and FREE_TEXT.fullmatch(ast.unparse(part.value)):
            yield ast.unparse(part.value)


@pytest.mark.slow
def test_the_code_quotes_and_shortens_only_through_these_functions():
    found = []
    for file in sorted((ROOT / "hamail").rglob("*.py")):
        source = file.read_text()
        name = str(file.relative_to(ROOT))
        if name != "hamail/system/text/shell.py":
            found += [(name, call) for call in re.findall(r"shlex\.(?:quote|join)", source)]
        if name != "hamail/system/text/lists.py":
            found += [(name, phrase) for phrase in re.findall(r"and \{[^{}]*\} more", source)]
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.JoinedStr):
                found += [(name, value) for value in unquoted_values(node)]
    assert found == []
