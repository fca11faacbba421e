"""People search the chapter on emergencies for the words on their screen, so its messages must be the product's own."""

import ast
import re
from functools import cache

import pytest

from tests import ROOT

PAGE = (ROOT / "docs" / "11-emergencies.md").read_text()
ROWS = [row for table in re.findall(r"^\| Message \|.*\n.*\n((?:\|.*\n)+)", PAGE, re.M) for row in table.splitlines()]
MESSAGES = [message for row in ROWS for message in re.findall(r"`([^`]+)`", row.split("|")[1])]


@cache
def texts() -> list[str]:
    """The strings in the product's code. Comments and docstrings are printed nowhere, and are left out."""
    found = []
    for file in [*(ROOT / "hamail").rglob("*.py"), ROOT / "agents/vip"]:
        nodes = list(ast.walk(ast.parse(file.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        constants = [node for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        found += [node.value for node in constants if isinstance(node.value, str)]
    return found


@pytest.mark.slow
@pytest.mark.parametrize("message", MESSAGES)
def test_the_product_has_the_message(message: str) -> None:
    assert any(message in text for text in texts())


def test_every_row_quotes_a_message() -> None:
    assert len(ROWS) > 15
    assert [row for row in ROWS if not row.startswith("| `")] == []
