"""Slow tests take turns by date, so that `make test` stays short. With ALL=1 all of them run."""

import os
from collections.abc import Sequence
from datetime import UTC, datetime

ALL = bool(os.environ.get("ALL"))


def todays(cases: Sequence, days: int) -> Sequence:
    """Each case has its turn once in so many days."""
    return cases if ALL else cases[datetime.now(UTC).toordinal() % days :: days]
