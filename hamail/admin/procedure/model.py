"""Defines `Procedure`, a command that changes a server in several steps, with its `Plan`, `Step` and `Context`.

A procedure checks, returns a plan, and has named steps. It may be killed at any moment. The next run then checks again,
and its steps finish the work. So `check` must accept a half-changed machine, and every step must be safe to repeat.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import ClassVar, Generic, Protocol, TypeVar

from hamail.api.client import ControlClient
from hamail.services.base.setup_host import Machine

Result = TypeVar("Result")


class Console(Protocol):
    """The administrator's terminal, as far as a procedure may use it."""

    def say(self, text: str, style: str = "") -> None: ...

    def warn(self, text: str) -> None: ...

    def progress(self, text: str) -> None:
        """Show what is going on now, in place of the previous text. This may be called often."""

    def confirm(self, question: str) -> bool | None:
        """Ask a question that needs a yes. Return None if nobody answers."""

    def ask(self, question: str) -> str:
        """Return what the administrator types, or "" if nobody answers."""


@dataclass(frozen=True, kw_only=True)
class Context:
    """A procedure's access to the cluster, the machine and the terminal. Tests pass their own."""

    cluster: ControlClient
    machine: Machine
    console: Console
    report_work: Callable[[], None] = lambda: None  # This is called when the record of unfinished work has changed.


@dataclass(frozen=True)
class Step:
    """One named step of a procedure. It must be safe to repeat."""

    name: str  # It is shown as progress, so it reads like "Stopping the mail services".
    run: Callable[[], object]
    # False for a long check, or for preparations that leave nothing behind if they fail. An error is still a refusal.
    changes: bool = True
    # True if the work has to be finished once this step has begun, usually because it stops mail. From then on, Ctrl-C
    # and a hang-up no longer end the work, and `status` names it until it is finished.
    no_return: bool = False


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The steps that a procedure will run, and what the administrator is shown and asked before they begin."""

    steps: Sequence[Step]  # If there are none, there is nothing to do and nothing to ask.
    heading: str = ""
    actions: Sequence[str] = ()  # What will happen, in the administrator's words.
    warnings: Sequence[str] = ()
    question: str = ""  # If this is empty, the steps run without a question.


class Procedure(ABC, Generic[Result]):
    """A command that changes a server in several steps. `runner.run` runs it, and its constructor does no I/O."""

    name: ClassVar[str]  # The command's words without its arguments, such as "restore --all".
    # True if it runs in a process of its own, which outlives the terminal. Any procedure with a step of no return needs
    # that. Its result must then be a type that msgspec can encode, and no program that it starts can use the terminal.
    detached: ClassVar[bool] = False
    # True if a second run would do harm. A command that comes too late to follow the work then reports its result.
    reports_unseen_result: ClassVar[bool] = False

    # The group that the work belongs to, if any of the group's nodes could finish it. The procedure must then keep its
    # own progress with the group, and `monitoring.unfinished_work` must find it there.
    group = ""

    def __init__(self, context: Context) -> None:
        self.context = context
        self.cluster = context.cluster
        self.machine = context.machine
        self.console = context.console
        self.resources = ExitStack()  # Further locks and connections. The runner closes them at the end.

    @property
    def title(self) -> str:
        """What messages call this procedure. It differs from `name` if records keep a name that nobody types."""
        return self.name

    @property
    def command(self) -> str:
        """The command line that finishes this work after an interruption. It must not contain a secret."""
        return f"hamailctl {self.title}"

    @property
    def lock_name(self) -> str:
        """The name of the lock to take. Procedures with the same lock exclude each other, and "" means no lock."""
        return "machine"

    @property
    def choices(self) -> str:
        """The arguments that ask for other work than `command` does, such as another backup."""
        return ""

    @abstractmethod
    def check(self) -> Plan:
        """Return the plan without changing anything, or refuse with SetupError."""

    def confirm(self, *, yes: bool) -> None:
        """Ask for more than a yes, such as the name of a server that must be off. Refuse with SetupError."""

    def undo(self) -> bool:
        """Take back what the steps have changed, after an error or Ctrl-C. Return True only if nothing is left."""
        return False

    @abstractmethod
    def result(self) -> Result:
        """Return what the command reports, once all steps have run."""
