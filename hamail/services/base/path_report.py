"""Collects what the checks of a mail server have found, and turns it into the result of a monitor.

A "path" is one way in which mail is used, such as receiving it or logging in.
"""

from collections.abc import Callable

from msgspec import to_builtins

from hamail.core.model.resource_reports import CAUSE_OVERLOADED, CAUSE_REFUSING, CAUSES_THAT_PREVENT_A_START, PathFault
from hamail.ocf.agent import Call
from hamail.ocf.codes import Outage
from hamail.ocf.notes import Note
from hamail.ocf.trouble import Trouble, combine, decode, encode
from hamail.system.processes import boottime_s
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

WARNINGS_SHOWN = 5
UNCHECKED_S = 180.0  # After this long without a result of the check, the service counts as unwatched.
# These causes decide which alert is raised, so the other faults must not hide them.
LEADING_CAUSES = ("storage-full", "logins-used-up")
# These causes get no remedy, so they must not hide the other faults.
TRAILING_CAUSES = (CAUSE_OVERLOADED, CAUSE_REFUSING)

_LAST_CHECK = Note(tuple[float, str])  # The time of the last result, and its encoded troubles.


class PathReport:
    """The faults and warnings that one monitor run has found in a mail server."""

    def __init__(self, server: str) -> None:
        self.paused = ""  # The setting with which an administrator keeps mail in the queue.
        self._server = server
        self._faults: list[tuple[PathFault, str]] = []  # Each fault with its cause, such as "storage-full".
        self._warnings: list[Trouble] = []

    @property
    def has_faults(self) -> bool:
        return bool(self._faults)

    def add_fault(self, fault: PathFault, cause: str) -> None:
        """Add a path that fails for all users. Only the first fault of each path is kept."""
        if not any(fault.is_same_path(known) for known, _ in self._faults):
            self._faults.append((fault, cause))

    def warn(self, trouble: Trouble) -> None:
        """Add something that is wrong, but has not been seen to shut out all users."""
        self._warnings.append(trouble)

    def as_trouble(self) -> Trouble | None:
        """Return the monitor's result, or None if all is well. Faults hide warnings, and warnings hide a pause."""
        if self._faults:
            trouble = self._outage()
        elif self._warnings:
            combined = combine(sorted(self._warnings, key=lambda warning: not warning.outage), WARNINGS_SHOWN)
            trouble = Trouble.in_server(self._server, combined.cause, combined.reason)
            trouble.findings = combined.findings
        elif self.paused:
            trouble = Trouble.in_server(self._server, "paused", f"its mail is paused ({self.paused})")
        else:
            return None
        trouble.paused = self.paused
        return trouble

    def _outage(self) -> Trouble:
        """Return one trouble that lists all failing paths, with the most important cause."""
        faults = sorted(self._faults, key=lambda fault_and_cause: _rank(fault_and_cause[1]))
        first, cause = faults[0]
        if cause not in (*LEADING_CAUSES, *TRAILING_CAUSES):
            # Prefer a cause that would prevent a start. Reporting it keeps hamail from restarting the server.
            causes = (*(candidate for _, candidate in faults), *(warning.cause for warning in self._warnings))
            cause = next((candidate for candidate in causes if candidate in CAUSES_THAT_PREVENT_A_START), cause)
        texts = (text for fault, _ in faults for text in (fault.text, fault.hint) if text)
        trouble = Trouble.in_server(self._server, cause, "; ".join(dict.fromkeys(texts)), Outage(first.outage))
        trouble.paths = [to_builtins(fault) for fault, _ in faults]
        return trouble


def _rank(cause: str) -> tuple[bool, bool]:
    return cause not in LEADING_CAUSES, cause in TRAILING_CAUSES


def check_in_child(call: Call, note: str, check: Callable[[], Trouble | None], seconds: float) -> Trouble | None:
    """Run a check in a child process, because it may hang on dead storage.

    If the check gives no result, its last result is returned, which is kept in the state file called `note`. After
    UNCHECKED_S without a result, the service counts as unwatched.
    """
    try:
        result = run_with_deadline(lambda: encode(filter(None, [check()])), seconds)
    except (ProbeFailed, ProbeHung) as error:
        call.warn(f"the check of what clients get has no result: {error}")
        # Without an earlier result, the time counts from now. "[]" is the encoded form of no trouble.
        checked_s, result = _LAST_CHECK.read(note) or (boottime_s(), "[]")
        _LAST_CHECK.write(note, (checked_s, result))
        if boottime_s() - checked_s > UNCHECKED_S:
            return Trouble("unwatched", f"hamail cannot check whether its clients are served: {error}")
    else:
        _LAST_CHECK.write(note, (boottime_s(), result))
    return next(iter(decode(result)), None)
