"""How the harness divides tests into jobs and runs them, tried on a small project of its own."""

import os
import select
import subprocess
import sys

import pytest

from hamail.system.libc import pidfd_open
from tests import ROOT
from tests.harness import durations, jobs, scheduler
from tests.harness.cpu_time import ProcessorClock
from tests.harness.durations import Duration
from tests.harness.jobs import Job
from tests.harness.levels import EVERY_LAB_TEST, LEVELS, QUICK

CONFTEST = """
import pytest
pytest_plugins = ["tests.harness.levels", "tests.harness.results"]

@pytest.fixture
def step(request):
    with open("ran", "a") as file:
        print(request.node.name.removeprefix("test_"), file=file)
"""
RUN = """
import os, sys
from pathlib import Path
from tests.harness import __main__ as harness, run
from tests.harness.levels import LEVELS
folder = Path("results").resolve()
harness.prepare(folder, LEVELS["test-all"], "one", keep=False)
chosen = set(os.environ["CHOSEN"].split())
choose = (lambda _costs: chosen) if chosen else None
statuses = run.Run(Path.cwd(), folder, "one", sys.argv[1:], dict(os.environ)).of(LEVELS[os.environ["LEVEL"]], choose)
sys.exit(harness.report("test-all", folder, statuses, 0))
"""
# This ends by itself, so the verdict needs no time limit. Its sleeps are short, because Python handles a signal that
# comes just before a sleep only after that sleep.
OUTLIVES_ITS_PARENT = """
import os, pathlib, time
def test_a():
    parent = os.getppid()
    pathlib.Path("pid").write_text(str(os.getpid()))
    while os.getppid() == parent:
        time.sleep(0.1)
    time.sleep(1)
def test_next(step): pass
"""
FAILS_AND_WAITS = """
import os, time
def test_broken(): assert False
def test_goes_on(request):
    for _ in range(600):
        if os.path.exists("seen"):
            request.getfixturevalue("step")
            break
        time.sleep(0.1)
"""
TWO_GROUPS = """
import pytest
def test_b(step): pass
@pytest.mark.xdist_group("other")
def test_c(step): pass
"""


@pytest.fixture
def project(tmp_path):
    files = {
        "conftest.py": CONFTEST,
        "pytest.ini": "[pytest]\naddopts = --import-mode=importlib -W ignore",
        "tests/unit/test_a.py": "def test_a(step): pass",
        "tests/cluster/test_b.py": TWO_GROUPS,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def start(project, *arguments, chosen="", level="test-all", **options):
    (project / "ran").write_text("")
    env = {"PYTHONPATH": str(ROOT), "PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    env["HAMAIL_TEST_LAB"] = "none"  # The harness removes the labs with this name.
    env |= {"CHOSEN": chosen, "LEVEL": level}
    return subprocess.Popen([sys.executable, "-u", "-c", RUN, *arguments], cwd=project, env=env, **options)


def run(project, *arguments, chosen=""):
    status = start(project, *arguments, chosen=chosen).wait()
    return sorted((project / "ran").read_text().split()), status


@pytest.mark.slow
def test_a_run_is_complete_without_the_groups_that_were_not_chosen(project):
    assert run(project, chosen="tests/unit/test_a.py other") == (["a", "c"], 0)


@pytest.mark.slow
@pytest.mark.parametrize("level", ["proof", "ci-test", "test-all"])
def test_a_long_level_starts_its_other_tests_only_after_the_last_lab(project, level):
    (project / "tests/unit/test_a.py").write_text("import pytest\n@pytest.mark.slow\ndef test_a(step): pass")
    late = "import time\ndef test_d(request):\n    time.sleep(3)\n    request.getfixturevalue('step')"
    (project / "tests/cluster/test_d.py").write_text(late)
    assert start(project, level=level).wait() == 0
    *labs, last = (project / "ran").read_text().split()
    assert (sorted(labs), last) == (list("bcd"), "a")


@pytest.mark.slow
def test_a_failure_is_shown_while_its_job_still_runs(project):
    (project / "tests/unit/test_a.py").write_text(FAILS_AND_WAITS)
    with start(project, "tests/unit", stdout=subprocess.PIPE, text=True) as harness:
        first_line = harness.stdout.readline()
        (project / "seen").touch()
        harness.communicate()
    assert "test_a.py::test_broken" in first_line
    assert (project / "ran").read_text().split() == ["goes_on"]


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "ran"), [((), "abc"), (("-k", "test_a or test_c"), "ac")])
def test_each_selected_test_runs_once(project, arguments, ran):
    assert run(project, *arguments) == (list(ran), 0)


