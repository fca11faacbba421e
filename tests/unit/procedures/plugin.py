"""A pytest plugin that keeps procedures away from this machine's folders, and in the test's own process."""

import shutil

import pytest

from hamail.admin.procedure import runner, worker
from hamail.system import work_records


class InProcessConsole:
    def __init__(self, console):
        self._console = console

    def before_step(self, step):
        pass

    def __getattr__(self, name):
        return getattr(self._console, name)


def work_in_this_process(log, procedure, work, lock):
    """A forked worker would hide its calls from the test's mocks. `test_worker.py` runs the real one."""
    return work(InProcessConsole(procedure.console))


@pytest.fixture(scope="session", autouse=True)
def procedure_folders(tmp_path_factory):
    folder = tmp_path_factory.mktemp("procedures")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runner, "RUN", folder / "run")
        patch.setattr(work_records, "FOLDER", folder / "records")
        patch.setattr(worker, "run", work_in_this_process)
        yield work_records.FOLDER


@pytest.fixture(autouse=True)
def no_work_is_left(procedure_folders):
    yield
    if procedure_folders.exists():
        shutil.rmtree(procedure_folders)
