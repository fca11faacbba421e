"""The test harness, tried on a small project of its own: levels, skips, resuming and the verdict."""

import contextlib
import socket
from collections import Counter

import pytest

from tests import ROOT
from tests.harness import __main__ as harness
from tests.harness import levels, loopback, summary
from tests.harness.results import INTERRUPTED_FILE, Result, read_plan, read_results
from tests.unit.project.harness_kit import Project

STEPS = """
import os, pytest

@pytest.mark.parametrize("name", {names!r})
def test_step(name):
    with open("ran", "a") as file:
        print(name, file=file)
    if name == os.environ.get("INTERRUPT"):
        raise KeyboardInterrupt
    assert name != os.environ.get("FAIL")
"""
NEEDY = 'import pytest\n@pytest.mark.needs("no-such-program")\ndef test_needy(): pass'


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path, {f"test_{file}.py": STEPS.format(names=[f"{file}1", f"{file}2"]) for file in "abc"})


def test_an_interrupted_run_continues_with_the_test_that_it_was_in(project):
    assert project.run(INTERRUPT="b2") == ("a1 a2 b1 b2", 1)
    assert (project.folder / "unfinished").exists()
    assert project.run() == ("b2 c1 c2", 0)
    assert not (project.folder / "unfinished").exists()


def test_tests_that_share_a_lab_are_repeated_together(tmp_path):
    project = Project(tmp_path, {"test_a.py": STEPS.format(names=["a1", "a2"]) + "pytestmark = pytest.mark.lab"})
    assert project.run(INTERRUPT="a2") == ("a1 a2", 1)
    assert project.run() == ("a1 a2", 0)


def test_ctrl_c_that_the_tested_code_catches_ends_the_run_and_is_no_failure(project):
    caught = f"def test_caught():\n    open({INTERRUPTED_FILE!r}, 'w').close()\n    assert False"
    (project.folder / "test_b.py").write_text(caught)
    assert project.run() == ("a1 a2", 1)
    assert [result.outcome for result in read_results(project.stage).values()] == ["passed", "passed"]


def test_a_failure_stands_until_the_sources_change(project):
    assert project.run(FAIL="b1", INTERRUPT="b2") == ("a1 a2 b1 b2", 1)
    assert project.run() == ("b2 c1 c2", 1)
    assert project.run() == ("", 1)
    assert project.run(sources="two") == ("b1", 0)


@pytest.mark.parametrize("files", [{}, {"test_a.py": "def test_a(): pass", "test_b.py": "import no_such_module"}])
def test_no_tests_or_a_file_that_cannot_be_imported_is_a_failure(tmp_path, files):
    assert Project(tmp_path, files).run()[1] == 1


def test_a_failure_during_teardown_counts(tmp_path):
    text = "import pytest\n@pytest.fixture\ndef lab():\n    yield\n    assert False\ndef test_a(lab): pass"
    project = Project(tmp_path, {"test_a.py": text})
    project.run()
    assert read_results(project.stage)["test_a.py::test_a"].outcome == "failed"


@pytest.mark.parametrize(("ci", "outcome", "status"), [("", "skipped", 0), ("true", "failed", 1)])
def test_what_the_machine_cannot_run_is_skipped_except_in_ci(tmp_path, ci, outcome, status):
    project = Project(tmp_path, {"test_a.py": NEEDY})
    assert project.run(CI=ci)[1] == status
    assert [result.outcome for result in read_results(project.stage).values()] == [outcome]


@pytest.mark.parametrize(
    ("text", "status"),
    [
        ("@pytest.mark.skip\ndef test_b(): pass", 1),
        ("def test_b(): pytest.skip()", 1),
        ("@pytest.mark.xfail\ndef test_b(): assert False", 0),
    ],
)
def test_ci_refuses_every_skip_but_accepts_an_expected_failure(tmp_path, text, status):
    assert Project(tmp_path, {"test_b.py": f"import pytest\n{text}"}).run(CI="true")[1] == status


def test_a_file_cannot_vanish_by_skipping_itself(project):
    (project.folder / "test_d.py").write_text("import pytest\npytest.importorskip('no_such_module')")
    assert project.run()[1] == 1


def test_a_test_that_was_only_set_up_has_not_passed_and_is_named(project, capsys):
    assert project.run("--setup-only") == ("", 1)
    assert "test_a.py::test_step[a1]" in capsys.readouterr().out


def test_kept_results_are_counted_and_do_not_cover_a_changed_file(project, capsys):
    project.run()
    capsys.readouterr()
    assert project.run(sources="two") == ("", 0)
    assert " 6 came " in capsys.readouterr().out
    (project.folder / "test_b.py").write_text(STEPS.format(names=["b1", "b2"]) + "    assert False")
    assert project.run(sources="three") == ("b1 b2", 1)


