"""Collects the results of Dovecot's checks, so that one fault does not hide a worse one."""

import json
from collections.abc import Callable
from contextlib import suppress

from hamail.ocf.codes import Outage
from hamail.ocf.trouble import Trouble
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


def encode(troubles: list[Trouble]) -> str:
    return json.dumps([(one.cause, one.reason, one.outage) for one in troubles])


def decode(text: str) -> list[Trouble]:
    return [Trouble(cause, reason, outage and Outage(outage)) for cause, reason, outage in json.loads(text)]
