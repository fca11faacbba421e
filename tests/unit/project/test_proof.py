"""The proof is of one clean commit, keeps nothing from an earlier run, and skips nothing."""

import os
import subprocess
import sys

import pytest

from tests import ROOT
from tests.harness import __main__ as harness
from tests.harness import proof
from tests.harness.levels import LEVELS
from tests.unit.project.harness_kit import Project

LISTED = [name for names in proof.PARTS.values() for name in names]


def git(folder, *words):
    who = ["-c", "user.name=A", "-c", "user.email=a@example.test", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *who, *words], cwd=folder, check=True, capture_output=True)


@pytest.fixture
def clone(tmp_path):
    (tmp_path / ".gitignore").write_text("build\n")
    (tmp_path / "code.py").write_text("one")
    os.utime(tmp_path / "code.py", (0, 0))
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "Begin")
    return tmp_path


def edit(clone):
    (clone / "code.py").write_text("two")


def add_a_file(clone):
    (clone / "new.py").touch()


def edit_and_take_it_back(clone):
    edit(clone)
    (clone / "code.py").write_text("one")


def commit(clone):
    git(clone, "commit", "--allow-empty", "-m", "Go on")


@pytest.mark.parametrize("change", [edit, add_a_file])
def test_a_checkout_with_changes_is_refused(clone, change):
    change(clone)
    with pytest.raises(proof.Refusal):
        proof.Checkout(clone)


def test_a_folder_without_a_commit_is_refused(tmp_path):
    git(tmp_path, "init")
    with pytest.raises(proof.Refusal):
        proof.Checkout(tmp_path)


@pytest.mark.parametrize("change", [edit, add_a_file, edit_and_take_it_back, commit])
def test_a_change_during_the_proof_is_noticed(clone, change):
    checkout = proof.Checkout(clone)
    (clone / "build").touch()
    assert checkout.changes() == []
    change(clone)
    assert checkout.changes()


@pytest.mark.parametrize(("changes", "status"), [([], 0), (["HEAD has moved."], 1)])
def test_the_summary_names_the_commit_and_the_parts_and_a_change_fails_it(tmp_path, capsys, changes, status):
    project = Project(tmp_path, {"tests/consensus/test_a.py": "def test_a(): pass"})
    project.pytest(f"--results={project.stage}")
    (tmp_path / "unfinished").touch()
    assert harness.report("proof", tmp_path, [0], 0, "c0ffee", changes) == status
    words = capsys.readouterr().out.split()
    assert "c0ffee" in words
    assert words[words.index("consensus") + 1] == "1"


def test_a_skipped_test_fails_the_proof(tmp_path, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    monkeypatch.setattr(harness.programs, "provide", lambda *_: False)
    project = Project(tmp_path, {"test_a.py": "import pytest\ndef test_a(): pytest.skip()"})
    assert project.run(CI=harness.environment(LEVELS["proof"], tmp_path).get("CI", ""))[1] == 1


def test_even_an_interrupted_proof_of_the_same_sources_starts_again(tmp_path):
    (tmp_path / "unfinished").write_text("one")
    (tmp_path / "lab.results").touch()
    harness.prepare(tmp_path, LEVELS["proof"], "one", keep=False)
    assert not (tmp_path / "lab.results").exists()


@pytest.mark.parametrize("option", ["--keep", "--commit=c0ffee", "tests/unit"])
def test_the_proof_cannot_keep_results_or_select_tests(option):
    command = [sys.executable, "-m", "tests.harness", "proof", "--plan", option]
    assert subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 2


def test_a_new_file_joins_the_proof_but_a_new_lab_does_not():
    chosen = proof.choose([*LISTED, *proof.LEFT_OUT, "tests/unit/test_new.py", "tests/cluster/fencing/test_new.py"])
    assert chosen == {*LISTED, "tests/unit/test_new.py"}


def test_the_proof_refuses_to_run_without_a_listed_lab():
    with pytest.raises(proof.Refusal):
        proof.choose(LISTED[1:])
