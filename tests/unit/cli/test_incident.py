"""Incidents on the command line: the timeline fills itself, and what is wrong is said with the next step."""

import json

import pytest

from tests.screens import mentions


@pytest.fixture
def run(run):
    def call(*words: str) -> tuple[int, str]:
        code, out, err = run(*words)
        return code, out + err

    return call


def test_an_incident_from_open_to_export(run, tmp_path) -> None:
    code, said = run("incident", "open", "mail is slow")
    assert code == 0, said
    assert run("incident", "open", "another")[0] == 3, "one at a time"
    assert run("incident", "note", "called <jo@host> | the data centre")[0] == 0
    assert run("standby", "n2", "--yes", "--no-wait", "--reason", "test")[0] == 0
    code, said = run("incident", "close", "--text", "a broken cable")
    assert code == 0, said
    code, said = run("incident", "show")
    assert said.startswith("# ") and mentions(said, "called \\<jo@host> \\| the data centre", "a broken cable")
    assert "n2" in said, "the cluster's own events are in it"
    told = json.loads(run("incident", "show", "--json")[1])
    assert told["closed_ms"] and [line["at_ms"] for line in told["timeline"]] == sorted(
        line["at_ms"] for line in told["timeline"]
    )
    file = tmp_path / "i.md"
    assert run("incident", "export", "-o", str(file))[0] == 0
    assert "mail is slow" in file.read_text()
    assert json.loads(run("incident", "export", "--format", "json")[1])["title"] == "mail is slow"
    assert "mail is slow (2 " in run("incident", "list")[1]
    assert len(json.loads(run("incident", "list", "--json")[1])["incidents"]) == 1


@pytest.mark.parametrize(
    ("words", "code", "named"),
    [
        (("incident", "note", "x"), 3, ()),
        (("incident", "close", "9"), 3, ("9",)),
        (("incident", "show"), 3, ()),
        (("incident", "open", " "), 2, ()),
        (("incident", "open", "a\nb"), 2, ()),
        (("incident", "open", "x" * 501), 2, ("500",)),
    ],
)
def test_what_is_wrong_is_said(run, words, code: int, named: tuple[str, ...], screen) -> None:
    found, said = run(*words)
    assert found == code and mentions(said, *named)
    screen(said)
