"""Every entry point runs its program, and so does every module name that the newest release starts."""

import ast
import importlib.util
import re
import subprocess
import sys
from pathlib import Path

import pytest

from hamail.entry_points import EntryPoint
from hamail.moved_programs import MOVED
from tests import ROOT

# Files on servers and other machines contain these names, so none may go.
RELEASED_WORDS = """
    agent-server build-server ctl drbd-shutdown edit-config examine far-accounts far-copier
    far-recovery far-rehearsal far-server far-suspended-doveadm fence inspect interfaces issuer job mailtest
    mariadb-peer mariadb-stop notify package-hook page parse-config peer ping rehearsal secrets setup-guard
    shutdown-hook tidy verify-revocations
""".split()
# What the processes of 0.5.0 start while they outlive an upgrade, what its peers call, and what it has written to disk.
STARTED_BY_THE_RELEASE = {
    "hamail.admin.backup.tidy": EntryPoint.TIDY,
    "hamail.admin.far.copier": EntryPoint.FAR_COPIER,
    "hamail.admin.far.recovery": EntryPoint.FAR_RECOVERY,
    "hamail.admin.far.server": EntryPoint.FAR_SERVER,
    "hamail.admin.far.suspended_doveadm": EntryPoint.FAR_SUSPENDED_DOVEADM,
    "hamail.admin.setup.building": EntryPoint.BUILD_SERVER,
    "hamail.admin.sync": EntryPoint.PEER,
    "hamail.cli.setup_guard": EntryPoint.SETUP_GUARD,
    "hamail.config.edits": EntryPoint.EDIT_CONFIG,
    "hamail.config.in_child": EntryPoint.PARSE_CONFIG,
    "hamail.daemon.interfaces": EntryPoint.INTERFACES,
    "hamail.daemon.upkeep": EntryPoint.PACKAGE_HOOK,
    "hamail.disaster_recovery.far_copy.accounts": EntryPoint.FAR_ACCOUNTS,
    "hamail.executor.agent_server": EntryPoint.AGENT_SERVER,
    "hamail.machine": EntryPoint.INSPECT,
    "hamail.ocf.mariadb_peer": EntryPoint.MARIADB_PEER,
    "hamail.ocf.mariadb_stop": EntryPoint.MARIADB_STOP,
    "hamail.pki.revocations": EntryPoint.VERIFY_REVOCATIONS,
    "hamail.services.job.runner": EntryPoint.JOB,
}
# Runs a module as `python -m` does, but stops at the first line of the program, which may change the machine.
UNTIL_THE_PROGRAM = """
import runpy, sys

def watch(frame, *_):
    file = frame.f_code.co_filename
    if frame.f_globals.get("__name__") == "__main__" and file.endswith(".py") and "hamail/__main__" not in file:
        print(file, *sys.argv[1:], sep="\\n")
        sys.exit(0)

sys.settrace(watch)
runpy._run_module_as_main(sys.argv.pop(1))
"""


def started(*words, before=""):
    """Return the file that `python -m WORDS` runs as its program, and the arguments that the program gets."""
    command = [sys.executable, "-I", "-c", before + UNTIL_THE_PROGRAM, *words]
    return subprocess.check_output(command, text=True).splitlines()


def program_file(entry_point):
    spec = importlib.util.find_spec(entry_point.value)
    if spec.submodule_search_locations:
        spec = importlib.util.find_spec(f"{spec.name}.__main__")
    return spec.origin


def test_no_name_of_an_entry_point_has_gone():
    assert set(RELEASED_WORDS) <= {entry_point.word for entry_point in EntryPoint}


@pytest.mark.parametrize("entry_point", EntryPoint, ids=lambda entry_point: entry_point.word)
def test_an_entry_point_starts_its_program_with_its_arguments(entry_point):
    file = program_file(entry_point)
    assert started("hamail", entry_point.word, "first", "second") == [file, "first", "second"]
    assert 'if __name__ == "__main__":' in Path(file).read_text()


@pytest.mark.parametrize(("module", "entry_point"), STARTED_BY_THE_RELEASE.items())
def test_a_module_name_of_the_release_starts_the_same_program(module, entry_point):
    assert started(module, "first", "second") == [program_file(entry_point), "first", "second"]


def test_no_other_former_name_is_kept():
    assert {name.removesuffix(".__main__") for name in MOVED} <= STARTED_BY_THE_RELEASE.keys()


@pytest.mark.parametrize("words", [["hamail", "ctl"], ["hamail.cli.main"]])
def test_the_exit_code_reaches_the_caller(words):
    done = subprocess.run([sys.executable, "-I", "-m", *words, "--no-such"], check=False, capture_output=True)
    assert done.returncode == 2


@pytest.mark.parametrize("words", [[], ["no-such"]])
def test_an_unknown_name_runs_nothing(words):
    done = subprocess.run([sys.executable, "-I", "-m", "hamail", *words], check=False, capture_output=True, text=True)
    assert done.returncode == 1 and "Traceback" not in done.stderr


def test_a_folder_that_an_upgrade_left_behind_does_not_hide_the_program(tmp_path):
    (tmp_path / "machine/__pycache__").mkdir(parents=True)
    before = f"import hamail; hamail.__path__.insert(0, {str(tmp_path)!r})"
    assert started("hamail.machine", before=before) == [program_file(EntryPoint.INSPECT)]


def test_units_and_scripts_name_only_entry_points():
    files = [file for folder in ("systemd", "packaging") for file in (ROOT / folder).rglob("*") if file.is_file()]
    text = "\n".join(file.read_text() for file in files)
    words = set(re.findall(r'hamail-run"? ([\w-]+)', text))
    assert words and words <= {entry_point.word for entry_point in EntryPoint}
    assert not re.findall(r"-I?m hamail\S*", text)


def test_the_code_starts_no_module_of_hamail_by_its_name():
    """The exceptions build the installed files, migrate those of 0.5.0, or only name a command in their help."""
    starting = set()
    for file in (ROOT / "hamail").rglob("*.py"):
        source = file.read_text()
        if not re.search(r'-I?m[ "]', source):
            continue
        for node in ast.walk(ast.parse(source)):
            is_command = isinstance(node, ast.List | ast.Tuple | ast.Call | ast.Assign)
            if is_command and re.search(r"-I?m(?: |', )(?:'?hamail|__name__|f'\{__package__)", ast.unparse(node)):
                starting.add(str(file.relative_to(ROOT / "hamail")))
    assert starting - {"entry_points.py", "admin/installation/files.py", "pki/__main__.py"} == set()
