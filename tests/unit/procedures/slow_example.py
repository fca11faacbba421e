"""A program for `test_worker.py`. Its steps wait for files in a folder, and leave files there."""

import signal
import sys
from pathlib import Path

from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import exit_code_of
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.services.job import units
from hamail.system import work_records
from hamail.system.errors import HamailError
from hamail.system.waiting import wait_until
from tests.unit.procedures.kit import Console

FOLDER = Path(sys.argv[1])


class Printing(Console):
    def say(self, text, style=""):
        print(text, flush=True)

    def confirm(self, question):
        print("question", flush=True)
        return sys.stdin.readline() == "y\n"


class SlowExample(Procedure[list[str]]):
    name = "example"
    detached = True
    reports_unseen_result = True

    def check(self):
        steps = [
            Step("prepare", lambda: self._wait("prepare")),
            Step("stop", lambda: self._wait("stop"), no_return=True),
        ]
        return Plan(steps=steps, question="Go?")

    def _wait(self, name):
        with (FOLDER / "steps").open("a") as steps:
            steps.write(f"{name}\n")
        self.console.say(name)
        assert wait_until((FOLDER / name).exists, 120, 0.01)
        self.console.say("x" * 200_000)  # This is more than a pipe holds.

    def undo(self):
        (FOLDER / "undone").touch()
        return True

    def result(self) -> list[str]:
        (FOLDER / "finished").touch()
        return (FOLDER / "steps").read_text().split()


# The tests may run under nohup or in the background, but this command behaves as it does in a terminal.
signal.signal(signal.SIGHUP, signal.SIG_DFL)
signal.signal(signal.SIGINT, signal.default_int_handler)
runner.RUN = FOLDER / "run"
work_records.FOLDER = FOLDER / "records"
units.leave_login_session = lambda: None
try:
    print(*runner.run(SlowExample, Context(cluster=None, machine=None, console=Printing()), yes=False))
except HamailError as error:
    sys.exit(exit_code_of(error))
