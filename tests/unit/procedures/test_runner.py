"""The runner's exit codes, its lock and its record of unfinished work."""

import pytest

from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import ExitCode, exit_code_of
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.system import locks, work_records
from hamail.system.errors import HamailError, SetupError
from tests.unit.procedures.kit import Console


def fail():
    raise SetupError("no")


def interrupt():
    raise KeyboardInterrupt


def nothing():
    pass


def run(*steps, agrees=True, undone=False, of_group=""):
    class Example(Procedure[str]):
        name = "example"
        group = of_group

        def check(self):
            return Plan(steps=steps, question="Go?")

        def undo(self):
            return undone

        def result(self):
            return "done"

    try:
        runner.run(Example, Context(cluster=None, machine=None, console=Console(agrees=agrees)), yes=False)
    except HamailError as error:
        return exit_code_of(error)
    return ExitCode.DONE


@pytest.mark.parametrize(
    ("steps", "undone", "code"),
    [
        ([Step("a", nothing)], False, ExitCode.DONE),
        ([Step("a", fail, changes=False), Step("b", nothing)], False, ExitCode.REFUSED),
        ([Step("a", fail)], False, ExitCode.FAILED),
        ([Step("a", nothing), Step("b", fail, changes=False)], False, ExitCode.FAILED),
        ([Step("a", nothing), Step("b", fail)], True, ExitCode.REFUSED),
        ([Step("a", interrupt)], False, ExitCode.FAILED),
    ],
)
def test_only_an_error_without_a_lasting_change_is_a_refusal(steps, undone, code):
    assert run(*steps, undone=undone) == code


@pytest.mark.parametrize(("agrees", "code"), [(False, ExitCode.NOT_DONE), (None, ExitCode.USAGE)])
def test_no_step_runs_without_a_yes(agrees, code):
    assert run(Step("a", lambda: pytest.fail("it ran")), agrees=agrees) == code


def test_work_is_on_record_from_its_step_of_no_return_until_it_is_finished():
    seen = []

    def note():
        seen.append([work.running for work in work_records.read_all()])

    run(Step("a", note), Step("b", note, no_return=True), Step("c", fail))
    note()
    run(Step("a", fail), undone=True)
    note()
    run(Step("a", nothing))
    note()
    assert seen == [[], [True], [False], [False], []]


def test_undone_work_leaves_no_record():
    run(Step("a", fail, no_return=True), undone=True)
    assert work_records.read_all() == []


def test_a_node_does_not_remember_work_that_another_node_could_finish():
    run(Step("a", fail, no_return=True), of_group="mail")
    assert work_records.read_all() == []


def test_a_second_procedure_is_refused_while_the_first_runs(monkeypatch):
    monkeypatch.setattr(runner, "LOCK_WAIT_S", 0)
    codes = []
    run(Step("a", lambda: codes.append(run(Step("b", lambda: pytest.fail("it ran"))))))
    assert codes == [ExitCode.REFUSED]
    assert not locks.is_locked(runner.RUN / "machine.lock")
