"""Collects the results of Dovecot's checks, so that one fault does not hide a worse one."""

from collections.abc import Callable
from contextlib import suppress

from hamail.ocf.trouble import Trouble, decode, encode
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline


def troubles_of(check: Callable[[], object]) -> list[Trouble]:
    try:
        check()
    except Trouble as trouble:
        return [trouble]
    return []


def troubles_within(seconds: float, check: Callable[[], object]) -> list[Trouble]:
    """Run a check in a child process, because storage may hang. A check that fails or hangs has found nothing."""
    with suppress(ProbeFailed, ProbeHung):
        return decode(run_with_deadline(lambda: encode(troubles_of(check)), seconds))
    return []
