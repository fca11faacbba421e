"""The documents say what is true: reference pages are current, links lead somewhere, every command in them exists."""

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import click
import pytest

from hamail.cli.main import cli
from hamail.cli.manual import config_key_reference
from hamail.config.toml_reader import TomlSection
from tests import ROOT
from tests.unit.cli.command_lines import wrong_hamailctl
from tools import reference

PAGES = sorted((*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")))
COMMANDS = [(words, c) for words, c in reference.commands(cli, ("hamailctl",)) if not c.hidden]
LEAVES = [(words, c) for words, c in COMMANDS if not isinstance(c, click.Group)]
TARGETS = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))


def test_reference_pages_are_current():
    stale = [name for name, text in reference.pages().items() if (reference.FOLDER / name).read_text() != text]
    assert not stale, "make reference"


@pytest.mark.parametrize("file", config_key_reference.READERS)
def test_every_key_is_described_and_in_the_sample(file):
    sample = (ROOT / "etc" / file).read_text()
    for _, _, keys in config_key_reference.documented_tables(file):
        for key in keys:
            assert key.meaning.endswith(".") and key.default, key
            assert re.search(rf"(?m)^(# )?({key.name} = |\[{key.name}\])", sample), key


def test_a_key_without_a_description_is_noticed(monkeypatch):
    monkeypatch.delitem(config_key_reference.DESCRIPTIONS["node.toml"]["allow"], "drills")
    with pytest.raises(ValueError, match="drills"):
        config_key_reference.documented_tables("node.toml")


def test_defaults_that_apply_after_reading_are_shown():
    page = reference.config_page("node.toml")
    assert all(f"`{value}`" in page for value in ("/usr/lib/ocf/resource.d", "/var/vmail", "rspamd*", "hamail:*"))


def test_the_reference_has_every_option():
    blocks = dict(re.findall(r"(?ms)^#+ (hamailctl [^\n]*)\n(.*?)\n```\n", reference.cli_page()))
    assert "--yes" in blocks["hamailctl fence NODE"]
    for words, command in list(reference.commands(cli, ("hamailctl",)))[1:]:
        block = blocks[reference.command_title(words, command)]
        # A command that another test has run may have got a hidden --yes, which does nothing.
        options = [p for p in command.params if isinstance(p, click.Option) and (p.expose_value or not p.hidden)]
        assert [name for option in options for name in option.opts if name not in block] == []


@pytest.mark.parametrize(("words", "command"), LEAVES, ids=lambda x: "-".join(x[1:]) if isinstance(x, tuple) else "")
def test_every_command_shows_an_example(words, command):
    text = reference.help_of(words, command)
    assert "Example" in text and " ".join(words) in text.partition("Example")[2], text


def anchors(page: Path) -> set[str]:
    titles = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^a-z0-9 -]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES, ids=lambda p: str(p.relative_to(ROOT)))
def test_links_lead_somewhere(page):
    for target in re.findall(r"\]\(([^)\s]+)\)", re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)):
        path, _, anchor = target.partition("#")
        if "://" in path or path.startswith("mailto:"):
            continue
        there = (page.parent / path).resolve() if path else page
        assert there.exists(), f"{target} does not exist"
        if anchor and there.suffix == ".md":
            assert anchor in anchors(there), f"{target}: no such heading"


def written_commands(page: Path) -> list[str]:
    """In blocks and in spans of code."""
    text = page.read_text()
    blocks = re.findall(r"```[a-z]*\n(.*?)```", text, re.DOTALL)
    spans = re.findall(r"`([^`\n]+)`", re.sub(r"```.*?```", "", text, flags=re.DOTALL))
    lines = [line.strip() for block in blocks for line in block.replace("\\\n", " ").splitlines()] + spans
    found = []
    for raw in lines:
        line = re.sub(r"^(\$ |# )?(sudo )?", "", raw)
        inner = re.match(r"make exec .*CMD='(hamailctl[^']*)'", line)
        found += [inner[1]] if inner else []
        if line.startswith(("hamailctl ", "make ", "python -m ", ".venv/bin/python -m ")) and "──" not in line:
            found.append(line)
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda p: str(p.relative_to(ROOT)))
def test_commands_in_documents_exist(page):
    for line in written_commands(page):
        if line.startswith("hamailctl "):
            assert not (why := wrong_hamailctl(line)), f"{line}: {why}"
        elif line.startswith("make "):
            target = next((w for w in line.split()[1:] if re.fullmatch(r"[a-z-]+", w)), "help")
            assert target in TARGETS, f"{line}: no such target"
        else:
            module = line.split("-m ", 1)[1].split()[0]
            assert find_spec(module), f"{line}: no such module"


def test_the_manual_leaves_notes_on_old_versions_to_the_changelog():
    manual = [page for folder in ("docs", "docs/reference") for page in (ROOT / folder).glob("*.md")]
    with_versions = {page.name for page in manual if re.search(r"(?<![\w.])0\.[1-9]\.\d(?!\.?\d)", page.read_text())}
    assert not with_versions


def test_the_manual_can_be_read_in_an_evening():
    chapters = sorted((ROOT / "docs").glob("*.md"))
    assert sum(len(page.read_text().split()) for page in chapters) <= 30_000
    linked = re.findall(r"\]\(docs/([^)#]+)", (ROOT / "README.md").read_text())
    assert {page.name for page in chapters} <= set(linked)


def test_this_test_can_fail():
    assert wrong_hamailctl("hamailctl statsu") and wrong_hamailctl("hamailctl status --nonsense")
    assert not wrong_hamailctl("hamailctl switchover mail --to n2 --reason 'kernel update'")


def test_every_row_of_the_failure_catalogue_has_its_test():
    row = re.compile(r"^\| (?!Failure \|)(.*?) \| (.*)", re.MULTILINE)
    failures = dict(row.findall((ROOT / "docs/reference/failures.md").read_text()))
    tested = dict(row.findall((ROOT / "docs/dev/failures-tested.md").read_text()))
    assert len(failures) > 20
    assert failures.keys() <= tested.keys()
    for failure, cell in tested.items():
        tests = re.findall(r"`([\w/]+\.py)::(test_\w+)`", cell)
        assert tests, failure
        for file, name in tests:
            assert f"def {name}(" in (ROOT / "tests" / file).read_text(), f"{file}::{name}"


@pytest.mark.slow
def test_the_example_of_an_agent_works(tmp_path):
    code = re.search(r"```python\n(.*?)```", (ROOT / "docs/dev/agents.md").read_text(), re.DOTALL)
    agent = tmp_path / "spool"
    agent.write_text(code[1])
    folder = tmp_path / "made"

    def call(action: str, value: str = str(folder)) -> int:
        environ = {**os.environ, "OCF_RESKEY_folder": value, "PYTHONPATH": str(ROOT)}
        return subprocess.run([sys.executable, agent, action], env=environ, capture_output=True, check=False).returncode

    steps = ("monitor", "start", "start", "monitor", "stop", "stop", "monitor", "meta-data", "promote")
    assert [call(step) for step in steps] == [7, 0, 0, 0, 0, 0, 7, 0, 3]
    assert call("validate-all", "relative") == 6


def test_the_reference_knows_every_kind_of_key():
    """What it does not know would be left out without a word."""
    readers = {name for name, member in vars(TomlSection).items() if "key" in getattr(member, "__annotations__", {})}
    missing = {name for name in readers if not name.startswith("_")} - vars(config_key_reference.KeyRecorder).keys()
    assert missing <= {"has", "add_problem", "name_list"}
