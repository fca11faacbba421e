"""The design notes name only code that exists, and their index resolves every number that is cited."""

import re
from functools import cache
from pathlib import Path

import pytest

from tests import ROOT

NOTES = sorted((ROOT / "docs/dev/design").glob("*.md"))
INDEX = ROOT / "docs/dev/design/README.md"
# The word and its numbers may be separated by a line break, with the comment sign that follows it.
CITATION = re.compile(r"\b(?:ADRs?|Decision)[\s#]+(\d+(?:(?:,|,? and|,? or)[\s#]+\d+)*)\b")
SOURCE_FOLDERS = ("hamail", "simulator", "tools", "systemd", "packaging", "agents", "tests/model")
PATH = re.compile(r"\w[\w/*-]*(?:/|\.py|\.pml|\.sh|\.md)")
NAME = re.compile(r"([A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(?:\(.*\))?")
COMMENT = re.compile(r'(?ms)^ *""".*?"""|(?:^| )# [^\n]*')
# Names that belong to other programs.
FOREIGN = {"asyncio.TaskGroup"}


@cache
def sources() -> dict[Path, str]:
    """The code without its comments, in which a removed name may live on as an ordinary word."""
    files = [file for folder in SOURCE_FOLDERS for file in (ROOT / folder).rglob("*") if file.is_file()]
    return {file: COMMENT.sub("", file.read_text()) for file in files if "__pycache__" not in file.parts}


@cache
def all_code() -> str:
    return "\n".join(f"{file.relative_to(ROOT)}\n{code}" for file, code in sources().items())


@cache
def words() -> set[str]:
    return set(re.findall(r"\w+", all_code()))


def path_exists(path: str) -> bool:
    return any(ROOT.glob(path)) or any((ROOT / "hamail").rglob(path))


def is_member(owner: str, member: str) -> bool:
    """True if a module or class called `owner` defines `member`."""
    definition = re.compile(rf"(?m)(?:def|class) {member}\b|^ *(?:self\.)?{member}(?::| =)")
    owners = [code for file, code in sources().items() if file.stem == owner or f"class {owner}" in code]
    return any(definition.search(code) for code in owners)


def name_exists(name: str) -> bool:
    *owners, last = name.split(".")
    if owners:
        return is_member(owners[-1], last) or bool(re.search(rf"{re.escape(name)}\b", all_code()))
    if name[0].isupper() and not name.isupper():
        # It must be a class or a setting of systemd, because the log still has the former names of classes as strings.
        return any(form in all_code() for form in (f"class {name}(", f"class {name}:", f"{name}="))
    return name in words()


def missing(text: str) -> list[str]:
    found = []
    for span in re.findall(r"`([^`\n]+)`", text):
        name = NAME.fullmatch(span)
        if PATH.fullmatch(span):
            exists = path_exists(span)
        else:
            exists = not name or name_exists(name[1])
        if not exists and span not in FOREIGN:
            found.append(span)
    return found


@pytest.mark.parametrize("note", NOTES, ids=lambda note: note.stem)
def test_a_note_names_only_code_that_exists(note: Path) -> None:
    assert missing(note.read_text()) == []


def test_names_that_are_gone_are_noticed() -> None:
    gone = ["core/quorum/leases.py", "Prepare", "TookOver", "editions.refusal", "no_such_function()"]
    present = ["core/quorum/lease.py", "Reason", "ConfigBlock.walk", "detection"]
    assert missing(" ".join(f"`{name}`" for name in gone + present)) == gone


def cited_numbers(text: str) -> set[int]:
    return {int(number) for numbers in CITATION.findall(text) for number in re.findall(r"\d+", numbers)}


def project_files() -> list[Path]:
    """The files at the top of the repository, and those in its folders of code, tests and documents."""
    folders = (*SOURCE_FOLDERS, "docs", "etc", "requirements", "tests", ".ci")
    paths = {*ROOT.iterdir(), *(path for folder in folders for path in (ROOT / folder).rglob("*"))}
    return sorted(path for path in paths if path.is_file() and "__pycache__" not in path.parts)


def test_every_cited_number_is_in_the_index() -> None:
    """test_documents.py checks that each link of the index leads to a heading."""
    rows = re.findall(r"(?m)^\| (\d+) \| \[[^]]+\]\([\w-]+\.md#[\w-]+\)", INDEX.read_text())
    indexed = {int(number) for number in rows}
    assert len(indexed) == len(rows)
    cited = {str(file.relative_to(ROOT)): cited_numbers(file.read_text(errors="replace")) for file in project_files()}
    assert len(set().union(*cited.values())) > 40
    assert {file: numbers - indexed for file, numbers in cited.items() if numbers - indexed} == {}


def test_citations_are_found_in_all_their_forms() -> None:
    text = "(ADR 77 and 78), [Decision 17](x), ADRs 1, 2 or 3, and ADR\n    # 60"
    assert cited_numbers(text) == {77, 78, 17, 1, 2, 3, 60}


def test_the_index_lists_every_note() -> None:
    index = INDEX.read_text()
    assert [note.name for note in NOTES if note != INDEX and f"]({note.name})" not in index] == []
