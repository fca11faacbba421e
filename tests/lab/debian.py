"""The Debian releases that a lab's nodes can run, and which of them a new lab gets."""

import os
from dataclasses import dataclass

VARIABLE = "HAMAIL_LAB_SUITE"  # The marker `debian` sets it for a test, so that the test's child processes agree.


@dataclass(frozen=True)
class Debian:
    number: int
    suite: str
    python: str
    postfix_unit: str  # the unit that really runs Postfix


BOOKWORM = Debian(12, "bookworm", python="3.11", postfix_unit="postfix@-.service")
TRIXIE = Debian(13, "trixie", python="3.13", postfix_unit="postfix.service")
DEFAULT = BOOKWORM
BY_SUITE = {release.suite: release for release in (BOOKWORM, TRIXIE)}
BY_NUMBER = {release.number: release for release in BY_SUITE.values()}


def chosen() -> Debian:
    """Return the release for new labs. Do not call this during an import, when no test's marker applies yet."""
    suite = os.environ.get(VARIABLE) or DEFAULT.suite
    if suite not in BY_SUITE:
        raise RuntimeError(f"{VARIABLE} is {suite!r}, but it must be {' or '.join(BY_SUITE)}")
    return BY_SUITE[suite]


def postfix_unit() -> str:
    return chosen().postfix_unit
