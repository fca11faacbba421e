"""Waits for a condition, with a time limit."""

import time
from collections.abc import Callable

from hamail.system.patience import stretched_s

POLL_S = 0.2


def wait_until(condition: Callable[[], object], limit_s: float, poll_s: float = POLL_S) -> bool:
    """Return True as soon as the condition holds, or False if it still does not after `limit_s`."""
    end_s = time.monotonic() + stretched_s(limit_s)
    while not condition():
        if time.monotonic() >= end_s:
            return False
        time.sleep(poll_s)
    return True
