"""Tracks how long a running service has not answered, and decides what that means."""

from collections.abc import Sequence

from hamail.ocf.codes import Code, Failure
from hamail.ocf.detached import forget, note, noted_s
from hamail.ocf.pressure import overload
from hamail.ocf.process import Process, boottime_s
from hamail.ocf.trouble import Trouble

SILENCE_MAX_S = 180.0  # SMTP lets a client wait five minutes for its greeting


def judged(name: str, words: str, processes: Sequence[Process]) -> Failure:
    """Call when nothing of the service itself explains its silence. `words`: who does not do what."""
    cause, why = overload(processes)
    if cause:
        heard(name)
        return Trouble(cause, f"{words}: {why}")
    if silent_for_s(name) > SILENCE_MAX_S:
        return Failure(Code.GENERIC, f"{words}, and this has lasted {SILENCE_MAX_S / 60:.0f} minutes")
    return Trouble("slow", f"{words}, and no cause was found")


def silent_for_s(name: str) -> float:
    """Since the first call after the last `heard`."""
    since_s = noted_s(_note(name))
    if since_s is None:
        note(_note(name))
        return 0.0
    return boottime_s() - since_s


def heard(name: str) -> None:
    forget(_note(name))


def _note(name: str) -> str:
    return f"{name}.silent"
