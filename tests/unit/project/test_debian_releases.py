"""Each subject has a lab test on each Debian release, and the marker that chooses the release is obeyed."""

import importlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness import levels
from tests.lab import debian
from tests.lab.image import KEPT, Images
from tests.unit.project.harness_kit import Project

CLUSTER = ROOT / "tests/cluster"
# Each folder of tests/cluster is a subject. So are these features, which share a folder with others.
FEATURES = {
    "DRBD": ["replication/test_drbd*"],
    "PostgreSQL": ["replication/test_postgresql*"],
    "MariaDB": ["replication/test_mariadb*"],
    "backups": ["backup/test_backup*"],
    "restores": ["backup/test_restore*"],
    "jobs": ["backup/test_jobs", "backup/test_backup_alerts"],
    "the package": ["installation/test_package", "installation/test_upgrade_from_releases"],
    "pip": ["installation/test_pip"],
    "upgrades": ["installation/test_upgrade*"],
    "a running server becomes a pair": ["setup/test_migration", "replication/test_drbd_init"],
    "back to one server": ["setup/test_dissolve"],
    "drills": ["*/test_*drills"],
    "outages of the services": ["health/test_*_outages"],
    "notifications": ["health/test_notifications", "health/test_thresholds"],
    "the status page": ["health/test_page"],
}
SUBJECTS = {file.parent.name: [f"{file.parent.name}/test_*"] for file in CLUSTER.glob("*/test_*.py")} | FEATURES
BOTH = set(debian.BY_NUMBER)
ONLY_ON_13 = ("containers",)  # Debian 12 has only Compose 1, which today's suites do not support.

CONFTEST = 'pytest_plugins = ["tests.harness.levels", "tests.harness.debian"]'
NOTES_ITS_RELEASE = """
import pytest
from tests.lab import debian

{marker}

@pytest.fixture(scope="module")
def lab():
    return debian.chosen().number

def test_it(lab):
    with open("ran", "a") as file:
        print(lab, file=file)
"""


def release_in(marks: Iterable[pytest.Mark | pytest.MarkDecorator], otherwise: int) -> int:
    return next((mark.args[0] for mark in marks if mark.name == "debian"), otherwise)


def marks_of(owner: object) -> list[pytest.Mark]:
    marks = getattr(owner, "pytestmark", [])
    return marks if isinstance(marks, list) else [marks]


def releases_of(file: Path) -> Iterator[int]:
    """Yield the release of each test in this file. pytest itself would need seconds to collect them."""
    module = importlib.import_module(".".join(file.relative_to(ROOT).with_suffix("").parts))
    of_module = release_in(marks_of(module), debian.DEFAULT.number)
    for test in (value for name, value in vars(module).items() if name.startswith("test_")):
        of_test = release_in(marks_of(test), of_module)
        cases = [case for mark in marks_of(test) if mark.name == "parametrize" for case in mark.args[1]]
        for case in cases or [None]:
            yield release_in(getattr(case, "marks", ()), of_test)


@pytest.mark.parametrize("subject", sorted(SUBJECTS))
def test_the_subject_has_a_lab_test_on_each_release(subject):
    found = set()
    for pattern in SUBJECTS[subject]:
        files = list(CLUSTER.glob(f"{pattern}.py"))
        assert files, f"no file matches {pattern}"
        found.update(release for file in files for release in releases_of(file))
    wanted = {13} if subject in ONLY_ON_13 else BOTH
    assert found == wanted, "move one of the subject's tests to the other release with pytest.mark.debian"


def releases_in(names: Iterable[str]) -> set[int]:
    return {release for name in names for file in CLUSTER.glob(f"*/{name}") for release in releases_of(file)}


def test_the_quick_tests_build_only_one_release():
    assert releases_in(levels.QUICK_LAB_FILES) == {debian.DEFAULT.number}


@pytest.mark.slow
@pytest.mark.parametrize(("suite", "expected"), [("", "13 12 12"), ("trixie", "13 13 12")])
def test_a_marker_reaches_the_fixtures_of_its_own_file_and_the_variable_chooses_for_the_rest(tmp_path, suite, expected):
    markers = {"a": "pytestmark = pytest.mark.debian(13)", "b": "", "c": "pytestmark = pytest.mark.debian(12)"}
    files = {f"test_{name}.py": NOTES_ITS_RELEASE.format(marker=marker) for name, marker in markers.items()}
    done = Project(tmp_path, files | {"conftest.py": CONFTEST}).pytest(HAMAIL_LAB_SUITE=suite)
    assert (tmp_path / "ran").read_text().split() == expected.split(), done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "marker", ["pytestmark = pytest.mark.debian(11)", "@pytest.mark.debian(13)\ndef test_in_the_same_group(): pass"]
)
def test_a_marker_that_cannot_be_obeyed_is_refused(tmp_path, marker):
    files = {"conftest.py": CONFTEST, "test_a.py": NOTES_ITS_RELEASE.format(marker=marker)}
    assert Project(tmp_path, files).pytest().returncode == pytest.ExitCode.USAGE_ERROR


def test_new_layers_push_out_only_those_of_their_own_release(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.lab.image.RECENT_S", -60)

    def layer(release: debian.Debian, key: int) -> Path:
        return Images(tmp_path, print, release)._cached("base", [str(key)], Path.mkdir)

    older = layer(debian.BOOKWORM, 0)
    newer = [layer(debian.TRIXIE, key) for key in range(KEPT["base"] + 1)]
    assert older.exists()
    assert sum(folder.exists() for folder in newer) == KEPT["base"]
