"""The decision records name only files, classes, functions and keys that exist."""

import re
from functools import cache
from pathlib import Path

import pytest

from tests import ROOT

RECORDS = sorted((ROOT / "docs/dev/decisions").glob("0*.md"))
SOURCE_FOLDERS = ("hamail", "simulator", "tools", "systemd", "packaging", "agents", "tests/model")
PATH = re.compile(r"\w[\w/*-]*(?:/|\.py|\.pml|\.sh|\.md)")
NAME = re.compile(r"([A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(?:\(.*\))?")
COMMENT = re.compile(r'(?ms)^ *""".*?"""|(?:^| )# [^\n]*')
# Placeholders, and names that belong to other programs.
FOREIGN = {"SERIAL", "_hamail.NAME", "asyncio.TaskGroup", "ignoreip"}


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


@pytest.mark.parametrize("record", RECORDS, ids=lambda record: record.stem)
def test_a_record_names_only_code_that_exists(record: Path) -> None:
    assert missing(record.read_text()) == []


def test_names_that_are_gone_are_noticed() -> None:
    gone = ["core/quorum/leases.py", "Prepare", "TookOver", "editions.refusal", "no_such_function()"]
    present = ["core/quorum/lease.py", "Reason", "ConfigBlock.walk", "detection"]
    assert missing(" ".join(f"`{name}`" for name in gone + present)) == gone
