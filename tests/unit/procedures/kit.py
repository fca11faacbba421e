"""What the generic test needs from each procedure: a scene in which it can run without a lab.

To cover a procedure, add a subclass of `Scene` to a file `*_scenes.py` in this folder. A scene is a small world with
real files in a temporary folder, and with fakes for the cluster and for programs. Fakes must keep their state, so that
a second run meets what the first one has left.

The test interrupts the procedure before each step, and at points within the steps. Such a point is any change to a
file, the start of any program, and any call of `kill_point`, which fakes make before they change their state.
"""

import os
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from hamail.admin.procedure import runner
from hamail.admin.procedure.model import Context, Procedure

CHANGING_EVENTS = {
    *("os.chmod", "os.chown", "os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.symlink"),
    *("os.truncate", "os.utime", "os.posix_spawn", "subprocess.Popen"),
}
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT


class Killed(BaseException):
    """The process is dead. Every further change raises this again, so that no clean-up has an effect."""


class Console:
    """Notes what a procedure shows, and gives the answers that it was told."""

    def __init__(self, *, agrees=True, typed=""):
        self.lines = []
        self.warnings = []
        self.questions = []
        self._agrees = agrees
        self._typed = typed

    def say(self, text, style=""):
        self.lines.append(text)

    def warn(self, text):
        self.warnings.append(text)

    def progress(self, text):
        pass

    def confirm(self, question):
        self.questions.append(question)
        return self._agrees

    def ask(self, question):
        self.questions.append(question)
        return self._typed


class Scene:
    procedure: type[Procedure]  # A class without it is only a base for scenes.
    marks = ()  # Marks of pytest, for a scene that needs root or a program.
    points_max = None  # If each run takes seconds, only this many points within the steps are tried.
    cluster = None
    machine = None

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch):
        """Build the world as it is before the command."""

    def make(self, context: Context) -> Procedure:
        """Return the procedure as a new process of hamailctl would make it."""
        raise NotImplementedError

    def snapshot(self):
        """Return all that an administrator would call a change, in a form that can be compared."""
        raise NotImplementedError

    def after_interruption(self):
        """Assert what must hold at every moment. Then let the world react, as by closing a dead session."""

    def verify(self):
        """Assert that the work is finished, and that all mail is there."""
        raise NotImplementedError

    def close(self):
        """End the processes that the scene has started."""

    def context(self, console=None):
        return Context(cluster=self.cluster, machine=self.machine, console=console or Console())

    def run(self, console=None, *, yes=True, before_step=lambda _: None):
        return runner.carry_out(self.make(self.context(console)), yes=yes, before_step=before_step)


class Trap:
    """Counts the points that a run passes, and strikes at one of them."""

    armed = None
    _is_hooked = False

    def __init__(self, strike_at=None, error=Killed):
        self.passed = 0
        self.step_points = []
        self.has_struck = False
        self._strike_at = strike_at
        self._error = error
        self._thread = threading.get_ident()

    def before_step(self, _step):
        self.step_points.append(self.passed)
        self.point()

    def point(self):
        if threading.get_ident() != self._thread or not self.step_points:
            return
        if self.has_struck and self._error is Killed:
            raise Killed
        self.passed += 1
        if self.passed - 1 == self._strike_at:
            self.has_struck = True
            raise self._error

    @contextmanager
    def set(self):
        if not Trap._is_hooked:
            sys.addaudithook(_on_audit_event)
            Trap._is_hooked = True
        Trap.armed = self
        try:
            yield
        finally:
            Trap.armed = None


def kill_point():
    """A fake calls this before it changes its state."""
    if Trap.armed:
        Trap.armed.point()


@contextmanager
def in_another_process():
    """Do what another program does in one piece, such as hamaild, so that a kill of the procedure cannot split it."""
    trap = Trap.armed
    Trap.armed = None
    try:
        yield
    finally:
        Trap.armed = trap


def _on_audit_event(event, arguments):
    if Trap.armed is None:
        return
    is_write = event == "open" and not isinstance(arguments[0], int) and arguments[2] & WRITING
    if (is_write or event in CHANGING_EVENTS) and "__pycache__" not in str(arguments[:2]):
        Trap.armed.point()


def files_in(folder: Path, *, ignoring=()):
    """Return the contents of all files and links below a folder, by their relative names."""
    found = {}
    for path in sorted(folder.rglob("*")):
        name = path.relative_to(folder)
        if any(part in ignoring for part in name.parts):
            continue
        if path.is_symlink():
            found[str(name)] = f"-> {path.readlink()}".encode()
        elif path.is_file():
            found[str(name)] = path.read_bytes()
    return found