def test_a_selection_leaves_the_results_of_the_whole_run_alone():
    assert harness.folder_of("test-all", ["tests/unit"]) != harness.folder_of("test-all", [])


def test_options_in_the_environment_do_not_reach_pytest(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k nothing")
    monkeypatch.setattr(harness.programs, "provide", lambda *_: False)
    assert "PYTEST_ADDOPTS" not in harness.environment(levels.LEVELS["test"], tmp_path)


def test_every_test_is_either_quick_or_takes_turns_in_ci(tmp_path):
    names = ("cluster/test_reboot", "cluster/test_other", "profiles/test_one", "unit/test_two", "fuzz/test_long")
    project = Project(tmp_path, {f"tests/{name}.py": "def test_it(): pass" for name in names})

    def selected(level):
        markers = " or ".join(f"({stage.markers})" for stage in levels.LEVELS[level].stages)
        lines = project.pytest("--collect-only", "-m", markers).stdout.splitlines()
        return {line.removeprefix("tests/").removesuffix(".py::test_it") for line in lines if "::" in line}

    assert selected("test") == {"cluster/test_reboot", "unit/test_two"}
    assert selected("ci-test") == {"cluster/test_other", "profiles/test_one", "fuzz/test_long"}
    assert selected("test-all") == set(names)


def test_the_slow_cases_of_a_long_file_are_dealt_out_evenly_and_its_quick_ones_stay_together(tmp_path):
    file = "tests/unit/procedures/test_interruptions.py"
    text = 'import pytest\n@pytest.mark.slow\n@pytest.mark.parametrize("n", range(6))\ndef test_slow(n): pass\n'
    project = Project(tmp_path, {file: text + "def test_quick(): pass"})
    project.run("--collect-only")
    assert Counter(read_plan(project.stage).values()) == {f"{file}, part 1": 3, f"{file}, part 2": 3, file: 1}


@pytest.mark.parametrize("name", levels.QUICK_LAB_FILES)
def test_the_listed_files_exist(name):
    (file,) = (ROOT / "tests/cluster").glob(f"*/{name}")
    assert str(file.relative_to(ROOT)).startswith(levels.QUICK_LAB.folders)


@pytest.mark.parametrize("prefix", [*levels.LONG_TESTS, *levels.SPLIT_TESTS, *levels.UNPACKAGED_TESTS])
def test_the_listed_long_tests_exist(prefix):
    path, _, test = prefix.partition("::")
    assert (ROOT / path).exists()
    assert not test or f"def {test.partition('[')[0]}" in (ROOT / path).read_text()


def test_results_are_kept_only_for_the_same_sources_of_an_unfinished_run(tmp_path):
    def kept(level, sources, keep=False):
        (tmp_path / "unfinished").write_text("one")
        (tmp_path / "lab.results").touch()
        harness.prepare(tmp_path, levels.LEVELS[level], sources, keep)
        return (tmp_path / "lab.results").exists()

    assert kept("test-all", "one") and kept("test-all", "two", keep=True)
    assert not kept("test-all", "two") and not kept("test", "one")


def test_the_hash_of_the_sources_ignores_what_a_run_leaves_behind(tmp_path):
    before = harness.hash_of_sources(tmp_path)
    for name in ("build/log", ".venv/stamp", "tests/__pycache__/a.pyc"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).touch()
    assert harness.hash_of_sources(tmp_path) == before
    (tmp_path / "tests/test_a.py").touch()
    assert harness.hash_of_sources(tmp_path) != before


def test_a_line_that_was_cut_short_is_not_a_result(project):
    project.stage.with_suffix(".results").write_text('\n{"test": "test_a.py::test_step[a1]", "outc')
    assert project.run() == ("a1 a2 b1 b2 c1 c2", 0)


def test_one_line_counts_the_skipped_tests_by_cause():
    results = [Result(f"tests/unit/{n}", "skipped", reason="needs root") for n in range(12)]
    line = summary.skipped_sentence([*results, Result("tests/cluster/a", "skipped", reason="needs fuse"), Result("b")])
    assert "\n" not in line and all(word in line.replace(";", " ").split() for word in ("13", "12", "root"))
    assert "fuse" in line and summary.skipped_sentence([Result("b")]) == ""


@pytest.mark.parametrize(
    ("host", "allowed"), [("127.0.0.2", True), ("::1", True), ("192.0.2.1", False), ("a.test", False)]
)
def test_only_loopback_can_be_reached(host, allowed):
    called = []

    def connect(_sock, address):
        called.append(address)

    with socket.socket() as sock, contextlib.suppress(pytest.fail.Exception):
        loopback.guarded(connect, loopback.namespace_of(sock))(sock, (host, 25))
    assert bool(called) == allowed
