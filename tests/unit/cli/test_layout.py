"""The layout of hamailctl: nothing is lost, nothing is wider than the screen and colours are optional."""

import os
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len
from rich.text import Text as RichText

from hamail.cli.views import layout
from hamail.cli.views.layout import Table, Text
from tests.unit.system.support import STEADY

WORDS = st.text("ab-é漢 \n\t", max_size=150)


def shown(block, width, **how):
    return [line.plain for line in layout.render_lines([block], width, **how)]


@pytest.mark.slow
@STEADY
@given(WORDS, WORDS, st.integers(20, 100))
def test_wrapping_keeps_every_character_with_its_style_and_fits_the_screen(red, green, width):
    table = Table(wrapped=(1,), indent=2).add_row(Text("why"), Text(red, "red").append(green, "green"))
    lines = list(layout.render_lines([table], width))
    assert max(cell_len(line.plain) for line in lines) <= width
    for style, text in (("red", red), ("green", green)):
        kept = "".join(piece for line in lines for piece, its in line.pieces if its == style)
        assert "".join(kept.split()) == "".join(text.split())


def test_lines_break_between_words_and_columns_stay_aligned():
    table = Table(wrapped=(1,)).add_row(Text("n1"), Text("its executor is not running"), Text("here"))
    table.add_row(Text("漢字"), Text("ready"), Text("1 s ago"))
    assert shown(table, 30) == ["n1    its executor is  here", "      not running", "漢字  ready            1 s ago"]


def test_a_table_has_headings_and_columns_on_the_right_and_may_be_empty_or_too_wide():
    table = Table("name", "took", "", right=(1,)).add_row("a", "5 s", "x").add_row("b", "12 min", "y")
    assert shown(table, 80) == shown(table, 10) == ["name    took", "a        5 s  x", "b     12 min  y"]
    assert shown(Table(wrapped=(1,)), 80) == []


def test_times_are_converted_before_they_are_measured():
    table = Table(wrapped=(0,)).add_row(Text("12:00 UTC"), Text("a")).add_row(Text("-"), Text("b"))
    assert shown(table, 80, convert=lambda text: text.replace("UTC", "CEST")) == ["12:00 CEST  a", "-           b"]


@pytest.mark.parametrize(
    ("terminal", "environment", "styles"),
    [
        (True, {}, ["bold color(1)"]),
        (False, {}, []),
        (False, {"FORCE_COLOR": "1"}, ["bold color(1)"]),
        (True, {"NO_COLOR": "1"}, ["bold"]),
        (True, {"TERM": "dumb"}, []),
    ],
)
def test_colours(monkeypatch, terminal, environment, styles):
    monkeypatch.setattr("os.environ", {"COLUMNS": "80", **environment})
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    seen = RichText.from_ansi(layout.render_for_stdout([Text("mail ").append("is down", "bold red")], str))
    assert seen.plain == "mail is down"
    assert [(span.start, str(span.style)) for span in seen.spans] == [(5, style) for style in styles]


def test_control_characters_do_not_reach_the_terminal():
    assert shown(Text("a\rb\x08c\x1b[2J"), 80) == ["a b c [2J"]
    assert layout.render_unwrapped("a\rb\x1b[2J\nc\td", "") == "a b [2J\nc       d"


def test_a_serial_console_gets_80_columns(monkeypatch):
    master, slave = os.openpty()  # of size 0x0
    with open(master), open(slave, "w") as console, monkeypatch.context() as patch:
        patch.delenv("COLUMNS", raising=False)
        patch.setattr(sys, "stdout", console)
        assert layout.render_for_stdout([Text("x" * 100)], str) == "x" * 80 + "\n" + "x" * 20
