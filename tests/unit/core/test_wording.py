"""Reasons, and the sentences that are made of them."""

import ast
import re
from functools import cache
from pathlib import Path

import msgspec
import pytest

import hamail
from hamail.core.model.reason import Reason, reason, truncate_reason
from hamail.core.wording import render_reason, render_remedy, render_statement
from hamail.core.wording.catalogue import TEMPLATES, TOPICS
from hamail.core.wording.render import FIELD, FORMATS, LIST_FORMATS, OPTIONAL


@cache
def sources() -> dict[Path, str]:
    return {p: p.read_text() for p in Path(hamail.__file__).parent.rglob("*.py") if p.parent.name != "catalogue"}


def literals(node):
    if isinstance(node, ast.IfExp):
        return literals(node.body) + literals(node.orelse)
    return [node.value] if isinstance(node, ast.Constant) else []


@pytest.mark.slow
def test_every_code_has_wording_and_is_given_its_values():
    faults = []
    for path, source in sources().items():
        for call in ast.walk(ast.parse(source if "reason(" in source else "")):
            if not (isinstance(call, ast.Call) and getattr(call.func, "id", "") == "reason" and call.args):
                continue
            given = {keyword.arg for keyword in call.keywords}
            for code in literals(call.args[0]):
                needed = {name for name, _ in FIELD.findall(OPTIONAL.sub("", TEMPLATES.get(code, "{wording}")))}
                if needed - given and (None not in given or code not in TEMPLATES):
                    faults.append(f"{path}:{call.lineno}: {code} lacks {sorted(needed - given)}")
    assert not faults


def test_the_catalogue_is_well_formed():
    codes = [code for topic in TOPICS.values() for code in topic.WORDING]
    assert not {code for code in codes if codes.count(code) > 1}
    for code, template in TEMPLATES.items():
        assert re.fullmatch(r"[a-z_]+\.[a-z0-9_]+", code)
        assert all("|" in form or form in FORMATS | LIST_FORMATS for _, form in FIELD.findall(template)), code


@pytest.fixture
def ban(monkeypatch):
    monkeypatch.setitem(TEMPLATES, "test.ban", "banned from {nodes:and} for {for_ms:span}<<: {note}>>")
    monkeypatch.setitem(TEMPLATES, "test.lift", "lift it")
    return lambda **values: reason("test.ban", remedy=reason("test.lift"), nodes=("a", "b"), **values)


def test_free_text_is_neither_a_template_nor_a_remedy(ban):
    why = ban(for_ms=60_000, note="swap; {nodes} <<{x}>>")
    assert render_statement(why) == "banned from a and b for 1 min: swap; {nodes} <<{x}>>"
    assert render_remedy(why) == "lift it"
    assert render_reason(ban(for_ms=1000)) == "banned from a and b for 1 s; lift it"


def test_reasons_of_another_version_are_shown(ban):
    sent = b'{"code": "new.thing", "values": {"node": "n1", "why": [{"code": "test.lift"}]}, "more": 1}'
    assert render_reason(msgspec.json.decode(sent, type=Reason)) == "new.thing (node: n1, why: lift it)"
    assert render_statement(ban()) == "test.ban (nodes: a, b)"
    assert render_statement(ban(for_ms="ever")) == "banned from a and b for ever"


def test_a_bounded_reason_is_small(ban):
    deep = wide = ban(for_ms=1, note="x" * 100_000)
    for _ in range(2000):
        deep, wide = reason("a.b", why=deep), reason("a.b", why=(wide,) * 100, remedy=wide)
    for why in (deep, wide, ban(note="x" * 100_000)):
        assert len(msgspec.json.encode(truncate_reason(why))) < 24_000
    assert "…" in render_reason(deep)
    assert truncate_reason(ban(for_ms=1, note="short")) == ban(for_ms=1, note="short")