@pytest.mark.slow
def test_a_test_that_ends_its_process_fails_the_run_and_only_its_group_runs_again(project):
    (project / "tests/cluster/test_d.py").write_text("import os\ndef test_d(step): os._exit(0)")
    assert run(project) == (list("abcd"), 1)
    assert run(project) == (["d"], 1)
    stages = [project / "results" / stage.name for stage in LEVELS["test-all"].stages]
    assert set(durations.measured(stages)) == {"tests/unit/test_a.py", "tests/cluster/test_b.py", "other"}


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["unit", "cluster"])
def test_a_file_that_cannot_be_imported_fails_the_run(project, folder):
    (project / f"tests/{folder}/test_d.py").write_text("import no_such_module")
    assert run(project)[1] == 1


@pytest.mark.slow
def test_pytest_does_not_outlive_a_harness_that_is_killed(project):
    os.mkfifo(project / "pid")
    (project / "tests/unit/test_a.py").write_text(OUTLIVES_ITS_PARENT)
    with start(project, "tests/unit") as parent:
        pid = int((project / "pid").read_text())
        with open(pidfd_open(pid), "rb") as ended:
            parent.kill()
            select.select([ended], [], [])
    assert (project / "ran").read_text() == ""


def test_every_file_is_in_one_share_and_the_shares_are_even():
    recorded = {name: Duration(seconds) for name, seconds in {"a": 90, "b": 50, "c": 40, "gone": 500}.items()}
    shares = jobs.shares(QUICK, {name: name for name in ("new", "c", "b", "a")}, recorded, at_once=2)
    assert [job.files for job in shares] == [("a", "new"), ("b", "c")]
    assert len(jobs.shares(QUICK, {"a": "a"}, recorded, at_once=2)) == 1


def test_the_parts_of_a_long_file_become_jobs_of_their_own():
    plan = {f"a.py::test_{number}": f"part {number}" for number in range(3)}
    recorded = dict.fromkeys(plan.values(), Duration(0.9 * jobs.SHARE_S))
    shares = jobs.shares(QUICK, plan, recorded, at_once=1)
    assert [(job.groups, job.files) for job in shares] == [((group,), ("a.py",)) for group in plan.values()]


def test_the_longest_lab_starts_first():
    plan = {"a.py::x": "short", "b.py::x": "long", "c.py::x": "long", "e.py::x": "new"}
    recorded = {"short": Duration(10), "long": Duration(900)}
    labs = jobs.labs(EVERY_LAB_TEST, plan, recorded)
    assert [job.name for job in labs] == ["long", "new", "short"]
    assert jobs.labs(EVERY_LAB_TEST, plan, recorded, alone={"long"})[-1].name == "long"
    assert labs[0].files == ("b.py", "c.py")


KINDS = {
    "lab": Job("lab", EVERY_LAB_TEST, (), (), 0),
    "alone": Job("alone", EVERY_LAB_TEST, (), (), 0, alone=True),
    "share": Job("share", QUICK, (), (), 0),
}


@pytest.mark.parametrize(
    ("job", "running", "spare_cores", "starts"),
    [
        ("lab", "lab share share", 0, True),
        ("share", "lab lab", 0, True),
        ("share", "share " * 4, 0.2, False),
        ("share", "share " * 4, 1, True),
        ("share", "share " * 24, 2, False),
        ("lab", "lab lab", 2, False),
        ("alone", "", 0, True),
        ("alone", "lab", 1, False),
        ("lab", "alone", 1, False),
    ],
)
def test_further_jobs_run_only_while_there_is_time_to_spare(job, running, spare_cores, starts):
    assert scheduler.has_room(KINDS[job], [KINDS[name] for name in running.split()], spare_cores, cores=2) == starts


@pytest.mark.parametrize(
    ("waiting", "running", "spare_cores", "starts"),
    [
        ("share lab", "lab", 1, "lab"),
        ("lab share", "lab lab", 0, "share"),
        ("alone share", "share", 0, "share"),
        ("alone lab", "lab", 1, None),
    ],
)
def test_labs_start_in_their_order_and_other_jobs_fill_the_gaps(waiting, running, spare_cores, starts):
    waiting, running = ([KINDS[name] for name in names.split()] for names in (waiting, running))
    assert scheduler.next_job(waiting, running, spare_cores, cores=2) == KINDS.get(starts)


def test_a_record_of_durations_can_be_read_again(tmp_path):
    written = {'a "group"': Duration(1.5, 0.5)}
    durations.write(tmp_path / "record", written)
    assert durations.read(tmp_path / "record") == written


@pytest.mark.privileged
def test_the_processor_time_of_a_detached_process_counts():
    clock = ProcessorClock()
    burn = "import time\nwhile time.process_time() < 0.2: pass"
    subprocess.run(["setsid", "--fork", sys.executable, "-c", burn], stdout=subprocess.PIPE, check=True)
    refused = clock.seconds() == 0
    assert refused or clock.seconds() >= 0.15


def test_every_file_of_screens_has_its_tests():
    """A job sees only its own files, so it cannot notice that a file of tests has been removed."""
    files = list((ROOT / "tests").rglob("screens/*.ambr"))
    assert files
    assert [file for file in files if not (file.parent.parent / f"{file.stem}.py").exists()] == []
