"""The documentation works where it is installed, and messages name it by that path."""

import ast
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamail.cli.manual import install_docs
from tests import ROOT
from tests.unit.project.installed_documents_kit import broken_links

INSTALLED = "/usr/share/doc/hamail/"
PAGE = re.compile(rf"({INSTALLED})?\b(docs/[\w/.-]+\.md|README\.md)")


@pytest.fixture(scope="module")
def share(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("share")
    install_docs.install(ROOT, folder)
    shutil.copytree(ROOT / "etc", folder / install_docs.SAMPLES_FOLDER)
    return folder


def shipped() -> Iterator[tuple[Path, str]]:
    for folder in ("hamail", "agents", "etc", "systemd", "packaging"):
        for file in sorted((ROOT / folder).rglob("*")):
            if file.is_file() and "__pycache__" not in file.parts:
                yield file.relative_to(ROOT), file.read_text()


def shown_to_users(file: Path, text: str) -> Iterator[str]:
    """In Python: every string except docstrings, and the docstrings of commands. In other files: everything."""
    if file.suffix != ".py" and file.parts[0] != "agents":
        yield text
        return
    nodes = list(ast.walk(ast.parse(text)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield node.value
        elif isinstance(node, ast.FunctionDef) and re.search(
            r"\.(command|group)\(", " ".join(map(ast.unparse, node.decorator_list))
        ):
            yield ast.get_docstring(node) or ""


def test_links_and_pictures_work(share: Path) -> None:
    assert broken_links(share / install_docs.DOC_FOLDER) == []
    assert (share / install_docs.DOC_FOLDER / "examples" / "cluster.toml").is_file()


def test_comments_for_tests_are_left_out(share: Path) -> None:
    pages = (share / install_docs.DOC_FOLDER / "docs").glob("*.md")
    assert [page.name for page in pages if "<!-- test" in page.read_text()] == []


@pytest.mark.slow
def test_every_page_that_the_source_names_is_installed(share: Path) -> None:
    named = {(str(file), found[2]) for file, text in shipped() for found in PAGE.finditer(text)}
    assert len(named) > 20
    assert sorted(pair for pair in named if not (share / install_docs.DOC_FOLDER / pair[1]).is_file()) == []


@pytest.mark.slow
def test_messages_give_the_installed_path() -> None:
    bare = [
        f"{file}: {found[2]}"
        for file, text in shipped()
        if PAGE.search(text)
        for string in shown_to_users(file, text)
        for found in PAGE.finditer(string)
        if not found[1]
    ]
    assert bare == [], f"write {INSTALLED} in front"
