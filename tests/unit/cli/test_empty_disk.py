"""An empty disk may be the wrong disk, so `init` uses it only when it is asked to fill it."""

import pytest

from hamail.cli.app import ExitCode
from tests.unit.cli.confirmation_scenes import Stage, bare_machine
from tests.unit.cli.confirmations.first_setup import INIT

EMPTY = "/2/040755/0/0/.//\n/2/040755/0/0/..//\n/11/040700/0/0/lost+found//\n"


@pytest.mark.parametrize("option", ["--yes", "--yes --apply-mail-settings"])
def test_with_no_mail_to_move_an_empty_disk_needs_its_own_option(run, backend, tmp_path, monkeypatch, option):
    stage = Stage(backend, tmp_path, monkeypatch)
    bare_machine(stage)
    stage.machine.said["debugfs",] = (0, EMPTY)
    assert (run(*f"{INIT} {option}".split())[0], stage.effects()) == (ExitCode.REFUSED, [])
    assert (run(*f"{INIT} {option} --prepare-storage".split())[0], stage.effects()) == (0, ["begin_migration"])
